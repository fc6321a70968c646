//! The rig in memory, for paused time. Clients call the proxy directly, without a listener.
//!
//! A cluster is several [`Site`]s with one [`MemoryOrigin`]. `src/cluster/tests/world.rs` joins them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use http::{Request, Response, Version};
use isochrone_config::{ClusterSpec, OriginSpec};
use isochrone_ident::{WallMicros, lock};
use isochrone_proxy::cache::{Purge, PurgeWhat};
use isochrone_proxy::front::{FastPathBody, SimpleRequest};
use isochrone_proxy::{ClientInfo, NoInterim, Observer, Outcome, Proxy, ProxyParts, RequestBody, ResponseBody};
use isochrone_test_origin::{Origin, OriginRequest, Reply};
use tokio::time::Instant;

use super::origin::OriginNet;
use super::{Client, ClientResponse, HOST, MemoryOrigin, default_parts, site_spec};

/// The wall clock at a site's start: 2026-01-01.
const BEGINNING: u64 = 1_767_225_600_000_000;

/// The outcomes that the proxy reported.
#[derive(Default)]
struct Reports(Mutex<Vec<Outcome>>);

impl Observer for Reports {
    fn answered(&self, outcome: Outcome) {
        lock(&self.0).push(outcome);
    }
}

/// A proxy in front of its origin, as one client sees it. Clones share the proxy.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) proxy: Proxy,
    pub(crate) origin: Origin,
    /// The host that the client requests.
    pub(crate) host: &'static str,
    client: ClientInfo,
    net: Arc<OriginNet>,
    reports: Arc<Reports>,
}

impl Site {
    /// Starts the proxy that `build` makes of the default parts. The caller activates its settings.
    pub(crate) fn start(origin: &MemoryOrigin, build: impl FnOnce(ProxyParts) -> Proxy) -> Self {
        let began = Instant::now();
        let wall = Arc::new(move || WallMicros(BEGINNING + u64::try_from(began.elapsed().as_micros()).expect("a short run")));
        let net = Arc::new(OriginNet { origin: origin.clone(), has_route: true.into(), is_filtered: false.into() });
        let reports = Arc::new(Reports::default());
        let proxy = build(ProxyParts { observer: reports.clone(), ..default_parts(wall, net.clone()) });
        Self { proxy, origin: origin.server.clone(), host: HOST, client: client_info(), net, reports }
    }

    /// A site with default settings whose origin responds with `handler`.
    pub(crate) fn new(handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static) -> Self {
        Self::with(handler, |_| {})
    }

    /// A site with changed settings.
    pub(crate) fn with(handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static, change: impl Fn(&mut OriginSpec)) -> Self {
        let site = Self::start(&MemoryOrigin::start(Box::new(handler)), Proxy::new);
        let mut spec = site_spec(&[HOST], "http://origin.internal:80");
        change(&mut spec);
        site.activate(&spec);
        site
    }

    /// A site with these lines in its `[[origin]]`.
    pub(crate) fn configured(settings: &str, handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static) -> Self {
        let site = Self::new(handler);
        site.configure(settings);
        site
    }

    /// Replaces its settings.
    pub(crate) fn activate(&self, spec: &OriginSpec) {
        self.proxy.activate(&[spec].into_iter().collect()).expect("valid settings");
    }

    /// Replaces its settings by these lines.
    pub(crate) fn configure(&self, settings: &str) {
        self.proxy.activate(cluster_file(settings).site_list()).expect("valid settings");
    }

    /// The same site for another client.
    pub(crate) fn for_client(&self, client: ClientInfo) -> Self {
        Self { client, ..self.clone() }
    }

    /// The same site for a client with this IP address.
    pub(crate) fn for_address(&self, address: &str) -> Self {
        let client = address.parse().expect("an IP address");
        self.for_client(ClientInfo { peer: SocketAddr::new(client, 40_000), client, ..self.client.clone() })
    }

    /// Sends a GET over HTTPS.
    pub(crate) async fn get_https(&self, target: &str, headers: &str) -> ClientResponse {
        self.for_client(ClientInfo { is_tls: true, ..self.client.clone() }).fetch("GET", target, headers).await
    }

    /// The fast-path response, if there is one.
    pub(crate) fn fast_path(&self, request: &SimpleRequest<'_>) -> Option<ClientResponse> {
        let mut head = Vec::new();
        let body = match self.proxy.try_fast_path(request, &self.client, &mut head)? {
            _ if request.is_head => Default::default(),
            FastPathBody::Whole(bytes) => bytes,
            FastPathBody::Pieces(pieces) => pieces.concat().into(),
        };
        Some(ClientResponse { body, ..ClientResponse::parse(String::from_utf8(head).expect("text") + "\r\n") })
    }

    pub(crate) async fn purge_all(&self) {
        self.proxy.purge(&Purge { what: PurgeWhat::All(true), soft: false }).await;
    }

    /// Without a route, this proxy's new connections to the origin fail.
    pub(crate) fn set_route(&self, exists: bool) {
        self.net.has_route.store(exists, Ordering::Relaxed);
    }

    /// Makes a firewall accept this proxy's new connections to the origin, and close them.
    pub(crate) fn set_filtered(&self, is_filtered: bool) {
        self.net.is_filtered.store(is_filtered, Ordering::Relaxed);
    }

    /// The number of requests that the origin has received.
    pub(crate) fn origin_requests(&self) -> usize {
        self.origin.total()
    }

    /// The outcomes of finished requests. Empty if the proxy was built with another observer.
    pub(crate) fn reports(&self) -> Vec<Outcome> {
        lock(&self.reports.0).clone()
    }
}

impl Client for Site {
    fn open(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<ResponseBody>> {
        let proxy = self.proxy.clone();
        let client = self.client.clone();
        Box::pin(async move { proxy.handle(request, client).await })
    }

    fn host(&self) -> &str {
        self.host
    }
}

/// Runs a scenario on this thread with paused time. The seed decides in which order tokio wakes the receivers of a watch channel.
#[allow(unexpected_cfgs, unused_variables, reason = "tokio_unstable is tokio's own, and only it allows a seed")]
pub(crate) fn in_virtual_time<T>(seed: u64, scenario: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.enable_time().start_paused(true).build().expect("a runtime").block_on(scenario)
}

/// A cluster file with these lines in its `[[origin]]`.
pub(crate) fn cluster_file(settings: &str) -> ClusterSpec {
    let file = format!("[[origin]]\nname = 'site'\nhosts = 'site.example'\nupstreams = 'http://origin.internal'\n{settings}\n");
    ClusterSpec::parse(&file, "cluster.toml").expect("a valid file")
}

/// The default client.
pub(crate) fn client_info() -> ClientInfo {
    let client = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
    ClientInfo {
        peer: SocketAddr::new(client, 40_000),
        client,
        is_tls: false,
        server_name: None,
        version: Version::HTTP_11,
        interim: Arc::new(NoInterim),
    }
}
