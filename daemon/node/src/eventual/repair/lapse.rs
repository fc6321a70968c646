//! Limits the log that is retained for unreachable peers (E5). Beyond the limit, the slowest peers *lapse*: the log is trimmed without
//! them.
//!
//! A lapse only removes operations from the log. Their data stays in the store of the daemon that accepted them until every replica has it,
//! including lapsed ones. The stable time and the sweep depend on delivery and not on trimming, so a lapsed peer can recover the data by
//! anti-entropy.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{NodeId, WallMicros, lock};
use isochrone_replica::Sequence;
use isochrone_store::FactKey;
use isochrone_store::internal::ReplicaStore;
use tokio::time::Instant;

use crate::cluster::identity;
use crate::eventual::repair::AntiEntropy;
use crate::wire;

/// When the log exceeds its size limit, an extra `limit >> SLACK_SHIFT` bytes are trimmed. An unreachable peer then lapses further every
/// few minutes instead of every second.
const SLACK_SHIFT: u32 = 4;
const HEAD_SAMPLES: u32 = 16;

/// The log's head at recent times. A version alone does not say how long an operation has waited, because merged states are logged too.
#[derive(Default)]
pub(super) struct LogHeads(VecDeque<(Instant, Sequence)>);

impl LogHeads {
    /// Records the head, and returns a position after which no operation was logged `age` ago.
    fn last_old(&mut self, head: Sequence, now: Instant, age: Duration) -> Sequence {
        self.0.retain(|(at, _)| now - *at <= age);
        if self.0.back().is_none_or(|(at, _)| now - *at >= age / HEAD_SAMPLES) {
            self.0.push_back((now, head));
        }
        self.0.front().map_or(head, |(_, oldest)| *oldest)
    }
}

impl AntiEntropy {
    /// Marks peers as lapsed if they keep the log over its limits. The caller must persist the new trim position before it trims the log.
    pub(crate) fn bound_log(&self, head: Sequence) {
        let trimmed = lock(&self.operations.delivery).trim(head);
        let Some(through) = self.overdue_through(trimmed, head) else { return };
        let mut delivery = lock(&self.operations.delivery);
        let peers: Vec<NodeId> = delivery.peers().map(|(peer, _)| peer).collect();
        for peer in peers {
            let was_lapsed = delivery.lapsed(peer).is_some();
            if delivery.lapse(peer, through) && !was_lapsed {
                tracing::warn!(%peer, "a peer is too far behind, so the log is trimmed without it; anti-entropy will deliver the writes that it missed");
            }
        }
    }

    /// The position up to which the log must be trimmed to meet its size and age limits, if it exceeds them.
    fn overdue_through(&self, trimmed: Sequence, head: Sequence) -> Option<Sequence> {
        let age_max = self.local.options.hints.age_max;
        let last_old = lock(&self.repair.log_heads).last_old(head, Instant::now(), age_max);
        let waiting = head.0.saturating_sub(trimmed.0);
        if waiting == 0 {
            return None;
        }
        let stats = self.store.stats();
        let average = stats.log_bytes.div_ceil(stats.log_entries.max(1)).max(1);
        // The log shares the budget of durable data, which an absent member must not use up (C7).
        let bytes_max = self.local.options.hints.bytes_max.min(self.store.durable_bytes_max() / 2);
        let too_large = bytes_to_trim(waiting.saturating_mul(average), bytes_max).div_ceil(average);
        let too_old = self.older_than(trimmed, last_old, age_max);
        let through = Sequence(trimmed.0 + too_large.min(waiting)).max(too_old);
        (through > trimmed).then_some(through)
    }

    /// Finds the last operation older than `age` by binary search. The log is roughly in timestamp order.
    fn older_than(&self, trimmed: Sequence, head: Sequence, age: Duration) -> Sequence {
        let before = self.local.now().0.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        let is_old = |sequence: u64| {
            let page = self.store.log_after(Sequence(sequence - 1), 1).ok();
            page.and_then(|page| page.operations.into_iter().next()).is_some_and(|logged| logged.version.hlc.wall() < WallMicros(before))
        };
        let (mut old, mut young) = (trimmed.0, head.0 + 1);
        while old + 1 < young {
            let middle = old + (young - old) / 2;
            if is_old(middle) { old = middle } else { young = middle }
        }
        Sequence(old)
    }

    /// Records when each peer lapsed. Returns the facts to persist.
    pub(crate) fn record_lapses(&self) -> Vec<(FactKey, Option<Bytes>)> {
        let lapses: Vec<(NodeId, bool)> = {
            let delivery = lock(&self.operations.delivery);
            delivery.peers().map(|(peer, _)| (peer, delivery.lapsed(peer).is_some())).collect()
        };
        let mut since = lock(&self.repair.lapsed_since);
        let mut facts = Vec::new();
        for &(peer, is_lapsed) in &lapses {
            if is_lapsed && !since.contains_key(&peer) {
                let now = self.local.now();
                since.insert(peer, now);
                facts.push((identity::lapse(peer), Some(wire::encode(&now))));
            }
        }
        let over: Vec<NodeId> = since.keys().copied().filter(|peer| !lapses.contains(&(*peer, true))).collect();
        for peer in over {
            since.remove(&peer);
            facts.push((identity::lapse(peer), None));
        }
        facts
    }
}

/// The number of bytes to trim: the excess over the limit plus some slack, or zero if the log is within it.
const fn bytes_to_trim(bytes: u64, bytes_max: u64) -> u64 {
    if bytes > bytes_max { bytes - bytes_max + (bytes_max >> SLACK_SHIFT) } else { 0 }
}

/// Loads the times at which peers lapsed before the restart.
pub(crate) fn load_lapses(context: &AntiEntropy) {
    let lapsed = context.local.others().into_iter().filter_map(|peer| Some((peer, identity::load_lapse(&context.store, peer)?)));
    *lock(&context.repair.lapsed_since) = lapsed.collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn e5_only_an_operation_that_has_waited_or_is_from_an_earlier_run_can_be_too_old() {
        let mut heads = LogHeads::default();
        let start = Instant::now();
        for second in 0..200 {
            let last_old = heads.last_old(Sequence(1000 + second), start + Duration::from_secs(second), Duration::from_secs(64));
            assert_eq!(last_old, Sequence(1000 + second.saturating_sub(64).next_multiple_of(4)));
        }
    }

    #[test]
    fn e5_a_log_over_its_bound_is_trimmed_with_some_slack() {
        assert_eq!(bytes_to_trim(160, 160), 0);
        assert_eq!(bytes_to_trim(161, 160), 11);
    }
}
