//! The proxy with its real listener, in front of an origin.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::join_all;
use isochrone_config::{OriginSpec, UpstreamSpec};
use isochrone_ident::WallMicros;
use isochrone_proxy::cache::{CacheOptions, DiskOptions};
use isochrone_proxy::front::{Certificates, FrontLimits, ProxyListener, ProxyListenerOptions};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::{Net, SystemNet};
use isochrone_proxy::{NoObserver, Proxy, ProxyParts};
use isochrone_test_origin::Origin;
use tokio::runtime::Handle;

use crate::sites::client::{self, ClientRequest, ClientResponse};

/// A site as its clients see it.
pub(crate) struct Site {
    pub(crate) address: SocketAddr,
    pub(crate) proxy: Proxy,
    pub(crate) spec: OriginSpec,
    _listener: ProxyListener,
}

impl Site {
    /// A site with default settings.
    pub(crate) async fn in_front_of(origin: &Origin) -> Self {
        Self::with(&origin.url(), |_| {}).await
    }

    /// A site with changed settings.
    pub(crate) async fn with(url: &str, change: impl FnOnce(&mut OriginSpec)) -> Self {
        Self::over(Arc::new(SystemNet::from_system()), url, change).await
    }

    /// A site that reaches its origin through `net`.
    pub(crate) async fn over(net: Arc<dyn Net>, url: &str, change: impl FnOnce(&mut OriginSpec)) -> Self {
        Self::start(net, None, 64 << 20, url, change)
    }

    /// A site with a disk tier in `folder`, which outlives it.
    pub(crate) fn on_disk(folder: &Path, origin: &Origin, memory_bytes: u64) -> Self {
        let disk = DiskOptions { folder: folder.to_owned(), bytes_max: 256 << 20 };
        Self::start(Arc::new(SystemNet::from_system()), Some(disk), memory_bytes, &origin.url(), |_| {})
    }

    fn start(net: Arc<dyn Net>, disk: Option<DiskOptions>, memory_bytes: u64, url: &str, change: impl FnOnce(&mut OriginSpec)) -> Self {
        let mut spec = OriginSpec {
            name: "site".to_owned(),
            hosts: vec!["*".to_owned()],
            upstreams: vec![UpstreamSpec { url: url.to_owned(), weight: 1, backup: false }],
            ..OriginSpec::default()
        };
        change(&mut spec);
        let proxy = Proxy::new(ProxyParts {
            wall: Arc::new(wall),
            net,
            seed: 1,
            background: Handle::current(),
            cache: CacheOptions { memory_bytes, disk, ..CacheOptions::default() },
            table: TableSettings { own_name: "isochrone-test".to_owned(), ..TableSettings::default() },
            observer: Arc::new(NoObserver),
        });
        proxy.activate(&[&spec].into_iter().collect()).expect("the test's origin is valid");
        let listener = ProxyListener::start(listening(None), proxy.clone()).expect("loopback has a free port");
        Self { address: listener.address(), proxy, spec, _listener: listener }
    }

    pub(crate) async fn get(&self, target: &str) -> ClientResponse {
        self.fetch(ClientRequest::get(target)).await
    }

    pub(crate) async fn fetch(&self, request: ClientRequest) -> ClientResponse {
        client::fetch(self.address, request).await
    }

    /// Sends `clients` concurrent GETs.
    pub(crate) async fn get_concurrently(&self, clients: usize, target: &str) -> Vec<ClientResponse> {
        join_all((0..clients).map(|_| self.get(target))).await
    }
}

/// Options with a free loopback port and the default limits.
fn listening(tls: Option<Arc<Certificates>>) -> ProxyListenerOptions {
    ProxyListenerOptions {
        address: SocketAddr::from(([127, 0, 0, 1], 0)),
        threads: 1,
        inherited: Vec::new(),
        tls,
        proxy_protocol: Vec::new(),
        limits: FrontLimits { head_bytes: 80 << 10, line_bytes: 80 << 10, ..FrontLimits::default() },
        wall: Arc::new(wall),
    }
}

fn wall() -> WallMicros {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("the clock is set");
    WallMicros(since_1970.as_micros().try_into().expect("the time fits into 64 bits"))
}
