//! The respond phase: turns what the lookup or the fetch found into the client's response.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use http::header::{AGE, CONTENT_LANGUAGE, CONTENT_TYPE, LAST_MODIFIED, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode, response};
use http_body_util::{BodyExt, BodyStream};
use isochrone_freshness::{ForwardReason, RequestView};

use super::cache_status::CacheStatus;
use super::context::FetchContext;
use super::delivery::{BodyPart, apply_conditions, stream_body};
use super::esi::{is_template, mark_template};
use super::failure::OriginFailure;
use super::fetch::Fetcher;
use super::fill::{Fill, FillReader};
use super::filters::{CopyMaker, compress_stream, restore_client_etag};
use super::outcome::CacheResult;
use super::phases::Served;
use super::resume::{Resume, ResumeCause};
use super::slices::{Feed, Slices};
use super::storage::Storage;
use crate::body::{self, BodyError, ResponseBody};
use crate::cache::{
    Content, Object, PIECE_BYTES_MAX, SliceSet, has_compressible_type, is_compressible, vary_by_encoding, will_be_compressible,
    would_origin_compress,
};
use crate::cluster::wire::HomeCopy;
use crate::details;
use crate::planted::PlantedBug;
use crate::route::RoutedRequest;
use crate::upstream::UpstreamError;

/// Where a response comes from.
pub(super) enum Source {
    /// A cache entry. For a large file that was just fetched, also the response that feeds its slices.
    Entry(Arc<Object>, Option<Arc<Feed>>),
    /// A shareable response whose body is still arriving, and a reader of all of it.
    Fill(Arc<Fill>, Option<FillReader>),
    /// A response for this client alone.
    Uncached(Box<Response<ResponseBody>>),
}

/// A source, and how it was found.
pub(super) type Found = (Source, CacheStatus);

/// The state of the body filter and respond phases.
pub(super) struct Responder {
    pub(super) storage: Arc<Storage>,
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) slices: Arc<Slices>,
    pub(super) copies: Arc<CopyMaker>,
}

impl Responder {
    /// `None` if the source turns out not to have the requested bytes, and nothing has been sent.
    pub(super) async fn respond(&self, context: &Arc<FetchContext>, source: Source, status: CacheStatus) -> Option<Served> {
        match source {
            Source::Uncached(response) => Some(self.respond_uncached(context, *response, status)),
            Source::Fill(fill, reader) => self.respond_from_fill(context, &fill, reader, status),
            Source::Entry(entry, feed) => match &entry.body.content {
                Content::Slices(set) => Box::pin(self.respond_from_slices(context, &entry, **set, feed, status)).await,
                Content::Whole(_) | Content::Pieces(_) => self.respond_from_entry(context, &entry, status),
            },
        }
    }

    pub(super) fn respond_uncached(&self, context: &FetchContext, response: Response<ResponseBody>, status: CacheStatus) -> Served {
        if status.result == CacheResult::Daemon {
            return (response, status);
        }
        let (mut head, body) = response.into_parts();
        mark_template(context, &mut head, None);
        let body = compress_stream(&context.request, &self.storage.cache, &mut head, body);
        finish(context, head, body, status)
    }

    fn respond_from_entry(&self, context: &FetchContext, entry: &Object, mut status: CacheStatus) -> Option<Served> {
        let (mut head, mut part) = self.head_of(context, &context.request_view(), entry, Some(entry.body.length), &mut status)?;
        let mut stored = entry.body.clone();
        if context.request.policy.is_compressed && !is_template(&head.extensions) && is_compressible(&entry.fields, &entry.body) {
            vary_by_encoding(&mut head.headers);
            // Ranges are served from the original only.
            if head.status != StatusCode::NOT_MODIFIED
                && context.range().is_none()
                && let Some(copy) = self.copies.best_copy(context, entry)
            {
                let unconditional = RequestView { fields: context.whole_headers(), ..context.request_view() };
                (head, part) = self.head_of(context, &unconditional, &copy, Some(copy.body.length), &mut status)?;
                stored = copy.body;
            }
        }
        let body = match part {
            BodyPart::Empty => body::empty(),
            // The copy is still being made, or memory has no room for it.
            BodyPart::Whole if stored.is_on_disk() || is_compressible(&head.headers, &stored) => {
                compress_stream(&context.request, &self.storage.cache, &mut head, stored.read(0..stored.length))
            }
            BodyPart::Whole => stored.read(0..stored.length),
            BodyPart::Range(range) => stored.read(range),
        };
        Some(finish(context, head, body, status))
    }

