//! An upstream response that spans several slices. The loads of consecutive slices hand it on to each other.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use tokio::sync::oneshot;

use super::Slices;
use crate::body::ResponseBody;
use crate::cache::{SLICE_BYTES, SliceSet};
use crate::pipeline::delivery::BodyCursor;
use crate::planted::PlantedBug;

/// A load reads past at most this many bytes of the feed. Beyond that it sends its own request.
const SKIP_BYTES_MAX: u64 = 4 * SLICE_BYTES;

/// An open response with bytes of a large file. Dropping it closes the response.
pub(in crate::pipeline) struct Feed {
    slices: Arc<Slices>,
    set: SliceSet,
    next: Mutex<NextTurn>,
}

struct NextTurn {
    /// The bytes that no load has claimed.
    unclaimed: Range<u64>,
    /// Gives the response once the earlier loads have read their slices.
    cursor: oneshot::Receiver<BodyCursor>,
}

/// One load's turn at the feed.
pub(super) struct FeedTurn {
    pub(super) cursor: oneshot::Receiver<BodyCursor>,
    /// The bytes in front of the slice.
    pub(super) skip: u64,
    pub(super) successor: oneshot::Sender<BodyCursor>,
}

impl Slices {
    /// Offers a response with these bytes of a file to the file's readers.
    pub(in crate::pipeline) fn open_feed(self: &Arc<Self>, set: SliceSet, bytes: Range<u64>, body: ResponseBody) -> Arc<Feed> {
        let bytes = if PlantedBug::ResponseDroppedAfterSlice.is_planted() { bytes.start..bytes.start + SLICE_BYTES } else { bytes };
        let (sender, cursor) = oneshot::channel();
        drop(sender.send(BodyCursor::new(body)));
        let feed = Arc::new(Feed { slices: self.clone(), set, next: Mutex::new(NextTurn { unclaimed: bytes, cursor }) });
        lock(&self.feeds).insert(set.slot(0), Arc::downgrade(&feed));
        feed
    }

    pub(super) fn feed_of(&self, set: &SliceSet) -> Option<Arc<Feed>> {
        lock(&self.feeds).get(&set.slot(0))?.upgrade()
    }
}

impl Feed {
    /// Claims a slice, if the feed is at it or shortly before it.
    pub(super) fn take_turn(&self, index: u64) -> Option<FeedTurn> {
        let (slice, mut next) = (self.set.range(index), lock(&self.next));
        let skip =
            slice.start.checked_sub(next.unclaimed.start).filter(|skip| *skip <= SKIP_BYTES_MAX && slice.end <= next.unclaimed.end)?;
        let (successor, mut later) = oneshot::channel();
        next.unclaimed.start = slice.end;
        if next.unclaimed.is_empty() {
            later.close();
        }
        Some(FeedTurn { cursor: std::mem::replace(&mut next.cursor, later), skip, successor })
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        let (mut feeds, slot) = (lock(&self.slices.feeds), self.set.slot(0));
        if feeds.get(&slot).is_some_and(|feed| feed.strong_count() == 0) {
            feeds.remove(&slot);
        }
    }
}
