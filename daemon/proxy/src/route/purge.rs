//! Purge authorization, and the resolution of purge targets to cache keys.

use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderMap;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sha2::{Digest, Sha256};

use super::cache_key::with_query;
use super::head::Headers;
use super::host::RequestHost;
use super::purge_expression::{complete_length, unescaped};
use super::query::QueryRecipe;
use super::target::TargetPath;
use super::{Origin, Table};
use crate::cache::{PurgeBatch, PurgeWhat, TAG_BYTES_MAX, TAGS_MAX};

/// The headers in which plugins send their purge key.
const KEY_HEADERS: [&str; 4] = ["x-purge-key", "fastly-key", "x-auth-key", "authorization"];
/// The ASCII characters that browsers percent-encode in a typed URL. They encode all non-ASCII characters too.
const BROWSER_ESCAPED: &AsciiSet = &CONTROLS.add(b' ');
/// The characters that a key's path has either plain or escaped, as the client sent them. Servers decode both to the same path.
const TWO_SPELLINGS: &[u8] = b"!$&'()*+,:;=@[]^|";
/// The most prefixes that one prefix becomes, and the most targets of a purge for which that is done.
const SPELLINGS_MAX: usize = 8;
const SPELLED_TARGETS_MAX: usize = 100;
/// A prefix's path is cut to this length before it is spelled.
const SPELLED_BYTES_MAX: usize = 4096;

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

    /// The query settings of all their routes.
    pub(super) fn query_recipes(&self) -> Vec<&QueryRecipe> {
        self.origins.iter().flat_map(|origin| origin.query_recipes()).collect()
    }

    /// Narrows the rights to the origin `name`, if they include it.
    #[must_use]
    pub fn confined_to(&self, name: &str) -> Option<Self> {
        Self::of(self.origins.iter().filter(|origin| *origin.name == *name))
    }
}

impl Origin {
    /// Whether a request carries the origin's purge key. Hashes are compared, so timing reveals nothing about the key.
    fn has_key_in(&self, headers: Headers<'_>) -> bool {
        let Some(sum) = &self.site.purge.key else { return false };
        let keys = KEY_HEADERS.iter().filter_map(|name| str::from_utf8(headers.get(name)?).ok());
        keys.map(|key| key.strip_prefix("Bearer ").unwrap_or(key).trim())
            .any(|key| !key.is_empty() && Sha256::digest(key)[..] == sum.as_bytes()[..])
    }

    pub(super) fn accepts_purges_from(&self, client: IpAddr, headers: Headers<'_>) -> bool {
        self.may_purge(client) || self.has_key_in(headers)
    }

    fn query_recipes(&self) -> impl Iterator<Item = &QueryRecipe> {
        self.rules.routes().map(|route| &route.recipe.query)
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
        PurgeRights::of(self.origins().iter().filter(|origin| origin.has_key_in(Headers::Map(headers))))
    }

