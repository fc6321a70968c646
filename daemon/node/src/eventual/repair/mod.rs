//! Anti-entropy (E6): replicas find out where they differ, and each pulls what it lacks.
//!
//! ```text
//!   schedule ── every 30 to 60 s, on rejoin, after a move ──┐
//!   recovery ── the cache has lost entries (C10) ───────────┤
//!   operator ── `isochrone repair` ─────────────────────────┤   forced
//!   catch_up ── the peer reports that we lapsed (E5) ───────┼──> compare ──COMPARE──> responder (the other replica's digests)
//!   slot move ─ before a slot counts as filled ─────────────┘       │
//!                                                                   v keys that differ and are not merely in flight
//!                                                            pull ──PULL──> the peer's states ──merge──> our store
//! ```
//!
//! Two nodes compare the data that the requester needs and the responder holds completely ([`scope::RepairScope`]). Both must be in the
//! same placement phase.
//!
//! The `differences` module of `isochrone_replica` explains why a pull cannot resurrect a deleted key. This module's part in that is
//! [`PullGuard`], which keeps the sweep from dropping records in a slot while a pull into it is in flight.

mod catch_up;
mod compare;
mod lapse;
pub(super) mod messages;
mod pull;
mod report;
mod responder;
mod run;
mod schedule;
mod scope;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::{NodeId, Slot, WallMicros, lock};
use isochrone_store::Store;
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub(crate) use self::compare::CALL_DEADLINE;
use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::log::OperationLog;
use crate::eventual::merge::StateExchange;
use crate::eventual::read::ReadPath;

pub(crate) use lapse::load_lapses;
pub(crate) use schedule::rounds;

/// Compares the store with other replicas, and merges into it what is missing.
pub(crate) struct AntiEntropy {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) states: Arc<StateExchange>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) repair: RepairState,
    pub(crate) store: Store,
}

/// The state that a node's comparisons share.
pub(crate) struct RepairState {
    pulling: Mutex<BTreeMap<Slot, usize>>,
    free_at: Mutex<Option<Instant>>,
    divergent: Mutex<BTreeMap<NodeId, BTreeMap<Slot, u64>>>,
    lapsed_since: Mutex<BTreeMap<NodeId, WallMicros>>,
    log_heads: Mutex<lapse::LogHeads>,
    /// One peer at a time may ask this node to compare.
    reverse_repair_permit: Semaphore,
    /// Only one operator-requested repair runs at a time.
    running: Arc<Semaphore>,
}

impl RepairState {
    /// Creates an empty state.
    pub(crate) fn new() -> Self {
        Self {
            pulling: Mutex::default(),
            free_at: Mutex::default(),
            divergent: Mutex::default(),
            lapsed_since: Mutex::default(),
            log_heads: Mutex::default(),
            reverse_repair_permit: Semaphore::new(1),
            running: Arc::new(Semaphore::new(1)),
        }
    }

    /// Keeps the sweep from dropping records in these slots until the guard is dropped (E7).
    pub(crate) fn pulling(&self, slots: impl IntoIterator<Item = Slot>) -> PullGuard<'_> {
        let slots: Vec<Slot> = slots.into_iter().collect();
        let mut pulling = lock(&self.pulling);
        slots.iter().for_each(|&slot| *pulling.entry(slot).or_default() += 1);
        PullGuard { repair: self, slots }
    }

    /// Whether a pull into `slot` is in flight.
    pub(crate) fn is_pulling(&self, slot: Slot) -> bool {
        lock(&self.pulling).contains_key(&slot)
    }

    /// Waits until the rate limit admits `bytes`. All of this node's comparisons share the limit.
    async fn pace(&self, bytes: u64, bytes_per_second: u64) {
        let lasts = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64).min(Duration::from_secs(60));
        let now = Instant::now();
        let starts = {
            let mut free_at = lock(&self.free_at);
            let starts = free_at.map_or(now, |at| at.max(now));
            *free_at = Some(starts + lasts);
            starts
        };
        tokio::time::sleep_until(starts).await;
    }

    /// Clears the recorded divergence from `peer` in these slots.
    fn forget_divergence(&self, peer: NodeId, slots: impl IntoIterator<Item = Slot>) {
        let mut divergent = lock(&self.divergent);
        if let Some(found) = divergent.get_mut(&peer) {
            for slot in slots {
                found.remove(&slot);
            }
        }
    }

    fn record_divergence(&self, peer: NodeId, slot: Slot, keys: u64) {
        if keys > 0 {
            *lock(&self.divergent).entry(peer).or_default().entry(slot).or_default() += keys;
        }
    }

    /// Records that one divergent key was repaired.
    fn record_repaired(&self, peer: NodeId, slot: Slot) {
        let mut divergent = lock(&self.divergent);
        if let Some(found) = divergent.get_mut(&peer) {
            match found.get_mut(&slot) {
                Some(keys) if *keys > 1 => *keys -= 1,
                _ => {
                    found.remove(&slot);
                }
            }
        }
    }

    /// The number of keys that differed at the last comparison and are not repaired yet, by peer and slot. Entries that `keep` rejects are
    /// removed: those slots are not compared with that peer any more, so nothing else would clear them.
    fn divergence(&self, keep: impl Fn(NodeId, Slot) -> bool) -> BTreeMap<NodeId, BTreeMap<Slot, u64>> {
        let mut divergent = lock(&self.divergent);
        for (&peer, slots) in divergent.iter_mut() {
            slots.retain(|&slot, _| keep(peer, slot));
        }
        divergent.retain(|_, slots| !slots.is_empty());
        divergent.clone()
    }
}

