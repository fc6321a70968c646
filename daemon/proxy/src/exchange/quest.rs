//! A request that goes on to the origin, for its visitor or for everybody.

use std::ops::Range;
use std::sync::Arc;

use http::header::{IF_MATCH, IF_UNMODIFIED_SINCE, RANGE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use isochrone_freshness::Asked;

use crate::body::{self, RequestBody};
use crate::cache::AcceptedEncodings;
use crate::route::Errand;
use crate::upstream::{LentRequest, Sending};
use crate::visitor::{Interim, NoInterim};

/// What makes an answer one for a part or a condition.
fn is_condition(name: &HeaderName) -> bool {
    matches!(name.as_str(), "if-match" | "if-none-match" | "if-modified-since" | "if-unmodified-since" | "if-range" | "range")
}

/// What a request is among daemons. A visitor's is none of it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TierRole {
    /// It is the miss of another daemon, which stores the answer and makes it ready for visitors.
    pub(crate) is_for_daemon: bool,
    /// That daemon has an answer near its end, and wants a newer one.
    pub(crate) is_refresh: bool,
    /// It goes to its home however far that is.
    pub(crate) is_shielded: bool,
}

/// An errand with what its fill needs of the visitor. Shared by the visitor and the fill, whoever lives longer.
pub(crate) struct FillErrand {
    /// What the route made of the request.
    pub(crate) errand: Box<Errand>,
    /// Its fields without conditions and ranges: `None` where it has none.
    unconditional: Option<HeaderMap>,
    pub(crate) role: TierRole,
    interim: Arc<dyn Interim>,
}

impl FillErrand {
    /// For that visitor.
    pub(crate) fn new(errand: Box<Errand>, interim: Arc<dyn Interim>) -> Arc<Self> {
        Self::of(errand, interim, TierRole::default())
    }

    /// For no visitor of this daemon.
    pub(crate) fn in_tier(errand: Box<Errand>, role: TierRole) -> Arc<Self> {
        Self::of(errand, Arc::new(NoInterim), role)
    }

    fn of(errand: Box<Errand>, interim: Arc<dyn Interim>, role: TierRole) -> Arc<Self> {
        let conditions = || errand.head.headers.keys().filter(|name| is_condition(name));
        let unconditional = conditions().next().map(|_| {
            let mut fields = errand.head.headers.clone();
            conditions().for_each(|name| drop(fields.remove(name)));
            fields
        });
        Arc::new(Self { errand, unconditional, role, interim })
    }

    /// The fields without conditions and ranges: what a fill asks.
    pub(crate) fn whole_fields(&self) -> &HeaderMap {
        self.unconditional.as_ref().unwrap_or(&self.errand.head.headers)
    }

    /// The visitor's request, as caching looks at it.
    pub(crate) fn asked(&self) -> Asked<'_> {
        Asked { method: &self.errand.head.method, target: &self.errand.target, fields: &self.errand.head.headers }
    }

    /// What a fill asks in its place.
    pub(crate) fn asked_whole(&self) -> Asked<'_> {
        Asked { method: &Method::GET, target: &self.errand.target, fields: self.whole_fields() }
    }

    /// A GET for the whole page, with these conditions besides.
    pub(crate) fn request(&self, conditions: HeaderMap) -> Request<RequestBody> {
        let mut head = self.errand.head.clone();
        head.method = Method::GET;
        if let Some(fields) = &self.unconditional {
            head.headers.clone_from(fields);
        }
        head.headers.extend(conditions);
        Request::from_parts(head, body::empty())
    }

    /// A GET for these bytes of the page.
    pub(crate) fn request_part(&self, bytes: &Range<u64>) -> Request<RequestBody> {
        let mut range = HeaderMap::new();
        let text = format!("bytes={}-{}", bytes.start, bytes.end.saturating_sub(1));
        range.insert(RANGE, HeaderValue::try_from(text).expect("numbers and signs"));
        self.request(range)
    }

    /// Where the one range begins that the visitor asks for.
    pub(crate) fn range_start(&self) -> Option<u64> {
        let ranges = self.errand.head.headers.get(RANGE)?.to_str().ok()?.strip_prefix("bytes=")?;
        ranges.split_once('-').filter(|(_, end)| !end.contains(','))?.0.trim().parse().ok()
    }

    /// What the visitor can read.
    pub(crate) fn accepted_encodings(&self) -> AcceptedEncodings {
        self.errand.accept_encoding.as_ref().map(|field| AcceptedEncodings::parse(field.as_bytes())).unwrap_or_default()
    }

    /// Whether only a part is asked for.
    pub(crate) fn has_range(&self) -> bool {
        self.unconditional.is_some() && self.errand.head.headers.contains_key(RANGE)
    }

    /// Whether it depends on what the origin has: `If-Match` and `If-Unmodified-Since` are not for caches (RFC 9111 section 4.3.2).
    pub(crate) fn has_preconditions(&self) -> bool {
        let fields = &self.errand.head.headers;
        self.unconditional.is_some() && (fields.contains_key(IF_MATCH) || fields.contains_key(IF_UNMODIFIED_SINCE))
    }

    /// The visitor's own request, which has no body.
    pub(crate) fn request_as_asked(&self) -> Request<RequestBody> {
        Request::from_parts(self.errand.head.clone(), body::empty())
    }

    /// The same for an answer that nobody else will get: the origin compresses it as the visitor asks for.
    pub(crate) const fn request_in_private(&self) -> LentRequest<'_> {
        LentRequest { head: &self.errand.head, accept_encoding: self.errand.accept_encoding.as_ref() }
    }

    /// Beside the request: interim answers go to its visitor.
    pub(crate) fn sending(&self) -> Sending {
        Sending { client: self.errand.client, interim: self.interim.clone() }
    }

    /// The same for a request of which no visitor knows.
    pub(crate) fn sending_behind(&self) -> Sending {
        Sending { client: self.errand.client, interim: Arc::new(NoInterim) }
    }
}
