//! One simulated daemon: a real mesh and a real proxy, joined as the node joins them.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_gossip::certs::{self, CA_VALIDITY, CertificatePem, LEAF_VALIDITY};
use isochrone_gossip::simnet::SimNet;
use isochrone_gossip::{Admission, Call, Channel, Credentials, Mesh, MeshOptions, PeerIdentity, Refused, Service, ServiceId, StartError};
use isochrone_ident::{ClusterName, Incarnation, NodeId, Region, StoreId, WallClock, WallMicros, lock};
use isochrone_proxy::cache::CacheOptions;
use isochrone_proxy::cluster::{CacheMember, CachePeers, ClusterOptions, ClusterParts, PeerChannel, PeerFault};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::MemoryNet;
use isochrone_proxy::{NoObserver, Proxy, ProxyParts};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::network::address_of;

const START: WallMicros = WallMicros(1_700_000_000_000_000);
const CACHES: ServiceId = ServiceId(40);
const PORT: u16 = 7946;
const SYNC: Duration = Duration::from_millis(1);

/// The defaults of `[proxy.cluster]`.
const OPTIONS: ClusterOptions = ClusterOptions {
    lease: Duration::from_secs(3),
    heartbeat: Duration::from_millis(250),
    plugin_wait: Duration::from_millis(800),
    journal_bytes: 16 << 20,
    home_wait: Duration::from_secs(5),
    fills: 256,
    refreshes: 64,
    hot_hits: 8,
};

/// What all daemons know: the members, as the council would list them, and the CA.
pub(crate) struct ClusterPlan {
    pub(crate) members: Vec<PlannedMember>,
    authority: CertificatePem,
    net: SimNet,
    wall: WallClock,
    is_sparse: bool,
}

pub(crate) struct PlannedMember {
    pub(crate) identity: PeerIdentity,
    cache: CacheMember,
    store: StoreId,
    address: String,
    pub(crate) disk: Mutex<SimulatedDisk>,
}

/// What a daemon keeps across restarts.
#[derive(Default)]
pub(crate) struct SimulatedDisk {
    pub(crate) starts: u64,
    purges: Option<Bytes>,
    /// When it first began to store a purge, since this was last cleared.
    pub(crate) purged_at: Option<Instant>,
}

impl ClusterPlan {
    pub(crate) fn new(daemons: usize, regions: usize, is_sparse: bool, net: SimNet, rng: &mut StdRng) -> Arc<Self> {
        let cluster = ClusterName::new("thousand").expect("a valid name");
        let mut member = |n| {
            let (node, region) = (NodeId(rng.random()), Region::new(&format!("region-{}", n % regions)).expect("a valid name"));
            PlannedMember {
                cache: CacheMember { node, region: region.as_str().into(), round_trip: None },
                identity: PeerIdentity { cluster: cluster.clone(), region, node },
                store: StoreId(rng.random()),
                address: SocketAddr::new(address_of(n), PORT).to_string(),
                disk: Mutex::default(),
            }
        };
        let (members, began) = ((0..daemons).map(&mut member).collect(), Instant::now());
        let wall: WallClock = Arc::new(move || WallMicros(START.0 + began.elapsed().as_micros() as u64));
        Arc::new(Self { members, authority: certs::create_ca(&cluster, START, CA_VALIDITY).expect("a CA"), net, wall, is_sparse })
    }
}

/// One run of a daemon.
#[derive(Clone)]
pub(crate) struct SimulatedDaemon {
    pub(crate) mesh: Mesh,
    pub(crate) proxy: Proxy,
    peers: Arc<MeshPeers>,
}

