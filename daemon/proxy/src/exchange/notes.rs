//! How an answer came about, and the `Cache-Status` that tells it (RFC 9211).

use std::fmt::Write;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use isochrone_freshness::{ForwardReason, NotStored, Stored};
use isochrone_ident::WallMicros;

use super::home::HOME_SCHEME;
use super::outcome::AnsweredBy;
use crate::cluster::wire::HomeCopy;
use crate::upstream::Try;

pub(crate) const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// What is noted of an answer on its way.
#[derive(Debug, Clone)]
pub(crate) struct AnswerNotes {
    /// Where it comes from.
    pub(crate) answered_by: AnsweredBy,
    /// Why the request went on to the origin.
    pub(crate) forwarded: Option<ForwardReason>,
    /// The status of the origin's answer, where the visitor gets another one.
    pub(crate) origin_status: Option<StatusCode>,
    /// Seconds for which it is still fresh; below zero: for which it has been stale.
    pub(crate) ttl: Option<i64>,
    /// Whether it is being stored.
    pub(crate) is_stored: bool,
    /// Why it is not.
    pub(crate) not_stored: Option<NotStored>,
    /// Whether it is the answer to somebody else's request.
    pub(crate) is_collapsed: bool,
    /// What else is to be said, from a closed list.
    pub(crate) detail: Option<&'static str>,
    /// Fields that belong to this visitor alone, and come beside the stored ones.
    pub(crate) own_fields: HeaderMap,
    /// The tries to reach an upstream.
    pub(crate) tries: Vec<Try>,
    /// What another daemon needs to store it.
    pub(crate) copy: Option<Box<HomeCopy>>,
}

impl AnswerNotes {
    /// Of an answer from there, about which nothing else is known yet.
    pub(crate) fn of(answered_by: AnsweredBy) -> Self {
        Self {
            answered_by,
            forwarded: None,
            origin_status: None,
            ttl: None,
            is_stored: false,
            not_stored: None,
            is_collapsed: false,
            detail: None,
            own_fields: HeaderMap::new(),
            tries: Vec::new(),
            copy: None,
        }
    }

    /// Of an answer for which the request went on to the origin.
    pub(crate) fn forwarded(answered_by: AnsweredBy, reason: ForwardReason) -> Self {
        Self { forwarded: Some(reason), ..Self::of(answered_by) }
    }

    /// Adds this cache to the fields, behind those that the answer passed before.
    pub(crate) fn write(&self, fields: &mut HeaderMap) {
        let text = HeaderValue::try_from(self.cache_status()).expect("words from closed lists and numbers");
        fields.append(CACHE_STATUS, text);
    }

    fn cache_status(&self) -> String {
        let mut text = String::with_capacity(96);
        text.push_str("isochrone");
        match self.forwarded {
            None if self.answered_by == AnsweredBy::Daemon => {}
            None => text.push_str("; hit"),
            Some(reason) => {
                text.push_str("; fwd=");
                text.push_str(reason.fwd());
            }
        }
        if let Some(status) = self.origin_status {
            write!(text, "; fwd-status={}", status.as_u16()).expect("a string takes everything");
        }
        if let Some(ttl) = self.ttl {
            write!(text, "; ttl={ttl}").expect("a string takes everything");
        }
        if self.is_stored {
            text.push_str("; stored");
        }
        if self.is_collapsed {
            text.push_str("; collapsed");
        }
        let detail = self.detail.or_else(|| self.not_stored.map(NotStored::as_str)).or_else(|| self.forwarded?.detail());
        let is_from_home = self.tries.last().is_some_and(|last| last.upstream.starts_with(HOME_SCHEME));
        if let Some(detail) = detail.or(is_from_home.then_some("home")) {
            text.push_str("; detail=");
            text.push_str(detail);
        }
        text
    }
}

/// Seconds for which an answer is still fresh; below zero: for which it has been stale.
pub(crate) fn ttl(stored: &Stored, now: WallMicros) -> i64 {
    let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    seconds(stored.lifetime) - seconds(stored.age(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_tells_where_an_answer_came_from_and_why() {
        let hit = AnswerNotes { ttl: Some(30), ..AnswerNotes::of(AnsweredBy::Hit) };
        assert_eq!(hit.cache_status(), "isochrone; hit; ttl=30");

        let stale = AnswerNotes { ttl: Some(-5), detail: Some("updating"), ..AnswerNotes::of(AnsweredBy::Updating) };
        assert_eq!(stale.cache_status(), "isochrone; hit; ttl=-5; detail=updating");

        let miss = AnswerNotes { is_stored: true, is_collapsed: true, ..AnswerNotes::forwarded(AnsweredBy::Miss, ForwardReason::Purged) };
        assert_eq!(miss.cache_status(), "isochrone; fwd=uri-miss; stored; collapsed; detail=purged");

        let private =
            AnswerNotes { not_stored: Some(NotStored::SetCookie), ..AnswerNotes::forwarded(AnsweredBy::Miss, ForwardReason::UriMiss) };
        assert_eq!(private.cache_status(), "isochrone; fwd=uri-miss; detail=set-cookie");

        let validated = AnswerNotes {
            origin_status: Some(StatusCode::NOT_MODIFIED),
            is_stored: true,
            ..AnswerNotes::forwarded(AnsweredBy::Revalidated, ForwardReason::Stale)
        };
        assert_eq!(validated.cache_status(), "isochrone; fwd=stale; fwd-status=304; stored");
    }

    #[test]
    fn it_stands_behind_those_of_the_caches_before() {
        let mut fields = HeaderMap::new();
        fields.insert(CACHE_STATUS, HeaderValue::from_static("origin; hit"));
        AnswerNotes::of(AnsweredBy::Hit).write(&mut fields);
        assert_eq!(fields.get_all(CACHE_STATUS).iter().collect::<Vec<_>>(), ["origin; hit", "isochrone; hit"]);
    }
}
