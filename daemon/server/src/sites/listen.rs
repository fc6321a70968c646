//! Starts the proxy's listeners from the settings.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::{BoxFuture, join_all};
use http::header::ALLOW;
use http::uri::Scheme;
use http::{HeaderValue, Request, Response, StatusCode};
use isochrone_config::{NodeSettings, Proxy as ProxySettings, ProxyTls};
use isochrone_edge::http3::internal::SharedUdpSocket;
use isochrone_edge::http3::{Http3Listener, Http3Options};
use isochrone_edge::{EdgeLimits, FileOptions, ListenError};
use isochrone_node::WallClock;
use isochrone_proxy::front::{CertificateSource, Certificates, FrontLimits, Gate, ProxyListener, ProxyListenerOptions, RequestHandler};
use isochrone_proxy::{ClientInfo, Proxy, RequestBody, ResponseBody};
use isochrone_tls::{CertificateStore, ClusterTls, UnknownName};

use super::ProxiedSites;
use crate::process::sockets::{ListeningSockets, SITE_HTTP3_KEY};
use crate::traces::{RequestSpans, TracedProxy};

/// How often the certificate files are checked for changes.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The listeners that clients connect to.
pub(crate) struct SiteListeners {
    tcp: Vec<ProxyListener>,
    http3: Vec<Http3Listener>,
}

impl SiteListeners {
    /// Opens the listeners.
    ///
    /// # Errors
    /// If an address cannot be bound or no certificate can be used. Nothing is left open.
    pub(crate) fn start(
        sites: &ProxiedSites,
        settings: &NodeSettings,
        sockets: &mut ListeningSockets,
        cluster: &Arc<ClusterTls>,
        wall: &WallClock,
        spans: Option<Arc<RequestSpans>>,
    ) -> anyhow::Result<Self> {
        let proxy = Proxy::clone(&sites.proxy);
        let tls = settings.has_proxy_tls().then(|| load_certificates(sites, settings, cluster)).transpose()?;
        proxy.use_acme(Arc::clone(cluster), settings.proxy.listen.filter(|_| tls.is_some()).map(|address| address.port()));
        match spans {
            None => Self::open(&proxy, sites, settings, sockets, tls, wall),
            Some(spans) => Self::open(&TracedProxy { proxy, spans }, sites, settings, sockets, tls, wall),
        }
    }

    fn open(
        handler: &impl RequestHandler,
        sites: &ProxiedSites,
        settings: &NodeSettings,
        sockets: &mut ListeningSockets,
        tls: Option<Arc<Certificates>>,
        wall: &WallClock,
    ) -> anyhow::Result<Self> {
        let proxy = &settings.proxy;
        if let Some(tls) = &tls {
            tokio::spawn(watch_certificates(Arc::clone(tls)));
        }
        if proxy.trusted.nets().is_empty() && (tls.is_none() || proxy.plain_listen.is_none()) {
            sites.proxy.serve_only(if tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP });
        }
        let addresses = [
            ("proxy.listen", proxy.listen, tls),
            ("proxy.plain_listen", proxy.plain_listen, None),
            ("proxy.purge_listen", proxy.purge_listen, None),
        ];
        let mut listeners = Self { tcp: Vec::new(), http3: Vec::new() };
        for (key, address, tls) in addresses {
            let Some(address) = address else { continue };
            let bound = sockets.tcp(address, proxy.threads).context(key)?;
            let options = ProxyListenerOptions {
                address,
                threads: proxy.threads,
                inherited: Vec::new(),
                tls: tls.clone(),
                proxy_protocol: proxy.proxy_protocol.nets().to_vec(),
                limits: limits(settings),
                wall: Arc::clone(wall),
            };
            let listener = match key {
                "proxy.purge_listen" => ProxyListener::start_on(bound, options, PurgeOnlyHandler(Proxy::clone(&sites.proxy))),
                _ => ProxyListener::start_on(bound, options, handler.clone()),
            };
            let listener = listener.context(key)?;
            tracing::info!(address = %listener.address(), key, "proxy listener started");
            if proxy.http3
                && let Some(tls) = tls
            {
                let address = listener.address();
                for socket in udp_sockets(sockets, address).context(SITE_HTTP3_KEY)? {
                    let gate = Gate::new(handler.clone(), Arc::clone(&tls), limits(settings));
                    let options = Http3Options { address, threads: proxy.threads, tls: Arc::clone(&tls), limits: http3_limits(proxy) };
                    listeners.http3.push(Http3Listener::start_shared(socket, options, gate).context(SITE_HTTP3_KEY)?);
                    listener.advertise_http3(Some(address.port()));
                }
            }
            listeners.tcp.push(listener);
        }
        Ok(listeners)
    }

    /// Finishes the requests in flight. Returns how many connections were closed at the timeout. It may be cancelled and called again.
    pub(crate) async fn drain(&mut self, within: Duration) -> usize {
        self.tcp.iter().for_each(|listener| listener.advertise_http3(None));
        let tcp = join_all(self.tcp.iter_mut().map(|listener| listener.drain_connections(within)));
        let http3 = join_all(self.http3.iter_mut().map(|listener| listener.drain_connections(within)));
        let (tcp, http3) = tokio::join!(tcp, http3);
        tcp.iter().chain(&http3).map(|drained| drained.cut).sum()
    }
}

