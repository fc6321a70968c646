//! Starts a whole node on a simulated machine.

use std::sync::Arc;
use std::time::Duration;

use isochrone_config::ClusterSpec;
use isochrone_gossip::{Credentials, MeshOptions, PeerIdentity, certs};
use isochrone_ident::{NodeId, lock};
use isochrone_node::{Environment, Hooks, Node, NodeOptions, NodeParts, SteadyClock, WallClock};
use isochrone_placement::Capacity;
use isochrone_replica::DigestKey;
use isochrone_store::{Driver, Medium, Store, StoreOptions, StrongOptions, StrongStore};

use crate::clocks::EPOCH;
use crate::net::{PORT, TurmoilSockets};
use crate::shape::Shape;
use crate::world::{HostCommand, World};

/// How long a simulated sync takes.
const SYNC: Duration = Duration::from_millis(1);

fn identity(shape: &Shape, n: usize, disks_lost: usize) -> PeerIdentity {
    let place = &shape.nodes[n];
    PeerIdentity { cluster: shape.cluster.clone(), region: place.region.clone(), node: node_id(shape, n, disks_lost) }
}

/// The id of node `n` after `disks_lost` disk replacements. A node with a new disk is a new member with its own certificate (Q15).
#[must_use]
pub fn node_id(shape: &Shape, n: usize, disks_lost: usize) -> NodeId {
    NodeId(shape.nodes[n].node.0 ^ (disks_lost as u128) << 64)
}

/// Records why a daemon has failed, unless an earlier cause is known.
pub fn record_fatal(world: &World, me: usize, reason: String) {
    lock(&world.fatal)[me].get_or_insert(reason);
}

/// Starts a host's daemon on its current disks.
///
/// # Errors
/// The reason why it did not start.
pub async fn start(world: &Arc<World>, me: usize) -> Result<Node, String> {
    Box::pin(Node::start(parts(world, me).await?)).await.map_err(|e| e.to_string())
}

/// Opens the socket and the disks of a host.
///
/// # Errors
/// What could not be opened.
pub async fn parts(world: &Arc<World>, me: usize) -> Result<NodeParts, String> {
    let sockets = TurmoilSockets::bind(world, me).await.map_err(|e| format!("the socket: {e}"))?;
    let disks = lock(&world.disks)[me].clone();
    let clock = SteadyClock::new(world.wall(me));
    let environment = environment(world, me, clock.wall());
    let store =
        Store::open(Medium::Simulated(disks.store), store_options(&environment, world, me)).map_err(|e| format!("the store: {e}"))?;
    let mut builder = redb::Builder::new();
    builder.set_cache_size(4 << 20);
    let council = builder.create_with_backend(disks.council.backend()).map_err(|e| format!("the council's store: {e}"))?;
    let strong = strong_options(&environment);
    let world_clone = Arc::clone(world);
    let leave = Box::new(move || lock(&world_clone.commands)[me] = HostCommand::Stop);
    Ok(NodeParts {
        identity: identity(&world.shape, me, world.disks_lost_by(me)),
        zone: None,
        capacity: Capacity::new(100).map_err(|e| e.to_string())?,
        store,
        strong: Box::new(move |member| StrongStore::open(Medium::Simulated(disks.strong), member, strong)),
        council,
        mesh: mesh(world, me, environment.seed),
        sockets: Arc::new(sockets),
        hooks: Hooks { clock: Some(clock), leave, ..Hooks::default() },
        council_options: Box::new(|options| options.snapshot_every = 16),
        options: options(world, me),
        environment,
    })
}

fn environment(world: &Arc<World>, me: usize, wall: WallClock) -> Environment {
    let world_clone = Arc::clone(world);
    Environment {
        wall,
        seed: world.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
            ^ me as u64
            ^ (world.disks_lost_by(me) as u64) << 32
            ^ lock(&world.wipes)[me] << 40,
        on_fatal: Arc::new(move |reason| record_fatal(&world_clone, me, reason)),
    }
}

