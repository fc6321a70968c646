//! Joins several sites of the in-memory rig into a cluster, and injects faults.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use isochrone_config::ClusterSpec;
use isochrone_ident::{Incarnation, StoreId, WallMicros};
use isochrone_test_origin::{OriginRequest, Reply};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep};

use super::ms;
use super::network::{DaemonRun, member};
use crate::cache::{Cache, Purge, PurgeWhat, SimulatedFiles};
use crate::cluster::{ClusterOptions, ClusterParts, PurgeReceipt};
use crate::rig::memory::Site;
use crate::rig::{Client, ClientResponse, MemoryOrigin, request_to};
use crate::{NoObserver, Proxy};

const SHOP: &str = "shop.example";
pub(super) const CLIENT: &str = "203.0.113.1";

pub(super) const OPTIONS: ClusterOptions = ClusterOptions {
    lease: ms(3000),
    heartbeat: ms(250),
    plugin_wait: ms(800),
    journal_bytes: 1 << 20,
    home_wait: ms(5000),
    fills: 256,
    refreshes: 4,
    hot_hits: 8,
};

/// The configuration of an origin for `host`.
pub(super) fn origin(host: &str, more: &str) -> String {
    format!("[[origin]]\nhosts = {host:?}\nupstreams = \"http://192.0.2.80\"\n{more}\n")
}

#[derive(Default)]
pub(super) struct Machine {
    pub(super) site: Option<Site>,
    pub(super) starts: u64,
    pub(super) has_no_cache: bool,
    /// Its store: the contents, the sync latency, and whether writes fail.
    pub(super) kept: Option<Bytes>,
    pub(super) journal: Vec<Bytes>,
    pub(super) sync_ms: u64,
    pub(super) is_full: bool,
    /// Its disk tier.
    pub(super) files: Arc<SimulatedFiles>,
    pub(super) clock_ahead_ms: Arc<AtomicU64>,
}

pub(super) struct WorldState {
    pub(super) daemons: Vec<Machine>,
    pub(super) rng: SmallRng,
    /// The partitioned links, as (from, to).
    pub(super) partitions: BTreeSet<(usize, usize)>,
    pub(super) loss: f64,
    pub(super) jitter_ms: u64,
    pub(super) is_sparse: bool,
    /// The members of every set.
    pub(super) denied: Option<Vec<Bytes>>,
}

pub(super) struct World {
    state: Mutex<WorldState>,
    options: ClusterOptions,
    spec: ClusterSpec,
    origin: MemoryOrigin,
    pub(super) began: Instant,
}

impl World {
    /// Starts `daemons` proxies in front of `shop.example`. Their origin responds with `handler`.
    pub(super) async fn new(daemons: usize, more: &str, handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static) -> Arc<Self> {
        Self::with(OPTIONS, daemons, more, handler).await
    }

    pub(super) async fn with(
        options: ClusterOptions,
        daemons: usize,
        more: &str,
        handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static,
    ) -> Arc<Self> {
        let (machines, rng) = ((0..daemons).map(|_| Machine::default()).collect(), SmallRng::seed_from_u64(1));
        let world = Arc::new(Self {
            state: Mutex::new(WorldState {
                daemons: machines,
                rng,
                partitions: BTreeSet::new(),
                loss: 0.0,
                jitter_ms: 0,
                is_sparse: false,
                denied: None,
            }),
            options,
            spec: ClusterSpec::parse(&origin(SHOP, more), "cluster.toml").unwrap(),
            origin: MemoryOrigin::start(Box::new(handler)),
            began: Instant::now(),
        });
        (0..daemons).for_each(|daemon| world.start(daemon));
        sleep(ms(500)).await;
        world
    }

