//! The simulated form: whole nodes with a proxy each, on turmoil hosts in virtual time.
//!
//! A client's exchange and the origin's side of each connection run on the host of the daemon, so only traffic between daemons crosses the
//! simulated network.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use isochrone_edge::{ApplyRequest, Operator};
use isochrone_ident::WallMicros;
use isochrone_node::{Node, WallClock};
use isochrone_proxy::cache::CacheOptions;
use isochrone_proxy::front::{FastPathBody, SimpleRequest};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::{Io, Net, Resolved};
use isochrone_proxy::{BodyError, ClientInfo, Interim, NoObserver, Proxy, ProxyParts, body};
use isochrone_simulator::clocks::EPOCH;
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::set_links;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::client::{BodyStream, Pace, Response};
use super::driver::{Deployment, History, drive};
use super::http1::read_head;
use super::message::{Protocol, Request, ResponseHead, Upload};
use super::origin::Origin;
use super::setup::{LOAD_BALANCER, Revision, Setup, Topology};
use super::workload::Workload;
use crate::clients::calls;
use crate::cluster;
use crate::run::Plan;
use crate::shared::Shared;

/// Each step of the simulation costs CPU even when nothing happens, and most of a run is waiting for lifetimes to end.
const TICK: Duration = Duration::from_millis(10);
const DURATION_MAX: Duration = Duration::from_mins(30);
/// The socket buffer between the proxy and an upstream.
const BUFFER_BYTES: usize = 64 << 10;

/// Work for a daemon's host.
type Job = Box<dyn FnOnce(Node, Arc<Proxy>)>;

pub(super) fn run(seed: u64, workload: Workload) -> History {
    let setup = workload.setup.clone();
    let shape = match setup.topology {
        Topology::Single => Shape::of(1, 1, false, seed),
        Topology::Region => Shape::of(1, 3, false, seed),
        Topology::Shield => Shape::of(3, 1, false, seed),
    };
    let shared = Arc::new(Shared::new(&Plan { cluster_file: "", ..Plan::new(seed, DURATION_MAX) }, shape));
    // Turmoil's clock cannot be read from the threads on which the proxy compresses.
    let now = Arc::new(AtomicU64::new(EPOCH.0));
    let wall: WallClock = {
        let now = Arc::clone(&now);
        Arc::new(move || WallMicros(now.load(Ordering::Relaxed)))
    };
    let origin = Origin::new(workload.resources.clone(), Arc::clone(&wall));
    let mut sim = turmoil::Builder::new().rng_seed(seed).tick_duration(TICK).simulation_duration(DURATION_MAX).udp_capacity(65_536).build();
    let mut hosts = Vec::new();
    for (me, place) in shared.shape.nodes.iter().enumerate() {
        let (sender, jobs) = mpsc::unbounded_channel();
        hosts.push(sender);
        let host = Host { shared: Arc::clone(&shared), me, setup: setup.clone(), origin: Arc::clone(&origin), wall: Arc::clone(&wall) };
        let host = std::cell::Cell::new(Some((host, jobs)));
        sim.host(place.name.as_str(), move || {
            let (host, jobs) = host.take().expect("hosts do not restart");
            host.serve(jobs)
        });
        shared.address(sim.lookup(place.name.as_str()), me);
    }
    set_links(&sim, &shared.shape);
    let (finish, mut history) = oneshot::channel();
    sim.client("clients", async move {
        let daemons = SimulatedDaemons { hosts, setup, shared };
        daemons.start().await;
        finish.send(Box::pin(drive(&daemons, &workload, &origin)).await).map_err(|_| "the history has no receiver".into())
    });
    while !sim.step().unwrap_or_else(|error| panic!("seed {seed}: {error}")) {
        now.fetch_add(TICK.as_micros() as u64, Ordering::Relaxed);
    }
    history.try_recv().expect("the clients have finished")
}

struct Host {
    shared: Arc<Shared>,
    me: usize,
    setup: Setup,
    origin: Arc<Origin>,
    wall: WallClock,
}

impl Host {
    async fn serve(self, mut jobs: mpsc::UnboundedReceiver<Job>) -> turmoil::Result {
        let (node, proxy) = Box::pin(self.start()).await?;
        while let Some(job) = jobs.recv().await {
            job(node.clone(), Arc::clone(&proxy));
        }
        std::future::pending().await
    }

