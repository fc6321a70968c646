//! State shared by the harness and all simulated hosts. Everything runs on one thread, so the locks are never contended.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_edge::ReplicationReport;
use isochrone_gossip::RenewalOptions;
use isochrone_gossip::certs::{CA_VALIDITY, CertificatePem, LEAF_VALIDITY, create_ca};
pub use isochrone_ident::lock;
use isochrone_ident::{Namespace, NodeId, Version, WallMicros};
use isochrone_node::{Mutation, NodeOptions, WallClock};
use isochrone_replica::Record;
use isochrone_store::SimDisk;

use crate::clients::bank::ObservedLock;
use crate::clients::request_queue::RequestQueue;
use crate::clients::watching::{WATCHED, WatcherState};
use crate::clocks::{Clock, EPOCH};
use crate::history::{History, Name};
use crate::model::strong::StrongHistory;
use crate::model::typed::{TypedHistory, TypedKey, View};
use crate::net::NetFaults;
use crate::proxy::site::{ORIGIN_TABLE, Site};
use crate::redis::RedisHistory;
use crate::run::Plan;
use crate::shape::Shape;
use crate::trace::Trace;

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

/// The operator's current order for a host. It survives crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostCommand {
    /// Keep serving.
    Serve,
    /// Leave the cluster. The daemon changes this to `Stop` when it has left.
    Leave,
    /// Shut down gracefully.
    Stop,
    /// It has stopped.
    Ended,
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

/// The disks of one node, which outlive its crashes.
#[derive(Debug, Clone, Default)]
pub struct Disks {
    /// The eventual store's disk.
    pub store: SimDisk,
    /// The council's disk.
    pub council: SimDisk,
    /// The strong store's disk.
    pub strong: SimDisk,
    /// Whether a disk fault is active, which allows the daemon to fail.
    pub failing: bool,
    /// Whether the store's disk is full. A daemon then cannot even record its start.
    pub full: bool,
    /// Whether a daemon has started on them. A power loss during the first start leaves no valid store, so the disks are wiped, as an
    /// operator would do.
    pub made: bool,
}

/// The shared state of one run.
pub struct Shared {
    /// The seed of all randomness.
    pub seed: u64,
    /// The cluster's shape.
    pub shape: Shape,
    /// The cluster file.
    pub cluster_file: String,
    /// The bug that is planted, if one is.
    pub mutation: Option<Mutation>,
    /// Changes every daemon's options.
    pub tune: Option<fn(&mut NodeOptions)>,
    /// Whether scripted requests replace the random clients.
    pub is_scripted: bool,
    /// Whether only the clients of strong namespaces run.
    pub only_strong: bool,
    /// Whether every daemon runs a proxy for [`Self::site`].
    pub has_proxies: bool,
    /// Whether every daemon has Redis clients.
    pub has_redis: bool,
    /// The history of the Redis clients.
    pub redis: Mutex<RedisHistory>,
    /// The site behind the proxies.
    pub site: Mutex<Site>,
    /// Since when every write has been at all of its replicas, during the healing.
    pub delivered_since: Mutex<Option<Duration>>,
    /// The daemons whose clock was more than a minute ahead before they were ready.
    pub started_ahead: Mutex<std::collections::BTreeSet<usize>>,
    /// Whether an operator restarts and replaces daemons.
    pub has_turnover: bool,
    /// The CA. Its key is not seeded, but does not affect the trace.
    pub authority: CertificatePem,
    /// When the daemons' certificates expire, counted from the start of the run.
    pub certificate_expiry: Mutex<Duration>,
    /// Where nodes keep renewed certificates, if they do.
    pub renewals: Mutex<BTreeMap<usize, RenewalOptions>>,
    /// Whether the operator waits for placement to settle.
    pub awaits_placement: Mutex<bool>,
    /// The operator's current order for each host.
    pub commands: Mutex<Vec<HostCommand>>,
    /// The limit on hints for unreachable replicas, in bytes. `None` keeps the default.
    pub hint_bytes: Option<u64>,
    /// The budgets for evictable and for durable data, of the daemons that do not have the default ones.
    pub budgets: Mutex<BTreeMap<usize, (u64, u64)>>,
    /// How many disks each node has lost.
    pub disks_lost: Mutex<Vec<usize>>,
    /// Overrides of the nodes' join seeds.
    pub joins: Mutex<BTreeMap<usize, Vec<usize>>>,
    /// How often each node's disks were emptied while it kept its certificate.
    pub wipes: Mutex<Vec<u64>>,
    /// For each node, the last time at which all replicas were seen to have all of its writes.
    pub clean: Mutex<Vec<Duration>>,
    /// Members that the operator has yet to remove.
    pub pending_removals: Mutex<Vec<NodeId>>,
    /// The trace of observable events.
    pub trace: Mutex<Trace>,
    /// The network's faults.
    pub net: Mutex<NetFaults>,
    /// Each node's wall clock.
    pub clocks: Mutex<Vec<Clock>>,
    /// Each node's disks.
    pub disks: Mutex<Vec<Disks>>,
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
    /// Each node's fatal error, until the harness handles it.
    pub fatal: Mutex<Vec<Option<String>>>,
    /// When the late node joins.
    pub joins_at: Mutex<Option<Duration>>,
    addresses: Mutex<BTreeMap<IpAddr, usize>>,
}

