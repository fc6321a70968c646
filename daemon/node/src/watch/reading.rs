//! Reads the changed keys whose state is not in the local store. Different keys are read concurrently, but each has at most one read in
//! flight.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use isochrone_ident::{Key, Namespace};
use isochrone_quorum::Revision;
use isochrone_replica::{ChangeRecord, Session};

use super::delivered::DeliveredVersions;
use super::history::UndeliveredWrites;
use super::key_state::ObservedState;
use crate::watch::WatchService;

/// The maximum number of concurrent reads.
const READS_MAX: usize = 64;

/// A key whose read is queued or in flight.
struct KeyRead {
    /// The key's latest known change.
    noted: ChangeRecord,
    /// Whether that change arrived after the read began.
    is_again: bool,
    /// The sequence number from which the key has undelivered changes.
    turn: u64,
    /// The sequence number at which its read began.
    read_at: u64,
    undelivered: UndeliveredWrites,
}

/// The result of a read.
pub(super) struct ReadResult {
    pub(super) key: Key,
    /// What watchers were known to have seen elsewhere when the read began.
    pub(super) seen_elsewhere: Arc<Session>,
    /// `None` if there is nothing to deliver.
    pub(super) shown: Option<ObservedState>,
}

/// All reads of a hub.
#[derive(Default)]
pub(super) struct HubReads {
    wanted: BTreeMap<Key, KeyRead>,
    waiting: VecDeque<Key>,
    in_flight: FuturesUnordered<BoxFuture<'static, ReadResult>>,
    turn: u64,
}

impl HubReads {
    /// Queues a read of a changed key, or marks it for another read.
    pub(super) fn want(&mut self, noted: ChangeRecord) {
        self.turn += 1;
        if let Some(wanted) = self.wanted.get_mut(&noted.key) {
            // Only the first undelivered write is needed. The register's ring lists the others.
            if wanted.undelivered.accepted.is_empty() && !noted.is_expiry {
                wanted.undelivered.record(&noted);
            }
            if noted.version > wanted.noted.version || noted.is_expiry {
                wanted.noted = noted;
                wanted.is_again = true;
            }
            return;
        }
        self.waiting.push_back(noted.key.clone());
        let mut undelivered = UndeliveredWrites::default();
        if !noted.is_expiry {
            undelivered.record(&noted);
        }
        self.wanted.insert(noted.key.clone(), KeyRead { noted, is_again: false, turn: self.turn, read_at: 0, undelivered });
    }

    /// Starts queued reads up to the concurrency limit. `seen_elsewhere` is what watchers have seen elsewhere.
    pub(super) fn begin(
        &mut self,
        context: &Arc<WatchService>,
        ns: &Namespace,
        seen_elsewhere: &Arc<Session>,
        delivered: &DeliveredVersions,
    ) {
        while self.in_flight.len() < READS_MAX
            && let Some(key) = self.waiting.pop_front()
        {
            let Some(wanted) = self.wanted.get_mut(&key) else { continue };
            (wanted.is_again, wanted.read_at) = (false, self.turn);
            let undelivered = UndeliveredWrites {
                after: delivered.version(&key).map(|delivered| Revision(delivered.hlc.0)),
                ..std::mem::take(&mut wanted.undelivered)
            };
            let (context, ns, noted, seen_elsewhere) = (Arc::clone(context), ns.clone(), wanted.noted.clone(), Arc::clone(seen_elsewhere));
            self.in_flight.push(Box::pin(async move {
                let shown = context.read_state(ns, noted, undelivered, Arc::clone(&seen_elsewhere)).await.unwrap_or_default();
                ReadResult { key, seen_elsewhere, shown }
            }));
        }
    }

    /// The next finished read. Never resolves if none is in flight.
    pub(super) async fn next(&mut self) -> ReadResult {
        if self.in_flight.is_empty() {
            return std::future::pending().await;
        }
        match self.in_flight.next().await {
            Some(found) => found,
            None => std::future::pending().await,
        }
    }

    /// Completes a read. If the key changed during it, and the result does not include that change, the key is queued again.
    pub(super) fn ended(&mut self, found: &ReadResult) {
        let Some(wanted) = self.wanted.get_mut(&found.key) else { return };
        let is_shown = found.shown.as_ref().is_some_and(|shown| shown.logged >= wanted.noted.version) && !wanted.noted.is_expiry;
        if wanted.is_again && !is_shown {
            // All changes from before the read are delivered, so a continuously written key does not hold back the cursor.
            if found.shown.as_ref().is_some_and(ObservedState::is_strong) {
                wanted.turn = wanted.read_at + 1;
            }
            self.waiting.push_back(found.key.clone());
        } else {
            self.wanted.remove(&found.key);
        }
    }

    /// The number of keys with undelivered changes.
    pub(super) fn len(&self) -> usize {
        self.wanted.len()
    }

    /// The last sequence number that was assigned.
    pub(super) const fn turn(&self) -> u64 {
        self.turn
    }

    /// Whether all changes up to that sequence number have been delivered.
    pub(super) fn is_done(&self, turn: u64) -> bool {
        self.wanted.values().all(|wanted| wanted.turn > turn)
    }

    /// Cancels all reads.
    pub(super) fn clear(&mut self) {
        let turn = self.turn;
        *self = Self { turn, ..Self::default() };
    }
}
