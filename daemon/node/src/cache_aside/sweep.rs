//! Evicts the values that invalidations apply to, and then drops those invalidations from all tables (F5).
//!
//! No read depends on the sweep. It frees space, brings the keys to watchers, and keeps the tables small.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_gossip::Call;
use isochrone_ident::{Epoch, Hlc, Key, Kind, Namespace, WallMicros};
use isochrone_replica::internal::{Invalidation, InvalidationTarget, Selection};
use isochrone_replica::{Record, is_object_version};
use isochrone_store::internal::{Access, StoredKey};
use tokio::time::{Instant, sleep};

use super::Invalidator;
use super::messages::{InvalidationRequest, SweepReport};
use crate::cluster::view::ClusterView;
use crate::wire;
use crate::wire::error::ExchangeError;

const PAGE_KEYS: usize = 512;
const PAGE_PAUSE: Duration = Duration::from_millis(5);
/// The rate at which values are read for their tags.
const READ_BYTES_PER_SECOND: f64 = 16e6;
/// The pause after a pass is this multiple of its duration, and at least [`PASS_PAUSE_MIN`].
const PASS_PAUSE_FACTOR: u32 = 2;
const PASS_PAUSE_MIN: Duration = Duration::from_secs(1);
const COLLECT_PERIOD: Duration = Duration::from_secs(10);
const CONCURRENT_REPORTS: usize = 32;

impl Invalidator {
    /// The namespaces with invalidations, each with its latest time and sequence number. Waits until there is one.
    async fn pending(&self) -> Vec<(Namespace, Hlc, u64)> {
        let mut updated = self.spread.subscribe();
        loop {
            let pending =
                Vec::from_iter(self.local.flushes.invalidations.table().pending().map(|(ns, at)| (ns.clone(), at.time, at.sequence)));
            if !pending.is_empty() || updated.changed().await.is_err() {
                return pending;
            }
        }
    }

    /// The placement, unless this store may lack values of its slots, or get further ones.
    fn complete_phase(&self) -> Option<Epoch> {
        let view = self.local.view.load();
        let recovery = &self.writes.operations.recovery;
        (!view.placement.eventual.is_moving() && !recovery.is_pending() && !recovery.is_fetching()).then(|| view.phase_number())
    }

    /// Makes a pass after each invalidation, and a last one once no earlier write can arrive any more. Runs forever.
    pub(crate) async fn sweep(self: Arc<Self>) {
        let invalidations = &self.local.flushes.invalidations;
        let mut passed_sequences = BTreeMap::new();
        loop {
            let pending = self.pending().await;
            let began = Instant::now();
            for (ns, latest, sequence) in pending {
                let phase = self.complete_phase();
                let settled = self.watermarks.settled();
                let is_last_due = latest <= settled && phase.is_some_and(|phase| !invalidations.is_swept(&ns, phase));
                if passed_sequences.insert(ns.clone(), sequence) == Some(sequence) && !is_last_due {
                    continue;
                }
                invalidations.begin_sweep(&ns, settled);
                match (self.evict_invalidated(&ns).await, phase) {
                    (Ok(true), Some(phase)) if self.complete_phase() == Some(phase) => invalidations.finish_sweep(&ns, phase),
                    (Ok(_), _) => {}
                    (Err(error), _) => tracing::warn!(%ns, %error, "cannot evict invalidated values; trying again later"),
                }
            }
            sleep((began.elapsed() * PASS_PAUSE_FACTOR).max(PASS_PAUSE_MIN)).await;
        }
    }

