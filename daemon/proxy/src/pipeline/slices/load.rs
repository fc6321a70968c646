//! Loads one slice for all its readers, and stores it.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http::header::{CONTENT_ENCODING, ETAG};
use isochrone_freshness::ContentRange;
use isochrone_ident::lock;
use tokio::time::timeout;

use super::SlicedFile;
use super::feed::FeedTurn;
use crate::body::BodyError;
use crate::cache::SLICE_BYTES;
use crate::details;
use crate::pipeline::context::range_header;
use crate::pipeline::delivery::BodyCursor;
use crate::pipeline::fetch::UpstreamResponse;
use crate::pipeline::fill::FillBody;
use crate::pipeline::home::HomeRoute;

/// How long a client waits for the feed. A slice that is not kept moves at the pace of its slowest reader, and so does the feed.
const TURN_WAIT: Duration = Duration::from_millis(500);

/// The load of one slice. Dropping it fails the readers that are still waiting.
pub(super) struct SliceLoad {
    pub(super) file: Arc<SlicedFile>,
    pub(super) index: u64,
    pub(super) body: Arc<FillBody>,
}

impl SliceLoad {
    /// The slice is completed even if its readers leave, because it is short and players that seek come back.
    pub(super) async fn run(self, turn: Option<FeedTurn>) {
        let end = Box::pin(self.load(turn)).await;
        self.body.finish(end.map(|()| None));
    }

    async fn load(&self, turn: Option<FeedTurn>) -> Result<(), BodyError> {
        let SlicedFile { slices, set, .. } = &*self.file;
        if let Some(FeedTurn { mut cursor, skip, successor }) = turn
            && let Some(mut cursor) = self.wait_for_turn(&mut cursor).await
        {
            cursor.skip(skip, |_| ()).await?;
            self.copy(&mut cursor).await?;
            // The feed may have no reader any more.
            drop(successor.send(cursor));
            return Ok(());
        }
        if let Some(stored) = slices.storage.cache.load_slice_from_disk(set, self.index).await {
            return self.push_all(&mut BodyCursor::new(stored.read(0..stored.length))).await;
        }
        self.copy(&mut self.fetch().await?).await
    }

    /// `None` if the feed has failed, or if a reader is waiting while another one holds the feed up.
    async fn wait_for_turn(&self, cursor: &mut tokio::sync::oneshot::Receiver<BodyCursor>) -> Option<BodyCursor> {
        loop {
            match timeout(TURN_WAIT, &mut *cursor).await {
                Ok(cursor) => return cursor.ok(),
                Err(_) if self.body.is_awaited() || self.body.is_unread() => return None,
                Err(_) => {}
            }
        }
    }

    /// Requests the slice from the file's home daemon, or else from the origin.
    async fn fetch(&self) -> Result<BodyCursor, BodyError> {
        let SlicedFile { slices, context, entry, set, .. } = &*self.file;
        let mut head = context.upstream_get(range_header(&set.range(self.index)));
        if let Some(upstream) = details::upstream(&entry.stored) {
            head.extensions.insert(upstream);
        }
        let sending = context.sending_without_interim();
        let route = HomeRoute { is_refresh: false };
        let from_home = slices.fetcher.fetch_from_home(context, &head, &sending, route).await.and_then(Result::ok);
        let response = match from_home.filter(|response| self.offset_in(response).is_some()) {
            Some(response) => response,
            None => slices.fetcher.get(context, head, sending, None).await.map_err(|failure| BodyError::Origin(failure.to_string()))?,
        };
        if response.head.status.is_server_error() || response.head.status == StatusCode::TOO_MANY_REQUESTS {
            return Err(BodyError::Origin(format!("it responded with {}", response.head.status)));
        }
        let Some(offset) = self.offset_in(&response) else {
            // With the same ETag it is the same file, whose origin does not serve ranges as requested.
            if response.head.headers.get(ETAG) == Some(&self.file.tag) {
                slices.storage.mark_unsliced(context.key());
            }
            slices.storage.change_variant(context.key(), entry, |_| None);
            return Err(BodyError::Changed);
        };
        let mut cursor = BodyCursor::new(response.body);
        cursor.skip(offset, |_| ()).await?;
        Ok(cursor)
    }

    /// Where the slice begins in a response. `None` unless that is a shareable 206 of this file with all of the slice.
    fn offset_in(&self, response: &UpstreamResponse) -> Option<u64> {
        let SlicedFile { context, entry, tag, set, .. } = &*self.file;
        let (headers, slice) = (&response.head.headers, set.range(self.index));
        let part = ContentRange::of_fields(headers).filter(|_| response.head.status == StatusCode::PARTIAL_CONTENT)?;
        let is_same = headers.get(ETAG) == Some(tag) && headers.get(CONTENT_ENCODING) == entry.fields.get(CONTENT_ENCODING);
        let is_shareable = context.may_share_part(&response.response_view());
        let has_slice = part.complete == set.length && slice.end <= part.bytes.end;
        slice.start.checked_sub(part.bytes.start).filter(|_| is_same && is_shareable && has_slice)
    }

    /// Moves the slice to its readers, and into the cache before they have its last byte.
    async fn copy(&self, cursor: &mut BodyCursor) -> Result<(), BodyError> {
        let (cache, set) = (&self.file.slices.storage.cache, &self.file.set);
        cache.keep_pace().await;
        self.push_all(cursor).await?;
        if self.file.context.skips_admission() {
            cache.admit(set.slot(self.index));
            cache.claim_memory(SLICE_BYTES);
        }
        // A slice that is not stored is fetched again when it is needed.
        let _ = self.body.stored_body().map(|body| cache.store_slice(set, self.index, body));
        Ok(())
    }

    async fn push_all(&self, cursor: &mut BodyCursor) -> Result<(), BodyError> {
        let range = self.file.set.range(self.index);
        let mut left = range.end - range.start;
        while left > 0 {
            self.body.wake_readers();
            let piece = tokio::select! {
                biased;
                () = self.body.abandoned(Some(range.end - range.start)) => return Err(BodyError::Origin("no client waited for it".to_owned())),
                piece = cursor.read(left) => piece?,
            };
            left -= piece.len() as u64;
            self.body.push(piece).await;
        }
        Ok(())
    }
}

impl Drop for SliceLoad {
    fn drop(&mut self) {
        let (mut loading, slot) = (lock(&self.file.slices.loading), self.file.set.slot(self.index));
        if loading.get(&slot).is_some_and(|body| Arc::ptr_eq(body, &self.body)) {
            loading.remove(&slot);
        }
        drop(loading);
        self.body.finish(Err(BodyError::Origin("the slice was not loaded".to_owned())));
    }
}
