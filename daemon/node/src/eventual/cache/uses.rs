//! Reports the keys that clients read to their replicas, so that none evicts a key that is in use elsewhere (C9).
//!
//! A key is reported once in each *pass*, which lasts until a quarter of the cache has been replaced. A write needs no report, because it
//! reaches every replica.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use isochrone_config::{NamespaceSpec, Retention};
use isochrone_gossip::{Call, Traffic};
use isochrone_ident::{Epoch, NodeId, Slot, lock};
use isochrone_store::internal::{KeyTag, ReplicatedCache, UseReport};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::messages::CacheRequest;
use crate::cluster::layout::{ReplicaLayout, TableLayouts};
use crate::cluster::view::ClusterView;
use crate::eventual::log::OperationLog;
use crate::eventual::merge::StateExchange;
use crate::options::Mutation;
use crate::wire;
use crate::wire::cache::KeyTags;
use crate::wire::error::ExchangeError;

/// The bitmap of a pass has 1 MiB. Keys that share a bit do so for one pass.
const REPORTED_BITS: u32 = 23;
/// The most tags that wait in one queue. Others are reported in a later pass.
pub(super) const TAGS_MAX: usize = 1 << 16;
pub(crate) const TAGS_PER_MESSAGE: usize = TAGS_MAX / 8;
const PASSES_PER_TURNOVER: u64 = 4;
/// Other replicas may turn over faster than this daemon.
const PASS_MAX: Duration = Duration::from_secs(60);
/// A full replica that gains slots can spend all credits of its keys within a second, while this daemon replaces nothing.
const PASS_MAX_IN_MOVE: Duration = Duration::from_millis(100);

type UseReports = BTreeMap<UseReport, Vec<KeyTag>>;

#[derive(Default)]
struct UseQueues {
    unsorted: Vec<(UseReport, KeyTag)>,
    by_peer: BTreeMap<NodeId, UseReports>,
    /// The cache's turnover and the time at this pass's first report.
    pass_began: Option<(u64, Instant)>,
}

#[derive(Default)]
pub(crate) struct KeyUses {
    /// The keys that were reported in this pass and the previous one, by the parity of the pass.
    reported: [OnceLock<Box<[AtomicU64]>>; 2],
    pass: AtomicU64,
    queues: Mutex<UseQueues>,
    /// The slots whose uses this daemon has fetched, each with the epoch of its move.
    fetched: Mutex<BTreeMap<(Slot, usize), Epoch>>,
}

/// The uses of the first `slots` that were requested.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SlotUses {
    slots: usize,
    reports: Vec<(UseReport, KeyTags)>,
}

impl KeyUses {
    /// Call this when a client has read a key that exists.
    #[inline]
    pub(crate) fn record(&self, view: &ClusterView, spec: &NamespaceSpec, slot: Slot, key: &[u8]) {
        if view.members.len() > 1 && spec.keeping == Retention::Evictable {
            self.record_tag(KeyTag::of(slot, key));
        }
    }

    fn bitmap(&self, pass: u64) -> &[AtomicU64] {
        self.reported[(pass % 2) as usize].get_or_init(|| (0..1 << (REPORTED_BITS - 6)).map(|_| AtomicU64::new(0)).collect())
    }

