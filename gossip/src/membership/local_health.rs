//! Local health (M5), as in Lifeguard (Dadgar, Phillips, Currey 2018, section IV-A): a node considers that it may be the faulty one before
//! it suspects others.
//!
//! The score ranges from 0 (healthy) to [`SCORE_MAX`]. It rises when this node's timers lag, when it has to refute a suspicion, and when a
//! probe fails while most other peers also failed their last probe. One unresponsive peer indicates a fault at that peer, but many indicate
//! a local one. Each acknowledged probe lowers the score. The score has two effects:
//! - Every probe timeout is multiplied by 1 + score (LHA-Probe).
//! - At [`DEGRADED_SCORE`] or above, a failed probe is ignored instead of raising a suspicion, and a suspect is not declared down. Both
//!   happen a limited number of times ([`IGNORED_FAILURES_MAX`], [`DEFERRALS_MAX`]), because all the peers may really be dead.

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_ident::NodeId;

/// The worst score.
pub(crate) const SCORE_MAX: u8 = 8;

/// The score at which this node counts as degraded, and stops trusting its own failure detection.
pub(crate) const DEGRADED_SCORE: u8 = 2;

/// How many consecutive failed probes of one peer are ignored while degraded.
pub(crate) const IGNORED_FAILURES_MAX: u8 = 3;

/// How many times declaring a suspect down is deferred while degraded, by one suspicion timeout each.
pub(crate) const DEFERRALS_MAX: u8 = 3;

/// Timer lag up to this is normal scheduling delay, and is ignored.
pub(crate) const LAG_ALLOWED: Duration = Duration::from_millis(200);

/// A lag of this much raises the score by one.
const LAG_STEP: Duration = Duration::from_millis(250);

/// The most that a single lag raises the score.
const LAG_RAISE_MAX: u128 = 4;

/// This node's local health score.
#[derive(Debug, Default)]
pub(crate) struct LocalHealth {
    score: u8,
    /// Whether each peer acknowledged its last probe.
    last_probe_acked: BTreeMap<NodeId, bool>,
}

impl LocalHealth {
    /// 0 to [`SCORE_MAX`]; 0 is healthy.
    pub(crate) fn score(&self) -> u8 {
        self.score
    }

    /// Whether the score is so high that this node does not trust its own failure detection.
    pub(crate) fn is_degraded(&self) -> bool {
        self.score >= DEGRADED_SCORE
    }

    /// The factor by which probe timeouts are multiplied.
    pub(crate) fn timeout_multiplier(&self) -> u32 {
        1 + u32::from(self.score)
    }

    pub(crate) fn probe_acked(&mut self, node: NodeId) {
        self.last_probe_acked.insert(node, true);
        self.recover();
    }

    /// Lowers the score by one.
    pub(crate) fn recover(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    pub(crate) fn probe_failed(&mut self, node: NodeId) {
        self.last_probe_acked.insert(node, false);
        if self.most_probes_fail() {
            self.raise(1);
        }
    }

    /// Counts a peer among the unresponsive ones before its turn to be probed comes.
    pub(crate) fn link_went_silent(&mut self, node: NodeId) {
        self.last_probe_acked.insert(node, false);
    }

    /// Records that this node refuted a suspicion, which suggests that it was slow.
    pub(crate) fn refuted(&mut self) {
        self.raise(1);
    }

    /// Records that a timer fired late by `lag`.
    pub(crate) fn lagged(&mut self, lag: Duration) {
        if lag > LAG_ALLOWED {
            let steps = (lag.as_millis() / LAG_STEP.as_millis()).clamp(1, LAG_RAISE_MAX);
            self.raise(u8::try_from(steps).unwrap_or(SCORE_MAX));
        }
    }

    /// Drops the last probe result of a peer that is gone.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.last_probe_acked.remove(&node);
    }

    fn raise(&mut self, by: u8) {
        self.score = self.score.saturating_add(by).min(SCORE_MAX);
    }

    /// Whether more than half of the peers, and at least two, failed their last probe.
    fn most_probes_fail(&self) -> bool {
        let failed = self.last_probe_acked.values().filter(|last_probe_acked| !**last_probe_acked).count();
        failed >= 2 && failed * 2 > self.last_probe_acked.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_unresponsive_peer_does_not_degrade_local_health() {
        let mut health = LocalHealth::default();
        for _ in 0..20 {
            health.probe_failed(NodeId(1));
            health.probe_acked(NodeId(2));
            health.probe_failed(NodeId(1));
        }
        assert!(!health.is_degraded());
    }

    #[test]
    fn many_unresponsive_peers_degrade_local_health_until_they_respond() {
        let mut health = LocalHealth::default();
        (1..=4).for_each(|node| health.probe_failed(NodeId(node)));
        assert!(health.is_degraded());
        (1..=4).for_each(|node| health.probe_acked(NodeId(node)));
        assert_eq!(health.score(), 0);
    }

    #[test]
    fn lagging_timers_raise_the_score_and_the_score_is_bounded() {
        let mut health = LocalHealth::default();
        health.lagged(LAG_ALLOWED);
        assert_eq!(health.score(), 0);
        health.lagged(Duration::from_millis(700));
        assert_eq!(health.score(), 2);
        (0..20).for_each(|_| health.lagged(Duration::MAX));
        assert_eq!((health.score(), health.timeout_multiplier()), (SCORE_MAX, 9));
    }
}
