//! Brings single slices from their homes, or from the origin.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_RANGE, ETAG};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::BodyExt;

use super::super::ProxyInner;
use super::super::fill::FillBody;
use super::{SliceLead, SlicedFile};
use crate::body::{BodyError, ResponseBody};
use crate::cache::StoredBody;

/// A body from which slices are cut.
pub(crate) struct SliceSource {
    body: ResponseBody,
    /// What came with the slice before.
    rest: Bytes,
}

impl SliceSource {
    pub(crate) fn new(body: ResponseBody) -> Self {
        Self { body, rest: Bytes::new() }
    }

    /// The next bytes, at most so many; `None` at the end.
    pub(crate) async fn next(&mut self, bytes_max: u64) -> Result<Option<Bytes>, BodyError> {
        while self.rest.is_empty() {
            match self.body.frame().await.transpose()?.map(|frame| frame.into_data()) {
                Some(Ok(data)) => self.rest = data,
                Some(Err(_)) | None => return Ok(None),
            }
        }
        let wanted = usize::try_from(bytes_max).unwrap_or(usize::MAX).min(self.rest.len());
        Ok(Some(self.rest.split_to(wanted)))
    }
}

impl ProxyInner {
    /// Fetches a slice for all who read it: from the disk, else from the origin. It is finished when they have left: it is short, and whoever seeks comes back.
    pub(super) async fn fetch_slice(self: Arc<Self>, file: SlicedFile, index: u64, lead: SliceLead) {
        if let Some(stored) = self.cache.recall_slice(&file.set, index).await {
            for piece in stored.pieces() {
                lead.body.push(piece.clone()).await;
            }
            return lead.body.finish(Ok(None));
        }
        let end = match self.open_slice(&file, index).await {
            Ok(mut source) => self.bring_slice(&file, index, &lead.body, &mut source).await,
            Err(error) => Err(error),
        };
        lead.body.finish(end.map(|()| None));
    }

    /// Takes the answer to a request for one slice, which showed that the file is large.
    pub(crate) fn take_slice(self: &Arc<Self>, file: SlicedFile, index: u64, body: ResponseBody) {
        let (_, lead) = self.enter_slice(&file, index);
        let Some(lead) = lead else { return };
        let inner = self.clone();
        tokio::spawn(async move {
            let end = inner.bring_slice(&file, index, &lead.body, &mut SliceSource::new(body)).await;
            lead.body.finish(end.map(|()| None));
        });
    }

    async fn open_slice(self: &Arc<Self>, file: &SlicedFile, index: u64) -> Result<SliceSource, BodyError> {
        let pool = self.upstreams.pool(&file.quest.errand.origin.spec);
        let (request, upload) = file.quest.request_part(&file.set.range(index)).into_parts();
        if let Some(fetched) = Box::pin(self.ask_home(&file.quest, &request, index, false)).await
            && is_slice(fetched.response.headers(), file, index)
        {
            return Ok(SliceSource::new(fetched.response.into_body()));
        }
        let fetched = pool.send(Request::from_parts(request, upload), file.quest.sending_behind()).await;
        let (head, body) = fetched.map_err(|failure| BodyError::Origin(failure.error.to_string()))?.response.into_parts();
        if head.status.is_server_error() {
            return Err(BodyError::Origin(format!("it answered with {}", head.status)));
        }
        if head.status != StatusCode::PARTIAL_CONTENT || !is_slice(&head.headers, file, index) {
            self.forget(&file.quest.errand.key);
            return Err(BodyError::Changed);
        }
        Ok(SliceSource::new(body))
    }

    /// Brings the bytes of one slice to its readers, and into the cache before they have the last one.
    pub(super) async fn bring_slice(
        &self,
        file: &SlicedFile,
        index: u64,
        body: &FillBody,
        source: &mut SliceSource,
    ) -> Result<(), BodyError> {
        let range = file.set.range(index);
        let mut left = range.end - range.start;
        self.cache.keep_pace().await;
        // Slices are short enough to go on where memory is.
        let _reservation = self.cache.reserve(left);
        while left > 0 {
            let Some(piece) = source.next(left).await? else {
                return Err(BodyError::Origin("a slice was shorter than announced".to_owned()));
            };
            left -= piece.len() as u64;
            body.push(piece).await;
            if left > 0 {
                body.tell();
            }
        }
        // Where there is no room for it, it is fetched again.
        let _ = self.cache.store_slice(&file.set, index, StoredBody::of_pieces(body.pieces()));
        Ok(())
    }
}

/// Whether an answer is that slice of that file.
fn is_slice(fields: &HeaderMap, file: &SlicedFile, index: u64) -> bool {
    let range = file.set.range(index);
    let expected = format!("bytes {}-{}/{}", range.start, range.end - 1, file.set.length);
    fields.get(ETAG) == Some(&file.tag) && fields.get(CONTENT_RANGE).map(HeaderValue::as_bytes) == Some(expected.as_bytes())
}
