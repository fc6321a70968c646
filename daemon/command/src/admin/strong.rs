//! The report on strong keys, which operators read when they are slow, are moving, or are not cleaned up after deletion.
//!
//! Fields may be added, but never removed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::operator::ReplicaView;

/// The reporting daemon's view of strong keys: `GET /v1/admin/strong`. Operations are counted since it started.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StrongReport {
    /// Human-readable problems, the most urgent first. Empty if all is well. The API fills it in, so a backend leaves it empty.
    pub concerns: Vec<String>,
    /// Keys with any record in this daemon's store, including dead ones.
    pub keys: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Those among them that have no value and await garbage collection (rule Q16): deleted keys, and keys with only a promise.
    pub dead_keys: u64,
    /// Whether the store's disk is full, so that writes wait for free space.
    pub is_full: bool,
    /// The replicas that have blocked this daemon's collection of dead keys within the last minute.
    pub forgetting_waits_for: Vec<ReplicaView>,
    /// Slots for which this daemon holds the promise, so that it writes their keys in one round trip (rule Q18).
    pub slots_owned: u64,
    /// Slots that are moving between two replica sets (rule Q14).
    pub slots_joint: u64,
    /// The progress of the moves that this daemon drives, or `None` if it drives none. The council's leader drives all moves.
    pub moves: Option<StrongMoves>,
    /// This daemon's client operations, by execution path.
    pub operations: StrongOperations,
}

/// The progress of slot moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StrongMoves {
    /// Slots whose move has begun.
    pub slots: u64,
    /// Keys that their old replicas have listed so far.
    pub keys_listed: u64,
    /// Of these, those that a majority of the new replicas has.
    pub keys_certified: u64,
}

/// Counts of reads and writes by execution path, and of failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StrongOperations {
    /// Quorum reads.
    pub read: u64,
    /// Writes that prepared first: two round trips.
    pub prepared: u64,
    /// Writes of a key that this daemon wrote last: one round trip (rule Q8).
    pub warm: u64,
    /// First writes of a key whose slot this daemon owns: one round trip (rule Q18).
    pub granted: u64,
    /// Operations forwarded to the slot's owner.
    pub owner: u64,
    /// Operations that failed with 503, and had no effect.
    pub nothing_happened: u64,
    /// Operations that failed with 504, whose outcome is unknown.
    pub outcome_unknown: u64,
}

/// The placement and owners of strong slots: `strong` in `GET /v1/admin/placement`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StrongPlacement {
    /// How many slots are in each phase. An even phase is stable, and an odd one is between two replica sets.
    pub phases: BTreeMap<u64, u64>,
    /// How many slots each node is a replica of.
    pub slots_by_node: BTreeMap<String, u64>,
    /// How many slots each node owns, as far as this daemon knows.
    pub owned_by: BTreeMap<String, u64>,
    /// As [`StrongReport::moves`].
    pub moves: Option<StrongMoves>,
}

impl StrongReport {
    /// Fills in `concerns`.
    #[must_use]
    pub fn with_concerns(mut self) -> Self {
        let full =
            self.is_full.then(|| "the strong store's disk is full: strong writes wait for free space, and then fail with 503".to_owned());
        let waits = self.forgetting_waits_for.iter().map(|replica| {
            format!(
                "deleted strong keys cannot be cleaned up while {} ({}) does not respond: {} remain here until it is back or removed",
                replica.node, replica.region, self.dead_keys
            )
        });
        self.concerns = full.into_iter().chain(waits).collect();
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn q16_a_replica_that_blocks_garbage_collection_is_named() {
        let replica = ReplicaView { node: "aa".into(), region: "eu-west".into(), liveness: "down".into() };
        let report = StrongReport { dead_keys: 7, forgetting_waits_for: vec![replica], ..StrongReport::default() }.with_concerns();
        assert_eq!(report.concerns.len(), 1);
        assert!(report.concerns[0].contains("aa (eu-west)") && report.concerns[0].contains("7 remain here"), "{:?}", report.concerns);
        assert!(StrongReport::default().with_concerns().concerns.is_empty());
        let full = StrongReport { is_full: true, ..StrongReport::default() }.with_concerns();
        assert!(full.concerns[0].contains("disk is full"));
    }
}