impl SimulatedDaemon {
    /// Starts daemon `n`, once its previous run has released the port.
    pub(crate) async fn start(plan: &Arc<ClusterPlan>, n: usize) -> Self {
        let (member, service) = (&plan.members[n], Arc::<ProxyService>::default());
        let (incarnation, kept) = {
            let mut disk = lock(&member.disk);
            disk.starts += 1;
            (Incarnation(disk.starts), disk.purges.clone())
        };
        let own = certs::issue_node(&plan.authority, &member.identity, &[], START, LEAF_VALIDITY).expect("a certificate");
        let credentials = Credentials::Memory { own, authorities: plan.authority.certificate.clone() };
        let mut options = MeshOptions::new(member.identity.clone(), credentials, member.store, incarnation, plan.wall.clone(), n as u64);
        options.listen = SocketAddr::new(address_of(n), PORT);
        let mesh = loop {
            match Mesh::start(options.clone(), plan.net.host(address_of(n)), service.clone(), Arc::new(AdmitAll)).await {
                Err(StartError::Listen { .. }) => sleep(Duration::from_millis(100)).await,
                started => break started.expect("a valid mesh"),
            }
        };
        mesh.set_sparse(plan.is_sparse);
        mesh.learn_all(plan.members.iter().map(|other| (other.identity.node, other.identity.region.clone(), other.address.as_str())));
        let proxy = Proxy::new(ProxyParts {
            wall: plan.wall.clone(),
            net: Arc::new(MemoryNet::default()),
            seed: n as u64,
            background: tokio::runtime::Handle::current(),
            cache: CacheOptions { memory_bytes: 1 << 20, ..CacheOptions::default() },
            table: TableSettings::default(),
            observer: Arc::new(NoObserver),
        });
        let peers = Arc::new(MeshPeers { plan: plan.clone(), n, mesh: Mutex::new(Some(mesh.clone())) });
        proxy.join(ClusterParts {
            me: member.cache.clone(),
            store: member.store,
            incarnation,
            kept,
            peers: peers.clone(),
            options: OPTIONS,
        });
        service.0.get_or_init(|| proxy.clone());
        Self { mesh, proxy, peers }
    }

    /// Stops the daemon. It is a crash if its packets are dropped.
    pub(crate) async fn stop(self) {
        *lock(&self.peers.mesh) = None;
        self.mesh.leave().await;
    }
}

struct AdmitAll;

impl Admission for AdmitAll {
    fn admit(&self, _: &PeerIdentity) -> Result<(), String> {
        Ok(())
    }
}

#[derive(Default)]
struct ProxyService(OnceLock<Proxy>);

impl Service for ProxyService {
    fn call(&self, from: &PeerIdentity, _: ServiceId, body: Bytes, _: Instant) -> BoxFuture<'static, Result<Bytes, Refused>> {
        let (proxy, from) = (self.0.get().cloned(), from.node);
        Box::pin(async move { async { proxy?.handle_peer_call(from, &body).await }.await.ok_or_else(|| Refused("starting".to_owned())) })
    }

    fn stream(&self, _: PeerIdentity, _: ServiceId, _: Channel) {}
}

struct MeshPeers {
    plan: Arc<ClusterPlan>,
    n: usize,
    /// `None` once the daemon has stopped.
    mesh: Mutex<Option<Mesh>>,
}

impl MeshPeers {
    fn mesh(&self) -> Option<Mesh> {
        lock(&self.mesh).clone()
    }
}

impl CachePeers for MeshPeers {
    fn members(&self) -> Vec<CacheMember> {
        self.mesh().map_or_else(Vec::new, |_| self.plan.members.iter().map(|member| member.cache.clone()).collect())
    }

    fn sparse_version(&self) -> Option<u64> {
        self.mesh().filter(Mesh::is_sparse).map(|mesh| *mesh.changed().borrow())
    }

    fn reachable_incarnation(&self, member: NodeId) -> Option<Incarnation> {
        self.mesh()?.reachable_incarnation(member)
    }

    fn call(&self, to: NodeId, body: Bytes, deadline: Duration, _: bool) -> BoxFuture<'static, Result<Bytes, PeerFault>> {
        let mesh = self.mesh().ok_or(PeerFault::Unanswered);
        Box::pin(async move { mesh?.call(to, Call::new(CACHES, body, deadline)).await.map_err(|_| PeerFault::Unanswered) })
    }

    fn open(&self, _: NodeId) -> BoxFuture<'static, Option<Box<dyn PeerChannel>>> {
        Box::pin(std::future::ready(None))
    }

    fn keep(&self, kept: Bytes) -> BoxFuture<'static, bool> {
        let mut disk = lock(&self.plan.members[self.n].disk);
        disk.purges = Some(kept);
        disk.purged_at.get_or_insert_with(Instant::now);
        Box::pin(async {
            sleep(SYNC).await;
            true
        })
    }

    fn read_set(&self, _: &str) -> BoxFuture<'static, Option<Vec<Bytes>>> {
        Box::pin(std::future::ready(None))
    }
}