fn strong_options(environment: &Environment) -> StrongOptions {
    StrongOptions {
        disk_bytes_max: 64 << 20,
        memory_bytes_max: 4 << 20,
        seed: environment.seed,
        ..StrongOptions::new(Driver::Task { sync_latency: SYNC }, Arc::clone(&environment.on_fatal))
    }
}

fn store_options(environment: &Environment, world: &World, me: usize) -> StoreOptions {
    let (evictable, durable) = lock(&world.budgets).get(&me).copied().unwrap_or((16 << 20, 48 << 20));
    let driver = Driver::Task { sync_latency: SYNC };
    StoreOptions {
        memory_bytes_max: 16 << 20,
        disk_bytes_max: evictable + durable,
        evictable_bytes_max: evictable,
        digest_key: Some(DigestKey::of(&world.shape.cluster)),
        seed: environment.seed,
        ..StoreOptions::new(driver, Arc::clone(&environment.wall), Arc::clone(&environment.on_fatal))
    }
}

type MakeMesh = Box<dyn FnOnce(isochrone_ident::StoreId, isochrone_ident::Incarnation) -> MeshOptions + Send>;

fn mesh(world: &Arc<World>, me: usize, seed: u64) -> MakeMesh {
    let (world, seeds) = (Arc::clone(world), seeds(world, me));
    Box::new(move |store, incarnation| {
        let disks_lost = world.disks_lost_by(me);
        let identity = identity(&world.shape, me, disks_lost);
        let own = certs::issue_node(&world.authority, &identity, &[], EPOCH, *lock(&world.certificate_expiry)).expect("the CA is valid");
        let credentials = Credentials::Memory { own, authorities: world.authority.certificate.clone() };
        let mut mesh = MeshOptions {
            advertise: Some(address(&world.shape, me)),
            seeds,
            renewal: lock(&world.renewals).get(&me).cloned(),
            ..MeshOptions::new(identity, credentials, store, incarnation, world.wall(me), seed)
        };
        mesh.bounds.frame_bytes_max = options(&world, me).frame_bytes;
        // About what the smallest daemon has.
        mesh.bounds.limit_inbound_bytes(24 << 20);
        mesh
    })
}

fn address(shape: &Shape, n: usize) -> String {
    format!("{}:{PORT}", shape.nodes[n].name)
}

/// The bootstrap node has no seeds. The others join through it and through their predecessor. A node with a new disk uses all other nodes.
fn seeds(world: &World, me: usize) -> Vec<String> {
    let through = match (me, world.disks_lost_by(me)) {
        (0, 0) => Vec::new(),
        (_, 0) => vec![0, me - 1],
        _ => (0..world.shape.nodes.len()).filter(|&n| n != me).collect(),
    };
    let through = lock(&world.joins).get(&me).cloned().unwrap_or(through);
    through.into_iter().map(|n| address(&world.shape, n)).collect()
}

fn options(world: &World, me: usize) -> NodeOptions {
    let width = ClusterSpec::parse(&world.cluster_file, "cluster.toml").map_or(3, |spec| spec.replica_width());
    let mut options = NodeOptions {
        join: seeds(world, me),
        cluster_file: world.cluster_file.clone(),
        cluster_width: width,
        // A sweep takes 1.6 s at the first three daemons, and 6.4 or 12.8 s at the others. Those therefore still hold records after the
        // first three have collected the tombstones.
        sweep: (Duration::from_millis(200), if me < 3 { 512 } else { 64 << (me % 2) }),
        mutation: world.mutation,
        ..NodeOptions::default()
    };
    options.repair.interval = (Duration::from_secs(2), Duration::from_secs(4));
    if let Some(bytes) = world.hint_bytes {
        options.hints.bytes_max = bytes;
    }
    if let Some(tune) = world.tune {
        tune(&mut options);
    }
    options
}