    pub(super) fn state(&self) -> MutexGuard<'_, WorldState> {
        self.state.lock().unwrap()
    }

    /// Requests at the origin so far.
    pub(super) fn origin_requests(&self) -> usize {
        self.origin.server.total()
    }

    pub(super) fn start(self: &Arc<Self>, me: usize) {
        let mut state = self.state();
        let machine = &mut state.daemons[me];
        let (began, ahead) = (self.began, machine.clock_ahead_ms.clone());
        let mut site = Site::start(&self.origin, |mut parts| {
            // The machine's clock outlives its daemon, and can jump.
            parts.wall =
                Arc::new(move || WallMicros(1 << 50).plus_millis(began.elapsed().as_millis() as u64 + ahead.load(Ordering::Relaxed)));
            parts.cache.memory_bytes = 64 << 20;
            parts.table.own_name = format!("daemon-{me}");
            parts.observer = Arc::new(NoObserver);
            Proxy::with_cache(Cache::simulated(parts.cache.clone(), machine.files.clone()), parts)
        });
        site.host = SHOP;
        site.proxy.activate(self.spec.site_list()).unwrap();
        machine.site = Some(site.for_address(CLIENT));
        machine.starts += 1;
        let (start, kept, options) = (machine.starts, machine.kept.clone(), self.options);
        drop(state);
        let peers = Arc::new(DaemonRun { world: self.clone(), me, start });
        site.proxy.join(ClusterParts {
            me: member(me, me),
            store: StoreId(me as u128),
            incarnation: Incarnation(start),
            kept,
            peers,
            options,
        });
    }

    /// Simulates a power loss.
    pub(super) fn crash(&self, daemon: usize) {
        let state = &mut *self.state();
        let machine = &mut state.daemons[daemon];
        machine.files = machine.files.after_power_loss(&mut state.rng);
        machine.site = None;
    }

    pub(super) fn partition(&self, daemon: usize) {
        self.split(&[daemon]);
    }

    /// Partitions these daemons from all others.
    pub(super) fn split(&self, side: &[usize]) {
        let state = &mut *self.state();
        let others: Vec<usize> = (0..state.daemons.len()).filter(|other| !side.contains(other)).collect();
        state.partitions.extend(side.iter().flat_map(|one| others.iter().flat_map(|other| [(*one, *other), (*other, *one)])));
    }

    pub(super) async fn heal(&self) {
        self.state().partitions.clear();
        sleep(self.options.lease).await;
    }

    pub(super) fn running(self: &Arc<Self>, me: usize) -> Option<(DaemonRun, Proxy)> {
        let machine = &self.state().daemons[me];
        Some((DaemonRun { world: self.clone(), me, start: machine.starts }, machine.site.as_ref()?.proxy.clone()))
    }

    /// A running daemon, as [`CLIENT`] sees it.
    pub(super) fn site(&self, daemon: usize) -> Site {
        self.state().daemons[daemon].site.clone().expect("it runs")
    }

    pub(super) fn proxy(&self, daemon: usize) -> Proxy {
        self.site(daemon).proxy
    }

    pub(super) async fn purge_tag(&self, daemon: usize, tag: &str) -> PurgeReceipt {
        self.proxy(daemon).purge(&Purge { what: PurgeWhat::Tag(tag.to_owned()), soft: false }).await
    }

    /// Fetches a path on the shop, or a host and path.
    pub(super) async fn get(&self, daemon: usize, page: &str) -> ClientResponse {
        let (host, path) = page.split_at(page.find('/').unwrap());
        let host = if host.is_empty() { SHOP } else { host };
        let response = self.site(daemon).send(request_to(host, "GET", path, ""));
        response.await
    }
}

/// A response whose body is the request's number and whose tag is its path.
pub(super) fn numbered(request: &OriginRequest) -> Reply {
    ok("max-age=3600", request.number.to_string()).header("surrogate-key", request.path())
}

/// A 200 response that starts after 5 ms.
pub(super) fn ok(cache_control: &str, body: impl AsRef<[u8]>) -> Reply {
    in_halves("200 OK", cache_control, body, 0)
}

/// A response that starts after 5 ms, and pauses for `half_ms` before each half of its body.
pub(super) fn in_halves(status: &str, cache_control: &str, body: impl AsRef<[u8]>, half_ms: u64) -> Reply {
    let body = body.as_ref();
    let reply = Reply::status(status).header("content-length", &body.len().to_string()).header("cache-control", cache_control).after(ms(5));
    if status.starts_with("304") {
        return reply;
    }
    let (first, second) = body.split_at(body.len() / 2);
    reply.pause(ms(half_ms)).then(first).pause(ms(half_ms)).then(second)
}