    /// Starts a node with a proxy attached, as the daemon's process does.
    async fn start(&self) -> turmoil::Result<(Node, Arc<Proxy>)> {
        let trusted = self.setup.has_load_balancer.then(|| std::net::IpAddr::from(LOAD_BALANCER).into());
        let proxy = Arc::new(Proxy::new(ProxyParts {
            wall: Arc::clone(&self.wall),
            net: Arc::new(OriginNet(Arc::clone(&self.origin))),
            seed: self.shared.seed ^ self.me as u64,
            background: tokio::runtime::Handle::current(),
            cache: CacheOptions { memory_bytes: self.setup.memory_bytes(), ..CacheOptions::default() },
            table: TableSettings {
                trusted: trusted.into_iter().collect(),
                own_name: format!("daemon-{}", self.me),
                ..TableSettings::default()
            },
            observer: Arc::new(NoObserver),
        }));
        Ok((cluster::start_with_proxy(isochrone_simulator::host::parts(&self.shared.world, self.me).await?, &proxy).await?, proxy))
    }
}

/// Connects every address to the origin. The port is the number of the upstream, counted from 8000.
struct OriginNet(Arc<Origin>);

const FIRST_PORT: u16 = 8000;

impl Net for OriginNet {
    fn resolve(&self, _: &str) -> BoxFuture<'static, io::Result<Resolved>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::NotFound.into())))
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(Arc::clone(&self.0).serve(usize::from(to.port() - FIRST_PORT), far));
        Box::pin(std::future::ready(Ok(Box::new(near) as Box<dyn Io>)))
    }
}

struct SimulatedDaemons {
    hosts: Vec<mpsc::UnboundedSender<Job>>,
    shared: Arc<Shared>,
    setup: Setup,
}

impl SimulatedDaemons {
    async fn at<T: 'static>(&self, daemon: usize, work: impl AsyncFnOnce(Node, Arc<Proxy>) -> T + 'static) -> T {
        let (finish, result) = oneshot::channel();
        let job: Job = Box::new(|node, proxy| drop(tokio::task::spawn_local(async move { drop(finish.send(work(node, proxy).await)) })));
        assert!(self.hosts[daemon].send(job).is_ok(), "daemon {daemon} has stopped");
        result.await.expect("the daemon is running")
    }

    async fn wait_for_all(&self, holds: fn(&Node, &Proxy, usize) -> bool) {
        let daemons = self.hosts.len();
        for daemon in 0..daemons {
            while !self.at(daemon, async move |node, proxy| holds(&node, &proxy, daemons)).await {
                sleep(TICK * 10).await;
            }
        }
    }

    async fn start(&self) {
        self.wait_for_all(|node, _, daemons| node.is_ready() && node.status().members.len() == daemons).await;
        self.apply(Revision::default()).await;
        self.wait_for_all(|_, proxy, _| !proxy.is_isolated() && !proxy.upstream_health().is_empty()).await;
        if self.hosts.len() > 1 {
            // The proxies find each other by their heartbeats.
            sleep(Duration::from_secs(1)).await;
        }
    }
}

impl Deployment for SimulatedDaemons {
    async fn exchange(&self, request: Request, pace: Pace, silence_max: Duration) -> Response {
        self.at(request.daemon, async move |_, proxy| Response::read(send(&proxy, &request), pace, silence_max).await).await
    }

    async fn apply(&self, revision: Revision) {
        let upstream = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let upstreams: Vec<_> = (FIRST_PORT..).take(self.setup.upstreams).map(upstream).collect();
        let request = ApplyRequest { text: self.setup.cluster_file(&upstreams, revision), dry_run: false, expected_revision: None };
        self.at(0, async |node, _| node.apply(request).await).await.expect("the generated cluster file is valid");
    }

    async fn post(&self, daemon: usize, path: String, body: String) {
        let shared = Arc::clone(&self.shared);
        let call = calls::request(http::Method::POST, &path, &[("content-type", "application/json".to_owned())], body.into());
        let response = self.at(daemon, async move |node, _| calls::send(&cluster::api_of(&shared.world, daemon, &node), call).await).await;
        assert_eq!(response.status, StatusCode::OK, "POST {path}");
    }

