//! Completes a shareable response from the origin when its source is lost in mid-body. No client gets a mixture of two versions (I4).

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::header::{CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use isochrone_freshness::ContentRange;
use metrics::counter;
use xxhash_rust::xxh3::Xxh3Default;

use super::context::{FetchContext, range_header};
use super::delivery::{BodyCursor, slice_body, stream_body};
use super::fetch::{Fetcher, UpstreamResponse};
use crate::body::{BodyError, ResponseBody};
use crate::message::PreferredUpstream;

/// The headers that say how to read a body, and then those that name its version.
const IDENTITY: [HeaderName; IDENTITY_HEADERS] = [CONTENT_TYPE, CONTENT_ENCODING, CONTENT_RANGE, ETAG, LAST_MODIFIED];
const IDENTITY_HEADERS: usize = 5;
const FORMAT_HEADERS: usize = 3;

/// Which loss a body is resumed after.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResumeCause {
    /// The client fell too far behind the others on a shared fill that is not kept (I5).
    Lagged,
    /// The home daemon is gone.
    HomeLost,
    /// A slice of a large file could not be fetched, or did not fit.
    SliceFailed,
}

/// What it takes to fetch a response again.
pub(super) struct Resume {
    fetcher: Arc<Fetcher>,
    context: Arc<FetchContext>,
    cause: ResumeCause,
    status: StatusCode,
    identity: [Option<HeaderValue>; IDENTITY_HEADERS],
    /// The length of the upstream body.
    length: Option<u64>,
    /// The offset in it at which the client's body begins.
    pub(super) start: u64,
    /// The `Range` of the original request.
    pub(super) conditions: HeaderMap,
    pub(super) upstream: Option<PreferredUpstream>,
    /// A hash of what the client has got; `None` where hashing is not worth it.
    pub(super) hash: Option<Xxh3Default>,
    sent: u64,
}

impl Resume {
    pub(super) fn new(
        fetcher: &Arc<Fetcher>,
        context: &Arc<FetchContext>,
        cause: ResumeCause,
        status: StatusCode,
        headers: &HeaderMap,
        length: Option<u64>,
    ) -> Box<Self> {
        Box::new(Self {
            fetcher: fetcher.clone(),
            context: context.clone(),
            cause,
            status,
            identity: IDENTITY.map(|name| headers.get(name).cloned()),
            length,
            start: 0,
            conditions: HeaderMap::new(),
            upstream: None,
            hash: Some(Xxh3Default::new()),
            sent: 0,
        })
    }

    /// The same body, resumed at most once.
    pub(super) fn wrap(self: Box<Self>, body: ResponseBody) -> ResponseBody {
        let length = body.size_hint().exact();
        let frames = stream::try_unfold((body, Some(self)), move |(mut body, mut resume)| async move {
            loop {
                match (body.frame().await, resume.take()) {
                    (None, _) => return Ok(None),
                    (Some(Ok(frame)), resume) => return Ok(Some(Self::count(frame, body, resume))),
                    (Some(Err(error)), Some(resume)) if resume.is_caused_by(&error) => {
                        drop(body);
                        body = Box::pin(resume.fetch_rest(length)).await?;
                    }
                    (Some(Err(error)), _) => return Err(error),
                }
            }
        });
        stream_body(frames.boxed(), length)
    }

    fn count(frame: Frame<Bytes>, body: ResponseBody, mut resume: Option<Box<Self>>) -> (Frame<Bytes>, (ResponseBody, Option<Box<Self>>)) {
        if let (Some(resume), Some(data)) = (&mut resume, frame.data_ref()) {
            resume.sent += data.len() as u64;
            resume.hash.iter_mut().for_each(|hash| hash.update(data));
        }
        (frame, (body, resume))
    }

    fn is_caused_by(&self, error: &BodyError) -> bool {
        match self.cause {
            ResumeCause::Lagged => matches!(error, BodyError::Visitor(_)),
            ResumeCause::HomeLost => matches!(error, BodyError::Origin(_)),
            // Before the first byte, the client can still get the new file with its own headers.
            ResumeCause::SliceFailed => *error != BodyError::Changed || self.sent > 0,
        }
    }

