//! The store phase: chooses the upstream request for a miss, and decides what its response is: a new entry, a confirmation of the old one, a
//! response for one client, or a failure.

use std::sync::Arc;

use http::header::{
    ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, LAST_MODIFIED, RANGE,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Body;
use isochrone_freshness::{
    ByteRange, Confirmed, ContentRange, Delivery, HeadEffect, NotStored, OriginErrorKind, RequestView, ResponseView, Stored, asker_fields,
    check_refresh, confirmed, deliver, head_effect, refresh, selecting_fields, stored_fields, storing, validation_fields,
};

use super::cache_lock::{CacheLock, LockResult};
use super::context::{FetchContext, range_header};
use super::delivery::{BodyPart, apply_conditions, is_event_stream, measure, slice_body};
use super::esi::{declares_esi, mark_template};
use super::failure::{OriginFailure, is_failure};
use super::fetch::{FetchResult, UpstreamResponse};
use super::fill::{Fill, FillReader};
use super::home::HomeRoute;
use super::lookup::{Miss, candidate};
use super::miss::MissHandler;
use super::slices::{Feed, SLICED_FROM_BYTES, slice_set};
use super::storage::Checkpoint;
use crate::body::{self, ResponseBody};
use crate::cache::{Content, Object, SLICE_BYTES, SliceSet, StoredBody, has_too_many_tags, joined_tags, take_tags};
use crate::cluster::wire::HomeCopy;
use crate::details;
use crate::message::PreferredUpstream;
use crate::planted::PlantedBug;
use crate::upstream::Try;

/// The most upstream requests for one miss. A retry follows only a response that is of no use to the client.
const REQUESTS_MAX: usize = 3;

/// The result of a fetch.
pub(super) enum Reply {
    /// A response that is being stored. The reader keeps its beginning.
    Filling(Arc<Fill>, FillReader),
    /// A large file, the response from which its first slices are cut, and whether the cache accepts them.
    Sliced(Arc<Object>, Arc<Feed>, Result<(), NotStored>),
    /// The selected entry is still valid, and whether the cache has accepted its renewal.
    Revalidated(Arc<Object>, Result<(), NotStored>),
    /// The selected entry is still valid, but for this reason for this client only.
    RevalidatedForClient(Arc<Object>, NotStored),
    /// A response for this client alone, and why it is not stored.
    Private(Box<Response<ResponseBody>>, Option<NotStored>),
    Failed(OriginFailure),
}

/// A reply, and what belongs to the requesting client alone.
pub(super) struct FetchOutcome {
    pub(super) reply: Reply,
    /// `Set-Cookie`, and the headers that `no-cache` and `private` name.
    pub(super) own_headers: HeaderMap,
    pub(super) tries: Vec<Try>,
}

/// Which request goes upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Plan {
    /// For the whole response, with the selected entry's validators.
    Whole,
    /// For the whole response, without conditions.
    Unconditional,
    /// With these `Range` and `If-Range` headers, and the selected entry's validators.
    Range(HeaderMap),
    /// The client's own.
    AsSent,
}

enum Step {
    Done(Reply, HeaderMap),
    Retry(Plan),
}

/// One miss on its way upstream.
pub(super) struct Fetch<'a> {
    pub(super) handler: &'a Arc<MissHandler>,
    pub(super) context: &'a Arc<FetchContext>,
    pub(super) miss: &'a Miss,
    /// No client waits for it, because a stale entry was served.
    pub(super) is_background: bool,
    /// It passes to the fill if the response is stored.
    pub(super) lock: Option<CacheLock>,
}

