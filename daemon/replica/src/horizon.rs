//! Combines the heartbeats of all members to bound the staleness of reads and to decide which tombstones can be dropped.

use std::collections::{BTreeMap, BTreeSet};

use isochrone_ident::{Hlc, NodeId, Version, WallMicros};
use serde::{Deserialize, Serialize};

/// The watermarks that a member reports for its own writes in a heartbeat. Neither ever decreases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReportedWatermarks {
    /// Every write that the member accepted up to this time, and that the receiver needs, was sent on this stream before this heartbeat.
    pub sent_through: Hlc,
    /// Every write that the member accepted up to this time is durable at all its replicas. It will accept no more at or before this time.
    pub stable_through: Hlc,
}

/// Derives the *settled* time from the stable time (R2): no state that lacks a write up to it can still arrive.
///
/// The stable time is not enough for Redis objects. A replica that has not received a delete yet can make a later edit, and send it
/// together with the deleted contents. The delete is settled once all edits from before it became stable are stable too.
#[derive(Debug, Clone, Copy, Default)]
pub struct SettledTime {
    settled: Hlc,
    /// A stable time, and a time later than every write that had been made when it was observed.
    next: (Hlc, Hlc),
}

impl SettledTime {
    /// Returns the settled time. No member has issued a timestamp above `issued_max`.
    pub fn advance(&mut self, stable: Hlc, issued_max: Hlc) -> Hlc {
        // The earlier bound may come from a clock that was far ahead at startup.
        self.next.1 = self.next.1.min(issued_max);
        if stable >= self.next.1 {
            (self.settled, self.next) = (self.next.0, (stable, issued_max));
        }
        self.settled.min(stable)
    }
}

/// The latest watermarks of each cluster member.
#[derive(Debug, Clone, Default)]
pub struct Horizon {
    members: BTreeMap<NodeId, ReportedWatermarks>,
    /// Former members, which can never rejoin.
    departed: BTreeSet<NodeId>,
}

impl Horizon {
    /// Sets the members, including this node. A new member holds back all watermarks until its first heartbeat.
    pub fn set_members(&mut self, members: impl IntoIterator<Item = NodeId>) {
        self.members = members.into_iter().map(|m| (m, self.members.get(&m).copied().unwrap_or_default())).collect();
    }

    /// Sets the nodes that were removed from the cluster. A node that is neither removed nor a member is unknown: it may have joined while
    /// this node was down.
    pub fn set_departed(&mut self, departed: impl IntoIterator<Item = NodeId>) {
        self.departed = departed.into_iter().collect();
    }

    /// Records a member's heartbeat, or this node's own watermarks. Non-members are ignored, and watermarks never decrease.
    pub fn hear(&mut self, member: NodeId, heard: ReportedWatermarks) {
        if let Some(known) = self.members.get_mut(&member) {
            known.sent_through = known.sent_through.max(heard.sent_through);
            known.stable_through = known.stable_through.max(heard.stable_through);
        }
    }

    /// Resets every `sent_through`. Call this when the node gains slots, because the earlier heartbeats did not cover those slots.
    pub fn forget_sent(&mut self) {
        for heard in self.members.values_mut() {
            heard.sent_through = Hlc::ZERO;
        }
    }

    /// A member's latest watermarks.
    #[must_use]
    pub fn heard(&self, member: NodeId) -> ReportedWatermarks {
        self.members.get(&member).copied().unwrap_or_default()
    }

