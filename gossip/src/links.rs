//! The connections to each peer, and the choice among duplicates (rules M2, M7).
//!
//! Two daemons that discover each other often dial each other at the same time. Both ends must then keep the same connection without
//! negotiating, so the choice depends only on what both know:
//!
//! - Of two processes with one node id, the one with the newer incarnation wins, and the other is refused (M2).
//! - Of two connections dialed by the same side, the later one wins.
//! - If both sides dialed at about the same time, the connection dialed by the lower node id wins.
//! - Otherwise the later one wins, because its dialer believed that there was no connection.
//!
//! The losing connection stays open for a while, so that its in-flight calls can finish.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isochrone_ident::{Incarnation, NodeId};
use tokio::sync::watch;

use crate::activity::LinkActivity;
use crate::wire::{CloseCode, Profile, Traffic, WireVersion};

/// A connection to a peer that has completed the handshake and the greeting.
#[derive(Debug)]
pub(crate) struct PeerLink {
    /// A sequence number that is unique among this mesh's links.
    pub(crate) number: u64,
    pub(crate) connection: quinn::Connection,
    pub(crate) profile: Profile,
    pub(crate) traffic: Traffic,
    pub(crate) version: WireVersion,
    pub(crate) claim: LinkClaim,
    /// The totals last reported to the metrics: bytes sent, bytes received, packets lost.
    pub(crate) counted: [AtomicU64; 3],
    /// Whether this end sends almost no keep-alives (see `activity`).
    pub(crate) is_quiet: bool,
    pub(crate) activity: LinkActivity,
    /// Whether only its lasting channels may use it (see `linger`).
    pub(crate) is_lingering: watch::Sender<bool>,
}

impl PeerLink {
    pub(crate) fn node(&self) -> NodeId {
        self.profile.identity.node
    }

    pub(crate) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    pub(crate) fn close(&self, code: CloseCode, reason: &str) {
        self.connection.close(code.code(), crate::wire::truncated_reason(reason).as_bytes());
    }

    /// The bytes sent, bytes received and packets lost since the previous call.
    pub(crate) fn take_counts(&self, stats: &quinn::ConnectionStats) -> [u64; 3] {
        let totals = [stats.udp_tx.bytes, stats.udp_rx.bytes, stats.path.lost_packets];
        [0, 1, 2].map(|way| totals[way].saturating_sub(self.counted[way].swap(totals[way], Ordering::Relaxed)))
    }
}

/// The attributes that decide between two connections to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkClaim {
    /// The random id of the peer's process.
    pub(crate) process: u64,
    /// The peer's incarnation.
    pub(crate) incarnation: Incarnation,
    /// The node that dialed.
    pub(crate) dialer: NodeId,
    /// The dialer's sequence number for the connection.
    pub(crate) serial: u64,
    /// When the greeting completed, as time since the mesh started.
    pub(crate) since: Duration,
}

/// The choice between an existing connection and a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkVerdict {
    /// Use the new one.
    New,
    /// Keep using the old one.
    Old,
    /// The peer has restarted: the old one is dead.
    Restarted,
    /// Another process has the node id: refuse the new one (M2).
    Taken,
}

fn compare_claims(old: &LinkClaim, new: &LinkClaim, simultaneous: Duration) -> LinkVerdict {
    if old.process != new.process {
        return if new.incarnation > old.incarnation { LinkVerdict::Restarted } else { LinkVerdict::Taken };
    }
    let new_wins = if old.dialer == new.dialer {
        new.serial > old.serial
    } else if new.since.abs_diff(old.since) < simultaneous {
        new.dialer < old.dialer
    } else {
        true
    };
    if new_wins { LinkVerdict::New } else { LinkVerdict::Old }
}

/// All connections, by peer and traffic class. The first in each vector is the active one, and the rest are spares.
#[derive(Debug)]
pub(crate) struct PeerLinks {
    by_peer: BTreeMap<(NodeId, Traffic), Vec<Arc<PeerLink>>>,
    lingering: Vec<Arc<PeerLink>>,
    simultaneous: Duration,
}

/// The result of [`PeerLinks::add`].
#[derive(Debug)]
pub(crate) enum AddOutcome {
    /// The link was added. The `dead` links can be closed immediately, and the `spare` ones after their in-flight calls finish.
    Added { dead: Vec<Arc<PeerLink>>, spare: Vec<Arc<PeerLink>> },
    /// Another process has the node id.
    Refused,
    /// The connection limit is reached.
    Full,
}

/// Whether a new connection may use the node id that it claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeIdStatus {
    /// No other process prevents it.
    Available,
    /// Another process has the node id.
    Taken,
}

impl PeerLinks {
    /// Creates an empty set. Connections established within `simultaneous` of each other count as dialed at the same time.
    pub(crate) fn new(simultaneous: Duration) -> Self {
        Self { by_peer: BTreeMap::new(), lingering: Vec::new(), simultaneous }
    }

    /// Checks whether another process, with the same or a newer incarnation, is connected under the peer's node id (M2).
    pub(crate) fn node_id_status(&self, link: &PeerLink) -> NodeIdStatus {
        let taken =
            |other: &Arc<PeerLink>| other.is_open() && compare_claims(&other.claim, &link.claim, self.simultaneous) == LinkVerdict::Taken;
        if self.of(link.node()).any(taken) { NodeIdStatus::Taken } else { NodeIdStatus::Available }
    }