    /// Fetches what the client still lacks of a body of `total` bytes.
    async fn fetch_rest(self: Box<Self>, total: Option<u64>) -> Result<ResponseBody, BodyError> {
        if self.cause == ResumeCause::HomeLost {
            counter!("isochrone_proxy_home_requests_total", "outcome" => "resumed").increment(1);
        }
        let (next, left) = (self.start + self.sent, total.map(|total| total - self.sent));
        let (ResumeCause::SliceFailed, Some(left)) = (self.cause, left) else {
            let response = self.fetch(self.conditions.clone()).await?;
            return self.verify(response, IDENTITY_HEADERS, left).await;
        };
        let mut response = self.fetch(range_header(&(next..next + left))).await?;
        if response.head.status == StatusCode::PARTIAL_CONTENT {
            let part = ContentRange::of_fields(&response.head.headers).filter(|part| Some(part.complete) == self.length);
            match part.filter(|part| part.bytes.start <= next && next + left <= part.bytes.end && self.is_same_file(&response)) {
                Some(part) => return Ok(slice_body(response.body, next - part.bytes.start..next - part.bytes.start + left)),
                None => response = self.fetch_whole_after(response).await?,
            }
        }
        let has_other_length = response.body.size_hint().exact().is_some_and(|length| Some(length) != self.length);
        if response.head.status == StatusCode::OK && !has_other_length && self.is_same_file(&response) {
            return Ok(slice_body(response.body, next..next + left));
        }
        // Two servers may have the same file under different ETags. If it begins with all that the client has, the client gets that server's
        // file whole. That cannot be shown for a range, whose client has other parts of the file already.
        if Some(next + left) != self.length || self.start > 0 {
            return Err(BodyError::Changed);
        }
        self.verify(response, FORMAT_HEADERS, Some(left)).await
    }

    /// Fetches the whole file after a 206 that was of no use. If it comes in chunks, that 206 still gives its length.
    async fn fetch_whole_after(&self, partial: UpstreamResponse) -> Result<UpstreamResponse, BodyError> {
        let length = ContentRange::of_fields(&partial.head.headers).map(|part| part.complete);
        let strong_tag = partial.head.headers.get(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/")).cloned();
        drop(partial);
        let mut whole = self.fetch(HeaderMap::new()).await?;
        if whole.body.size_hint().exact().is_none() && strong_tag.is_some_and(|tag| whole.head.headers.get(ETAG) == Some(&tag)) {
            whole.body = BodyCursor::new(whole.body).into_body(length);
        }
        Ok(whole)
    }

    async fn fetch(&self, conditions: HeaderMap) -> Result<UpstreamResponse, BodyError> {
        let mut head = self.context.upstream_get(conditions);
        if let Some(upstream) = &self.upstream {
            head.extensions.insert(upstream.clone());
        }
        let fetched = self.fetcher.get(&self.context, head, self.context.sending_without_interim(), None).await;
        let response = fetched.map_err(|failure| BodyError::Origin(failure.to_string()))?;
        match response.head.status {
            status if status.is_server_error() && status != self.status => Err(BodyError::Origin(format!("it responded with {status}"))),
            _ => Ok(response),
        }
    }

    /// Whether a response has the file's strong ETag, and is not a personalised version of it.
    fn is_same_file(&self, response: &UpstreamResponse) -> bool {
        let has = |index: usize| response.head.headers.get(&IDENTITY[index]) == self.identity[index].as_ref();
        has(1) && has(3) && self.context.may_share_part(&response.response_view())
    }

    /// Reads past the bytes that the client has, and returns the rest if they are the same. The first `compared` identity headers must agree.
    async fn verify(self: Box<Self>, response: UpstreamResponse, compared: usize, left: Option<u64>) -> Result<ResponseBody, BodyError> {
        let UpstreamResponse { head, body, .. } = response;
        let has_same_headers =
            IDENTITY.iter().zip(&self.identity).take(compared).all(|(name, value)| head.headers.get(name) == value.as_ref());
        let has_same_length = self.length.is_none() || self.length == body.size_hint().exact();
        let expected = self.hash.filter(|_| head.status == self.status && has_same_headers && has_same_length).ok_or(BodyError::Changed)?;
        let (mut cursor, mut hash) = (BodyCursor::new(body), Xxh3Default::new());
        cursor.skip(self.start, |_| ()).await?;
        cursor.skip(self.sent, |bytes| hash.update(bytes)).await?;
        if hash.digest128() == expected.digest128() { Ok(cursor.into_body(left)) } else { Err(BodyError::Changed) }
    }
}
