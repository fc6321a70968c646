//! A simulated cluster of proxies, with its faults and clients.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Request, Version};
use http_body_util::BodyExt;
use isochrone_config::ClusterSpec;
use isochrone_ident::{Incarnation, StoreId, WallMicros};
use isochrone_test_origin::{Origin, OriginRequest, Reply};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::ms;
use super::network::{DaemonRun, MachineNet, member};
use crate::cache::{Cache, CacheOptions, Purge, PurgeWhat, SimulatedFiles};
use crate::cluster::{ClusterOptions, ClusterParts, PurgeReceipt};
use crate::route::TableSettings;
use crate::upstream::MemoryNet;
use crate::{ClientInfo, NoInterim, NoObserver, Proxy, ProxyParts, body};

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
    pub(super) proxy: Option<Proxy>,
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
    /// Whether its new connections to the origin are refused.
    pub(super) lacks_route: Arc<AtomicBool>,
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
    net: MemoryNet,
    origin: Origin,
    pub(super) began: Instant,
}

/// The response that a client received.
#[derive(Debug)]
pub(super) struct ClientResponse {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    /// `None` if the body was truncated.
    pub(super) body: Option<Bytes>,
}

impl ClientResponse {
    pub(super) fn text(&self) -> &str {
        std::str::from_utf8(self.body.as_ref().expect("a whole body")).unwrap()
    }

    /// Whether `Cache-Status` contains `word`.
    pub(super) fn has_cache_status(&self, word: &str) -> bool {
        self.headers["cache-status"].to_str().unwrap().contains(word)
    }
}

/// Parses an HTTP/1.1 request into its parts and body.
pub(super) fn parsed(text: &str) -> (Parts, &[u8]) {
    let mut headers = [httparse::EMPTY_HEADER; 16];
    let mut read = httparse::Request::new(&mut headers);
    let end = read.parse(text.as_bytes()).unwrap().unwrap();
    let head = Request::builder().method(read.method.unwrap()).uri(read.path.unwrap());
    let head = read.headers.iter().fold(head, |head, header| head.header(header.name, header.value));
    (head.body(()).unwrap().into_parts().0, &text.as_bytes()[end..])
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
        let net = MemoryNet::default();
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
            spec: ClusterSpec::parse(&origin("shop.example", more), "cluster.toml").unwrap(),
            origin: Origin::listen(net.listen(([192, 0, 2, 80], 80).into()), handler),
            net,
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
        self.origin.total()
    }

    pub(super) fn start(self: &Arc<Self>, me: usize) {
        let mut state = self.state();
        let machine = &mut state.daemons[me];
        let (began, ahead) = (self.began, machine.clock_ahead_ms.clone());
        let parts = ProxyParts {
            wall: Arc::new(move || WallMicros(1 << 50).plus_millis(began.elapsed().as_millis() as u64 + ahead.load(Ordering::Relaxed))),
            net: Arc::new(MachineNet { net: self.net.clone(), lacks_route: machine.lacks_route.clone() }),
            seed: 1,
            background: Handle::current(),
            cache: CacheOptions { memory_bytes: 64 << 20, ..CacheOptions::default() },
            table: TableSettings { own_name: format!("daemon-{me}"), ..TableSettings::default() },
            observer: Arc::new(NoObserver),
        };
        let proxy = Proxy::with_cache(Cache::simulated(parts.cache.clone(), machine.files.clone()), parts);
        proxy.activate(self.spec.site_list()).unwrap();
        (machine.proxy, machine.starts) = (Some(proxy.clone()), machine.starts + 1);
        let (start, kept, options) = (machine.starts, machine.kept.clone(), self.options);
        drop(state);
        let peers = Arc::new(DaemonRun { world: self.clone(), me, start });
        proxy.join(ClusterParts { me: member(me, me), store: StoreId(me as u128), incarnation: Incarnation(start), kept, peers, options });
    }

    /// Simulates a power loss.
    pub(super) fn crash(&self, daemon: usize) {
        let state = &mut *self.state();
        let machine = &mut state.daemons[daemon];
        (machine.proxy, machine.files) = (None, machine.files.after_power_loss(&mut state.rng));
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
        Some((DaemonRun { world: self.clone(), me, start: machine.starts }, machine.proxy.clone()?))
    }

    pub(super) fn proxy(&self, daemon: usize) -> Proxy {
        self.state().daemons[daemon].proxy.clone().expect("it runs")
    }

    pub(super) async fn purge_tag(&self, daemon: usize, tag: &str) -> PurgeReceipt {
        self.proxy(daemon).purge(&Purge { what: PurgeWhat::Tag(tag.to_owned()), soft: false }).await
    }

    /// Fetches a path on the shop, or a host and path.
    pub(super) async fn get(&self, daemon: usize, page: &str) -> ClientResponse {
        let (host, path) = page.split_at(page.find('/').unwrap());
        let host = if host.is_empty() { "shop.example" } else { host };
        self.send(daemon, CLIENT, &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n")).await
    }

    pub(super) async fn send(&self, daemon: usize, client: &str, request: &str) -> ClientResponse {
        let (client, interim): (IpAddr, _) = (client.parse().unwrap(), Arc::new(NoInterim));
        let client_info =
            ClientInfo { peer: (client, 1).into(), client, is_tls: false, server_name: None, version: Version::HTTP_11, interim };
        let (head, body) =
            Box::pin(self.proxy(daemon).handle(Request::from_parts(parsed(request).0, body::empty()), client_info)).await.into_parts();
        ClientResponse { status: head.status.as_u16(), headers: head.headers, body: body.collect().await.ok().map(|body| body.to_bytes()) }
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