/// Serves purge requests and rejects all others.
#[derive(Clone)]
struct PurgeOnlyHandler(Proxy);

impl RequestHandler for PurgeOnlyHandler {
    fn answer(&self, request: Request<RequestBody>, client_info: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>> {
        let (head, body) = request.into_parts();
        if self.0.is_purge(&head, &client_info) {
            return RequestHandler::answer(&self.0, Request::from_parts(head, body), client_info);
        }
        let mut response = Response::new(isochrone_proxy::body::whole("this listener only accepts purges\n".into()));
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("PURGE, BAN"));
        Box::pin(std::future::ready(response))
    }

    fn is_replaced(&self) -> bool {
        RequestHandler::is_replaced(&self.0)
    }
}

/// The sockets for HTTP/3.
///
/// A socket unit without `ListenDatagram` leaves the daemon no way to bind a privileged UDP port. The sites are then served over TCP only.
fn udp_sockets(sockets: &mut ListeningSockets, address: SocketAddr) -> Result<Vec<SharedUdpSocket>, ListenError> {
    match sockets.udp(address) {
        Err(error) if sockets.is_beyond_socket_unit(address, &error) => {
            tracing::warn!(%error, "HTTP/3 is off: add ListenDatagram={address} to isochrone.socket, or set `proxy.http3 = false`");
            Ok(Vec::new())
        }
        bound => bound,
    }
}

fn sources(tls: &ProxyTls) -> Vec<CertificateSource> {
    let files = tls.files().into_iter().map(|files| CertificateSource::Pair { certificate: files.cert, key: files.key });
    files.chain(tls.directory.clone().map(CertificateSource::Folder)).collect()
}

/// Checks every file of the sites' certificates.
///
/// # Errors
/// If a certificate cannot be read or has no matching key.
pub fn check_certificates(tls: &ProxyTls) -> anyhow::Result<()> {
    Certificates::load(sources(tls)).map(drop).context("proxy.tls")
}

/// Reads the sites' certificates, and returns the errors of bad files. Such a file costs only its own names, unless nothing else could be
/// served.
pub(super) fn read_certificates(
    settings: &NodeSettings,
    cluster: Option<Arc<ClusterTls>>,
) -> anyhow::Result<(Arc<CertificateStore>, Vec<String>)> {
    let (store, mut errors) = CertificateStore::load(sources(&settings.proxy.tls), UnknownName::Abort, cluster);
    if !settings.certificates.acme && store.in_files().is_empty() && !errors.is_empty() {
        return Err(errors.remove(0)).context("proxy.tls");
    }
    Ok((store, errors.iter().map(ToString::to_string).collect()))
}

fn load_certificates(sites: &ProxiedSites, settings: &NodeSettings, cluster: &Arc<ClusterTls>) -> anyhow::Result<Arc<Certificates>> {
    let (store, errors) = read_certificates(settings, Some(Arc::clone(cluster)))?;
    for error in errors {
        tracing::warn!(%error, "cannot load a certificate; its names are not served until the file is repaired");
    }
    let _ = sites.certificates.set(Arc::clone(&store));
    Ok(Arc::new(Certificates::of_store(store, Some(Proxy::clone(&sites.proxy)))))
}

/// Reloads certificates that changed on disk. An invalid one is logged, and the active one stays in use.
async fn watch_certificates(certificates: Arc<Certificates>) {
    loop {
        tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        let certificates = Arc::clone(&certificates);
        match tokio::task::spawn_blocking(move || certificates.reload_if_changed()).await.unwrap_or_default() {
            Some(errors) if errors.is_empty() => tracing::info!("reloaded the sites' certificates"),
            Some(errors) => {
                errors.iter().for_each(|error| tracing::warn!(%error, "cannot load a new certificate; the old one stays in use"))
            }
            None => {}
        }
    }
}

/// The HTTP/3 limits, in the type shared with the API listener.
fn http3_limits(proxy: &ProxySettings) -> EdgeLimits {
    EdgeLimits {
        connections: proxy.max_connections,
        header_bytes: proxy.header_bytes.as_usize(),
        headers: proxy.header_fields,
        header_read: proxy.header_timeout.duration(),
        tls_handshake: proxy.header_timeout.duration(),
        idle: proxy.keep_alive.duration(),
        h2_streams: proxy.http2_streams,
        ..EdgeLimits::default()
    }
}

fn limits(settings: &NodeSettings) -> FrontLimits {
    let (proxy, sendfile) = (&settings.proxy, settings.http.sendfile_bytes.as_u64());
    let files = (sendfile > 0).then(|| FileOptions { folder: settings.node.data_dir.as_path().into(), bytes_max: sendfile });
    FrontLimits {
        files,
        connections: proxy.max_connections,
        head_bytes: proxy.header_bytes.as_usize(),
        line_bytes: proxy.header_bytes.as_usize(),
        fields: proxy.header_fields,
        header_read: proxy.header_timeout.duration(),
        handshake: proxy.header_timeout.duration(),
        idle: proxy.keep_alive.duration(),
        body_idle: proxy.body_idle_timeout.duration(),
        http2_streams: proxy.http2_streams,
        ..FrontLimits::default()
    }
}
