//! The pools of all origins, kept across configuration changes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use http::HeaderValue;
use isochrone_config::{HealthSpec, Site, TransferSpec, UpstreamSpec};
use isochrone_ident::lock;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Net;
use super::balance::SmoothedLatency;
use super::capacity::UpstreamCapacity;
use super::connections::UpstreamConnections;
use super::detour::{Detour, Tunnels};
use super::health::{HealthLimits, ServerHealth};
use super::http2::LARGE_WINDOWS;
use super::meter::UpstreamMeter;
use super::names::UpstreamNames;
use super::open::{ConnectionOpener, TunnelRoute};
use super::pool::{Pool, PoolMember};
use super::probe::HealthProbe;
use super::reachability::Reachability;
use super::retry::UpstreamRetryBudget;
use super::server::UpstreamServer;
use super::task::BackgroundTask;
use super::tls::UpstreamTlsFiles;
use super::url::{UpstreamProtocol, UpstreamUrl};

/// How often idle connections and TLS files are checked.
const SWEEP: Duration = Duration::from_secs(5);
/// A pool that was unused for this many sweeps (five minutes) is dropped.
const EXPIRY_SWEEPS: u32 = 60;

/// The settings that a pool is built from.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PoolSpec {
    /// The origin's name.
    pub(crate) name: String,
    pub(crate) upstreams: Vec<UpstreamSpec>,
    pub(crate) transfer: TransferSpec,
    pub(crate) health: Option<HealthSpec>,
    /// The `Host` of health checks.
    pub(crate) host: Option<String>,
    /// Whether other daemons may connect to the upstreams for this one.
    pub(crate) may_detour: bool,
}

impl PoolSpec {
    pub(crate) fn of(site: &Site) -> Self {
        let host = site.transfer.host.as_ref().or_else(|| site.hosts.iter().find(|host| !host.contains('*'))).cloned();
        Self {
            name: site.name.clone(),
            upstreams: site.upstreams.clone(),
            transfer: site.transfer.clone(),
            health: site.health.clone(),
            host,
            may_detour: site.route.shield != Some(false),
        }
    }

    /// Whether two pools can share an upstream with its connections, limits and health. `Host` and the timeouts belong to each request.
    fn has_same_connection_settings(&self, other: &Self) -> bool {
        let comparable = TransferSpec {
            host: other.transfer.host.clone(),
            connect_timeout: other.transfer.connect_timeout,
            first_byte_timeout: other.transfer.first_byte_timeout,
            between_bytes_timeout: other.transfer.between_bytes_timeout,
            ..self.transfer.clone()
        };
        comparable == other.transfer && self.health == other.health && (self.health.is_none() || self.host == other.host)
    }
}

/// A pool, and whether it is still used.
struct KeptPool {
    basis: PoolSpec,
    pool: Arc<Pool>,
    is_wanted: AtomicBool,
    sweeps: AtomicU32,
}

/// By origin name. An origin has several pools, newest first: for its rules, and for some time after its settings change.
type OriginPools = BTreeMap<String, Vec<Arc<KeptPool>>>;

/// Adding a pool copies one shard, so thousands of origins can be added one at a time.
type PoolShards = [ArcSwap<OriginPools>; SHARDS];
const SHARDS: usize = 256;

/// The pools of all origins. An upstream keeps its health across configuration changes, and its connections if their settings stay the same.
pub struct Upstreams {
    net: Arc<dyn Net>,
    seed: AtomicU64,
    background: Handle,
    pools: Arc<PoolShards>,
    /// Held while pools are added or dropped.
    changing: Arc<Mutex<()>>,
    large_windows: Arc<Semaphore>,
    /// Set if all connections go through other daemons.
    tunnels: Option<Arc<dyn Tunnels>>,
    /// The pools that have such connections.
    detours: Arc<OnceLock<Self>>,
    _sweep: BackgroundTask,
}

impl Upstreams {
    /// Starts without pools. DNS refreshes and health checks run on `background`, and `seed` seeds all random choices.
    #[must_use]
    pub fn new(net: Arc<dyn Net>, seed: u64, background: Handle) -> Self {
        let (pools, changing): (Arc<PoolShards>, _) = (Arc::new(std::array::from_fn(|_| ArcSwap::default())), Arc::new(Mutex::new(())));
        let _sweep = BackgroundTask(background.spawn(sweep(Arc::clone(&pools), Arc::clone(&changing))));
        Self {
            net,
            seed: AtomicU64::new(seed),
            background,
            pools,
            changing,
            large_windows: Arc::new(Semaphore::new(LARGE_WINDOWS)),
            tunnels: None,
            detours: Arc::default(),
            _sweep,
        }
    }

