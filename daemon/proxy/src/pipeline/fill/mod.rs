//! Fills. A fill is one upstream response on its way into the cache and to every client that waits for it.

mod body;

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use isochrone_freshness::{Fragment, NotStored, Piece, Stored, joined, selecting_fields};
use isochrone_ident::WallMicros;

use super::cache_lock::{CacheLock, LockResult};
use super::context::FetchContext;
use super::delivery::too_short;
use super::failure::OriginFailure;
use super::fetch::UpstreamResponse;
use super::miss::MissHandler;
use super::storage::Checkpoint;
use super::store::new_entry;
use crate::body::{BodyError, ResponseBody};
use crate::cache::{Object, PIECE_BYTES_MAX, StoredBody};
use crate::message::PreferredUpstream;
use crate::planted::PlantedBug;
use crate::upstream::UpstreamError;

pub(super) use body::{FillBody, FillReader, count_bytes};

/// A storable response whose body is still arriving.
pub(super) struct Fill {
    /// The entry that it will become, without a body.
    pub(super) head: Object,
    /// False if the origin has to confirm the entry for each client.
    pub(super) is_shared: bool,
    /// The announced length of the body.
    pub(super) length: Option<u64>,
    /// Why it is only passed on, if that is known from the start.
    pub(super) not_stored: Option<NotStored>,
    pub(super) upstream: Option<PreferredUpstream>,
    pub(super) body: Arc<FillBody>,
    /// Whether the cache will accept it, if its headers tell.
    expected: Option<Result<(), NotStored>>,
    /// Whether the cache has accepted it.
    outcome: OnceLock<Result<(), NotStored>>,
}

impl Fill {
    /// What `Cache-Status` can say by now about storing it. That header is sent before the body has arrived.
    pub(super) fn store_result(&self) -> Option<Result<(), NotStored>> {
        match self.not_stored {
            Some(_) => None,
            None if PlantedBug::RefusalReportedAsStored.is_planted() => Some(Ok(())),
            None if let Some(outcome) = self.outcome.get() => Some(*outcome),
            // A body of unknown length may yet turn out too large.
            None => self.expected.filter(|expected| expected.is_err() || self.length.is_some()),
        }
    }

    /// Whether a request that comes now may share it. A long body can outlive its freshness, or its own beginning.
    pub(super) fn may_be_joined(&self, context: &FetchContext, now: WallMicros) -> bool {
        let (headers, stored) = (context.whole_headers(), &self.head.stored);
        selecting_fields(headers, &stored.vary) == self.head.asked_fields
            && stored.age(now) < stored.lifetime.saturating_add(stored.stale_while_revalidate)
            && context.may_use(&self.head)
            && self.body.has_start()
    }
}

/// The task that moves a fill's body from upstream to its readers and into the cache.
struct Pump {
    handler: Arc<MissHandler>,
    context: Arc<FetchContext>,
    fill: Arc<Fill>,
    since: Checkpoint,
    /// Whether it replaces an entry that may be served if it fails.
    is_refresh: bool,
    /// Held until the body ends, so that later requests join the fill.
    _lock: Option<Arc<CacheLock>>,
}

impl MissHandler {
    /// Starts to store a response. The reader keeps the body's beginning for the requesting client.
    pub(super) fn start_fill(
        self: &Arc<Self>,
        context: &Arc<FetchContext>,
        stored: Stored,
        response: UpstreamResponse,
        since: Checkpoint,
        lock: Option<CacheLock>,
        is_refresh: bool,
    ) -> (Arc<Fill>, FillReader) {
        let (storage, policy) = (&self.storage, &context.request.policy);
        let length = response.body.size_hint().exact().or_else(|| stored.part.as_ref().map(|part| part.bytes.end - part.bytes.start));
        let not_stored = match () {
            () if storage.uses.count(context.key().hash) < policy.min_uses.into() && !context.skips_admission() => Some(NotStored::MinUses),
            () if length.is_some_and(|length| length > PIECE_BYTES_MAX as u64 && !storage.cache.can_allocate(length)) => {
                Some(NotStored::Memory)
            }
            () => None,
        };
        let (body, reader) = FillBody::new(storage.cache.clone(), length);
        if let Some(reason) = not_stored {
            storage.record_not_stored(context, reason, response.received);
            body.stop_keeping();
        }
        let upstream = response.upstream().filter(|_| length.is_none_or(|length| length > PIECE_BYTES_MAX as u64));
        let head = new_entry(context, stored, &response, since);
        let is_shared = context.is_shared(&head.fields, &head.stored);
        let is_in_demand = context.skips_admission() || lock.as_ref().is_some_and(CacheLock::has_waiters);
        let expected = self.expected_store_result(context, &head, length, since, is_in_demand);
        let fill = Arc::new(Fill { head, is_shared, length, not_stored, upstream, body, expected, outcome: OnceLock::new() });
        let lock = lock.map(Arc::new);
        // The pump runs before the waiters. If the body came with the headers, each of them sends both in one write.
        let pump = Pump { handler: self.clone(), context: context.clone(), fill: fill.clone(), since, is_refresh, _lock: lock.clone() };
        tokio::spawn(pump.run(response.body));
        if let Some(lock) = lock {
            lock.notify(if is_shared { LockResult::Filling(fill.clone()) } else { LockResult::Uncacheable { was_personal: false } });
        }
        (fill, reader)
    }