/// Keeps the sweep from dropping records in some slots. A pulled state may be older than a tombstone that arrives and becomes stable during
/// the pull. That tombstone must stay until the state has been merged or discarded.
pub(crate) struct PullGuard<'a> {
    repair: &'a RepairState,
    slots: Vec<Slot>,
}

impl Drop for PullGuard<'_> {
    fn drop(&mut self) {
        let mut pulling = lock(&self.repair.pulling);
        for slot in &self.slots {
            match pulling.get_mut(slot) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(pulling.remove(slot)),
            }
        }
    }
}

/// Registers the descriptions of the repair metrics.
pub(crate) fn describe() {
    use metrics::{Unit, describe_counter, describe_gauge};
    describe_counter!("isochrone_repair_rounds_total", "Anti-entropy comparisons with another replica, by outcome (rule E6)");
    describe_counter!("isochrone_repair_keys_compared_total", "Keys whose hashes were compared one by one, in buckets that differ");
    describe_counter!("isochrone_repair_keys_pulled_total", "Local keys that were updated with another replica's state");
    describe_counter!("isochrone_repair_sent_bytes_total", Unit::Bytes, "Bytes sent for anti-entropy, as requester or responder");
    describe_counter!("isochrone_repair_received_bytes_total", Unit::Bytes, "Bytes received for anti-entropy, as requester or responder");
    describe_gauge!(
        "isochrone_repair_divergent_keys",
        "Keys that differed at the last comparison and are not repaired yet, by the peer's region"
    );
    describe_gauge!("isochrone_repair_divergent_slots", "Slots with divergent keys, by the peer's region");
    describe_gauge!("isochrone_node_under_replicated_keys", "Local keys that have fewer available replicas than configured");
    describe_gauge!(
        "isochrone_node_lapsed_peers",
        "Members that fell behind the operation log and must catch up by anti-entropy (rule E5)"
    );
}

/// Counts the bytes transferred by either side of a comparison.
pub(crate) fn count_bytes(sent: usize, received: usize) {
    metrics::counter!("isochrone_repair_sent_bytes_total").increment(sent as u64);
    metrics::counter!("isochrone_repair_received_bytes_total").increment(received as u64);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(number: u64) -> Slot {
        Slot::of_hash(number)
    }

    #[test]
    fn e7_a_slot_is_guarded_until_the_last_guard_is_dropped() {
        let repair = RepairState::new();
        let first = repair.pulling([slot(1), slot(2)]);
        let second = repair.pulling([slot(2)]);
        drop(first);
        assert!(!repair.is_pulling(slot(1)) && repair.is_pulling(slot(2)));
        drop(second);
        assert!(!repair.is_pulling(slot(2)));
    }

    #[test]
    fn e6_divergence_counts_differing_keys_that_are_not_repaired() {
        let (repair, peer) = (RepairState::new(), NodeId(7));
        repair.record_divergence(peer, slot(1), 2);
        repair.record_divergence(peer, slot(2), 1);
        repair.record_repaired(peer, slot(1));
        repair.record_repaired(peer, slot(2));
        repair.record_repaired(peer, slot(3));
        assert_eq!(repair.divergence(|_, _| true), BTreeMap::from([(peer, BTreeMap::from([(slot(1), 1)]))]));
        repair.forget_divergence(peer, [slot(1)]);
        assert!(repair.divergence(|_, _| true).is_empty());
        repair.record_divergence(peer, slot(1), 2);
        repair.record_divergence(peer, slot(2), 1);
        assert_eq!(
            repair.divergence(|_, of| of != slot(1)),
            BTreeMap::from([(peer, BTreeMap::from([(slot(2), 1)]))]),
            "slot 1 has moved away"
        );
        assert!(repair.divergence(|_, _| false).is_empty());
    }
}