    /// Lets pools take a detour. Only the first call has an effect.
    pub(crate) fn use_tunnels(&self, tunnels: Arc<dyn Tunnels>) {
        let detours = Self::new(Arc::clone(&self.net), self.seed.load(Ordering::Relaxed), self.background.clone());
        let _ = self.detours.set(Self { tunnels: Some(tunnels), ..detours });
    }

    /// The pool for this origin. It is cheap enough to call for every request. An unused pool is dropped after some minutes.
    pub(crate) fn pool_for(&self, spec: &PoolSpec) -> Arc<Pool> {
        let shard = &self.pools[xxh3_64(spec.name.as_bytes()) as usize % SHARDS];
        find(&shard.load(), spec).unwrap_or_else(|| self.add(shard, spec))
    }

    /// Whether a pool exists for an origin of that name.
    pub(crate) fn has_pool(&self, name: &str) -> bool {
        self.pools[xxh3_64(name.as_bytes()) as usize % SHARDS].load().contains_key(name)
    }

    fn add(&self, shard: &ArcSwap<OriginPools>, spec: &PoolSpec) -> Arc<Pool> {
        let _changing = lock(&self.changing);
        let old = shard.load_full();
        if let Some(pool) = find(&old, spec) {
            return pool;
        }
        let earlier = old.get(&spec.name).map(Vec::as_slice).unwrap_or_default();
        let pool = Arc::new(self.build(spec, earlier));
        let kept = KeptPool { basis: spec.clone(), pool: Arc::clone(&pool), is_wanted: AtomicBool::new(true), sweeps: AtomicU32::new(0) };
        let mut pools = OriginPools::clone(&old);
        pools.entry(spec.name.clone()).or_default().insert(0, Arc::new(kept));
        shard.store(Arc::new(pools));
        pool
    }

    fn build(&self, spec: &PoolSpec, earlier: &[Arc<KeptPool>]) -> Pool {
        let meter = Arc::new(UpstreamMeter::new(&spec.name));
        let tls = OnceLock::new();
        let (mut members, mut errors) = (Vec::new(), Vec::new());
        for upstream in &spec.upstreams {
            let all = earlier.iter().flat_map(|kept| kept.pool.members.iter().map(|member| (&kept.basis, &member.server)));
            let mut same_url = all.filter(|(_, server)| *server.url == *upstream.url).peekable();
            let previous_health = same_url.peek().map(|(_, server)| &server.health);
            let known = same_url.find(|(basis, _)| basis.has_same_connection_settings(spec)).map(|(_, server)| Arc::clone(server));
            let server = known.map_or_else(|| self.serve(&upstream.url, spec, &tls, &meter, previous_health), Ok);
            match server {
                Ok(server) => members.push(PoolMember { server, weight: upstream.weight, is_backup: upstream.backup }),
                Err(error) => errors.push(error),
            }
        }
        Pool {
            name: spec.name.as_str().into(),
            members,
            transfer: spec.transfer.clone(),
            errors,
            detour: spec.may_detour.then(|| Box::new(Detour::new(Arc::clone(&self.detours), spec))),
            budget: UpstreamRetryBudget::new(),
            seed: AtomicU64::new(self.next_seed()),
            meter,
        }
    }

