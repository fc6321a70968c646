//! The body of a home daemon's answer. Where that daemon dies half way, the origin gives the rest.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::header::{CONTENT_ENCODING, ETAG, LAST_MODIFIED};
use http::{Request, request, response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame};
use metrics::counter;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use xxhash_rust::xxh3::Xxh3;

use super::super::ProxyInner;
use super::super::quest::FillErrand;
use super::super::slices::{SliceSource, sized_body};
use crate::body::{self, BodyError, ResponseBody};
use crate::cluster::PeerChannel;
use crate::cluster::wire::HomeCopy;

/// The channel to a home, with its place among the fills.
type HomeLine = (Box<dyn PeerChannel>, OwnedSemaphorePermit);

enum BodySource {
    Home(HomeLine),
    Origin(SliceSource),
}

pub(super) struct HomeBody {
    inner: Arc<ProxyInner>,
    quest: Arc<FillErrand>,
    request: request::Parts,
    answer: response::Parts,
    source: BodySource,
    /// How many bytes came from the home, and their hash.
    bytes: u64,
    hash: Xxh3,
}

impl HomeBody {
    pub(super) fn new(
        inner: Arc<ProxyInner>,
        quest: Arc<FillErrand>,
        request: request::Parts,
        answer: response::Parts,
        line: HomeLine,
    ) -> Box<Self> {
        Box::new(Self { inner, quest, request, answer, source: BodySource::Home(line), bytes: 0, hash: Xxh3::new() })
    }

    pub(super) fn into_body(self: Box<Self>, length: Option<u64>) -> ResponseBody {
        let pieces = stream::try_unfold(self, move |mut body| async move { Ok(body.next(length).await?.map(|piece| (piece, body))) });
        match length {
            Some(length) => sized_body(pieces.boxed(), length),
            None => StreamBody::new(pieces.map(|piece| piece.map(Frame::data))).boxed_unsync(),
        }
    }

    async fn next(&mut self, length: Option<u64>) -> Result<Option<Bytes>, BodyError> {
        let silence = self.quest.errand.origin.spec.transfer.between_bytes_timeout;
        loop {
            let channel = match &mut self.source {
                BodySource::Origin(source) => return source.next(u64::MAX).await,
                BodySource::Home((channel, _)) => channel,
            };
            if let Some(piece) = timeout(silence, channel.receive()).await.map_err(|_| BodyError::Silent)? {
                self.bytes += piece.len() as u64;
                self.hash.update(&piece);
                return Ok((!piece.is_empty()).then_some(piece));
            }
            self.source = BodySource::Origin(Box::pin(self.resume(length)).await?);
        }
    }

    /// Asks the origin the same, and reads past what has come. Nobody gets a mixture: those bytes have to be the same.
    async fn resume(&mut self, length: Option<u64>) -> Result<SliceSource, BodyError> {
        if self.answer.extensions.get::<HomeCopy>().is_none() {
            return Err(BodyError::Origin("the daemon that passed it on is gone".to_owned()));
        }
        counter!("isochrone_proxy_home_requests_total", "outcome" => "resumed").increment(1);
        let pool = self.inner.upstreams.pool(&self.quest.errand.origin.spec);
        let fetched = pool.send(Request::from_parts(self.request.clone(), body::empty()), self.quest.sending_behind()).await;
        let (head, body) = fetched.map_err(|failure| BodyError::Origin(failure.to_string()))?.response.into_parts();
        let has_same_fields =
            [ETAG, LAST_MODIFIED, CONTENT_ENCODING].iter().all(|name| head.headers.get(name) == self.answer.headers.get(name));
        if head.status != self.answer.status || !has_same_fields || length.is_some() && length != body.size_hint().exact() {
            return Err(BodyError::Changed);
        }
        let (mut source, mut hash, mut left) = (SliceSource::new(body), Xxh3::new(), self.bytes);
        while left > 0 {
            let piece = source.next(left).await?.ok_or(BodyError::Changed)?;
            left -= piece.len() as u64;
            hash.update(&piece);
        }
        if hash.digest128() == self.hash.digest128() { Ok(source) } else { Err(BodyError::Changed) }
    }
}