    /// Whether that node is a member.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.members.contains_key(&node)
    }

    /// Whether that node was removed from the cluster.
    #[must_use]
    pub fn has_departed(&self, node: NodeId) -> bool {
        self.departed.contains(&node)
    }

    /// The members in order, including this node.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied()
    }

    /// The time up to which this node has received every write that it needs, from all members. [`Hlc::ZERO`] until every member has sent a
    /// heartbeat.
    #[must_use]
    pub fn heard_from_all(&self) -> Hlc {
        self.members.values().map(|h| h.sent_through).min().unwrap_or(Hlc::ZERO)
    }

    /// The maximum staleness of a read at this replica, in milliseconds: the read reflects every write older than that. `None` until every
    /// member has sent a heartbeat.
    #[must_use]
    pub fn age_ms(&self, now: WallMicros) -> Option<u64> {
        let oldest = self.heard_from_all();
        (oldest > Hlc::ZERO).then(|| now.0.saturating_sub(oldest.wall().0).div_ceil(1000))
    }

    /// Causal stability (E7; Baquero, Almeida and Shoker 2017, "Pure Operation-Based Replicated Data Types", section 4.3): no write at or
    /// before this time can still arrive at any replica.
    ///
    /// It is not enough that every replica has the tombstone. A partitioned daemon may still hold an older put of that key, which no other
    /// daemon has seen and which would resurrect the key.
    #[must_use]
    pub fn stable_through(&self) -> Hlc {
        self.members.values().map(|h| h.stable_through).min().unwrap_or(Hlc::ZERO)
    }

    /// Whether a tombstone or expired value with that version may be dropped (E7, E8).
    #[must_use]
    pub fn may_forget(&self, version: Version) -> bool {
        version.hlc <= self.stable_through()
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Incarnation;

    use super::*;

    #[test]
    fn r2_a_clock_that_was_once_ahead_does_not_hold_back_the_settled_time() {
        let mut settled = SettledTime::default();
        settled.advance(Hlc(0), Hlc(3_600_000));
        let last = (1..=10).map(|second| settled.advance(Hlc(second * 1000), Hlc(second * 1000 + 1500))).max();
        assert_eq!(last, Some(Hlc(7000)));
    }

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn heard(sent_ms: u64, stable_ms: u64) -> ReportedWatermarks {
        let at = |ms: u64| Hlc::at(WallMicros(ms * 1000));
        ReportedWatermarks { sent_through: at(sent_ms), stable_through: at(stable_ms) }
    }

    fn horizon() -> Horizon {
        let mut horizon = Horizon::default();
        horizon.set_members([A, B]);
        horizon
    }

    #[test]
    fn the_age_of_a_read_is_unknown_until_every_member_was_heard() {
        let mut horizon = horizon();
        horizon.hear(A, heard(1_000, 0));
        assert_eq!(horizon.age_ms(WallMicros(2_000_000)), None);
        horizon.hear(B, heard(1_900, 0));
        assert_eq!(horizon.age_ms(WallMicros(2_000_000)), Some(1_000));
    }

    #[test]
    fn e7_a_tombstone_stays_while_a_member_may_hold_an_older_put() {
        let mut horizon = horizon();
        let tombstone = Version { hlc: Hlc::at(WallMicros(1_500_000)), node: A, incarnation: Incarnation(1) };
        horizon.hear(A, heard(0, 9_000));
        assert!(!horizon.may_forget(tombstone), "B is partitioned and has sent no heartbeat");
        horizon.hear(B, heard(0, 1_499));
        assert!(!horizon.may_forget(tombstone));
        horizon.hear(B, heard(0, 1_500));
        assert!(horizon.may_forget(tombstone));
    }

    #[test]
    fn heartbeats_from_non_members_and_older_heartbeats_are_ignored() {
        let mut horizon = horizon();
        horizon.hear(A, heard(5, 5));
        horizon.hear(A, heard(1, 1));
        horizon.hear(NodeId(9), heard(1, 1));
        assert_eq!(horizon.heard(A), heard(5, 5));
        assert_eq!(horizon.heard(NodeId(9)), ReportedWatermarks::default());
    }

    #[test]
    fn after_gaining_slots_the_age_is_unknown_until_the_next_heartbeats() {
        let mut horizon = horizon();
        horizon.hear(A, heard(5, 5));
        horizon.hear(B, heard(5, 5));
        horizon.forget_sent();
        assert_eq!(horizon.age_ms(WallMicros(9_000)), None);
        assert_eq!(horizon.heard(A).stable_through, heard(5, 5).stable_through);
    }

    #[test]
    fn a_new_member_holds_everything_back() {
        let mut horizon = horizon();
        horizon.hear(A, heard(5, 5));
        horizon.hear(B, heard(5, 5));
        horizon.set_members([A, B, NodeId(3)]);
        assert_eq!(horizon.stable_through(), Hlc::ZERO);
    }
}