    fn respond_from_fill(
        &self,
        context: &Arc<FetchContext>,
        fill: &Fill,
        whole: Option<FillReader>,
        mut status: CacheStatus,
    ) -> Option<Served> {
        status.is_storable = fill.not_stored.is_none();
        status.not_stored = fill.not_stored;
        if let Some(result) = fill.store_result() {
            status = status.with_store_result(result);
        }
        let (mut head, part) = self.head_of(context, &context.request_view(), &fill.head, fill.length, &mut status)?;
        if fill.head.stored.initial_age < Duration::from_secs(1) {
            // The client has it from the origin itself.
            head.headers.remove(AGE);
        }
        let mut body = match part {
            BodyPart::Empty => {
                // A fill without readers would be abandoned.
                if context.is_head()
                    && status.is_storable
                    && !status.is_collapsed
                    && let Some(whole) = whole
                {
                    tokio::spawn(whole.drain_while_kept());
                }
                body::empty()
            }
            BodyPart::Whole => self.fill_body(context, fill, whole?, 0),
            BodyPart::Range(range) => self.fill_body(context, fill, fill.body.reader(range.start, Some(range.end))?, range.start),
        };
        let gets_copies = context.request.policy.is_compressed && will_be_compressible(&fill.head.fields, fill.length);
        let is_wanted = gets_copies || fill.not_stored.is_some() || !fill.is_shared || would_origin_compress(&head.headers);
        if is_wanted && !PlantedBug::FillNotCompressed.is_planted() {
            body = compress_stream(&context.request, &self.storage.cache, &mut head, body);
        }
        if gets_copies {
            vary_by_encoding(&mut head.headers);
        }
        Some(finish(context, head, body, status))
    }

    fn fill_body(&self, context: &Arc<FetchContext>, fill: &Fill, reader: FillReader, start: u64) -> ResponseBody {
        // A short body is never dropped under a slow reader, and a POST must not be sent again.
        if fill.length.is_some_and(|length| length <= PIECE_BYTES_MAX as u64) || !context.request.head.method.is_safe() {
            return reader.boxed_unsync();
        }
        let mut resume = Resume::new(&self.fetcher, context, ResumeCause::Lagged, fill.head.status, &fill.head.fields, fill.length);
        (resume.start, resume.upstream) = (start, fill.upstream.clone());
        if let Some(part) = &fill.head.stored.part {
            resume.conditions = super::context::range_header(&part.bytes);
        }
        resume.wrap(reader.boxed_unsync())
    }

    /// Responds once the first bytes are there. Until then nothing is lost if the origin has another file.
    async fn respond_from_slices(
        &self,
        context: &Arc<FetchContext>,
        entry: &Object,
        set: SliceSet,
        feed: Option<Arc<Feed>>,
        mut status: CacheStatus,
    ) -> Option<Served> {
        let (mut head, part) = self.head_of(context, &context.request_view(), entry, Some(set.length), &mut status)?;
        let range = match part {
            BodyPart::Empty => return Some(finish(context, head, body::empty(), status)),
            BodyPart::Whole => 0..set.length,
            BodyPart::Range(range) => range,
        };
        let mut resume = Resume::new(&self.fetcher, context, ResumeCause::SliceFailed, entry.status, &entry.fields, Some(set.length));
        (resume.start, resume.upstream) = (range.start, details::upstream(&entry.stored));
        if self.slices.has_all(&set, range.clone()) {
            resume.hash = None;
        } else if status.forwarded.is_none() {
            (status.result, status.forwarded) = (CacheResult::Miss, Some(ForwardReason::Partial));
        }
        let length = range.end - range.start;
        let mut body = resume.wrap(self.slices.read(context, entry, set, range, feed)?);
        match body.frame().await {
            Some(Err(BodyError::Changed)) => None,
            Some(Err(error)) => {
                Some(origin_failed(&context.request, &OriginFailure::NoResponse(UpstreamError::Broken(error.to_string())), status))
            }
            first => {
                let mut body = stream_body(stream::iter(first).chain(BodyStream::new(body)).boxed(), Some(length));
                if status.is_storable && would_origin_compress(&head.headers) && has_compressible_type(&head.headers) {
                    body = compress_stream(&context.request, &self.storage.cache, &mut head, body);
                }
                Some(finish(context, head, body, status))
            }
        }
    }

