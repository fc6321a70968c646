//! The council's options. Every limit of this crate is either here or a documented constant next to what it limits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::{ClusterName, Namespace, NodeId, Region};
use isochrone_placement::{Demand, RoundTrips, WeightOptions};

use crate::command::Member;

/// Called with the reason when the council's disk fails or its engine stops, possibly once for each. The daemon should then exit, because
/// the state of the disk is unknown.
pub type OnFatal = Arc<dyn Fn(String) + Send + Sync>;

/// The daemon's observations of the cluster. They are only hints: a wrong value costs time or balance, never safety.
pub trait Observations: Send + Sync {
    /// Round trips between regions as measured (M6).
    fn round_trips(&self) -> RoundTrips;
    /// Unused since 0.6.0.
    fn traffic(&self) -> BTreeMap<Region, u64> {
        BTreeMap::new()
    }
    /// Whether that node seems alive.
    fn alive(&self, node: NodeId) -> bool;

    /// The replica counts of the namespaces in this cluster file whose data must not be lost. A namespace uses the first that many
    /// replicas of a slot. A member is not retired if that would leave such a namespace without a live replica. By default, all replicas
    /// of a slot count.
    fn replica_counts(&self, file: &str) -> BTreeSet<usize> {
        let _ = file;
        BTreeSet::from([usize::MAX])
    }

    /// Whether tables follow the round trips (P3). If not, they keep the weights that they have, as during an upgrade from 0.5.0.
    fn places_by_latency(&self) -> bool {
        true
    }

    /// The traffic of a namespace whose table follows it (P8). `None` until it is known.
    fn demand(&self, ns: &Namespace) -> Option<Demand> {
        let _ = ns;
        None
    }

    /// Whether connections are opened on demand (M16). The leader then sends learners no heartbeats, only what is new to them.
    fn has_sparse_mesh(&self) -> bool {
        false
    }
}

/// A stub that reports no round trips, and every node as alive.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoObservations;

impl Observations for NoObservations {
    fn round_trips(&self) -> RoundTrips {
        RoundTrips::default()
    }

    fn alive(&self, _: NodeId) -> bool {
        true
    }
}

/// The election timers. The defaults suit round trips up to 300 ms. Where possible, they adapt to measured round trips at run time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The timeout for one Raft RPC. It must be above the longest round trip and below `lease`.
    pub message: Duration,
    /// The leader lease. A follower that heard from the leader within this time supports no election. A leader that has not heard from a
    /// majority within it accepts no proposals. One lost message can silence a leader for at most `message`.
    pub lease: Duration,
    /// The random part of the election timeout. Before it starts an election, a follower waits for `lease`, plus half a round trip, plus
    /// a random fraction of this or of two round trips, whichever is longer.
    pub spread: Duration,
}

impl Timers {
    /// For a cluster whose longest round trip is known beforehand.
    #[must_use]
    pub fn for_round_trip(longest: Duration) -> Self {
        let heartbeat = longest.clamp(Duration::from_millis(50), Duration::from_millis(500));
        let message = (longest * 3).max(Duration::from_millis(200));
        Self { heartbeat, message, lease: message + 2 * heartbeat + longest / 2, spread: (2 * longest).max(Duration::from_millis(100)) }
    }
}

impl Default for Timers {
    fn default() -> Self {
        let millis = Duration::from_millis;
        Self { heartbeat: millis(200), message: millis(600), lease: millis(1_000), spread: millis(400) }
    }
}

/// How a council is started.
#[derive(Clone)]
pub struct CouncilOptions {
    /// This daemon, as it will join.
    pub me: Member,
    /// The cluster's name. A council of another cluster is never joined.
    pub cluster: ClusterName,
    /// The seed for all random choices. It must be unique per node, or elections end in split votes.
    pub seed: u64,
    /// Timers of elections.
    pub timers: Timers,
    /// How long members must stay unchanged before a new placement is computed.
    pub settle: Duration,
    /// How long a voter must be down before another member takes its place.
    pub replace_voter_after: Duration,
    /// How long a member must be unreachable before the leader retires it (E7). Its store can then never rejoin, its data is placed
    /// elsewhere, and tombstones and logs stop waiting for it. The count restarts with each new leader, and whenever the leader loses
    /// sight of a majority of the members. See [`crate::CouncilStatus::away`].
    pub away_max: Duration,
    /// Whether the leader marks every strong slot as moved as soon as its move begins. This is correct only if strong slots hold no data.
    /// A daemon that serves strong namespaces moves them itself (Q14), and turns this off.
    pub completes_strong: bool,
    /// Unused since 0.6.0.
    pub weights: WeightOptions,
    /// Log entries between two snapshots; the log holds at most about twice as many. 8 to 100,000.
    pub snapshot_every: u64,
    /// The maximum size of a snapshot accepted from a peer, in bytes.
    pub snapshot_bytes_max: usize,
    /// The size of one snapshot chunk, in bytes.
    pub snapshot_chunk_bytes: usize,
    /// The maximum size of a message accepted from a peer, in bytes.
    pub message_bytes_max: usize,
    /// What the daemon sees of the cluster.
    pub observations: Arc<dyn Observations>,
    /// Called when the council fails fatally.
    pub on_fatal: OnFatal,
}

impl CouncilOptions {
    /// The defaults.
    #[must_use]
    pub fn new(me: Member, cluster: ClusterName, seed: u64) -> Self {
        Self {
            me,
            cluster,
            seed,
            timers: Timers::default(),
            settle: Duration::from_millis(200),
            replace_voter_after: Duration::from_secs(30),
            away_max: Duration::from_secs(72 * 3600),
            completes_strong: true,
            weights: WeightOptions::default(),
            snapshot_every: 256,
            snapshot_bytes_max: 64 * 1024 * 1024,
            snapshot_chunk_bytes: 256 * 1024,
            message_bytes_max: 4 * 1024 * 1024,
            observations: Arc::new(NoObservations),
            on_fatal: Arc::new(|why| tracing::error!(%why, "the council stopped after a fatal error")),
        }
    }
}

impl std::fmt::Debug for CouncilOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CouncilOptions").field("me", &self.me).field("cluster", &self.cluster).finish_non_exhaustive()
    }
}
