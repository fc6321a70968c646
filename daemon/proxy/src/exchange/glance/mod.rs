//! The short way for hits: a small table of each thread, from what was asked to an answer that is ready to be sent.
//!
//! A page is in the table when its route depends on nothing but scheme, host and target, and one answer is stored for it. Whatever is stale, purged, changed, or asked for under
//! more conditions than one tag or date, takes the long way, which puts the page into the table again.

mod changes;
mod ready;
mod respond;

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, StatusCode, Version};
use isochrone_edge::serving::put_decimal;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::outcome::{AnsweredBy, BodyEnd, Outcome, trace_id};
use super::quest::FillErrand;
use super::{Proxy, ProxyInner};
use crate::cache::{AcceptedEncodings, Reservation};
use crate::front::{GlanceBody, SimpleRequest};
use crate::visitor::Visitor;

pub(super) use changes::PageChanges;
use ready::{ConditionResult, ReadyPage};
use respond::host_of;

/// Pages in the table of a thread; two that share a place drive each other out.
const PLACES: usize = 1024;

/// The memory of such a table: two heads of most pages, a few more of those that are compressed.
const TABLE_BYTES: u64 = PLACES as u64 * 4096;

thread_local! {
    static TABLE: RefCell<GlanceTable> = RefCell::default();
}

#[derive(Default)]
struct GlanceTable {
    places: Vec<Option<Box<ReadyPage>>>,
    /// It counts against the memory of the proxy that it began with.
    room: Option<Reservation>,
    /// The last `Accept-Encoding` and what it says: most visitors send one of a few.
    accepted: (Vec<u8>, AcceptedEncodings),
}

/// How a request named its page.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SentName<'a> {
    /// Which proxy of this process.
    proxy: u64,
    is_tls: bool,
    host: &'a [u8],
    target: &'a str,
}

impl SentName<'_> {
    fn place(&self) -> usize {
        let seed = xxh3_64_with_seed(self.host, self.proxy << 1 | u64::from(self.is_tls));
        xxh3_64_with_seed(self.target.as_bytes(), seed) as usize % PLACES
    }
}

/// An answer that is ready.
struct GlancedAnswer<'a> {
    /// Its status line and fields, as HTTP/1.1 writes them, without `Age` and `Cache-Status`.
    text: &'a Bytes,
    body: GlanceBody,
    status: StatusCode,
    age: Duration,
    /// Seconds for which it is still fresh.
    ttl: u64,
}

impl Proxy {
    /// Answers a request whose page is ready: see [`crate::front::Answerer::glance`].
    pub fn glance(&self, request: &SimpleRequest<'_>, visitor: &Visitor, head: &mut Vec<u8>) -> Option<GlanceBody> {
        self.with_ready(request, visitor, |GlancedAnswer { text, body, age, ttl, .. }| {
            head.extend_from_slice(text);
            head.extend_from_slice(b"age: ");
            put_decimal(head, age.as_secs());
            head.extend_from_slice(b"\r\ncache-status: isochrone; hit; ttl=");
            put_decimal(head, ttl);
            head.extend_from_slice(b"\r\n");
            Some(body)
        })
    }

