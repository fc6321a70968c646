//! What the clients and checks of a generated run share. Everything runs on one thread, so the locks are never contended.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_edge::ReplicationReport;
pub use isochrone_ident::lock;
use isochrone_ident::{Namespace, NodeId, Version};
use isochrone_replica::Record;
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::World;

use crate::clients::bank::ObservedLock;
use crate::clients::request_queue::RequestQueue;
use crate::clients::watching::{WATCHED, WatcherState};
use crate::history::{History, Name};
use crate::model::strong::StrongHistory;
use crate::model::typed::{TypedHistory, TypedKey, View};
use crate::proxy::site::Site;
use crate::redis::RedisHistory;
use crate::run::Plan;

/// The current phase of a run.
#[derive(Debug, Clone)]
pub enum Stage {
    /// The cluster is booting, and clients wait.
    Boot,
    /// Clients send requests while faults are injected.
    Work,
    /// All faults are healed. Each node makes one write to show that it accepts writes again.
    Heal,
    /// Clients read every key at every daemon and expect these versions.
    Verify(Arc<BTreeMap<Name, Option<Version>>>),
}

/// The record that a node's store holds for one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRecord {
    /// The record's version.
    pub version: Version,
    /// The value of a plain key. `None` for tombstones and other types.
    pub value: Option<bytes::Bytes>,
    /// Describes the record if it must eventually be collected: a tombstone or a record with a TTL.
    pub collectable: Option<&'static str>,
    /// A hash of the state's canonical bytes.
    pub canonical: u128,
    /// The full record.
    pub record: Record,
    /// Whether the node is a replica of the key.
    pub is_replica: bool,
}

/// The last state that a node reported.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// Whether all readiness checks pass.
    pub ready: bool,
    /// The checks that fail.
    pub failing: Vec<String>,
    /// Writes that some replica has not acknowledged.
    pub backlog: u64,
    /// Slots that are being moved.
    pub slots_moving: u64,
    /// Whether the current machines hold all slots, none is moving, and at least three vote. Computed only while the operator waits for it.
    pub is_placed: bool,
    /// Members of the cluster.
    pub members: usize,
    /// The council's leader and election number.
    pub leader: (Option<String>, u64),
    /// Whether it has written since the healing.
    pub wrote: bool,
    /// Whether it has read everything since [`Stage::Verify`].
    pub verified: bool,
    /// The contents of its store. Scanned only during healing.
    pub holds: Option<BTreeMap<TypedKey, StoredRecord>>,
    /// The state of eventual replication.
    pub replication: ReplicationReport,
}

impl Report {
    /// Whether it has stopped keeping hints for some peer.
    #[must_use]
    pub fn is_lapsed(&self) -> bool {
        self.replication.peers.iter().any(|peer| peer.lapsed_since.is_some())
    }
}

/// The shared state of one run.
pub struct Shared {
    /// The machines and their network.
    pub world: Arc<World>,
    /// Whether scripted requests replace the random clients.
    pub is_scripted: bool,
    /// Whether only the clients of strong namespaces run.
    pub only_strong: bool,
    /// Whether every daemon runs a proxy for [`Self::site`].
    pub has_proxies: bool,
    /// Whether every daemon has Redis clients.
    pub has_redis: bool,
    /// Whether the strong namespaces have read leases.
    pub has_read_leases: bool,
    /// The history of the Redis clients.
    pub redis: Mutex<RedisHistory>,
    /// The site behind the proxies.
    pub site: Mutex<Site>,
    /// Since when every write has been at all of its replicas, during the healing.
    pub delivered_since: Mutex<Option<Duration>>,
    /// The daemons whose clock was more than a minute ahead before they were ready, and by how many microseconds.
    pub started_ahead: Mutex<BTreeMap<usize, i64>>,
    /// Whether an operator restarts and replaces daemons.
    pub has_turnover: bool,
    /// Whether the operator has yet to make the last change of placement policies.
    pub changes_policies: Mutex<bool>,
    /// Whether the operator waits for placement to settle.
    pub awaits_placement: Mutex<bool>,
    /// For each node, the last time at which all replicas were seen to have all of its writes.
    pub clean: Mutex<Vec<Duration>>,
    /// Members that the operator has yet to remove.
    pub pending_removals: Mutex<Vec<NodeId>>,
    /// The history of plain eventual values.
    pub history: Mutex<History>,
    /// The history of counters, sets, maps and registers.
    pub typed: Mutex<TypedHistory>,
    /// The history of strong namespaces.
    pub strong: Mutex<StrongHistory>,
    /// The clients' view of the lock that they contend for.
    pub observed_lock: Mutex<ObservedLock>,
    /// The final state of each CRDT key, and the first node that returned it.
    pub typed_final_states: Mutex<BTreeMap<TypedKey, (usize, Option<View>)>>,
    /// Each node's request queue.
    pub request_queues: Mutex<Vec<RequestQueue>>,
    /// Each watcher's state. `None` while it is connected to a daemon.
    pub watcher_state: Mutex<Vec<Option<WatcherState>>>,
    /// The current phase.
    pub stage: Mutex<Stage>,
    /// Each node's last report.
    pub reports: Mutex<Vec<Report>>,
    /// When the late node joins.
    pub joins_at: Mutex<Option<Duration>>,
}

impl Deref for Shared {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl Shared {
    /// A cluster that has not started.
    #[must_use]
    pub fn new(plan: &Plan, shape: Shape) -> Self {
        let nodes = shape.nodes.len();
        Self {
            world: Arc::new(World::new(plan.world(shape))),
            has_proxies: plan.has_proxies,
            has_redis: plan.has_redis,
            has_read_leases: plan.has_read_leases,
            redis: Mutex::default(),
            site: Mutex::default(),
            delivered_since: Mutex::default(),
            started_ahead: Mutex::default(),
            is_scripted: plan.lines.is_some(),
            only_strong: plan.only_strong,
            has_turnover: plan.turnover.is_some(),
            changes_policies: Mutex::new(plan.has_nine_regions && plan.turnover.is_none()),
            awaits_placement: Mutex::default(),
            clean: Mutex::new(vec![Duration::ZERO; nodes]),
            pending_removals: Mutex::default(),
            history: Mutex::default(),
            typed: Mutex::default(),
            strong: Mutex::default(),
            observed_lock: Mutex::default(),
            typed_final_states: Mutex::default(),
            request_queues: Mutex::new((0..nodes).map(|_| None).collect()),
            watcher_state: Mutex::new(WATCHED.iter().map(|_| Some(WatcherState::default())).collect()),
            stage: Mutex::new(Stage::Boot),
            reports: Mutex::new(vec![Report::default(); nodes]),
            joins_at: Mutex::default(),
        }
    }

    /// Whether a running daemon accepts requests.
    #[must_use]
    pub fn is_listening(&self, node: usize) -> bool {
        lock(&self.request_queues)[node].is_some()
    }

    /// The current phase.
    #[must_use]
    pub fn stage(&self) -> Stage {
        lock(&self.stage).clone()
    }

    /// The number of replicas that a key of `ns` must end up with.
    #[must_use]
    pub fn replicas(&self, ns: &Namespace) -> usize {
        let wanted = if ns.as_str() == crate::cluster::PAIR { 2 } else { 3 };
        wanted.min(self.shape.nodes.len())
    }
}