impl Fetch<'_> {
    /// Fetches the response, and notifies the requests that wait on the lock.
    pub(super) async fn run(mut self, is_uncacheable: bool) -> FetchOutcome {
        let (mut plan, mut tries) = (self.plan(is_uncacheable), Vec::new());
        let (mut reply, mut own_headers) = (Reply::Failed(OriginFailure::Status(StatusCode::BAD_GATEWAY)), HeaderMap::new());
        for _ in 0..REQUESTS_MAX {
            let since = self.handler.storage.checkpoint();
            let (more, step) = match self.send(&plan).await {
                Ok(response) => (response.tries.clone(), self.decide(&plan, response, since)),
                Err(failure) => (failure.tries, Step::plain(Reply::Failed(OriginFailure::NoResponse(failure.error)))),
            };
            tries = if tries.is_empty() { more } else { [tries, more].concat() };
            match step {
                Step::Retry(other) => plan = other,
                Step::Done(done, own) => {
                    (reply, own_headers) = (done, own);
                    break;
                }
            }
        }
        match &reply {
            // A fill has succeeded only when its body is complete (I4).
            _ if self.miss.selected.is_none() || matches!(reply, Reply::Filling(..)) => {}
            Reply::Failed(failure) => self.handler.pauses.failed(self.context.key().hash, failure.clone()),
            _ => self.handler.pauses.succeeded(self.context.key().hash),
        }
        if let Some(lock) = self.lock {
            lock.notify(match &reply {
                Reply::Revalidated(entry, _) | Reply::Sliced(entry, ..) if self.context.is_shared(&entry.fields, &entry.stored) => {
                    LockResult::Stored(entry.clone())
                }
                Reply::Failed(failure) => LockResult::Failed(failure.clone()),
                Reply::Private(response, _) if is_error(response.status()) => LockResult::ErrorResponse,
                _ => LockResult::Uncacheable { was_personal: self.context.is_personal() },
            });
        }
        FetchOutcome { reply, own_headers, tries }
    }

    /// Chooses a request whose response can be stored, and from which the client can get what it asked for even if it cannot (I3).
    fn plan(&self, is_uncacheable: bool) -> Plan {
        let headers = &self.context.request.head.headers;
        let sent_range = self.context.range().filter(|_| !self.is_background);
        let bounds = match sent_range.and_then(|_| ByteRange::of(headers)) {
            Some(ByteRange::From(first, last)) => Some((first / SLICE_BYTES * SLICE_BYTES, last)),
            Some(ByteRange::Last(_)) | None => None,
        };
        let mut range = match (&self.miss.selected, sent_range, bounds) {
            (Some(entry), ..) if matches!(entry.body.content, Content::Slices(_)) => {
                let start = bounds.map_or(0, |(start, _)| start).min((entry.body.length - 1) / SLICE_BYTES * SLICE_BYTES);
                return Plan::Range(range_header(&(start..start + SLICE_BYTES)));
            }
            (None, ..) if is_uncacheable => return Plan::AsSent,
            (Some(_), ..) | (_, None, _) | (_, _, Some((0, _))) => return Plan::Whole,
            (None, _, Some((start, last))) if self.handler.storage.may_slice(self.context) => {
                let end = last.map_or(u64::MAX, |last| (last / SLICE_BYTES + 1).saturating_mul(SLICE_BYTES));
                range_header(&(start..end))
            }
            (None, Some(sent), _) => HeaderMap::from_iter([(RANGE, sent.clone())]),
        };
        range.extend(headers.get(IF_RANGE).map(|condition| (IF_RANGE, condition.clone())));
        Plan::Range(range)
    }

    async fn send(&self, plan: &Plan) -> FetchResult {
        let (context, fetcher) = (self.context, &self.handler.fetcher);
        let validators =
            || self.miss.selected.as_ref().map(|entry| validation_fields(&context.request_view(), &[candidate(entry)])).unwrap_or_default();
        let mut head = context.upstream_get(match plan {
            Plan::AsSent => return fetcher.send_as_sent(context).await,
            Plan::Unconditional => HeaderMap::new(),
            Plan::Whole => validators(),
            Plan::Range(range) => validators().into_iter().chain(range.clone()).filter_map(|(name, value)| Some((name?, value))).collect(),
        });
        if let Some(upstream) = self.miss.selected.as_ref().and_then(|entry| details::upstream(&entry.stored)) {
            head.extensions.insert(upstream);
        }
        // Requests that cannot be collapsed skip the home daemon.
        let is_refresh = self.is_background || context.role.is_refresh;
        let home = (*plan != Plan::Unconditional && self.lock.is_some()).then_some(HomeRoute { is_refresh });
        let sending = if self.is_background { context.sending_without_interim() } else { context.sending() };
        let mut response = Box::pin(fetcher.get(context, head, sending, home)).await?;
        let needs_length = !matches!(plan, Plan::Range(_)) && !self.is_background && context.range().is_some();
        if needs_length && response.head.status == StatusCode::OK && response.body.size_hint().exact().is_none() {
            response.body = Box::pin(measure(response.body, &self.handler.storage.cache)).await;
        }
        Ok(response)
    }

    fn decide(&mut self, plan: &Plan, response: UpstreamResponse, since: Checkpoint) -> Step {
        let (context, status) = (self.context, response.head.status);
        let may_serve_stale = || is_failure(status) && self.handler.stale_entry(context, self.miss, OriginErrorKind::ServerError).is_some();
        if self.is_background && status.is_server_error() || may_serve_stale() {
            return Step::plain(Reply::Failed(OriginFailure::Status(status)));
        }
        if status == StatusCode::NOT_MODIFIED {
            return self.decide_not_modified(plan, response);
        }
        // A signed link may be valid for HEAD only.
        if status == StatusCode::FORBIDDEN && context.is_head() && !self.is_background && *plan != Plan::AsSent {
            self.end_stale_window();
            return Step::Retry(Plan::AsSent);
        }
        if context.is_head() && *plan == Plan::AsSent {
            return self.pass(plan, response, None);
        }
        if is_withdrawal(status) {
            self.end_stale_window();
        }
        match (plan, status) {
            (Plan::Range(range), StatusCode::PARTIAL_CONTENT) => return self.decide_range(range, response, since),
            (Plan::Range(_), StatusCode::RANGE_NOT_SATISFIABLE) if self.miss.selected.is_some() => return Step::Retry(Plan::Unconditional),
            (Plan::Range(range), StatusCode::OK) if !range.contains_key(IF_RANGE) => self.handler.storage.mark_unsliced(context.key()),
            _ => {}
        }
        self.decide_whole(plan, response, since)
    }

    /// Stores a response as it is, or passes it on.
    fn decide_whole(&mut self, plan: &Plan, response: UpstreamResponse, since: Checkpoint) -> Step {
        let (context, storage, length) = (self.context, &self.handler.storage, response.body.size_hint().exact());
        let stored = match storable(context, &response.response_view(), length) {
            Ok(stored) => stored,
            Err(reason) => {
                self.record_uncacheable(reason, response.head.status, &response);
                return self.pass(plan, response, Some(reason));
            }
        };
        if let Some(part) = &stored.part {
            // Parts of a large file would only displace each other.
            let lacks_range = deliver(&context.request_view(), stored.status, &response.head.headers, None) == Delivery::Absent;
            if lacks_range || part.complete >= SLICED_FROM_BYTES {
                return self.pass(plan, response, Some(NotStored::Status));
            }
        }
        if *plan == Plan::AsSent && response.head.headers.contains_key(CONTENT_ENCODING) && context.request.policy.is_compressed {
            // It is in this client's encoding, under which no other request would find it. The next request fetches a shareable response.
            storage.clear_uncacheable(context);
            return self.pass(plan, response, None);
        }
        let own_headers = asker_fields(&response.response_view(), context.options());
        let serves_ranges = response.head.headers.get(ACCEPT_RANGES).is_some_and(|unit| unit.as_bytes().eq_ignore_ascii_case(b"bytes"));
        let set = length
            .filter(|_| serves_ranges && stored.status == StatusCode::OK)
            .and_then(|length| self.slice_set(&response, &stored, length, since));
        let reply = match set {
            Some(set) => self.store_sliced(stored, response, set, 0..set.length, since),
            None => {
                let (fill, reader) =
                    self.handler.start_fill(context, stored, response, since, self.lock.take(), self.miss.selected.is_some());
                Reply::Filling(fill, reader)
            }
        };
        Step::Done(reply, own_headers)
    }

    /// Handles the 206 to a request of [`Plan::Range`]. It is checked against what was requested, and its bytes count only where its
    /// `Content-Range` puts them (I4).
    fn decide_range(&mut self, sent: &HeaderMap, mut response: UpstreamResponse, since: Checkpoint) -> Step {
        let (context, plan) = (self.context, Plan::Range(sent.clone()));
        let Some(part) = ContentRange::of_fields(&response.head.headers) else {
            return self.pass(&plan, response, Some(NotStored::Status));
        };
        let requested = ByteRange::of(sent).and_then(|range| range.within(part.complete));
        let is_complete = requested.is_some_and(|range| part.bytes.start <= range.start && range.end <= part.bytes.end);
        let mut whole = response.head.headers.clone();
        whole.remove(CONTENT_RANGE);
        whole.remove(CONTENT_LENGTH);
        let as_whole = ResponseView { status: StatusCode::OK, fields: &whole, ..response.response_view() };
        let stored = match storable(context, &as_whole, Some(part.complete)) {
            Ok(stored) => stored,
            Err(reason) => {
                self.record_uncacheable(reason, StatusCode::OK, &response);
                return self.pass(&plan, response, Some(reason));
            }
        };
        if let Some(set) = self.slice_set(&response, &stored, part.complete, since).filter(|_| is_complete) {
            let own_headers = asker_fields(&as_whole, context.options());
            (response.head.status, response.head.headers) = (StatusCode::OK, whole);
            response.head.extensions.remove::<hyper::ext::ReasonPhrase>();
            return Step::Done(self.store_sliced(stored, response, set, part.bytes, since), own_headers);
        }
        if !is_complete {
            self.handler.storage.mark_unsliced(context.key());
        }
        match self.miss.selected {
            // The range was for revalidating a file that can no longer be sliced.
            Some(_) => Step::Retry(Plan::Unconditional),
            None => self.decide_whole(&plan, response, since),
        }
    }

    fn decide_not_modified(&self, plan: &Plan, response: UpstreamResponse) -> Step {
        let (context, view) = (self.context, response.response_view());
        if *plan == Plan::AsSent {
            return self.pass(plan, response, None);
        }
        let is_confirmed = |entry: &&Arc<Object>| confirmed(&context.request_view(), &[candidate(entry)], &view) == Confirmed::Stored(0);
        let Some(entry) = self.miss.selected.as_ref().filter(|_| *plan != Plan::Unconditional).filter(is_confirmed) else {
            return Step::Retry(if *plan == Plan::Unconditional { Plan::AsSent } else { Plan::Unconditional });
        };
        let renewed = renew(
            context,
            entry,
            &response,
            if PlantedBug::RevalidationDatedAtItsEnd.is_planted() { self.handler.storage.checkpoint() } else { self.miss.since },
        );
        let reply = match check_update(context, entry, &view) {
            // If a purge has overtaken it, or memory is short, it is still right for the requests that came before.
            Ok(()) => match self.handler.storage.store(context, renewed.clone(), self.miss.since) {
                Ok(entry) => Reply::Revalidated(entry, Ok(())),
                Err(reason) => Reply::Revalidated(renewed.into(), Err(reason)),
            },
            Err(reason) => {
                self.record_uncacheable(reason, entry.status, &response);
                // The origin has a private version for this client, which the shared validator says nothing about (I1).
                if context.is_personal() && !self.is_background && reason != NotStored::SetCookie && !context.forbids_storing() {
                    return Step::Retry(Plan::Unconditional);
                }
                Reply::RevalidatedForClient(renewed.into(), reason)
            }
        };
        Step::Done(reply, asker_fields(&view, context.options()))
    }

    /// Gives a response to this client alone, with its own conditions and range applied if they were not sent upstream.
    fn pass(&self, plan: &Plan, response: UpstreamResponse, reason: Option<NotStored>) -> Step {
        let UpstreamResponse { mut head, mut body, .. } = response;
        let context = self.context;
        mark_template(context, &mut head, None);
        let is_own_range = matches!(plan, Plan::Range(sent) if sent.get(RANGE) == context.range());
        let ignored_range = matches!(plan, Plan::Range(_)) && head.status == StatusCode::OK && context.range().is_some();
        if *plan != Plan::AsSent && !self.is_background && !ignored_range && !PlantedBug::ConditionsDropped.is_planted() {
            let mut headers = context.request.head.headers.clone();
            // Another daemon's validators are those of its shared entry, not its client's.
            if context.role.is_for_peer {
                headers.remove(IF_NONE_MATCH);
            }
            if context.role.is_for_peer || !head.headers.contains_key(LAST_MODIFIED) {
                headers.remove(IF_MODIFIED_SINCE);
            }
            let view = RequestView { fields: &headers, ..context.request_view() };
            match apply_conditions(&view, &mut head, body.size_hint().exact()) {
                Some(BodyPart::Whole) => {}
                Some(BodyPart::Empty) => body = body::empty(),
                Some(BodyPart::Range(range)) => body = slice_body(body, range),
                None if is_own_range || !matches!(plan, Plan::Range(_)) => {}
                None => return Step::Retry(Plan::AsSent),
            }
        }
        Step::plain(Reply::Private(Box::new(Response::from_parts(head, body)), reason))
    }

    /// Records that a response is not stored, and what that means for the selected entry. A client's own headers never remove it (I1).
    fn record_uncacheable(&self, reason: NotStored, status: StatusCode, response: &UpstreamResponse) {
        let (context, storage) = (self.context, &self.handler.storage);
        if !is_error(status) || PlantedBug::ErrorEndsCollapsing.is_planted() {
            storage.record_not_stored(context, reason, response.received);
        } else if status != StatusCode::RANGE_NOT_SATISFIABLE {
            // An error says nothing about the page that follows it, so requests go on sharing their fetches (H2).
            storage.not_stored.record(context.key().hash, reason, response.received);
        }
        let Some(entry) = &self.miss.selected else { return };
        let is_about_resource =
            matches!(reason, NotStored::Private | NotStored::NoStore | NotStored::NoFreshness | NotStored::VaryStar | NotStored::TooLarge)
                && (status.is_success() || status.is_redirection() || matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE));
        match is_about_resource && !context.has_identity() && !context.forbids_storing() {
            true if entry.stored.is_fresh(response.received) => self.end_stale_window(),
            true => storage.change_variant(context.key(), entry, |_| None),
            // The origin has responded, so `stale-while-revalidate` has served its purpose.
            false
                if status.is_success()
                    && !entry.stored.stale_while_revalidate.is_zero()
                    && !entry.stored.is_fresh(response.received)
                    && !context.forbids_storing() =>
            {
                storage.change_variant(context.key(), entry, |mut entry| {
                    entry.stored.stale_while_revalidate = std::time::Duration::ZERO;
                    Some(entry)
                });
            }
            false => {}
        }
    }

    /// The selected entry is not served after it has expired, unless the origin confirms it.
    fn end_stale_window(&self) {
        let Some(entry) = &self.miss.selected else { return };
        self.handler.storage.change_variant(self.context.key(), entry, |mut entry| {
            let zero = std::time::Duration::ZERO;
            entry.stored =
                Stored { never_stale: true, stale_while_revalidate: zero, stale_if_error: zero, stale_on_disconnect: zero, ..entry.stored };
            Some(entry)
        });
    }

    /// The slices of a response, if it is large and shared, and has a strong ETag.
    fn slice_set(&self, response: &UpstreamResponse, stored: &Stored, length: u64, since: Checkpoint) -> Option<SliceSet> {
        let headers = &response.head.headers;
        if length < SLICED_FROM_BYTES || !self.context.is_shared(headers, stored) || !self.handler.storage.may_slice(self.context) {
            return None;
        }
        slice_set(self.context, &stored.vary, headers.get(ETAG)?, length, since.epoch)
    }

    /// Stores the headers of a large file. The response's body has these bytes of it.
    fn store_sliced(
        &self,
        stored: Stored,
        mut response: UpstreamResponse,
        set: SliceSet,
        bytes: std::ops::Range<u64>,
        since: Checkpoint,
    ) -> Reply {
        if let Some(upstream) = response.upstream() {
            response.head.extensions.insert::<PreferredUpstream>(upstream);
        }
        let entry = Object { body: StoredBody::sliced(set), ..new_entry(self.context, stored, &response, since) };
        let storage = &self.handler.storage;
        let first_slice = set.slot(bytes.start / SLICE_BYTES);
        let admission = storage.cache.admission(first_slice, bytes.end - bytes.start, self.context.skips_admission());
        let feed = self.handler.slices.open_feed(set, bytes, response.body);
        match storage.store(self.context, entry.clone(), since) {
            Ok(entry) => Reply::Sliced(entry, feed, admission),
            Err(reason) => Reply::Sliced(entry.into(), feed, Err(reason)),
        }
    }
}

