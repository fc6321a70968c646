//! The peer table: a snapshot of all members with their liveness, RTT and link health.

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_ident::{Incarnation, NodeId, Region, StoreId, Zone};
use serde::{Deserialize, Serialize, Serializer};

use crate::PeerIdentity;
use crate::health::{ClockVerdict, LinkHealth};

/// A member's liveness as seen by this node (M5). It is only a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// It responds to probes.
    Alive,
    /// It does not respond, or has not been heard from yet. It still counts as a member.
    Suspect,
    /// It has been declared dead.
    Down,
    /// It has left gracefully.
    Left,
}

impl Liveness {
    /// The name used in logs, metrics and API responses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "left",
        }
    }
}

/// One other member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Peer {
    /// Cluster, region and node id.
    #[serde(flatten, serialize_with = "identity")]
    pub identity: PeerIdentity,
    /// Where it can be dialled, as host:port.
    pub address: String,
    /// Its zone in its region.
    pub zone: Option<Zone>,
    /// Its durable store. Zero while the member is known only from the council.
    #[serde(serialize_with = "as_text")]
    pub store: StoreId,
    /// Its incarnation. Zero while the member is known only from the council.
    pub incarnation: Incarnation,
    /// Its liveness as seen by this node.
    pub liveness: Liveness,
    /// Whether it is a gateway for its region, as far as this node knows.
    pub gateway: bool,
    /// The minimum round trip of the last minute, if there is a connection that measured it.
    #[serde(rename = "round_trip_micros", serialize_with = "as_micros")]
    pub round_trip: Option<Duration>,
    /// The current smoothed RTT, including queueing delay.
    #[serde(skip)]
    pub round_trip_now: Option<Duration>,
    /// How well the link to it works.
    pub link: LinkHealth,
    /// How far its wall clock is ahead of ours, in milliseconds; negative when it is behind.
    pub clock_offset_ms: Option<i64>,
    /// How long to wait for it before a read is hedged (M8).
    #[serde(rename = "hedge_after_micros", serialize_with = "in_micros")]
    pub hedge_after: Duration,
}

impl Peer {
    /// Whether anything other than the measurements differs. Only such changes wake the table's watchers.
    pub(crate) fn differs(&self, other: &Self) -> bool {
        let visible = |peer: &Self| (peer.liveness, peer.link.state, peer.gateway, peer.incarnation, peer.store, peer.round_trip.is_some());
        visible(self) != visible(other) || self.identity != other.identity || self.address != other.address || self.zone != other.zone
    }

    /// The sort key for routing: active with a healthy link, then alive, then suspect, then gone. Ties go by RTT, with unmeasured last.
    fn rank(&self) -> (u8, Duration, NodeId) {
        let class = match self.liveness {
            Liveness::Alive | Liveness::Suspect if self.link.is_healthy() => 0,
            Liveness::Alive => 1,
            Liveness::Suspect => 2,
            Liveness::Down | Liveness::Left => 3,
        };
        (class, self.round_trip.unwrap_or(Duration::MAX), self.identity.node)
    }
}

/// An immutable snapshot of all other members as this node sees them. Cheap to share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerTable {
    /// This node; it is not among the peers.
    #[serde(serialize_with = "as_text")]
    pub me: NodeId,
    /// The others, by node id.
    #[serde(serialize_with = "values")]
    pub peers: BTreeMap<NodeId, Peer>,
    /// How this node's clock compares with the peers' clocks.
    pub clock: ClockVerdict,
    /// The local health score, from 0 (healthy) to 8. A higher score makes this node slower to suspect its peers.
    pub doubt: u8,
    /// Whether this node is a gateway for its region.
    pub gateway: bool,
}

impl PeerTable {
    /// The table of a node with no known peers.
    #[must_use]
    pub fn empty(me: NodeId) -> Self {
        Self { me, peers: BTreeMap::new(), clock: ClockVerdict::Unmeasured, doubt: 0, gateway: false }
    }

    /// Looks up a member. Returns `None` for an unknown node and for this node.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<&Peer> {
        self.peers.get(&node)
    }

    /// Whether a daemon in `region` keeps a connection to `peer` while it has nothing to send (M16).
    pub(crate) fn is_neighbor(&self, peer: &Peer, region: &Region) -> bool {
        peer.identity.region == *region || self.gateway && peer.gateway
    }

    /// Sorts nodes in the order in which to try them (M6, M8): this node, then peers with a healthy link by RTT, then live peers with an
    /// unhealthy link, then suspects with an unhealthy link, and finally dead and unknown nodes.
    #[must_use]
    pub fn rank(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut ranked = nodes.to_vec();
        ranked.sort_by_cached_key(|node| self.key(*node));
        ranked
    }

    fn key(&self, node: NodeId) -> (bool, (u8, Duration, NodeId)) {
        let unknown = (4, Duration::MAX, node);
        (node != self.me, self.peers.get(&node).map_or(unknown, Peer::rank))
    }

    /// The number of alive or suspect peers in each region.
    #[must_use]
    pub fn regions(&self) -> BTreeMap<Region, usize> {
        let mut regions = BTreeMap::new();
        for peer in self.peers.values().filter(|peer| matches!(peer.liveness, Liveness::Alive | Liveness::Suspect)) {
            *regions.entry(peer.identity.region.clone()).or_default() += 1;
        }
        regions
    }

    /// Whether anything other than the measurements differs.
    pub(crate) fn differs(&self, other: &Self) -> bool {
        let verdict = |table: &Self| std::mem::discriminant(&table.clock);
        self.gateway != other.gateway
            || verdict(self) != verdict(other)
            || self.peers.len() != other.peers.len()
            || self.peers.iter().zip(&other.peers).any(|((node, peer), (other_node, other))| node != other_node || peer.differs(other))
    }
}

#[derive(Serialize)]
struct IdentityText<'a> {
    node: String,
    region: &'a str,
}

fn identity<S: Serializer>(identity: &PeerIdentity, serializer: S) -> Result<S::Ok, S::Error> {
    IdentityText { node: identity.node.to_string(), region: identity.region.as_str() }.serialize(serializer)
}

fn as_text<S: Serializer>(id: &impl std::fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn in_micros<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(micros(*duration))
}

fn as_micros<S: Serializer>(duration: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    duration.map(micros).serialize(serializer)
}

fn values<S: Serializer>(peers: &BTreeMap<NodeId, Peer>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(peers.values())
}