    /// Has an answer that is ready given, and tells of it.
    fn with_ready<T>(
        &self,
        request: &SimpleRequest<'_>,
        visitor: &Visitor,
        give: impl FnOnce(GlancedAnswer<'_>) -> Option<T>,
    ) -> Option<T> {
        let inner = &self.0;
        let name = SentName { proxy: inner.number, is_tls: visitor.is_tls, host: request.host, target: request.target };
        TABLE.with_borrow_mut(|GlanceTable { places, accepted, .. }| {
            let place = places.get_mut(name.place())?;
            let page = place.as_mut().filter(|page| page.has(&name))?;
            // What such a peer says of its visitors decides as well.
            if inner.table.load().is_trusted(visitor.peer.ip()) || !inner.may_glance(page.origin(), visitor.client) {
                return None;
            }
            let now = (inner.wall)();
            let Some(object) = page.current(inner, now) else {
                *place = None;
                return None;
            };
            let (answer, body) = page.choose(&object, request.accept_encoding, accepted)?;
            let (status, text, body) = match answer.condition(request) {
                ConditionResult::None => (object.status(), &answer.head, body),
                ConditionResult::IsUnchanged => (StatusCode::NOT_MODIFIED, &answer.not_modified, GlanceBody::Whole(Bytes::new())),
                ConditionResult::Other => return None,
            };
            let bytes = if request.is_head { 0 } else { length(&body) };
            let age = object.age(now);
            let given = give(GlancedAnswer { text, body, status, age, ttl: page.ttl(age) })?;
            if inner.observer.wants_each_hit() {
                let traceparent = request.fields.iter().find(|field| field.name.eq_ignore_ascii_case("traceparent"));
                inner.observer.answered(Outcome {
                    trace_id: traceparent.and_then(|field| trace_id(field.value)),
                    began: now,
                    client: visitor.client,
                    version: visitor.version,
                    is_tls: visitor.is_tls,
                    method: if request.is_head { Method::HEAD } else { Method::GET },
                    status,
                    bytes,
                    ..page.outcome()
                });
            } else {
                inner.observer.glanced(page.origin(), 1, bytes);
            }
            Some(given)
        })
    }
}

fn length(body: &GlanceBody) -> u64 {
    match body {
        GlanceBody::Whole(bytes) => bytes.len() as u64,
        GlanceBody::Pieces(pieces) => pieces.iter().map(|piece| piece.len() as u64).sum(),
    }
}

/// How a request was sent, kept until it is known whether it was a hit.
pub(super) struct SentRequest {
    target: PathAndQuery,
    host: HeaderValue,
    is_tls: bool,
    /// The table of routes that was in force.
    table: u64,
}

impl SentRequest {
    /// `None` where such a request is never answered at a glance.
    pub(super) fn of(inner: &ProxyInner, head: &Parts, visitor: &Visitor) -> Option<Self> {
        let host = host_of(head)?;
        let target = head.uri.path_and_query().filter(|_| matches!(head.method, Method::GET | Method::HEAD))?.clone();
        Some(Self { target, host, is_tls: visitor.is_tls, table: inner.table_version.load(Ordering::Acquire) })
    }

    fn name(&self, inner: &ProxyInner) -> SentName<'_> {
        SentName { proxy: inner.number, is_tls: self.is_tls, host: self.host.as_bytes(), target: self.target.as_str() }
    }

    /// Whether this thread's table has its page, current or not.
    fn may_be_ready(&self, inner: &ProxyInner) -> bool {
        let name = self.name(inner);
        TABLE.with_borrow(|table| table.places.get(name.place()).and_then(Option::as_ref).is_some_and(|page| page.has(&name)))
    }

    /// Makes the page of a hit ready for those who ask the same over this thread's connections.
    pub(super) fn remember(&self, inner: &Arc<ProxyInner>, quest: &FillErrand) {
        if !quest.errand.is_by_target || quest.errand.policy.rate_limit.is_some() {
            return;
        }
        let name = self.name(inner);
        TABLE.with_borrow_mut(|table| {
            if table.places.is_empty() {
                let Some(room) = inner.cache.reserve(TABLE_BYTES) else { return };
                table.room = Some(room);
                table.places.resize_with(PLACES, || None);
            }
            let place = &mut table.places[name.place()];
            // What took the long way for its conditions finds its page ready already.
            let is_ready = place.as_mut().is_some_and(|page| page.has(&name) && page.current(inner, (inner.wall)()).is_some());
            if !is_ready {
                *place = ReadyPage::new(inner, quest, &name, self.table).map(Box::new);
            }
        });
    }
}

/// What every outcome of a hit at a glance has in common.
fn plain_outcome(quest: &FillErrand) -> Outcome {
    Outcome {
        began: isochrone_ident::WallMicros(0),
        client: quest.errand.client,
        version: Version::HTTP_11,
        is_tls: false,
        method: Method::GET,
        target: quest.errand.target.clone(),
        origin: Some(quest.errand.origin.clone()),
        rule: quest.errand.rule,
        status: StatusCode::OK,
        bytes: 0,
        end: BodyEnd::Whole,
        answered_by: AnsweredBy::Hit,
        forwarded: None,
        not_stored: None,
        detail: None,
        trace_id: None,
        is_collapsed: false,
        tries: Vec::new(),
        head_took: std::time::Duration::ZERO,
        took: std::time::Duration::ZERO,
    }
}