    /// Resolves purge targets as users write them to the form used in cache keys. Purges of tags and of everything are limited to `rights`.
    ///
    /// # Errors
    /// [`PurgeError`].
    pub fn resolve_purge(&self, written: Vec<PurgeWhat>, soft: bool, rights: &PurgeRights) -> Result<PurgeBatch, PurgeError> {
        if written.len() > TAGS_MAX {
            return Err(PurgeError::Malformed(format!("a purge may have at most {TAGS_MAX} targets; this one has {}", written.len())));
        }
        let spellings_max = if written.len() <= SPELLED_TARGETS_MAX { SPELLINGS_MAX } else { 1 };
        let mut targets = Vec::new();
        for what in written {
            match what {
                PurgeWhat::All(false) => return Err(PurgeError::Malformed("\"all\": false purges nothing".to_owned())),
                PurgeWhat::All(true) => targets.push(what),
                PurgeWhat::Tag(tag) => targets.push(checked_tag(tag)?),
                PurgeWhat::Host(host) => targets.push(PurgeWhat::Host(self.parse_purge_url(&host, rights)?.host.into())),
                PurgeWhat::Prefix(prefix) => targets.extend(self.parse_purge_url(literal_prefix(&prefix), rights)?.prefixes(spellings_max)),
                PurgeWhat::Url(url) => {
                    let url = self.parse_purge_url(&url, rights)?;
                    targets.extend(url.pages().into_iter().map(PurgeWhat::Url));
                    // On another route of the site, the same parameters may be the origin's own, and part of the key.
                    if url.is_signed && !url.origin.rules.routes().all(|route| route.signs_urls()) {
                        targets.push(PurgeWhat::Prefix(format!("{}{}?", url.host, url.path)));
                    }
                }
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
        // A signature is no part of a key, and must not get into the log.
        let unsigned = isochrone_auth::signed_url::unsigned(&target);
        let is_signed = unsigned != target && origin.rules.routes().any(|route| route.signs_urls());
        let target = if is_signed { unsigned } else { &target };
        let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query.to_owned())));
        let path = TargetPath::parse(path).map_err(|error| PurgeError::Malformed(error.to_string()))?.text.into_owned();
        Ok(PurgeUrl { origin, host, path, query, is_signed })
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

/// A prefix up to its first wildcard, and without an incomplete escape at its end.
fn literal_prefix(written: &str) -> &str {
    let text = match written.split_once('*') {
        Some((start, _)) if start.contains('/') => start.strip_suffix('.').unwrap_or(start),
        _ => written.trim_end(),
    };
    &text[..complete_length(text.as_bytes())]
}

/// The spellings of a normal path, and whether they are complete. They end before the character that would make more than `count_max`.
fn spellings(path: &str, count_max: usize) -> (Vec<String>, bool) {
    let (mut rest, mut texts) = (&path.as_bytes()[..path.len().min(SPELLED_BYTES_MAX)], vec![String::new()]);
    while let Some(&first) = rest.first() {
        let (byte, width) = unescaped(rest).filter(|byte| TWO_SPELLINGS.contains(byte)).map_or((first, 1), |byte| (byte, 3));
        if !TWO_SPELLINGS.contains(&byte) {
            texts.iter_mut().for_each(|text| text.push(char::from(byte)));
        } else if texts.len() * 2 <= count_max {
            texts = texts.iter().flat_map(|text| [format!("{text}{}", char::from(byte)), format!("{text}%{byte:02X}")]).collect();
        } else {
            return (texts, false);
        }
        rest = &rest[width..];
    }
    (texts, path.len() <= SPELLED_BYTES_MAX)
}

/// A URL in its normal form.
struct PurgeUrl<'a> {
    origin: &'a Origin,
    host: Box<str>,
    path: String,
    query: Option<String>,
    /// Whether a signature was removed from the query.
    is_signed: bool,
}

impl PurgeUrl<'_> {
    /// The targets that cover every URL with this prefix. Any parameter may come first in a key, so a prefix that reaches into the query
    /// covers all queries of its path.
    fn prefixes(&self, spellings_max: usize) -> Vec<PurgeWhat> {
        let (paths, is_complete) = spellings(&self.path, spellings_max);
        let urls = paths.iter().map(|path| format!("{}{path}", self.host));
        let Some(query) = self.query.as_deref().filter(|_| is_complete) else { return urls.map(PurgeWhat::Prefix).collect() };
        // The last parameter's name is known only if its `=` is there.
        let (earlier, last) = query.rsplit_once('&').unwrap_or(("", query));
        let named = if last.contains('=') { query } else { earlier };
        let may_lose_query = self.origin.query_recipes().any(|recipe| recipe.choose(named).key.is_empty());
        urls.flat_map(|url| [Some(PurgeWhat::Prefix(format!("{url}?"))), may_lose_query.then_some(PurgeWhat::Url(url))]).flatten().collect()
    }

    /// The URL's key under every route. The retained parameters depend on the rule, which may depend on data that a purge lacks, such as
    /// cookies.
    fn pages(&self) -> Vec<String> {
        let (query, mut urls) = (self.query.as_deref().unwrap_or_default(), Vec::new());
        for recipe in self.origin.query_recipes() {
            let url = format!("{}{}", self.host, with_query(&self.path, &recipe.choose(query).key));
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }
}