impl Step {
    /// For a reply whose headers are all shared, or all the client's own.
    fn plain(reply: Reply) -> Self {
        Self::Done(reply, HeaderMap::new())
    }
}

impl MissHandler {
    /// Lets the response to a HEAD renew or expire the entry (RFC 9111 section 4.3.5).
    pub(super) fn apply_head_response(&self, context: &FetchContext, entry: &Object, response: &UpstreamResponse, since: Checkpoint) {
        let view = response.response_view();
        match head_effect(&entry.fields, &view) {
            HeadEffect::Refresh if check_update(context, entry, &view).is_ok() => {
                // If it is not stored, the next GET fetches it.
                drop(self.storage.store(context, renew(context, entry, response, since), since));
            }
            HeadEffect::Expire if !context.has_identity() => self.storage.change_variant(context.key(), entry, |mut entry| {
                entry.stored.expire(response.received);
                Some(entry)
            }),
            HeadEffect::Refresh | HeadEffect::Expire | HeadEffect::Nothing => {}
        }
    }
}

fn is_error(status: StatusCode) -> bool {
    status.is_client_error() || status.is_server_error()
}

/// Whether a status says that the resource is no longer publicly available.
fn is_withdrawal(status: StatusCode) -> bool {
    status.is_redirection() || matches!(status.as_u16(), 401 | 403 | 404 | 410 | 451)
}