    /// Returns `false` if the namespace has become durable. Its invalidations then stay.
    async fn evict_invalidated(&self, ns: &Namespace) -> Result<bool, ExchangeError> {
        let invalidations = &self.local.flushes.invalidations;
        let mut after = None;
        loop {
            let view = self.local.view.load_full();
            if !view.is_evictable(ns) {
                return Ok(view.namespace(ns).is_none());
            }
            let page = self.store.list(ns, Kind::Value, b"", after.as_ref().map(Key::as_bytes), PAGE_KEYS, &|_| true)?;
            let mut evictions = Vec::new();
            let mut read_bytes = 0;
            for listed in page.items.into_iter().filter(|listed| listed.live && listed.expires_at != Some(WallMicros(0))) {
                let key = listed.key.as_bytes();
                let slot = ClusterView::slot(ns, key);
                let named = if !view.receives_writes(self.local.id(), ns, slot) {
                    None
                } else if is_object_version(listed.version) {
                    read_bytes += listed.bytes;
                    tokio::task::consume_budget().await;
                    let name = StoredKey { slot, ns, kind: Kind::Value, key };
                    let eviction_time = |record: &Record| invalidations.eviction_time(ns, key, record);
                    self.store.with_record(name, Access::Peek, Selection::default(), eviction_time)?.flatten()
                } else {
                    invalidations.table().eviction_time_of(ns, key, &[], listed.version.hlc)
                };
                evictions.extend(named.map(|named| ((ns.clone(), Kind::Value, listed.key), named)));
            }
            self.writes.states.evict(evictions).await?;
            after = page.next;
            if after.is_none() {
                return Ok(true);
            }
            sleep(PAGE_PAUSE.max(Duration::from_secs_f64(read_bytes as f64 / READ_BYTES_PER_SECOND))).await;
        }
    }

    pub(super) fn sweep_report(&self, namespaces: &[Namespace]) -> SweepReport {
        let phase = self.local.view.load().phase_number();
        let needed_from = self.fills.tokens.oldest_miss().map_or(Hlc(u64::MAX), Hlc::previous);
        let through = namespaces.iter().map(|ns| self.local.flushes.invalidations.swept_through(ns, phase).min(needed_from)).collect();
        SweepReport { phase, through, clock: self.local.stamps.last() }
    }

    /// On the first member, drops the invalidations that all members have swept. Runs forever.
    pub(crate) async fn collect(self: Arc<Self>) {
        loop {
            let namespaces = Vec::from_iter(self.pending().await.into_iter().map(|(ns, ..)| ns));
            sleep(COLLECT_PERIOD).await;
            let is_first = self.local.view.load().members.keys().next() == Some(&self.local.id());
            if is_first && let Err(error) = self.collect_once(namespaces).await {
                tracing::debug!(%error, "cannot collect invalidations now");
            }
        }
    }

    async fn collect_once(&self, namespaces: Vec<Namespace>) -> Result<(), ExchangeError> {
        let mut common = self.sweep_report(&namespaces);
        let body = wire::encode(&InvalidationRequest::Swept(namespaces.clone()));
        let call = Call::new(wire::INVALIDATIONS, body, self.local.options.read_deadline);
        let request = |peer| self.local.mesh.ask(peer, call.clone());
        let responses: Vec<_> = stream::iter(self.local.others()).map(request).buffer_unordered(CONCURRENT_REPORTS).try_collect().await?;
        for response in &responses {
            let report: SweepReport = wire::read(response)?;
            if report.phase != common.phase || report.through.len() != namespaces.len() {
                return Err(ExchangeError::Unavailable("the placement has changed"));
            }
            common.clock = common.clock.max(report.clock);
            for (through, theirs) in common.through.iter_mut().zip(report.through) {
                *through = theirs.min(*through);
            }
        }
        // Then the evictions are at all replicas, and have invalidated all read copies (E10).
        while self.watermarks.stable() < common.clock {
            sleep(PASS_PAUSE_MIN).await;
        }
        let collected = |(ns, time)| Invalidation { ns, target: InvalidationTarget::Collected, time };
        let sequence = self.merge(namespaces.into_iter().zip(common.through).map(collected).collect());
        self.spread.record_own(sequence, None);
        Ok(self.persist().await?)
    }
}
