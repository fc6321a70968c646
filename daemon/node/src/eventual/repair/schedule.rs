//! Schedules anti-entropy with each replica: periodically, when it reconnects, and after a move (E6).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::{NodeId, Slot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::compare::RepairTally;
use crate::eventual::repair::AntiEntropy;
use crate::wire::error::ExchangeError;

/// The approximate delay of a comparison after a peer reconnects or a move ends. It lets the log be delivered first.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// A peer whose writes lag by more than this is still delivering its log, so a comparison would be premature.
const DELIVERY_LAG_MAX: Duration = Duration::from_secs(2);

/// The time of each peer's next comparison.
struct RepairSchedule {
    rng: StdRng,
    interval: (Duration, Duration),
    peers: BTreeMap<NodeId, ScheduledRepair>,
}

struct ScheduledRepair {
    at: Instant,
    /// The comparison is not postponed beyond this time.
    latest: Instant,
    connected: bool,
}

impl RepairSchedule {
    fn new(seed: u64, interval: (Duration, Duration)) -> Self {
        Self { rng: StdRng::seed_from_u64(seed ^ 0x007e_9a12), interval, peers: BTreeMap::new() }
    }

    fn pause(&mut self) -> Duration {
        let (shortest, longest) = self.interval;
        if shortest < longest { self.rng.random_range(shortest..longest) } else { shortest }
    }

    /// Updates the set of peers and their connection state. A peer that has just reconnected is scheduled soon.
    fn update_peers(&mut self, now: Instant, peers: &[(NodeId, bool)]) {
        self.peers.retain(|peer, _| peers.iter().any(|(node, _)| node == peer));
        for &(peer, connected) in peers {
            let was_connected = self.peers.get(&peer).map(|turn| turn.connected);
            if connected && was_connected != Some(true) {
                self.schedule_soon(now, peer);
            } else if was_connected.is_none() {
                let at = now + self.pause();
                self.peers.insert(peer, ScheduledRepair { at, latest: at, connected });
            }
            if let Some(turn) = self.peers.get_mut(&peer) {
                turn.connected = connected;
            }
        }
    }

    fn schedule_soon(&mut self, now: Instant, peer: NodeId) {
        let at = now + RECHECK_DELAY.mul_f64(self.rng.random_range(0.5..1.5));
        let latest = at + self.interval.1;
        let turn = self.peers.entry(peer).or_insert(ScheduledRepair { at, latest, connected: true });
        turn.at = turn.at.min(at);
        turn.latest = turn.latest.max(latest);
    }

    /// Schedules every peer soon. Called when a move ends.
    fn schedule_all_soon(&mut self, now: Instant) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.schedule_soon(now, peer));
    }

    /// The peer that is due next, and when.
    fn next(&self) -> Option<(NodeId, Instant, Instant)> {
        self.peers.iter().map(|(&peer, turn)| (peer, turn.at, turn.latest)).min_by_key(|(peer, at, _)| (*at, *peer))
    }

    fn postpone(&mut self, peer: NodeId, by: Duration) {
        if let Some(turn) = self.peers.get_mut(&peer) {
            turn.at += by;
        }
    }

    fn done(&mut self, now: Instant, peer: NodeId) {
        let at = now + self.pause();
        if let Some(turn) = self.peers.get_mut(&peer) {
            (turn.at, turn.latest) = (at, at);
        }
    }
}

/// Compares this node with each of the other replicas as scheduled. Runs forever.
pub(crate) async fn rounds(context: Arc<AntiEntropy>) {
    let mut turns = RepairSchedule::new(context.local.environment.seed, context.local.options.repair.interval);
    let (mut peers_changed, mut view_changed) = (context.local.mesh.changed(), context.local.view_changed.subscribe());
    let mut was_moving = false;
    loop {
        peers_changed.borrow_and_update();
        view_changed.borrow_and_update();
        let now = Instant::now();
        let peers: Vec<(NodeId, bool)> =
            context.local.others().into_iter().map(|peer| (peer, context.local.mesh.is_connected(peer))).collect();
        turns.update_peers(now, &peers);
        let is_moving = context.local.view.load().placement.eventual.is_moving();
        if was_moving && !is_moving {
            turns.schedule_all_soon(now);
        }
        was_moving = is_moving;
        match turns.next() {
            Some((peer, at, latest)) if at <= now => {
                if is_delivering(&context, peer) && now < latest {
                    turns.postpone(peer, RECHECK_DELAY);
                } else {
                    let has_compared = round(&context, peer).await;
                    turns.done(Instant::now(), peer);
                    // The replicas take turns, so that the traffic does not grow with their number (M16).
                    if has_compared && !context.local.mesh.tuning().keeps_idle_streams {
                        tokio::time::sleep(turns.pause()).await;
                    }
                }
            }
            next => {
                let until = next.map_or_else(|| now + context.local.options.repair.interval.1, |(_, at, _)| at);
                tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(until) => {}
                    _ = peers_changed.changed() => {}
                    changed = view_changed.changed() => if changed.is_err() { return },
                }
            }
        }
    }
}

