//! Tracks which peers still lack which of this daemon's writes (E5).

use std::collections::BTreeMap;

use isochrone_ident::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// The position of an operation in a daemon's own operation log. It only grows. 0 precedes the first operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Sequence(pub u64);

impl Sequence {
    /// The next position.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Counts a peer's passes over the log. It increases whenever the peer's stream must restart, such as to resend skipped operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Pass(u64);

/// A range of operations that were trimmed from the log before a peer acknowledged them: after `from`, up to and including `through`. Only
/// anti-entropy can deliver them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lapse {
    /// The peer has everything up to here.
    pub from: Sequence,
    /// The peer's stream resumes after this position.
    pub through: Sequence,
}

#[derive(Debug, Clone, Copy, Default)]
struct PeerProgress {
    acknowledged: Sequence,
    epoch: Epoch,
    pass: Pass,
    lapse: Option<Lapse>,
}

impl PeerProgress {
    /// The position up to which the peer has everything.
    fn has(&self) -> Sequence {
        self.lapse.map_or(self.acknowledged, |lapse| lapse.from)
    }
}

/// How far each peer has acknowledged this daemon's operation log, and so how far the log may be trimmed.
///
/// The log holds every write that this daemon accepted, for any slot. A peer skips the writes of slots that it does not replicate. The set
/// of peers that need a write depends on the placement, so each acknowledgement carries the placement epoch that the peer knew. The log is
/// not trimmed past an acknowledgement from an epoch that this daemon has not adopted. Otherwise a write could be trimmed just before this
/// daemon learns of a new replica that was filled before the write arrived.
///
/// # Lapsed peers
/// The log is bounded in bytes and age. If an unreachable peer would push it past a bound, the peer [lapses](Delivery::lapse). The log is
/// then trimmed without it, and anti-entropy delivers what it missed and reports when it [has caught up](Delivery::caught_up). So there are
/// two positions, which differ while a peer is lapsed:
///
/// - [`trim`](Delivery::trim): what may be removed from the log.
/// - [`delivered`](Delivery::delivered): what every replica has. The stability promise is based on this one (E7), so tombstones are kept
///   while any peer is lapsed. Otherwise the peer could return with an older put of the key that nothing overrides, and a delete that it
///   missed would be in no log and in no store for anti-entropy to find. A long absence costs space for tombstones, but never resurrects a
///   key. A peer that does not return is removed, and then holds nothing back.
///
/// While the two differ, a peer that is new or gains slots starts as lapsed, because the replicas that fill it may themselves lack the
/// trimmed operations.
#[derive(Debug, Clone)]
pub struct Delivery {
    peers: BTreeMap<NodeId, PeerProgress>,
    epoch: Epoch,
    head: Sequence,
    trimmed: Sequence,
    delivered: Sequence,
    /// Up to here the log's size bound takes priority over an epoch that has not been adopted.
    lapsed_through: Sequence,
}

impl Delivery {
    /// Creates the state for a log trimmed up to `trimmed`, in placement epoch `epoch`, with no peers.
    #[must_use]
    pub const fn new(trimmed: Sequence, epoch: Epoch) -> Self {
        Self { peers: BTreeMap::new(), epoch, head: trimmed, trimmed, delivered: trimmed, lapsed_through: trimmed }
    }

