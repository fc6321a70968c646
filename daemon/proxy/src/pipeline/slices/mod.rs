//! Large files in slices (H3). A range touches only its own slices, and each slice is fetched once for all clients.
//!
//! ```text
//!   reader ──> slice in memory │ on its way │ on disk │ cut from the feed │ from its home daemon │ from the origin
//! ```
//!
//! The *feed* is the response that showed the file to be large. Whichever reader needs the next slice reads it on, so a paused client blocks
//! no other (I5).
//!
//! All slices come from one upstream, and must have the file's strong ETag, its length and the requested range. The first that does not ends
//! the slicing of that file, and its readers go on with an unsliced fetch (I4).

mod feed;
mod load;

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use foldhash::fast::FixedState;
use futures_util::stream::{self, StreamExt};
use http::header::ETAG;
use http::{HeaderName, HeaderValue};
use http_body_util::BodyExt;
use hyper::body::Frame;
use isochrone_freshness::selecting_fields;
use isochrone_ident::lock;
use xxhash_rust::xxh3::Xxh3Default;

use super::context::FetchContext;
use super::delivery::stream_body;
use super::fetch::Fetcher;
use super::fill::{FillBody, FillReader};
use super::storage::Storage;
use crate::body::{BodyError, ResponseBody};
use crate::cache::{Object, PurgeEpoch, SLICE_BYTES, SlicePart, SliceSet};
use crate::planted::PlantedBug;
use load::SliceLoad;

pub(super) use feed::Feed;

/// Files of this length or more are stored in slices.
pub(super) const SLICED_FROM_BYTES: u64 = 8 << 20;
/// How many slices are fetched ahead if each may take a round trip to another region. Otherwise it is one.
const AHEAD_FROM_HOMES: usize = 6;

/// The slices of one variant of a file. `None` for a weak ETag.
pub(super) fn slice_set(
    context: &FetchContext,
    vary: &[HeaderName],
    tag: &HeaderValue,
    length: u64,
    epoch: PurgeEpoch,
) -> Option<SliceSet> {
    // Variants may have the same ETag and length, and other bytes (I1).
    let mut variant = Xxh3Default::new();
    for (name, value) in &selecting_fields(context.whole_headers(), vary) {
        variant.update(&[name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"].concat());
    }
    SliceSet::new(&context.key().derived(variant.digest128()), tag, length, epoch)
}

/// The slices and feeds in flight.
pub(super) struct Slices {
    storage: Arc<Storage>,
    fetcher: Arc<Fetcher>,
    /// By [`SliceSet::slot`].
    loading: Mutex<HashMap<u128, Arc<FillBody>, FixedState>>,
    /// By the slot of the file's first slice. A feed lives as long as a reader holds it.
    feeds: Mutex<HashMap<u128, Weak<Feed>, FixedState>>,
}

/// A large file, as one request sees it.
struct SlicedFile {
    slices: Arc<Slices>,
    context: Arc<FetchContext>,
    entry: Object,
    tag: HeaderValue,
    set: SliceSet,
}

impl Slices {
    pub(super) fn new(storage: Arc<Storage>, fetcher: Arc<Fetcher>) -> Self {
        Self { storage, fetcher, loading: Mutex::default(), feeds: Mutex::default() }
    }

    /// Whether all slices of a range are in memory or on disk.
    pub(super) fn has_all(&self, set: &SliceSet, range: Range<u64>) -> bool {
        set.parts(range).all(|part| self.storage.cache.has_slice(set, part.index))
    }

    /// A range of a file as a body. It fails at the first slice that cannot be had.
    pub(super) fn read(
        self: &Arc<Self>,
        context: &Arc<FetchContext>,
        entry: &Object,
        set: SliceSet,
        range: Range<u64>,
        feed: Option<Arc<Feed>>,
    ) -> Option<ResponseBody> {
        let tag = entry.fields.get(ETAG)?.clone();
        let file = Arc::new(SlicedFile { slices: self.clone(), context: context.clone(), entry: entry.clone(), tag, set });
        let feed = feed.or_else(|| self.feed_of(&set));
        let length = range.end - range.start;
        let reader = SliceReader { file, feed, range, ahead: VecDeque::new(), current: None, has_sent: false };
        let frames =
            stream::try_unfold(reader, |mut reader| async move { Ok(reader.next().await?.map(|data| (Frame::data(data), reader))) });
        Some(stream_body(frames.boxed(), Some(length)))
    }
}

/// Reads the slices of a range in order, while the next ones are loaded.
struct SliceReader {
    file: Arc<SlicedFile>,
    feed: Option<Arc<Feed>>,
    /// The bytes whose slices have not been opened.
    range: Range<u64>,
    /// Slices that were opened in advance.
    ahead: VecDeque<ResponseBody>,
    current: Option<ResponseBody>,
    has_sent: bool,
}

impl SliceReader {
    async fn next(&mut self) -> Result<Option<Bytes>, BodyError> {
        loop {
            if self.current.is_none() {
                self.current = self.ahead.pop_front().or_else(|| self.open_next());
                self.open_ahead();
            }
            let Some(current) = &mut self.current else { return Ok(None) };
            match current.frame().await {
                Some(Ok(frame)) => {
                    self.has_sent = true;
                    return Ok(Some(frame.into_data().unwrap_or_default()));
                }
                Some(Err(error)) => {
                    // A file that was replaced before the first byte may well be sliced again.
                    if error == BodyError::Changed && self.has_sent {
                        self.file.slices.storage.mark_unsliced(self.file.context.key());
                    }
                    return Err(error);
                }
                None => self.current = None,
            }
        }
    }

    /// Starts to load the next slices that are not in memory, while there is memory for them.
    fn open_ahead(&mut self) {
        let file = self.file.clone();
        let cache = &file.slices.storage.cache;
        let is_missing = |range: &Range<u64>| !range.is_empty() && cache.slice(&file.set, range.start / SLICE_BYTES).is_none();
        if !is_missing(&self.range) {
            return;
        }
        let count = if file.slices.fetcher.has_homes(&file.context) { AHEAD_FROM_HOMES } else { 1 };
        // Other clients need the memory more than a slice that has no reader yet.
        while self.ahead.len() < count && is_missing(&self.range) && cache.can_allocate(4 * SLICE_BYTES) {
            let next = self.open_next();
            self.ahead.extend(next);
        }
    }

    fn open_next(&mut self) -> Option<ResponseBody> {
        let SlicePart { index, bytes } = self.file.set.parts(self.range.clone()).next()?;
        self.range.start += bytes.end - bytes.start;
        let (slices, set) = (&self.file.slices, &self.file.set);
        let mut loading = lock(&slices.loading);
        // Under the lock, because a load stores its slice before it leaves the table.
        if let Some(stored) = slices.storage.cache.slice(set, index) {
            return Some(stored.read(if PlantedBug::SliceOffsetIgnored.is_planted() { 0..bytes.end - bytes.start } else { bytes }));
        }
        let joined = loading.get(&set.slot(index)).and_then(|body| body.reader(bytes.start, Some(bytes.end)));
        let reader: FillReader = match joined {
            Some(reader) => reader,
            None => {
                let (body, _whole) = FillBody::new(slices.storage.cache.clone(), None);
                let reader = body.reader(bytes.start, Some(bytes.end))?;
                loading.insert(set.slot(index), body.clone());
                drop(loading);
                let turn = self.feed.as_ref().and_then(|feed| feed.take_turn(index));
                tokio::spawn(SliceLoad { file: self.file.clone(), index, body }.run(turn));
                reader
            }
        };
        Some(reader.boxed_unsync())
    }
}