/// The checks of the freshness crate, and the route's limits.
pub(super) fn storable(context: &FetchContext, response: &ResponseView<'_>, length: Option<u64>) -> Result<Stored, NotStored> {
    let mut stored = if PlantedBug::CookiesIgnoredWhenStoring.is_planted() {
        storing(&RequestView { fields: &HeaderMap::new(), ..context.whole_request_view() }, response, context.options())?
    } else {
        storing(&context.whole_request_view(), response, context.options())?
    };
    context.request.check_storing(response.status, response.fields)?;
    context.request.ignore_vary(&mut stored);
    if context.request.is_kept_apart(response.fields, &stored) {
        return Err(NotStored::NoFreshness);
    }
    if length.is_some_and(|length| length > context.request.policy.object_bytes) || has_too_many_tags(response.fields) {
        return Err(NotStored::TooLarge);
    }
    // A client that joins an event stream wants the events to come, not the past ones.
    if is_event_stream(response.fields) { Err(NotStored::Rule) } else { Ok(stored) }
}

/// The same checks for a 304 or a response to HEAD that would update `entry`.
fn check_update(context: &FetchContext, entry: &Object, response: &ResponseView<'_>) -> Result<(), NotStored> {
    check_refresh(&context.whole_request_view(), &candidate(entry), response, context.options())?;
    context.request.check_storing(response.status, response.fields)
}