    /// A key's word and mask in the bitmap of a pass.
    fn bit(&self, tag: KeyTag, pass: u64) -> (&AtomicU64, u64) {
        let multiplier = (pass << 1 | 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let bit = u64::from(tag.0).wrapping_mul(multiplier) >> (u64::BITS - REPORTED_BITS);
        (&self.bitmap(pass)[(bit / 64) as usize], 1 << (bit % 64))
    }

    fn record_tag(&self, tag: KeyTag) {
        let pass = self.pass.load(Ordering::Relaxed);
        let (word, mask) = self.bit(tag, pass);
        if word.load(Ordering::Relaxed) & mask != 0 {
            return;
        }
        let (earlier_word, earlier_mask) = self.bit(tag, pass.wrapping_sub(1));
        let report = if earlier_word.load(Ordering::Relaxed) & earlier_mask == 0 { UseReport::Used } else { UseReport::Repeated };
        let mut queues = lock(&self.queues);
        if queues.unsorted.len() < TAGS_MAX {
            word.fetch_or(mask, Ordering::Relaxed);
            queues.unsorted.push((report, tag));
        }
    }

    /// The caller holds the lock of the queues.
    fn end_pass(&self) {
        let next = self.pass.load(Ordering::Relaxed) + 1;
        for word in self.bitmap(next) {
            word.store(0, Ordering::Relaxed);
        }
        self.pass.store(next, Ordering::Relaxed);
    }
}

/// The layouts of the evictable namespaces. A use names only its slot, so it goes to the replicas in all of them.
fn cache_layouts(view: &ClusterView) -> Vec<ReplicaLayout<'_>> {
    let whole_default = ReplicaLayout { class: &view.placement.eventual, count: usize::MAX };
    let groups = view.policies.groups().iter().filter(|group| group.namespaces.iter().any(|ns| view.is_evictable(ns)));
    std::iter::once(whole_default).chain(groups.map(|group| ReplicaLayout { class: &group.class, count: usize::MAX })).collect()
}

