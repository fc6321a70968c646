//! A listener in front of a few keys in memory.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone::http3::{Http3Listener, Http3Options};
use isochrone_edge::{
    Api, Auth, Backend, EdgeLimits, FastRead, Level, ListCommand, ListPage, ListenError, Mode, NamespaceView, Object, ReadCommand, Receipt,
    Refusal, Served, Source, Tls, WatchBounds, WatchCommand, WatchSender, Watching, WriteCommand, WriteOp, Written, watch_queue,
};
use isochrone_ident::{Hlc, Incarnation, Namespace, NodeId, Region, Version, WallMicros};
use isochrone_proxy::front::{CertificateSource, Certificates};
use isochrone_test_origin::until_async;

/// A generous timeout for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
/// The value size limit.
pub(crate) const VALUE_BYTES: u64 = 6 << 20;

/// The keys of one namespace. Requests for keys that start with `slow` take half a second, and those for `never` hang.
#[derive(Default)]
pub(crate) struct Keys {
    pub(crate) objects: Mutex<BTreeMap<Vec<u8>, Object>>,
    /// The number of reads and writes in flight.
    in_flight: AtomicUsize,
    pub(crate) watches: Mutex<Vec<WatchSender>>,
}

struct InFlightGuard<'a>(&'a AtomicUsize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Keys {
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::SeqCst)
    }

    /// The value of a key. Empty if the key does not exist.
    pub(crate) fn value(&self, key: &str) -> Vec<u8> {
        self.objects.lock().unwrap().get(key.as_bytes()).map_or_else(Vec::new, |object| object.value.to_vec())
    }

    async fn simulate_latency(&self, key: &[u8]) {
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        let _working = InFlightGuard(&self.in_flight);
        if key.starts_with(b"slow") {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        if key.starts_with(b"never") {
            std::future::pending::<()>().await;
        }
    }
}

fn receipt(level: Level) -> Receipt {
    Receipt { consistency: level, region: Region::new("us-east").unwrap(), age_ms: None, session: None, path: None }
}

const VERSION: Version = Version { hlc: Hlc(1), node: NodeId(7), incarnation: Incarnation(1) };

impl Backend for Keys {
    fn namespace(&self, ns: &Namespace) -> Option<NamespaceView> {
        let view = NamespaceView { mode: Mode::Eventual, evictable: false, ttl_default: None, ttl_max: None, value_bytes: VALUE_BYTES };
        (ns.as_str() == "data").then_some(view)
    }

    fn glance(&self, _: &Namespace, _: &[u8], _: Level, _: Option<&str>) -> FastRead {
        FastRead::Ask
    }

    fn read(&self, command: ReadCommand) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async move {
            self.simulate_latency(command.key.as_bytes()).await;
            let object = self.objects.lock().unwrap().get(command.key.as_bytes()).cloned();
            Ok(Served { object, receipt: receipt(command.level), source: Source::Hit })
        })
    }

    fn write(&self, command: WriteCommand) -> BoxFuture<'_, Result<Written, Refusal>> {
        Box::pin(async move {
            self.simulate_latency(command.key.as_bytes()).await;
            if let WriteOp::Put { value, content_type, .. } = command.op {
                let object = Object { value, content_type, version: VERSION, expires_at: None };
                self.objects.lock().unwrap().insert(command.key.as_bytes().to_vec(), object);
            }
            Ok(Written { version: VERSION, created: None, receipt: receipt(command.level), repeated: false })
        })
    }

    fn list(&self, command: ListCommand) -> BoxFuture<'_, Result<ListPage, Refusal>> {
        Box::pin(async move { Ok(ListPage { entries: Vec::new(), next: None, receipt: receipt(command.level) }) })
    }

    fn watch(&self, _: WatchCommand) -> BoxFuture<'_, Result<Watching, Refusal>> {
        Box::pin(async move {
            let (sender, news) = watch_queue(WatchBounds { events: 64, bytes: 1 << 20 });
            sender.beat(Some("c0".into()));
            self.watches.lock().unwrap().push(sender);
            Ok(Watching { receipt: receipt(Level::Local), news })
        })
    }
}

/// A listener, with the state that tests inspect.
pub(crate) struct Server {
    pub(crate) listener: Http3Listener,
    pub(crate) keys: Arc<Keys>,
    pub(crate) tls: Arc<Tls>,
    pub(crate) authority: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
    directory: tempfile::TempDir,
}

impl Server {
    pub(crate) fn start() -> Self {
        Self::with(EdgeLimits::default())
    }

    pub(crate) fn with(limits: EdgeLimits) -> Self {
        let mut parameters = rcgen::CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let authority = rcgen::CertifiedIssuer::self_signed(parameters, rcgen::KeyPair::generate().unwrap()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        issue(&authority, &directory, "localhost");
        let tls = Arc::new(Tls::load(directory.path().join("cert.pem"), directory.path().join("key.pem")).unwrap());
        let keys = Arc::new(Keys::default());
        let listener = listen("127.0.0.1:0".parse().unwrap(), &tls, limits, &keys).unwrap();
        Self { listener, keys, tls, authority, directory }
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// The certificate, as the caching proxy reads it.
    pub(crate) fn certificates(&self) -> Arc<Certificates> {
        let file = |name| self.directory.path().join(name);
        let pair = CertificateSource::Pair { certificate: file("cert.pem"), key: file("key.pem") };
        Arc::new(Certificates::load(vec![pair]).unwrap())
    }

    /// Installs a certificate for another name.
    pub(crate) fn rename(&self, name: &str) {
        issue(&self.authority, &self.directory, name);
        self.tls.reload().unwrap();
    }

    /// Waits until exactly `count` reads and writes are in flight.
    pub(crate) async fn until_in_flight(&self, count: usize) {
        let what = fmt::from_fn(|f| write!(f, "{count} are in flight, not {}", self.keys.in_flight()));
        until_async(&what, TIMEOUT, || self.keys.in_flight() == count).await;
    }
}

pub(crate) fn listen(address: SocketAddr, tls: &Arc<Tls>, limits: EdgeLimits, keys: &Arc<Keys>) -> Result<Http3Listener, ListenError> {
    let api = Api::new(
        Arc::clone(keys) as Arc<dyn Backend>,
        Arc::new(Auth::none()),
        limits.clone(),
        Arc::new(|| WallMicros(1_700_000_000_000_000)),
    );
    Http3Listener::start(Http3Options { address, threads: 2, tls: Arc::clone(tls), limits }, api)
}

fn issue(authority: &rcgen::CertifiedIssuer<'static, rcgen::KeyPair>, directory: &tempfile::TempDir, name: &str) {
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap().signed_by(&key, authority).unwrap();
    std::fs::write(directory.path().join("cert.pem"), certificate.pem()).unwrap();
    std::fs::write(directory.path().join("key.pem"), key.serialize_pem()).unwrap();
}