/// Whether `peer` is connected and still has a backlog of writes to send.
fn is_delivering(context: &AntiEntropy, peer: NodeId) -> bool {
    let sent_through = super::lock(&context.watermarks.horizon).heard(peer).sent_through;
    let behind_ms = context.local.now().millis().saturating_sub(sent_through.wall().millis());
    let lag_max = DELIVERY_LAG_MAX * context.local.mesh.tuning().slowdown;
    context.local.mesh.is_connected(peer) && u128::from(behind_ms) > lag_max.as_millis()
}

/// One comparison with one peer. Returns whether there was anything to compare.
async fn round(context: &AntiEntropy, peer: NodeId) -> bool {
    let outcome = try_round(context, peer).await;
    let how = match &outcome {
        Ok(Some(tally)) if tally.keys_differing > 0 => "different",
        Ok(Some(_)) => "equal",
        Ok(None) => return false,
        Err(_) => "failed",
    };
    metrics::counter!("isochrone_repair_rounds_total", "outcome" => how).increment(1);
    match outcome {
        Ok(Some(tally)) if tally.keys_differing > 0 => {
            tracing::info!(%peer, keys = tally.keys_differing, pulled = tally.keys_pulled, "replicas differed");
        }
        Err(reason) => tracing::debug!(%peer, %reason, "cannot compare with a replica"),
        Ok(_) => {}
    }
    true
}

async fn try_round(context: &AntiEntropy, peer: NodeId) -> Result<Option<RepairTally>, ExchangeError> {
    let comparison = context.comparison_with(peer, None, false);
    let scope = comparison.scope.clone();
    let shares_a_slot = move || Slot::all().any(|slot| scope.is_shared(slot));
    if !context.local.mesh.is_connected(peer) || !context.local.run_blocking(shares_a_slot).await {
        return Ok(None);
    }
    let mut tally = RepairTally::default();
    let slots = context.differing_slots(&comparison, &mut tally).await?;
    tally.add(&context.repair_slots(&comparison, &slots).await?);
    Ok(Some(tally))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn turns() -> RepairSchedule {
        RepairSchedule::new(1, (Duration::from_secs(30), Duration::from_secs(60)))
    }

    #[test]
    fn e6_each_peer_has_its_turn_within_the_interval() {
        let (mut turns, now) = (turns(), Instant::now());
        turns.update_peers(now, &[(A, false), (B, false)]);
        for _ in 0..100 {
            let (peer, at, _) = turns.next().expect("somebody");
            turns.done(at, peer);
            let pause = turns.peers[&peer].at - at;
            assert!(pause >= Duration::from_secs(30) && pause < Duration::from_secs(60));
        }
    }

    #[test]
    fn e6_a_peer_that_is_back_is_due_soon() {
        let (mut turns, now) = (turns(), Instant::now());
        turns.update_peers(now, &[(A, true), (B, false)]);
        turns.done(now, A);
        turns.update_peers(now, &[(A, true), (B, true)]);
        let (peer, at, latest) = turns.next().expect("somebody");
        assert_eq!(peer, B);
        assert!(at <= now + RECHECK_DELAY * 2 && latest >= at + Duration::from_secs(60));
        turns.update_peers(now, &[(A, true)]);
        assert_eq!(turns.next().map(|(peer, ..)| peer), Some(A), "a non-member is not scheduled");
    }

    #[test]
    fn e6_after_a_move_every_peer_is_due_soon() {
        let (mut turns, now) = (turns(), Instant::now());
        turns.update_peers(now, &[(A, true), (B, true)]);
        turns.done(now, A);
        turns.done(now, B);
        turns.schedule_all_soon(now);
        assert!(turns.peers.values().all(|turn| turn.at <= now + RECHECK_DELAY * 2));
    }
}