/// The daemons that may have a slot's evictable keys, each once.
fn replicas_of(layouts: &[ReplicaLayout<'_>], slot: Slot, replicas: &mut Vec<NodeId>) {
    replicas.clear();
    for node in layouts.iter().flat_map(|layout| layout.holders(slot)) {
        if !replicas.contains(&node) {
            replicas.push(node);
        }
    }
}

impl OperationLog {
    /// Queues the new reports for their replicas, and ends the pass if that is due. Call it with every heartbeat.
    pub(crate) fn sort_uses(&self) {
        let mut queues = lock(&self.uses.queues);
        let UseQueues { unsorted, by_peer, pass_began } = &mut *queues;
        let (admitted, keys) = self.store.turnover();
        let view = self.local.view.load();
        let is_moving = view.placement.eventual.is_moving() && !self.local.options.has_planted_bug(Mutation::SlowUsesInMove);
        let pass_max = if is_moving { PASS_MAX_IN_MOVE } else { PASS_MAX };
        if pass_began.take_if(|(before, at)| admitted - *before > keys / PASSES_PER_TURNOVER || at.elapsed() >= pass_max).is_some() {
            self.uses.end_pass();
        }
        let tags = std::mem::take(unsorted);
        if tags.is_empty() || self.local.options.has_planted_bug(Mutation::KeepUsesLocal) {
            return;
        }
        pass_began.get_or_insert_with(|| (admitted, Instant::now()));
        let layouts = cache_layouts(&view);
        let mut replicas = Vec::new();
        for (report, tag) in tags {
            replicas_of(&layouts, tag.slot(), &mut replicas);
            for &peer in &replicas {
                let queue = by_peer.entry(peer).or_default().entry(report).or_default();
                if queue.len() < TAGS_MAX {
                    queue.push(tag);
                }
            }
        }
        let own = by_peer.remove(&self.local.id()).unwrap_or_default();
        by_peer.retain(|peer, _| view.members.contains_key(peer));
        if !self.local.mesh.tuning().keeps_idle_streams && self.local.replicates_evictions() {
            by_peer.keys().for_each(|peer| self.idle.request(*peer));
        }
        drop(queues);
        for (report, tags) in own {
            self.store.record_uses(report, &tags);
        }
    }

    /// The reports that wait for `peer`.
    pub(crate) fn take_uses(&self, peer: NodeId) -> UseReports {
        self.sort_uses();
        lock(&self.uses.queues).by_peer.remove(&peer).unwrap_or_default()
    }

    /// Every key of `peer` that is known here to have been used. It needs all after a restart or a partition, and in a move those of
    /// the slots that it gains. It knows the others better: credits are spent only where the cache is full.
    pub(crate) fn all_uses(&self, peer: NodeId, only_gained: bool) -> UseReports {
        let mut reports = UseReports::new();
        if self.store.turnover().1 == 0 || self.local.options.has_planted_bug(Mutation::KeepUsesLocal) {
            return reports;
        }
        let view = self.local.view.load();
        let layouts = cache_layouts(&view);
        let is_replica = |slot| layouts.iter().any(|layout| layout.holders(slot).any(|replica| replica == peer));
        let slots = Slot::all().filter(|slot| if only_gained { view.joiners(*slot).contains(&peer) } else { is_replica(*slot) });
        for (report, tag) in slots.flat_map(|slot| self.store.used_keys(slot)) {
            reports.entry(report).or_default().push(tag);
        }
        reports
    }
}

impl StateExchange {
    /// Fetches the uses of the slots that this daemon gains, once in a move. Call it before reading their keys from `peer`: the
    /// replication streams may lag, and a full cache would evict the keys as soon as they arrive.
    pub(crate) async fn fetch_uses(&self, peer: NodeId, slots: &[Slot]) -> Result<(), ExchangeError> {
        if self.local.options.has_planted_bug(Mutation::FetchWithoutUses) {
            return Ok(());
        }
        if !self.local.replicates_evictions() {
            return Ok(());
        }
        let view = self.local.view.load_full();
        let fetched = &self.operations.uses.fetched;
        let tables = view.tables();
        // The tables whose part of a slot comes from this peer.
        let tables_from_peer = |slot: Slot| {
            let is_from_peer =
                |table: &TableLayouts<'_>| table.is_joining(self.local.id(), slot) && view.sources(table, slot).contains(&peer);
            Vec::from_iter((0..tables.len()).filter(|&table| is_from_peer(&tables[table])).map(|table| (slot, table)))
        };
        let is_needed = |slot: &Slot| tables_from_peer(*slot).iter().any(|part| lock(fetched).get(part) != Some(&view.epoch()));
        let mut needed = Vec::from_iter(slots.iter().copied().filter(is_needed));
        while !needed.is_empty() {
            let call = Call::new(wire::EVICTABLE, wire::encode(&CacheRequest::Uses(needed.clone())), self.local.options.read_deadline);
            let uses: SlotUses = wire::read(&self.local.mesh.ask(peer, Call { class: Traffic::Bulk, retries: true, ..call }).await?)?;
            if !(1..=needed.len()).contains(&uses.slots) {
                return Err(ExchangeError::Protocol("the uses are not those of the requested slots"));
            }
            for (report, tags) in uses.reports {
                self.store.record_uses(report, &tags.into_tags());
            }
            lock(fetched).extend(needed.drain(..uses.slots).flat_map(tables_from_peer).map(|part| (part, view.epoch())));
        }
        Ok(())
    }

    pub(super) fn serve_uses(&self, requested: &[Slot]) -> SlotUses {
        let mut reports = UseReports::new();
        let mut slots = 0;
        let mut tags = 0;
        while slots < requested.len() && tags < TAGS_PER_MESSAGE {
            for (report, tag) in self.store.used_keys(requested[slots]) {
                reports.entry(report).or_default().push(tag);
                tags += 1;
            }
            slots += 1;
        }
        SlotUses { slots, reports: reports.into_iter().map(|(report, tags)| (report, KeyTags::of(tags))).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c9_a_key_is_reported_once_in_a_pass_and_as_repeated_if_the_previous_pass_had_it() {
        let uses = KeyUses::default();
        for reads in [3, 1, 2, 0, 1] {
            for _ in 0..reads {
                uses.record_tag(KeyTag(7));
            }
            uses.end_pass();
        }
        let reports = Vec::from_iter(lock(&uses.queues).unsorted.iter().map(|(report, _)| *report));
        assert_eq!(reports, [UseReport::Used, UseReport::Repeated, UseReport::Repeated, UseReport::Used]);
    }
}