    async fn why(&self, daemon: usize, url: String) -> String {
        let url = url.parse().expect("generated URLs are valid");
        self.at(daemon, async move |_, proxy| serde_json::json!(proxy.why_everywhere(&url, &HeaderMap::new()).await).to_string()).await
    }

    async fn memory_bytes(&self, daemon: usize) -> u64 {
        self.at(daemon, async |_, proxy| proxy.report().memory_bytes).await
    }

    async fn restart(&self) -> bool {
        false
    }
}

#[derive(Default)]
struct EarlyHints(AtomicUsize);

impl Interim for EarlyHints {
    fn send(&self, status: StatusCode, _: HeaderMap) -> BoxFuture<'_, ()> {
        self.0.fetch_add(usize::from(status.as_u16() == 103), Ordering::Relaxed);
        Box::pin(std::future::ready(()))
    }
}

/// Hands a request to the proxy as a listener does. Each request has a connection of its own.
pub(super) async fn send(proxy: &Proxy, request: &Request) -> Result<(ResponseHead, BodyStream), String> {
    let (parts, ()) = request.to_http().into_parts();
    let hints = Arc::new(EarlyHints::default());
    let client_info = ClientInfo {
        peer: SocketAddr::from((request.peer, 1024 + request.id as u16)),
        client: request.peer.into(),
        is_tls: request.is_tls,
        server_name: request.is_tls.then(|| request.host().into()),
        version: parts.version,
        interim: Arc::clone(&hints) as Arc<dyn Interim>,
    };
    if let Some((head, chunks)) = try_fast_path(proxy, request, &client_info) {
        let ([_, status, _], headers) = read_head(&mut &head[..]).await.map_err(|error| error.to_string())?;
        let head = ResponseHead { status: status.parse().unwrap_or(0), headers, reason: None, early_hints: Some(0) };
        return Ok((head, stream::iter(chunks).map(Ok).boxed_local()));
    }
    let sent = Bytes::from_static(request.upload.sent());
    let upload = match request.upload {
        Upload::None => body::empty(),
        Upload::Whole => body::whole(sent),
        Upload::Broken => {
            StreamBody::new(stream::iter([Ok(Frame::data(sent)), Err(BodyError::Visitor("connection reset".to_owned()))])).boxed_unsync()
        }
    };
    let response = Box::pin(proxy.handle(http::Request::from_parts(parts, upload), client_info)).await;
    let head = ResponseHead { early_hints: Some(hints.0.load(Ordering::Relaxed)), ..ResponseHead::from_http(&response) };
    Ok((head, response.into_body().into_data_stream().map_err(|error| error.to_string()).boxed_local()))
}

/// Offers a request to the fast path if the HTTP/1.1 listener would. Returns the rendered headers and the body.
fn try_fast_path(proxy: &Proxy, request: &Request, client_info: &ClientInfo) -> Option<(Vec<u8>, Vec<Bytes>)> {
    let headers = &request.head.headers;
    let is_simple = ["Cache-Control", "Range", "If-Range", "If-Match", "Upgrade"].iter().all(|name| !headers.has(name));
    if request.protocol != Protocol::Http1 || !request.head.is_read() || !is_simple {
        return None;
    }
    let fields: Vec<_> = headers.0.iter().map(|(name, value)| httparse::Header { name, value: value.as_bytes() }).collect();
    let value = |name| headers.get(name).map(str::as_bytes);
    let simple = SimpleRequest {
        is_head: request.head.method == "HEAD",
        target: &request.head.target,
        host: request.host().as_bytes(),
        accept_encoding: value("Accept-Encoding"),
        cookie: value("Cookie"),
        if_none_match: value("If-None-Match"),
        if_modified_since: value("If-Modified-Since"),
        fields: &fields,
    };
    let mut head = Vec::new();
    let chunks = match proxy.try_fast_path(&simple, client_info, &mut head)? {
        _ if simple.is_head => Vec::new(),
        FastPathBody::Whole(bytes) => vec![bytes],
        FastPathBody::Pieces(pieces) => pieces.to_vec(),
    };
    head.extend_from_slice(b"\r\n");
    Some((head, chunks))
}
