//! Purge authorization, and the resolution of purge targets to cache keys.

use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderMap;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sha2::{Digest, Sha256};

use super::cache_key::with_query;
use super::host::RequestHost;
use super::target::TargetPath;
use super::{Origin, Table};
use crate::cache::{PurgeBatch, PurgeWhat, TAG_BYTES_MAX, TAGS_MAX};

/// The headers in which plugins send their purge key.
const KEY_HEADERS: [&str; 4] = ["x-purge-key", "fastly-key", "x-auth-key", "authorization"];
/// The ASCII characters that browsers percent-encode in a typed URL. They encode all non-ASCII characters too.
const BROWSER_ESCAPED: &AsciiSet = &CONTROLS.add(b' ');

/// Why a purge is refused. Nothing was purged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PurgeError {
    /// It is malformed or exceeds a limit.
    #[error("{0}")]
    Malformed(String),
    /// No origin serves the host.
    #[error("no origin serves the host {0}")]
    UnknownHost(String),
    /// The host belongs to an origin that the caller may not purge.
    #[error("this key may not purge {0}")]
    Forbidden(String),
}

/// The origins that a caller may purge.
#[derive(Debug, Clone)]
pub struct PurgeRights {
    /// Empty only for an operator of a daemon without origins.
    pub(super) origins: Vec<Arc<Origin>>,
    /// Also covers origins that only other daemons know.
    is_for_all: bool,
}

impl PurgeRights {
    /// The rights for `origins`, or `None` if there are none.
    pub(super) fn of<'a>(origins: impl Iterator<Item = &'a Arc<Origin>>) -> Option<Self> {
        let origins: Vec<_> = origins.cloned().collect();
        (!origins.is_empty()).then_some(Self { origins, is_for_all: false })
    }

    /// The origins.
    #[must_use]
    pub fn origins(&self) -> &[Arc<Origin>] {
        &self.origins
    }

    /// Narrows the rights to the origin `name`, if they include it.
    #[must_use]
    pub fn confined_to(&self, name: &str) -> Option<Self> {
        Self::of(self.origins.iter().filter(|origin| *origin.name == *name))
    }
}

impl Origin {
    /// Whether a request carries the origin's purge key. Hashes are compared, so timing reveals nothing about the key.
    fn has_key_in(&self, headers: &HeaderMap) -> bool {
        let Some(sum) = &self.spec.purge.key else { return false };
        let keys = KEY_HEADERS.iter().filter_map(|name| headers.get(*name)?.to_str().ok());
        keys.map(|key| key.strip_prefix("Bearer ").unwrap_or(key).trim())
            .any(|key| !key.is_empty() && Sha256::digest(key)[..] == sum.as_bytes()[..])
    }

    pub(super) fn accepts_purges_from(&self, client: IpAddr, headers: &HeaderMap) -> bool {
        self.may_purge(client) || self.has_key_in(headers)
    }
}

impl Table {
    /// What an operator may purge.
    #[must_use]
    pub fn all_rights(&self) -> PurgeRights {
        PurgeRights { origins: self.origins().to_vec(), is_for_all: true }
    }

    /// The rights that the purge key in these headers grants, if any.
    #[must_use]
    pub fn rights_of_key(&self, headers: &HeaderMap) -> Option<PurgeRights> {
        PurgeRights::of(self.origins().iter().filter(|origin| origin.has_key_in(headers)))
    }

    /// Resolves purge targets as users write them to the form used in cache keys. Purges of tags and of everything are limited to `rights`.
    ///
    /// # Errors
    /// [`PurgeError`].
    pub fn resolve_purge(&self, written: Vec<PurgeWhat>, soft: bool, rights: &PurgeRights) -> Result<PurgeBatch, PurgeError> {
        if written.len() > TAGS_MAX {
            return Err(PurgeError::Malformed(format!("a purge may have at most {TAGS_MAX} targets; this one has {}", written.len())));
        }
        let mut targets = Vec::new();
        for what in written {
            match what {
                PurgeWhat::All(false) => return Err(PurgeError::Malformed("\"all\": false purges nothing".to_owned())),
                PurgeWhat::All(true) => targets.push(what),
                PurgeWhat::Tag(tag) => targets.push(checked_tag(tag)?),
                PurgeWhat::Host(host) => targets.push(PurgeWhat::Host(self.parse_purge_url(&host, rights)?.host.into())),
                PurgeWhat::Prefix(prefix) => targets.push(PurgeWhat::Prefix(self.parse_purge_url(&prefix, rights)?.prefix())),
                PurgeWhat::Url(url) => targets.extend(self.parse_purge_url(&url, rights)?.pages().into_iter().map(PurgeWhat::Url)),
            }
        }
        let origins = rights.origins.iter().filter(|_| !rights.is_for_all).map(|origin| origin.id).collect();
        Ok(PurgeBatch { origins, targets, pattern: None, soft })
    }

    /// Parses a URL with or without a scheme.
    fn parse_purge_url(&self, url: &str, rights: &PurgeRights) -> Result<PurgeUrl<'_>, PurgeError> {
        let rest = url.trim().split('#').next().unwrap_or_default();
        let rest = rest.split_once("://").filter(|(scheme, _)| !scheme.contains(['/', '?'])).map_or(rest, |(_, rest)| rest);
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let lacks_host = || PurgeError::Malformed(format!("{url:?} must start with a host, as in shop.example/news"));
        let host = RequestHost::parse(authority.as_bytes()).ok_or_else(lacks_host)?.name;
        let origin = self.origin_of(&host).ok_or_else(|| PurgeError::UnknownHost(host.to_string()))?;
        if !rights.is_for_all && !rights.origins.iter().any(|allowed| allowed.name == origin.name) {
            return Err(PurgeError::Forbidden(host.into()));
        }
        let target = utf8_percent_encode(target, BROWSER_ESCAPED).to_string();
        let (path, query) = target.split_once('?').map_or((target.as_str(), None), |(path, query)| (path, Some(query.to_owned())));
        let path = TargetPath::parse(path).map_err(|error| PurgeError::Malformed(error.to_string()))?.text.into_owned();
        Ok(PurgeUrl { origin, host, path, query })
    }
}

fn checked_tag(tag: String) -> Result<PurgeWhat, PurgeError> {
    if tag.len() > TAG_BYTES_MAX {
        return Err(PurgeError::Malformed(format!("a tag may have at most {TAG_BYTES_MAX} bytes; this one has {}", tag.len())));
    }
    // TYPO3 tags include the site's name, which is free text.
    if tag.is_empty() || tag.contains([' ', '\t', ',', '"']) && !tag.starts_with("typo3:") {
        return Err(PurgeError::Malformed(format!("{tag:?} is not a valid tag: spaces, commas and quotes separate tags")));
    }
    Ok(PurgeWhat::Tag(tag))
}

/// A URL in its normal form.
struct PurgeUrl<'a> {
    origin: &'a Origin,
    host: Box<str>,
    path: String,
    query: Option<String>,
}

impl PurgeUrl<'_> {
    fn prefix(&self) -> String {
        format!("{}{}{}", self.host, self.path, self.query.as_ref().map(|query| format!("?{query}")).unwrap_or_default())
    }

    /// The URL's key under every route. The retained parameters depend on the rule, which may depend on data that a purge lacks, such as
    /// cookies.
    fn pages(&self) -> Vec<String> {
        let (query, mut urls) = (self.query.as_deref().unwrap_or_default(), Vec::new());
        for route in std::iter::once(&self.origin.base).chain(&self.origin.routes) {
            let url = format!("{}{}", self.host, with_query(&self.path, &route.recipe.query.choose(query).key));
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }
}