    fn serve(
        &self,
        url: &str,
        basis: &PoolSpec,
        tls: &OnceLock<Arc<UpstreamTlsFiles>>,
        meter: &Arc<UpstreamMeter>,
        previous_health: Option<&ServerHealth>,
    ) -> Result<Arc<UpstreamServer>, String> {
        let parsed = UpstreamUrl::parse(url)?;
        let transfer = &basis.transfer;
        let tunnel = self.tunnels.clone().map(|tunnels| TunnelRoute { tunnels, site: basis.name.clone(), url: url.to_owned() });
        let (names, refresh_task) = match tunnel {
            Some(_) => (UpstreamNames::none(), None),
            None => UpstreamNames::start(&self.net, &parsed, &self.background),
        };
        let tls =
            (parsed.protocol == UpstreamProtocol::Tls).then(|| Arc::clone(tls.get_or_init(|| Arc::new(UpstreamTlsFiles::new(transfer)))));
        let opener = ConnectionOpener {
            net: Arc::clone(&self.net),
            url: parsed,
            names,
            tunnel,
            tls,
            send_proxy: transfer.send_proxy,
            seed: AtomicU64::new(self.next_seed()),
            starts_with_v4: AtomicBool::new(false),
        };
        let server = Arc::new(UpstreamServer {
            url: url.into(),
            opener,
            connections: UpstreamConnections::new(transfer.keep_alive),
            capacity: UpstreamCapacity::new(transfer.max_connections, transfer.max_pending),
            health: previous_health
                .map_or_else(|| ServerHealth::new(limits(basis)), |health| health.carry_over(limits(basis), basis.health.is_some())),
            reachability: Reachability::default(),
            latency: SmoothedLatency::new(Instant::now()),
            in_flight: AtomicUsize::new(0),
            opening: tokio::sync::Mutex::new(()),
            is_http1: AtomicBool::new(false),
            large_windows: Arc::clone(&self.large_windows),
            meter: Arc::clone(meter),
            _names: refresh_task,
            probe: OnceLock::new(),
        });
        if let Some(spec) = &basis.health {
            let host = basis.host.as_deref().and_then(|host| HeaderValue::from_bytes(host.as_bytes()).ok());
            let probe = HealthProbe { spec: spec.clone(), host, seed: self.next_seed() };
            let _ = server.probe.set(BackgroundTask(self.background.spawn(probe.run(Arc::downgrade(&server)))));
        }
        Ok(server)
    }

    fn next_seed(&self) -> u64 {
        xxh3_64_with_seed(b"upstream", self.seed.fetch_add(1, Ordering::Relaxed))
    }
}

fn find(pools: &OriginPools, spec: &PoolSpec) -> Option<Arc<Pool>> {
    let kept = pools.get(&spec.name)?.iter().find(|kept| kept.basis == *spec)?;
    if !kept.is_wanted.load(Ordering::Relaxed) {
        kept.is_wanted.store(true, Ordering::Relaxed);
    }
    Some(Arc::clone(&kept.pool))
}

fn limits(basis: &PoolSpec) -> HealthLimits {
    let transfer = &basis.transfer;
    HealthLimits {
        max_fails: transfer.max_fails,
        fail_time: transfer.fail_time,
        slow_start: transfer.slow_start,
        down: basis.health.as_ref().map_or(1, |health| health.down),
        up: basis.health.as_ref().map_or(1, |health| health.up),
    }
}

/// Closes connections that have been idle too long, reloads changed TLS files, and drops unused pools.
async fn sweep(shards: Arc<PoolShards>, changing: Arc<Mutex<()>>) {
    loop {
        sleep(SWEEP).await;
        shards.iter().for_each(|pools| sweep_shard(pools, &changing));
    }
}

fn sweep_shard(pools: &ArcSwap<OriginPools>, changing: &Mutex<()>) {
    let now = Instant::now();
    let current = pools.load_full();
    let mut has_expired = false;
    for kept in current.values().flatten() {
        for member in &kept.pool.members {
            member.server.connections.expire(now);
            if let Some(tls) = &member.server.opener.tls {
                tls.refresh();
            }
        }
        has_expired |= kept.age();
    }
    drop(current);
    if has_expired {
        let _changing = lock(changing);
        let mut left = OriginPools::clone(&pools.load());
        left.values_mut().for_each(|kept| kept.retain(|kept| !kept.is_expired()));
        left.retain(|_, kept| !kept.is_empty());
        pools.store(Arc::new(left));
    }
}

impl KeptPool {
    /// Records whether it was used since the last sweep. Returns whether it should be dropped.
    fn age(&self) -> bool {
        if self.is_wanted.swap(false, Ordering::Relaxed) || Arc::strong_count(&self.pool) > 1 {
            self.sweeps.store(0, Ordering::Relaxed);
        } else {
            self.sweeps.fetch_add(1, Ordering::Relaxed);
        }
        self.is_expired()
    }

    fn is_expired(&self) -> bool {
        self.sweeps.load(Ordering::Relaxed) >= EXPIRY_SWEEPS && !self.is_wanted.load(Ordering::Relaxed)
    }
}