    /// Adds a link, or refuses it.
    pub(crate) fn add(&mut self, link: Arc<PeerLink>, connections_max: usize) -> AddOutcome {
        if self.node_id_status(&link) == NodeIdStatus::Taken {
            return AddOutcome::Refused;
        }
        if self.all().count() >= connections_max {
            return AddOutcome::Full;
        }
        let (node, simultaneous) = (link.node(), self.simultaneous);
        let restarted = |other: &Arc<PeerLink>| compare_claims(&other.claim, &link.claim, simultaneous) == LinkVerdict::Restarted;
        let dead: Vec<_> = self.of(node).filter(|other| restarted(other)).cloned().collect();
        let links = self.by_peer.entry((node, link.traffic)).or_default();
        links.retain(|other| other.is_open() && !restarted(other));
        let wins = links.first().is_none_or(|old| compare_claims(&old.claim, &link.claim, simultaneous) == LinkVerdict::New);
        links.insert(if wins { 0 } else { links.len() }, link);
        AddOutcome::Added { dead, spare: links[1..].to_vec() }
    }

    fn of(&self, node: NodeId) -> impl Iterator<Item = &Arc<PeerLink>> {
        [Traffic::Foreground, Traffic::Bulk].into_iter().filter_map(move |traffic| self.by_peer.get(&(node, traffic))).flatten()
    }

    /// The connection to use.
    pub(crate) fn best(&self, node: NodeId, traffic: Traffic) -> Option<Arc<PeerLink>> {
        self.by_peer.get(&(node, traffic))?.iter().find(|link| link.is_open()).cloned()
    }

    /// Whether there is such a connection. One that has just closed counts until it is removed a moment later. Unlike [`PeerLinks::best`],
    /// this does not take any connection's lock.
    pub(crate) fn has(&self, node: NodeId, traffic: Traffic) -> bool {
        self.by_peer.contains_key(&(node, traffic))
    }

    /// Whether a channel to or from the peer is open.
    pub(crate) fn has_channels(&self, node: NodeId) -> bool {
        self.of(node).any(|link| link.activity.has_channels())
    }

    /// Whether the link is the active one of its peer and traffic class.
    pub(crate) fn is_active(&self, link: &PeerLink) -> bool {
        self.best(link.node(), link.traffic).is_some_and(|best| best.number == link.number)
    }

    /// The open foreground connection to the peer that advertises `address`.
    pub(crate) fn at(&self, address: &str) -> Option<Arc<PeerLink>> {
        self.all().find(|link| link.traffic == Traffic::Foreground && link.profile.address == address && link.is_open()).cloned()
    }

    /// Removes a closed connection. Returns true if it was the peer's last foreground connection.
    pub(crate) fn remove(&mut self, link: &PeerLink) -> bool {
        self.lingering.retain(|other| other.number != link.number);
        let place = (link.node(), link.traffic);
        let Some(links) = self.by_peer.get_mut(&place) else { return false };
        links.retain(|other| other.number != link.number);
        if links.is_empty() {
            self.by_peer.remove(&place);
        }
        link.traffic == Traffic::Foreground && !self.by_peer.contains_key(&place)
    }

    /// Moves a connection to the lingering ones.
    pub(crate) fn set_aside(&mut self, link: &Arc<PeerLink>) {
        self.remove(link);
        if link.is_open() {
            self.lingering.push(Arc::clone(link));
        }
    }

    pub(crate) fn lingering(&self) -> impl Iterator<Item = &Arc<PeerLink>> {
        self.lingering.iter()
    }

    /// All connections but the lingering ones, in a deterministic order.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<PeerLink>> {
        self.by_peer.values().flatten()
    }

    /// The active connections, one for each peer and traffic class.
    pub(crate) fn in_use(&self) -> Vec<Arc<PeerLink>> {
        self.by_peer.values().filter_map(|links| links.iter().find(|link| link.is_open())).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(3);

    fn claim(dialer: u128, serial: u64, at_ms: u64) -> LinkClaim {
        LinkClaim { process: 1, incarnation: Incarnation(5), dialer: NodeId(dialer), serial, since: Duration::from_millis(at_ms) }
    }

    #[test]
    fn of_two_simultaneous_connections_both_ends_choose_the_same() {
        let (by_low, by_high) = (claim(1, 7, 1000), claim(2, 3, 1040));
        assert_eq!(compare_claims(&by_low, &by_high, WINDOW), LinkVerdict::Old);
        assert_eq!(compare_claims(&by_high, &by_low, WINDOW), LinkVerdict::New);
    }

    #[test]
    fn a_connection_dialed_much_later_wins_whoever_dialed() {
        assert_eq!(compare_claims(&claim(1, 1, 1000), &claim(2, 1, 9000), WINDOW), LinkVerdict::New);
        assert_eq!(compare_claims(&claim(2, 1, 1000), &claim(1, 1, 9000), WINDOW), LinkVerdict::New);
    }

    #[test]
    fn of_two_connections_by_one_dialer_the_later_one_wins() {
        assert_eq!(compare_claims(&claim(1, 1, 1000), &claim(1, 2, 1001), WINDOW), LinkVerdict::New);
        assert_eq!(compare_claims(&claim(1, 2, 1001), &claim(1, 1, 1002), WINDOW), LinkVerdict::Old);
    }

    #[test]
    fn m2_a_second_process_is_refused_unless_its_incarnation_is_newer() {
        let old = claim(2, 1, 1000);
        let twin = LinkClaim { process: 2, ..claim(2, 9, 5000) };
        assert_eq!(compare_claims(&old, &twin, WINDOW), LinkVerdict::Taken);
        let older = LinkClaim { incarnation: Incarnation(4), ..twin };
        assert_eq!(compare_claims(&old, &older, WINDOW), LinkVerdict::Taken);
        let restarted = LinkClaim { incarnation: Incarnation(6), ..twin };
        assert_eq!(compare_claims(&old, &restarted, WINDOW), LinkVerdict::Restarted);
    }
}