    fn expected_store_result(
        &self,
        context: &FetchContext,
        head: &Object,
        length: Option<u64>,
        since: Checkpoint,
        is_in_demand: bool,
    ) -> Option<Result<(), NotStored>> {
        let cache = &self.storage.cache;
        let key = context.key();
        let is_overtaken = since.epoch < cache.epoch() && cache.is_overtaken(key, head.origin, &head.tags, since.epoch);
        if is_overtaken || self.storage.is_invalidated(key, since.invalidations) {
            return Some(Err(NotStored::Purged));
        }
        let header_bytes: usize = head.fields.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let admission = |body_bytes: u64| cache.admission(key.hash, body_bytes.saturating_add(header_bytes as u64), is_in_demand);
        match length {
            Some(length) => Some(admission(length)),
            // Small and large entries each have a share of memory, and only one of those may be full.
            None => Some(admission(0)).filter(|if_small| *if_small == admission(PIECE_BYTES_MAX as u64)),
        }
    }
}

impl Pump {
    /// Runs until the body ends, or is abandoned.
    async fn run(self, mut upstream: ResponseBody) {
        let Fill { body, length, .. } = &*self.fill;
        let (mut received, mut is_settled) = (0, self.fill.not_stored.is_some());
        let end = loop {
            let frame = tokio::select! {
                biased;
                () = body.abandoned(*length) => break Err((BodyError::Origin("no client waited for it".to_owned()), NotStored::Aborted)),
                frame = upstream.frame() => frame,
            };
            let piece = match frame.map(|frame| frame.map(hyper::body::Frame::into_data)) {
                Some(Ok(Ok(piece))) => piece,
                Some(Err(error)) => break Err((error, NotStored::Truncated)),
                _ if length.is_some_and(|length| received != length) => break Err((too_short(), NotStored::Truncated)),
                Some(Ok(Err(frame))) => break Ok(frame.into_trailers().ok()),
                None => break Ok(None),
            };
            received += piece.len() as u64;
            if received > self.context.request.policy.object_bytes {
                body.stop_keeping();
            }
            body.push(piece).await;
            // A client that has the last byte may send its next request at once, and must find the entry.
            if *length == Some(received) && !std::mem::replace(&mut is_settled, true) {
                self.settle();
            }
            body.wake_readers();
        };
        let (key, storage) = (self.context.key().hash, &self.handler.storage);
        match end {
            Ok(trailers) => {
                if !is_settled {
                    self.settle();
                }
                body.finish(Ok(trailers));
            }
            Err((error, reason)) => {
                // `Changed` means that the home daemon was lost, and that the origin has responded with a newer version (I7).
                if self.is_refresh && reason == NotStored::Truncated && error != BodyError::Changed {
                    self.handler.pauses.failed(key, OriginFailure::NoResponse(UpstreamError::Broken(error.to_string())));
                }
                storage.record_not_stored(&self.context, reason, storage.now());
                self.fill.outcome.get_or_init(|| Err(reason));
                body.finish(Err(error));
            }
        }
    }

    /// Stores the complete response, and records the result.
    fn settle(&self) {
        let storage = &self.handler.storage;
        if let Err(reason) = self.fill.outcome.get_or_init(|| self.store()) {
            storage.record_not_stored(&self.context, *reason, storage.now());
        }
    }

    fn store(&self) -> Result<(), NotStored> {
        let (context, storage) = (&self.context, &self.handler.storage);
        if self.is_refresh {
            self.handler.pauses.succeeded(context.key().hash);
        }
        let body = self.fill.body.stored_body().ok_or(NotStored::Memory)?;
        let mut entry = Object { body, ..self.fill.head.clone() };
        if PlantedBug::FillDatedAtItsEnd.is_planted() {
            entry.epoch = storage.cache.epoch();
        }
        if entry.stored.part.is_some() {
            let cached = storage.cache.entry(context.key()).unwrap_or_default();
            entry = cached.variants.iter().find_map(|other| self.join_parts(&entry, other)).unwrap_or(entry);
        }
        // Clients may have got `stored` already, so it is admitted even if memory has filled up since.
        if self.fill.expected == Some(Ok(())) {
            storage.cache.admit(context.key().hash);
        }
        if context.skips_admission() {
            storage.cache.claim_memory(entry.body.length);
        }
        let entry = storage.store(context, entry, self.since)?;
        if self.fill.is_shared {
            self.handler.copies.make_first_copy(context, &entry);
        }
        Ok(())
    }

    /// Joins a new 206 to a cached one (RFC 9111 section 3.4).
    fn join_parts(&self, new: &Object, cached: &Object) -> Option<Object> {
        let (new_range, cached_range) = (new.stored.part.as_ref()?, cached.stored.part.as_ref()?);
        if new.asked_fields != cached.asked_fields || !self.context.may_use(cached) {
            return None;
        }
        let joined =
            joined(&Fragment { fields: &cached.fields, range: cached_range }, &Fragment { fields: &new.fields, range: new_range })?;
        let (new_bytes, cached_bytes) = (new.body.joined()?, cached.body.joined()?);
        let copy_range = |bytes: &Bytes, range: &Range<u64>| {
            bytes.get(usize::try_from(range.start).ok()?..usize::try_from(range.end).ok()?).map(<[u8]>::to_vec)
        };
        let pieces = joined.pieces.iter().map(|piece| match piece {
            Piece::Held(range) => copy_range(&cached_bytes, range),
            Piece::Came(range) => copy_range(&new_bytes, range),
        });
        let body: StoredBody = count_bytes(&self.handler.storage.cache, pieces.collect::<Option<Vec<_>>>()?.concat().into())?;
        Some(Object { status: joined.status, stored: joined.stored(new.stored.clone()), fields: joined.fields, body, ..new.clone() })
    }
}