/// In a third of the long runs, hints are limited so much that a partitioned replica soon lapses (E5).
fn hint_bytes(seed: u64) -> Option<u64> {
    (seed >= crate::faults::DISK_LOSS_SEED_MIN && seed.is_multiple_of(3)).then_some(16 << 10)
}

/// Virtual time since the simulation began, on the current host.
#[must_use]
pub fn elapsed() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

impl Shared {
    /// A cluster that has not started.
    #[must_use]
    pub fn new(plan: &Plan, shape: Shape) -> Self {
        let seed = plan.seed;
        let nodes = shape.nodes.len();
        let authority = create_ca(&shape.cluster, EPOCH, CA_VALIDITY).expect("the system has randomness");
        Self {
            seed,
            cluster_file: [
                if plan.has_sparse_mesh { "mesh = \"sparse\"\n" } else { "" },
                plan.cluster_file,
                if plan.has_proxies { ORIGIN_TABLE } else { "" },
            ]
            .concat(),
            has_proxies: plan.has_proxies,
            has_redis: plan.has_redis,
            redis: Mutex::default(),
            site: Mutex::default(),
            delivered_since: Mutex::default(),
            started_ahead: Mutex::default(),
            mutation: plan.mutation,
            tune: plan.tune,
            is_scripted: plan.lines.is_some(),
            only_strong: plan.only_strong,
            authority,
            has_turnover: plan.turnover.is_some(),
            certificate_expiry: Mutex::new(LEAF_VALIDITY),
            renewals: Mutex::default(),
            awaits_placement: Mutex::default(),
            commands: Mutex::new(vec![HostCommand::Serve; nodes]),
            hint_bytes: hint_bytes(seed),
            budgets: Mutex::default(),
            disks_lost: Mutex::new(vec![0; nodes]),
            joins: Mutex::default(),
            wipes: Mutex::new(vec![0; nodes]),
            clean: Mutex::new(vec![Duration::ZERO; nodes]),
            pending_removals: Mutex::default(),
            trace: Mutex::new(Trace::new(plan.shown)),
            net: Mutex::new(NetFaults::new(nodes, seed)),
            clocks: Mutex::new(vec![Clock::default(); nodes]),
            disks: Mutex::new((0..nodes).map(|_| Disks::default()).collect()),
            history: Mutex::default(),
            typed: Mutex::default(),
            strong: Mutex::default(),
            observed_lock: Mutex::default(),
            typed_final_states: Mutex::default(),
            request_queues: Mutex::new((0..nodes).map(|_| None).collect()),
            watcher_state: Mutex::new(WATCHED.iter().map(|_| Some(WatcherState::default())).collect()),
            stage: Mutex::new(Stage::Boot),
            reports: Mutex::new(vec![Report::default(); nodes]),
            fatal: Mutex::new(vec![None; nodes]),
            joins_at: Mutex::default(),
            addresses: Mutex::default(),
            shape,
        }
    }

    /// Adds an event on the current host to the trace.
    pub fn note(&self, event: fmt::Arguments<'_>) {
        lock(&self.trace).note(elapsed(), event);
    }

    /// The wall clock of a node.
    #[must_use]
    pub fn wall(self: &Arc<Self>, node: usize) -> WallClock {
        let shared = Arc::clone(self);
        Arc::new(move || shared.wall_time(node))
    }

    fn wall_time(&self, node: usize) -> WallMicros {
        lock(&self.clocks)[node].show(elapsed())
    }

    /// Registers a node's IP address.
    pub fn address(&self, ip: IpAddr, node: usize) {
        lock(&self.addresses).insert(ip, node);
    }

    /// The node at an address.
    #[must_use]
    pub fn number_at(&self, ip: IpAddr) -> Option<usize> {
        lock(&self.addresses).get(&ip).copied()
    }

    /// How many disks a node has lost.
    #[must_use]
    pub fn disks_lost_by(&self, node: usize) -> usize {
        lock(&self.disks_lost)[node]
    }

    /// The operator's current order for a host.
    #[must_use]
    pub fn order(&self, node: usize) -> HostCommand {
        lock(&self.commands)[node]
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
