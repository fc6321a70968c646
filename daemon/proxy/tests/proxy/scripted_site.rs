//! A site behind a proxy, both in memory with paused time, and clients for it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use isochrone_config::{ClusterSpec, OriginSpec, UpstreamSpec};
use isochrone_ident::WallMicros;
use isochrone_proxy::cache::{CacheOptions, Purge, PurgeWhat};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::{BodyError, ClientInfo, Interim, NoInterim, Observer, Outcome, Proxy, ProxyParts, RequestBody, ResponseBody, body};
use isochrone_test_origin::{Origin, OriginRequest, Reply};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::scripted_origin::OriginNet;

/// The start time of all tests: 2026-01-01.
const BEGINNING: u64 = 1_767_225_600_000_000;

/// The outcomes that the proxy reported.
#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<Vec<Outcome>>);

impl Observer for Reports {
    fn answered(&self, outcome: Outcome) {
        self.0.lock().unwrap().push(outcome);
    }
}

/// A response that a client has read to the end.
#[derive(Debug, Clone)]
pub(crate) struct ClientResponse {
    /// Its status.
    pub(crate) status: StatusCode,
    /// Its headers.
    pub(crate) headers: HeaderMap,
    /// Its body, or the error that truncated it.
    pub(crate) body: Result<Bytes, BodyError>,
}

impl ClientResponse {
    /// The whole body, as text.
    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.body.clone().expect("a whole body").to_vec()).expect("text")
    }

    /// A header's value, or an empty string.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("text"))
    }

    /// The `Cache-Status` header.
    pub(crate) fn cache_status(&self) -> &str {
        self.header("cache-status")
    }
}

/// The site.
#[derive(Clone)]
pub(crate) struct Site {
    /// Its proxy.
    pub(crate) proxy: Proxy,
    /// Its origin.
    pub(crate) origin: Origin,
    reports: Arc<Reports>,
}

impl Site {
    /// A site with default settings whose origin responds with `handler`.
    pub(crate) fn new(handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static) -> Self {
        Self::with(handler, |_| {})
    }

    /// A site with these lines in its `[[origin]]`.
    pub(crate) fn configured(settings: &str, handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static) -> Self {
        let site = Self::new(handler);
        site.configure(settings);
        site
    }

    /// Replaces its settings by these lines.
    pub(crate) fn configure(&self, settings: &str) {
        self.proxy.activate(cluster_file(settings).site_list()).expect("valid sites");
    }

    /// Like `fetch` for a GET over HTTPS.
    pub(crate) async fn get_https(&self, path: &str, headers: &str) -> ClientResponse {
        read(self.proxy.handle(request("GET", path, headers), ClientInfo { is_tls: true, ..client_info() }).await).await
    }

    /// A site with changed settings.
    pub(crate) fn with(handler: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static, change: impl Fn(&mut OriginSpec)) -> Self {
        let origin = Origin::new(handler);
        let reports = Arc::new(Reports::default());
        let began = Instant::now();
        let proxy = Proxy::new(ProxyParts {
            wall: Arc::new(move || WallMicros(BEGINNING + u64::try_from(began.elapsed().as_micros()).unwrap())),
            net: Arc::new(OriginNet(origin.clone())),
            seed: 1,
            background: Handle::current(),
            cache: CacheOptions::default(),
            table: TableSettings::default(),
            observer: reports.clone(),
        });
        let mut spec = OriginSpec {
            name: "site".to_owned(),
            hosts: vec!["site.example".to_owned()],
            upstreams: vec![UpstreamSpec { url: "http://origin.internal:80".to_owned(), weight: 1, backup: false }],
            ..OriginSpec::default()
        };
        change(&mut spec);
        proxy.activate(&[spec].iter().collect()).expect("a valid origin");
        Self { proxy, origin, reports }
    }

    /// Sends a request and returns the response with its body unread.
    pub(crate) async fn open(&self, request: Request<RequestBody>) -> Response<ResponseBody> {
        self.open_for(request, Arc::new(NoInterim)).await
    }

    /// Like `open`, for a client that receives interim responses.
    pub(crate) async fn open_for(&self, request: Request<RequestBody>, interim: Arc<dyn Interim>) -> Response<ResponseBody> {
        self.proxy.handle(request, ClientInfo { interim, ..client_info() }).await
    }

    /// Sends a request with these headers, one per line, and reads the response.
    pub(crate) async fn fetch(&self, method: &str, path: &str, headers: &str) -> ClientResponse {
        read(self.open(request(method, path, headers)).await).await
    }

    /// Gets a page.
    pub(crate) async fn get(&self, path: &str) -> ClientResponse {
        self.fetch("GET", path, "").await
    }

    /// Purges everything.
    pub(crate) async fn purge_all(&self) {
        self.proxy.purge(&Purge { what: PurgeWhat::All(true), soft: false }).await;
    }

    /// The number of requests that the origin has received.
    pub(crate) fn origin_requests(&self) -> usize {
        self.origin.total()
    }

    /// The outcomes of finished requests.
    pub(crate) fn reports(&self) -> Vec<Outcome> {
        self.reports.0.lock().unwrap().clone()
    }
}

/// A cluster file with these lines in its `[[origin]]`.
pub(crate) fn cluster_file(settings: &str) -> ClusterSpec {
    let file = format!("[[origin]]\nname = 'site'\nhosts = 'site.example'\nupstreams = 'http://origin.internal'\n{settings}\n");
    ClusterSpec::parse(&file, "cluster.toml").expect("a valid file")
}

/// The client in these tests.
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

/// A request without a body.
pub(crate) fn request(method: &str, path: &str, headers: &str) -> Request<RequestBody> {
    let mut request = Request::builder().method(method).uri(path).header("host", "site.example");
    for line in headers.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (name, value) = line.split_once(": ").expect("a header");
        request = request.header(name, value);
    }
    request.body(body::empty()).expect("a request")
}

/// Reads a response to the end.
pub(crate) async fn read(response: Response<ResponseBody>) -> ClientResponse {
    let (head, body) = response.into_parts();
    ClientResponse { status: head.status, headers: head.headers, body: body.collect().await.map(|body| body.to_bytes()) }
}