    /// Updates the members. New peers need the log from its oldest operation. Removed peers need nothing.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = NodeId>) {
        let mut kept = BTreeMap::new();
        for peer in peers {
            let progress = self.peers.get(&peer).copied().unwrap_or_else(|| self.restarted(PeerProgress::default()));
            kept.insert(peer, progress);
        }
        self.peers = kept;
    }

    /// Restores the positions that [`Delivery::peers`] returned in an earlier run. Call it once, before reporting any progress.
    ///
    /// A position that is too low only causes a resend. One before the log's oldest operation is a lapse. A peer without a stored position
    /// is assumed to lack whatever any other peer lacks.
    pub fn restore(&mut self, positions: &BTreeMap<NodeId, Sequence>) {
        let known = self.peers.keys().filter_map(|peer| positions.get(peer));
        self.delivered = known.min().copied().unwrap_or(self.trimmed).min(self.trimmed);
        for (peer, progress) in &mut self.peers {
            let has = positions.get(peer).copied().unwrap_or(self.delivered);
            progress.acknowledged = has.max(self.trimmed);
            progress.lapse = (has < self.trimmed).then_some(Lapse { from: has, through: self.trimmed });
        }
    }

    /// Adopts a later placement epoch, in which the peers in `gained` replicate additional slots. They skipped those slots' operations, so
    /// they need the log again from its oldest operation. Their acknowledgements from the previous pass become invalid.
    pub fn adopt(&mut self, epoch: Epoch, gained: impl IntoIterator<Item = NodeId>) {
        self.epoch = self.epoch.max(epoch);
        for peer in gained {
            if let Some(progress) = self.peers.get(&peer).copied() {
                let again = PeerProgress { pass: Pass(progress.pass.0 + 1), ..self.restarted(progress) };
                self.peers.insert(peer, again);
            }
        }
    }

    /// The progress of a peer that was filled with what every replica has, and needs the log from its oldest operation. A lapsed peer stays
    /// lapsed.
    fn restarted(&self, progress: PeerProgress) -> PeerProgress {
        let through = progress.lapse.map_or(self.trimmed, |lapse| lapse.through.max(self.trimmed));
        let lapse = (self.delivered < through).then_some(Lapse { from: self.delivered, through });
        PeerProgress { acknowledged: through, lapse, ..progress }
    }

    /// Records that `peer` has durably stored everything that it needs up to and including `sequence`. `epoch` is the placement epoch that
    /// the peer knew at the time. An acknowledgement from an earlier `pass` is ignored.
    pub fn acknowledge(&mut self, peer: NodeId, pass: Pass, sequence: Sequence, epoch: Epoch) {
        if let Some(progress) = self.peers.get_mut(&peer) {
            progress.epoch = progress.epoch.max(epoch);
            if progress.pass == pass {
                progress.acknowledged = progress.acknowledged.max(sequence);
            }
        }
    }

    /// Reports that the log must be trimmed up to `through` to stay within its bound. If `peer` has not acknowledged that far, it lapses
    /// and its stream must restart in a new pass. An epoch that has not been adopted also stops holding the log up to there.
    ///
    /// Returns whether the peer is lapsed. `through` is capped at the head that was last passed to [`trim`](Delivery::trim).
    pub fn lapse(&mut self, peer: NodeId, through: Sequence) -> bool {
        let through = through.min(self.head);
        let Some(progress) = self.peers.get_mut(&peer) else { return false };
        self.lapsed_through = self.lapsed_through.max(through);
        if progress.acknowledged < through {
            progress.lapse = Some(Lapse { from: progress.has(), through });
            progress.acknowledged = through;
            progress.pass = Pass(progress.pass.0 + 1);
        }
        progress.lapse.is_some()
    }

    /// Reports that `peer` had no space for some operations up to `through`. It lapses, but its stream continues (C7). Call this before
    /// [`acknowledge`](Delivery::acknowledge).
    pub fn skip(&mut self, peer: NodeId, through: Sequence) {
        if let Some(progress) = self.peers.get_mut(&peer) {
            let through = progress.lapse.map_or(through, |lapse| lapse.through.max(through));
            progress.lapse = Some(Lapse { from: progress.has(), through });
        }
    }

    /// Reports that anti-entropy has durably delivered everything up to and including `through`. That means a full comparison has finished
    /// that started when the peer's lapse ended at `through`.
    ///
    /// Returns whether the lapse is over. It is not if the peer has lapsed further in the meantime.
    pub fn caught_up(&mut self, peer: NodeId, through: Sequence) -> bool {
        let Some(progress) = self.peers.get_mut(&peer) else { return false };
        if progress.lapse.is_some_and(|lapse| lapse.through <= through) {
            progress.lapse = None;
        }
        progress.lapse.is_none()
    }

    /// The range that a lapsed peer has missed. Heartbeats to that peer must not report anything after [`Lapse::from`] as sent.
    #[must_use]
    pub fn lapsed(&self, peer: NodeId) -> Option<Lapse> {
        self.peers.get(&peer).and_then(|p| p.lapse)
    }

    /// The peer's current pass, and the position after which it needs the log. For a lapsed peer that is the end of its lapse. `None` for
    /// an unknown peer.
    #[must_use]
    pub fn resume(&self, peer: NodeId) -> Option<(Pass, Sequence)> {
        self.peers.get(&peer).map(|p| (p.pass, p.acknowledged))
    }

    /// Whether a peer has everything that it needs up to and including `sequence`. A lapse does not count as an acknowledgement.
    #[must_use]
    pub fn has(&self, peer: NodeId, sequence: Sequence) -> bool {
        self.peers.get(&peer).is_some_and(|progress| sequence <= progress.has())
    }

    /// The adopted placement epoch. Acknowledgements cover the writes that each peer needs in this epoch.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether some peer has acknowledged in an epoch that this daemon has not adopted.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.peers.values().any(|p| p.epoch > self.epoch)
    }

    /// Returns the position (inclusive) up to which the log may be trimmed, because every peer that is not lapsed has what it needs. `head`
    /// is the end of the log. The result never decreases.
    pub fn trim(&mut self, head: Sequence) -> Sequence {
        self.advance(head);
        self.trimmed
    }

    /// Returns the position (inclusive) up to which every peer, lapsed or not, has what it needs. `head` is the end of the log. The result
    /// never decreases, and the stable time is derived from it.
    pub fn delivered(&mut self, head: Sequence) -> Sequence {
        self.advance(head);
        self.delivered
    }

    fn advance(&mut self, head: Sequence) {
        self.head = self.head.max(head);
        let least = |position: fn(&PeerProgress) -> Sequence| self.peers.values().map(position).min().unwrap_or(head).min(head);
        let (acknowledged, had) = (least(|p| p.acknowledged), least(PeerProgress::has));
        if self.is_behind() {
            self.trimmed = self.trimmed.max(acknowledged.min(self.lapsed_through));
        } else {
            self.trimmed = self.trimmed.max(acknowledged);
            self.delivered = self.delivered.max(had);
        }
    }

    /// Each peer, with the position up to which it has everything that it needs.
    pub fn peers(&self) -> impl Iterator<Item = (NodeId, Sequence)> {
        self.peers.iter().map(|(&peer, p)| (peer, p.has()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn delivery() -> Delivery {
        let mut delivery = Delivery::new(Sequence(0), Epoch(1));
        delivery.set_peers([A, B]);
        delivery
    }

    fn acknowledge(delivery: &mut Delivery, peer: NodeId, sequence: Sequence, epoch: Epoch) {
        let (pass, _) = delivery.resume(peer).expect("a peer");
        delivery.acknowledge(peer, pass, sequence, epoch);
    }

    fn acknowledged(delivery: &Delivery, peer: NodeId) -> Sequence {
        delivery.resume(peer).expect("a peer").1
    }

    #[test]
    fn an_acknowledgement_from_an_earlier_pass_does_not_hide_skipped_operations() {
        let mut delivery = delivery();
        let (old_pass, _) = delivery.resume(B).expect("a peer");
        delivery.adopt(Epoch(2), [B]);
        delivery.acknowledge(B, old_pass, Sequence(5), Epoch(2));
        assert_eq!(acknowledged(&delivery, B), Sequence(0));
    }

    #[test]
    fn e5_the_log_is_kept_until_the_slowest_peer_has_it() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(9), Epoch(1));
        assert_eq!(delivery.trim(Sequence(10)), Sequence(0));
        acknowledge(&mut delivery, B, Sequence(4), Epoch(1));
        assert_eq!(delivery.trim(Sequence(10)), Sequence(4));
    }

    #[test]
    fn a_log_without_peers_is_trimmed_at_once() {
        assert_eq!(Delivery::new(Sequence(0), Epoch(1)).trim(Sequence(7)), Sequence(7));
    }

    #[test]
    fn an_acknowledgement_under_an_unknown_epoch_holds_the_log_until_it_is_adopted() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(5), Epoch(2));
        acknowledge(&mut delivery, B, Sequence(5), Epoch(1));
        assert_eq!(delivery.trim(Sequence(5)), Sequence(0));
        delivery.adopt(Epoch(2), [B]);
        assert_eq!(acknowledged(&delivery, B), Sequence(0), "B gained slots, so it needs the skipped operations");
        acknowledge(&mut delivery, B, Sequence(5), Epoch(2));
        assert_eq!(delivery.trim(Sequence(5)), Sequence(5));
    }

    #[test]
    fn a_new_peer_needs_the_log_from_its_oldest_operation_on() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(5), Epoch(1));
        acknowledge(&mut delivery, B, Sequence(5), Epoch(1));
        delivery.trim(Sequence(8));
        delivery.set_peers([A, B, NodeId(3)]);
        assert_eq!(acknowledged(&delivery, NodeId(3)), Sequence(5));
        assert_eq!(acknowledged(&delivery, A), Sequence(5));
    }

    #[test]
    fn a_removed_peer_no_longer_holds_the_log() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(8), Epoch(1));
        delivery.set_peers([A]);
        assert_eq!(delivery.trim(Sequence(8)), Sequence(8));
    }

    #[test]
    fn e5_a_lapsed_peer_does_not_hold_the_log_and_resumes_after_its_lapse() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(90), Epoch(1));
        acknowledge(&mut delivery, B, Sequence(10), Epoch(1));
        assert_eq!(delivery.trim(Sequence(100)), Sequence(10));
        let (old_pass, _) = delivery.resume(B).expect("a peer");
        assert!(delivery.lapse(B, Sequence(60)));
        assert!(!delivery.lapse(A, Sequence(60)), "A has everything that is trimmed");
        assert_eq!(delivery.trim(Sequence(100)), Sequence(60));
        delivery.acknowledge(B, old_pass, Sequence(80), Epoch(1));
        assert_eq!(acknowledged(&delivery, B), Sequence(60), "the stream from before the lapse has a gap");
        assert_eq!(delivery.lapsed(B), Some(Lapse { from: Sequence(10), through: Sequence(60) }));
    }

    #[test]
    fn a_lapse_acknowledges_nothing() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, B, Sequence(10), Epoch(1));
        delivery.trim(Sequence(100));
        delivery.lapse(B, Sequence(60));
        acknowledge(&mut delivery, B, Sequence(70), Epoch(1));
        assert_eq!([10, 11, 60, 70].map(|sequence| delivery.has(B, Sequence(sequence))), [true, false, false, false]);
        delivery.caught_up(B, Sequence(60));
        assert!(delivery.has(B, Sequence(70)) && !delivery.has(B, Sequence(71)) && !delivery.has(NodeId(9), Sequence(1)));
    }

    #[test]
    fn e7_what_a_lapsed_peer_lacks_is_not_delivered_until_it_has_caught_up() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(100), Epoch(1));
        acknowledge(&mut delivery, B, Sequence(10), Epoch(1));
        delivery.trim(Sequence(100));
        delivery.lapse(B, Sequence(60));
        acknowledge(&mut delivery, B, Sequence(100), Epoch(1));
        assert_eq!((delivery.trim(Sequence(100)), delivery.delivered(Sequence(100))), (Sequence(100), Sequence(10)));
        assert!(!delivery.caught_up(B, Sequence(59)), "a comparison from before the lapse proves nothing");
        assert!(delivery.caught_up(B, Sequence(60)));
        assert_eq!(delivery.delivered(Sequence(100)), Sequence(100));
    }

    #[test]
    fn a_peer_that_lapses_further_has_not_caught_up_by_an_earlier_comparison() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(100), Epoch(1));
        delivery.trim(Sequence(100));
        delivery.lapse(B, Sequence(60));
        delivery.lapse(B, Sequence(80));
        assert!(!delivery.caught_up(B, Sequence(60)));
        assert_eq!(delivery.lapsed(B), Some(Lapse { from: Sequence(0), through: Sequence(80) }));
    }

    #[test]
    fn a_peer_filled_during_a_lapse_inherits_the_lapse() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(100), Epoch(1));
        delivery.trim(Sequence(100));
        delivery.lapse(B, Sequence(60));
        delivery.trim(Sequence(100));
        let lapse = Some(Lapse { from: Sequence(0), through: Sequence(60) });
        delivery.set_peers([A, B, NodeId(3)]);
        assert_eq!(delivery.lapsed(NodeId(3)), lapse, "B may have filled it");
        delivery.adopt(Epoch(2), [A, B]);
        assert_eq!([A, B].map(|peer| delivery.lapsed(peer)), [lapse, lapse]);
        assert_eq!(acknowledged(&delivery, A), Sequence(60));
    }

    #[test]
    fn the_bound_of_the_log_holds_while_an_epoch_is_unknown() {
        let mut delivery = delivery();
        acknowledge(&mut delivery, A, Sequence(90), Epoch(2));
        acknowledge(&mut delivery, B, Sequence(90), Epoch(1));
        assert_eq!(delivery.trim(Sequence(90)), Sequence(0));
        delivery.lapse(A, Sequence(50));
        assert_eq!((delivery.trim(Sequence(90)), delivery.delivered(Sequence(90))), (Sequence(50), Sequence(0)));
        delivery.adopt(Epoch(2), [B]);
        assert_eq!(
            delivery.lapsed(B),
            Some(Lapse { from: Sequence(0), through: Sequence(50) }),
            "it gained slots, and had skipped the trimmed operations"
        );
    }

    #[test]
    fn lapses_survive_a_restart() {
        let mut before = delivery();
        acknowledge(&mut before, A, Sequence(90), Epoch(1));
        before.trim(Sequence(90));
        before.lapse(B, Sequence(60));
        let trimmed = before.trim(Sequence(90));
        let mut after = Delivery::new(trimmed, Epoch(1));
        after.set_peers([A, B, NodeId(3)]);
        after.restore(&before.peers().collect());
        assert_eq!([A, B].map(|peer| acknowledged(&after, peer)), [Sequence(90), Sequence(60)]);
        assert_eq!([A, B].map(|peer| after.lapsed(peer)), [None, before.lapsed(B)]);
        assert_eq!(after.lapsed(NodeId(3)), before.lapsed(B), "it has no stored position");
        assert_eq!(after.delivered(Sequence(90)), Sequence(0));
    }

    #[test]
    fn a_lapse_does_not_skip_future_operations() {
        let mut delivery = delivery();
        delivery.trim(Sequence(5));
        delivery.lapse(B, Sequence(1000));
        assert_eq!(acknowledged(&delivery, B), Sequence(5));
        assert!(!delivery.lapse(NodeId(9), Sequence(5)) && !delivery.caught_up(NodeId(9), Sequence(5)));
    }
}

#[cfg(test)]
mod model;