    /// The head of the response that a request gets from an entry, and the bytes that belong to it.
    fn head_of(
        &self,
        context: &FetchContext,
        view: &RequestView<'_>,
        entry: &Object,
        length: Option<u64>,
        status: &mut CacheStatus,
    ) -> Option<(response::Parts, BodyPart)> {
        let age = entry.stored.age(self.storage.now());
        let (mut head, ()) = Response::new(()).into_parts();
        (head.status, head.headers) = (entry.status, entry.fields.clone());
        head.extensions = details::from_headers(&entry.stored.surrogate_fields);
        mark_template(context, &mut head, Some(&entry.stored.surrogate_fields));
        head.headers.insert(AGE, HeaderValue::from(age.as_secs()));
        // Another daemon stores the response, unless it was renewed for its client only.
        if context.role.is_for_peer && (status.result != CacheResult::Revalidated || status.is_storable || status.is_collapsed) {
            let mut stored = entry.stored.clone();
            details::take(&mut stored);
            head.headers.extend(stored.surrogate_fields);
            status.copy = Some(Box::new(HomeCopy { tags: entry.tags.clone(), age, lifetime: stored.lifetime }));
        }
        let part = apply_conditions(view, &mut head, length)?;
        // The origin's 304 may have updated these, and the other daemon's copy must follow (RFC 9111 section 3.2).
        if status.copy.is_some() && head.status == StatusCode::NOT_MODIFIED {
            for name in [CONTENT_LANGUAGE, CONTENT_TYPE, LAST_MODIFIED] {
                head.headers.remove(&name);
                for value in entry.fields.get_all(&name) {
                    head.headers.append(&name, value.clone());
                }
            }
        }
        Some((head, part))
    }
}

/// Adds what belongs to this client and to the route.
fn finish(context: &FetchContext, mut head: response::Parts, body: ResponseBody, mut status: CacheStatus) -> Served {
    let has_own_headers = !status.own_headers.is_empty();
    if has_own_headers {
        head.headers.extend(std::mem::take(&mut status.own_headers));
    }
    if !context.role.is_for_peer {
        restore_client_etag(context, &mut head);
        let is_from_cache = status.is_storable || status.is_collapsed || status.ttl.is_some() && status.not_stored.is_none();
        if is_from_cache && !has_own_headers {
            context.request.finish_shared(&mut head, status.result.as_placeholder());
        } else {
            context.request.finish_unshared(&mut head, status.result.as_placeholder());
        }
    }
    (Response::from_parts(head, body), status)
}

/// A refusal by this daemon. Clients see the explanation.
pub(super) fn refusal(request: &RoutedRequest, status: StatusCode, detail: &'static str, explanation: &str) -> Served {
    (request.fail(status, explanation), CacheStatus { detail: Some(detail), ..CacheStatus::of(CacheResult::Daemon) })
}

/// The error response for an origin that failed, with `Retry-After`.
pub(super) fn origin_failed(request: &RoutedRequest, failure: &OriginFailure, status: CacheStatus) -> Served {
    let mut response = request.fail(failure.status(), failure.explanation());
    response.headers_mut().entry(RETRY_AFTER).or_insert(HeaderValue::from_static("5"));
    (response, CacheStatus { result: CacheResult::Daemon, detail: Some(failure.detail()), ..status })
}
