//! Why a page cannot be assembled.

use std::fmt;
use std::time::Duration;

use super::include::{DEPTH_MAX, FRAGMENT_BYTES_MAX};
use crate::body::BodyError;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum EsiCause {
    #[error("invalid ESI markup: {0}")]
    Syntax(&'static str),
    #[error("an ESI tag is not supported; only esi:include, esi:remove and esi:comment are")]
    Unsupported,
    #[error("the origin sent an ESI template or fragment in an unreadable Content-Encoding, although identity was requested")]
    Encoding,
    #[error("an ESI include has an invalid URL")]
    Url,
    #[error("an ESI include leaves the site")]
    OtherSite,
    #[error("ESI includes form a loop")]
    Loop,
    #[error("ESI includes are nested more than {DEPTH_MAX} deep")]
    Depth,
    #[error("the page has more than {0} ESI includes; raise esi.max_includes")]
    Count(usize),
    #[error("an ESI fragment has more than {} MiB", FRAGMENT_BYTES_MAX >> 20)]
    Size,
    #[error("an ESI include did not end within esi.timeout ({0:?})")]
    Timeout(Duration),
    #[error("an ESI include got status {0}")]
    Status(u16),
    #[error("the body of an ESI template or fragment is incomplete")]
    Body,
}

/// A cause, and details that only the log shows: a fragment's URL may be signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EsiError {
    pub(super) cause: EsiCause,
    pub(super) detail: Option<String>,
}

impl EsiError {
    pub(super) fn for_client(&self) -> String {
        format!("This page cannot be assembled: {}.", self.cause)
    }

    /// Names the include that failed, without its query, unless a more deeply nested one is named already.
    pub(super) fn at(mut self, url: &str) -> Self {
        self.detail.get_or_insert_with(|| url.split('?').next().unwrap_or_default().chars().take(200).collect());
        self
    }
}

impl From<EsiCause> for EsiError {
    fn from(cause: EsiCause) -> Self {
        Self { cause, detail: None }
    }
}

/// The log of the request whose body failed has the details.
impl From<BodyError> for EsiError {
    fn from(_: BodyError) -> Self {
        EsiCause::Body.into()
    }
}

impl fmt::Display for EsiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cause)?;
        self.detail.iter().try_for_each(|detail| write!(f, ": {detail}"))
    }
}
