//! The machines of a run: their disks, clocks and network. Everything runs on one thread, so the locks are never contended.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_gossip::RenewalOptions;
use isochrone_gossip::certs::{CA_VALIDITY, CertificatePem, LEAF_VALIDITY, create_ca};
use isochrone_ident::lock;
use isochrone_node::{Mutation, NodeOptions, WallClock};
use isochrone_store::SimDisk;
use rand::RngExt;
use rand::rngs::StdRng;
use turmoil::Sim;

use crate::clocks::{Clock, EPOCH};
use crate::net::NetFaults;
use crate::shape::Shape;
use crate::trace::Trace;

/// Seeds from here on also lose disks, and limit hints so much that unreachable replicas lapse (E5). They are meant for long runs.
pub const LOSS_SEED_MIN: u64 = 100;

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

/// What a [`World`] is made from.
#[derive(Debug, Clone)]
pub struct WorldOptions {
    /// The seed of all randomness.
    pub seed: u64,
    /// The cluster's shape.
    pub shape: Shape,
    /// The cluster file.
    pub cluster_file: String,
    /// A bug to plant.
    pub mutation: Option<Mutation>,
    /// Changes every daemon's options.
    pub tune: Option<fn(&mut NodeOptions)>,
    /// Whether to print the trace.
    pub is_traced: bool,
}

/// What the harness and all simulated hosts share.
pub struct World {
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
    /// The CA. Its key is not seeded, but does not affect the trace.
    pub authority: CertificatePem,
    /// When the daemons' certificates expire, counted from the start of the run.
    pub certificate_expiry: Mutex<Duration>,
    /// Where nodes keep renewed certificates, if they do.
    pub renewals: Mutex<BTreeMap<usize, RenewalOptions>>,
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
    /// The trace of observable events.
    pub trace: Mutex<Trace>,
    /// The network's faults.
    pub net: Mutex<NetFaults>,
    /// Each node's wall clock.
    pub clocks: Arc<Mutex<Vec<Clock>>>,
    /// Each node's disks.
    pub disks: Mutex<Vec<Disks>>,
    /// Each node's fatal error, until the harness handles it.
    pub fatal: Mutex<Vec<Option<String>>>,
    addresses: Mutex<BTreeMap<IpAddr, usize>>,
}

/// In a third of the long runs, hints are limited so much that a partitioned replica soon lapses (E5).
fn hint_bytes(seed: u64) -> Option<u64> {
    (seed >= LOSS_SEED_MIN && seed.is_multiple_of(3)).then_some(16 << 10)
}

/// Virtual time since the simulation began, on the current host.
#[must_use]
pub fn elapsed() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

impl World {
    /// A cluster that has not started.
    #[must_use]
    pub fn new(options: WorldOptions) -> Self {
        let WorldOptions { seed, shape, cluster_file, mutation, tune, is_traced } = options;
        let nodes = shape.nodes.len();
        let authority = create_ca(&shape.cluster, EPOCH, CA_VALIDITY).expect("the system has randomness");
        Self {
            cluster_file,
            seed,
            shape,
            mutation,
            tune,
            authority,
            certificate_expiry: Mutex::new(LEAF_VALIDITY),
            renewals: Mutex::default(),
            commands: Mutex::new(vec![HostCommand::Serve; nodes]),
            hint_bytes: hint_bytes(seed),
            budgets: Mutex::default(),
            disks_lost: Mutex::new(vec![0; nodes]),
            joins: Mutex::default(),
            wipes: Mutex::new(vec![0; nodes]),
            trace: Mutex::new(Trace::new(is_traced)),
            net: Mutex::new(NetFaults::new(nodes, seed)),
            clocks: Arc::new(Mutex::new(vec![Clock::default(); nodes])),
            disks: Mutex::new((0..nodes).map(|_| Disks::default()).collect()),
            fatal: Mutex::new(vec![None; nodes]),
            addresses: Mutex::default(),
        }
    }

    /// Adds an event on the current host to the trace.
    pub fn record(&self, event: fmt::Arguments<'_>) {
        lock(&self.trace).record(elapsed(), event);
    }

    /// The wall clock of a node.
    #[must_use]
    pub fn wall(&self, node: usize) -> WallClock {
        let clocks = Arc::clone(&self.clocks);
        Arc::new(move || lock(&clocks)[node].show(elapsed()))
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
}

/// Sets the latency of every link.
pub fn set_links(sim: &Sim<'_>, shape: &Shape) {
    for a in 0..shape.nodes.len() {
        for b in 0..a {
            let (name, other, delay) = (shape.nodes[a].name.as_str(), shape.nodes[b].name.as_str(), shape.delay(a, b));
            sim.set_link_latency(name, other, delay);
            sim.set_link_max_message_latency(name, other, delay + delay / 50);
        }
    }
}

/// Adds latency to every link of a node.
pub fn slow_links(sim: &Sim<'_>, shape: &Shape, node: usize, by: Duration) {
    for other in (0..shape.nodes.len()).filter(|&other| other != node) {
        sim.set_link_latency(shape.nodes[node].name.as_str(), shape.nodes[other].name.as_str(), shape.delay(node, other) + by);
    }
}

/// Gives each clock a random offset of up to 40 ms and a drift of up to 100 ppm.
pub fn set_clocks(world: &World, rng: &mut StdRng) {
    for clock in lock(&world.clocks).iter_mut() {
        *clock = Clock { offset_us: rng.random_range(-40_000..40_000), drift_ppm: rng.random_range(-100..100), stepped_us: 0 };
    }
}