/// The entry for a response, without its body.
pub(super) fn new_entry(context: &FetchContext, mut stored: Stored, response: &UpstreamResponse, since: Checkpoint) -> Object {
    let mut fields = stored_fields(&response.response_view(), context.options());
    // A home daemon has taken the tags out of the headers already.
    let copy = response.head.extensions.get::<HomeCopy>();
    let tags = copy.map_or_else(|| take_tags(&mut fields), |copy| copy.tags.clone());
    copy.inspect(|copy| copy.set_age(&mut stored));
    context.request.extend_stale_windows(&mut stored, &fields);
    stored.surrogate_fields.extend(details::to_headers(&response.head.extensions));
    Object {
        status: response.head.status,
        fields,
        asked_fields: selecting_fields(context.whole_headers(), &stored.vary),
        stored,
        tags,
        epoch: since.epoch,
        origin: context.request.origin.id,
        body: StoredBody::whole(bytes::Bytes::new()),
    }
}

/// An entry with its headers and lifetime updated by a 304 or a response to HEAD.
fn renew(context: &FetchContext, entry: &Object, response: &UpstreamResponse, since: Checkpoint) -> Object {
    let mut entry = entry.clone();
    let kept = details::take(&mut entry.stored);
    let was_template = declares_esi(&entry.stored.surrogate_fields);
    entry.stored = refresh(&context.whole_request_view(), &mut entry.fields, &response.response_view(), &entry.stored, context.options());
    context.request.ignore_vary(&mut entry.stored);
    entry.stored.surrogate_fields.extend(kept);
    // The body still has its tags. An application that responds with 304 has not rendered it, and so does not know.
    if was_template && !declares_esi(&entry.stored.surrogate_fields) {
        entry.stored.surrogate_fields.append("surrogate-control", HeaderValue::from_static("content=\"ESI/1.0\""));
    }
    entry.stored.must_validate |= has_too_many_tags(&entry.fields);
    context.request.extend_stale_windows(&mut entry.stored, &entry.fields);
    let copy = response.head.extensions.get::<HomeCopy>();
    copy.inspect(|copy| copy.set_age(&mut entry.stored));
    let tags = copy.map_or_else(|| take_tags(&mut entry.fields), |copy| copy.tags.clone());
    if !PlantedBug::NewerTagsIgnored.is_planted() {
        entry.tags = joined_tags(&entry.tags, tags);
    }
    Object { asked_fields: selecting_fields(context.whole_headers(), &entry.stored.vary), epoch: since.epoch, ..entry }
}
