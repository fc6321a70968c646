//! The health check of a site, for DNS and load balancers that can send its clients to another region.
//!
//! It fails only if that helps: when this daemon cannot serve the site well and another one can, or when it cannot find out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HOST};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use isochrone_config::Isolation;
use isochrone_ident::lock;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::{Pipeline, Proxy};
use crate::body::{self, ResponseBody};
use crate::cluster::wire::{CacheCall, decode, encode};
use crate::route::Origin;

const PATH: &str = "/.well-known/isochrone/health";
/// How long a verdict is reused. Anyone can request one, at any rate.
const VERDICT_AGE_MAX: Duration = Duration::from_secs(1);
/// How long a request waits for a new verdict before it gets the last one. Route 53 allows two seconds.
const VERDICT_WAIT: Duration = Duration::from_secs(1);
/// The timeout of a connection to the origin, and half that of a call to another daemon.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PEERS_PER_REGION: usize = 2;

/// What the daemon knows beyond its proxy.
pub trait DaemonHealth: Send + Sync + 'static {
    /// Whether it is about to stop or to leave its cluster.
    fn is_draining(&self) -> bool;

    /// Whether it serves HTTPS and has no valid certificate for a host.
    fn lacks_certificate(&self, host: &str) -> bool;
}

/// Why a daemon cannot serve a site well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unfit {
    Draining,
    NoCertificate,
    /// It is isolated, and the site refuses requests then.
    Refusing,
    NoDenyList,
    NoOrigin,
}

impl Unfit {
    const fn text(self) -> &'static str {
        match self {
            Self::Draining => "this daemon is about to stop",
            Self::NoCertificate => "this daemon has no valid certificate for the site",
            Self::Refusing => "this daemon is partitioned, and the site refuses requests then",
            Self::NoDenyList => "this daemon cannot read the site's deny list",
            Self::NoOrigin => "this daemon has no healthy upstream for the site",
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct SiteVerdict {
    unfit: Option<Unfit>,
    is_withdrawn: bool,
}

/// A site's last verdict.
struct KnownVerdict {
    verdict: watch::Sender<SiteVerdict>,
    /// `None` while a check is in flight.
    checked_at: Option<Instant>,
}

/// The state of the health checks.
#[derive(Default)]
pub(super) struct SiteHealth {
    daemon: OnceLock<Box<dyn DaemonHealth>>,
    /// By the site's name, and whether the requested host lacks its certificate.
    known: Mutex<BTreeMap<(Arc<str>, bool), KnownVerdict>>,
}

/// Makes the health checks consider the daemon's state. Only the first call has an effect.
pub fn report_daemon_health(proxy: &Proxy, daemon: impl DaemonHealth) {
    let _ = proxy.0.site_health.daemon.set(Box::new(daemon));
}

pub(super) fn is_health_check(head: &Parts) -> bool {
    head.uri.path() == PATH && matches!(head.method, Method::GET | Method::HEAD)
}

impl Pipeline {
    /// It comes before routing, so that no redirect, sign-in or rate limit applies.
    pub(super) async fn serve_health_check(self: &Arc<Self>, head: &Parts) -> Response<ResponseBody> {
        let table = self.table.load_full();
        let site = head.headers.get(HOST).and_then(|host| table.origin_of_header(host.as_bytes()));
        let (status, text) = match site {
            None => (StatusCode::MISDIRECTED_REQUEST, "no site has this host; send the site's name as Host".to_owned()),
            Some((host, origin)) => match self.verdict(host, origin).await {
                SiteVerdict { unfit: None, .. } => (StatusCode::OK, "ok".to_owned()),
                SiteVerdict { unfit: Some(unfit), is_withdrawn: true } => (StatusCode::SERVICE_UNAVAILABLE, unfit.text().to_owned()),
                SiteVerdict { unfit: Some(unfit), .. } => (StatusCode::OK, format!("{}, but no other daemon does better", unfit.text())),
            },
        };
        let mut response = Response::new(body::whole(format!("{text}\n").into()));
        *response.status_mut() = status;
        let headers = [(CONTENT_TYPE, "text/plain"), (CACHE_CONTROL, "no-store")];
        response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }

    async fn verdict(self: &Arc<Self>, host: Box<str>, origin: &Arc<Origin>) -> SiteVerdict {
        let key = (Arc::clone(&origin.name), self.lacks_certificate(&host, origin));
        let mut verdict = {
            let mut known = lock(&self.site_health.known);
            if known.len() > 2 * self.table.load().origins().len() {
                // Some are of sites that were removed.
                known.retain(|_, site| site.checked_at.is_none());
            }
            let is_new = !known.contains_key(&key);
            let site = known.entry(key.clone()).or_insert_with(|| KnownVerdict { verdict: watch::Sender::default(), checked_at: None });
            match site.checked_at {
                Some(at) if at.elapsed() < VERDICT_AGE_MAX => return *site.verdict.borrow(),
                None if !is_new => {}
                _ => {
                    site.checked_at = None;
                    self.background.spawn(Arc::clone(self).check_site(key, host, Arc::clone(origin)));
                }
            }
            site.verdict.subscribe()
        };
        drop(timeout(VERDICT_WAIT, verdict.changed()).await);
        *verdict.borrow()
    }

    async fn check_site(self: Arc<Self>, key: (Arc<str>, bool), host: Box<str>, origin: Arc<Origin>) {
        let mut unfit = self.unfitness(&host, &origin).await;
        if unfit == Some(Unfit::NoOrigin)
            && let Some(pool) = self.fetcher.main_pool(&origin)
            && pool.has_detour(&host, PROBE_TIMEOUT).await
        {
            unfit = None;
        }
        let is_withdrawn = match unfit {
            None => false,
            Some(Unfit::Refusing | Unfit::NoDenyList) => true,
            // Peers that do not respond take longer than the lease.
            Some(Unfit::NoOrigin) => self.is_partitioned() || self.query_peers(&host).await.contains(&Some(true)) || self.is_partitioned(),
            // A peer that does not respond may still serve clients.
            Some(Unfit::Draining) => self.query_peers(&host).await.iter().any(|is_fit| *is_fit != Some(false)),
            Some(Unfit::NoCertificate) => self.query_peers(&host).await.contains(&Some(true)),
        };
        if let Some(site) = lock(&self.site_health.known).get_mut(&key) {
            site.checked_at = Some(Instant::now());
            site.verdict.send_replace(SiteVerdict { unfit, is_withdrawn });
        }
    }

    /// A process whose node has stopped for a restart is neither partitioned nor draining.
    fn is_partitioned(&self) -> bool {
        self.access.is_isolated() && self.restart.relay().is_none()
    }

    fn lacks_certificate(&self, host: &str, origin: &Origin) -> bool {
        let is_ordered = origin.site.acme.as_ref().is_some_and(|acme| !acme.is_on_demand());
        is_ordered && self.site_health.daemon.get().is_some_and(|daemon| daemon.lacks_certificate(host))
    }

    async fn unfitness(&self, host: &str, origin: &Origin) -> Option<Unfit> {
        if self.restart.relay().is_none() && self.site_health.daemon.get().is_some_and(|daemon| daemon.is_draining()) {
            Some(Unfit::Draining)
        } else if self.lacks_certificate(host, origin) {
            Some(Unfit::NoCertificate)
        } else if origin.site.isolation == Isolation::Refuse && self.is_partitioned() {
            Some(Unfit::Refusing)
        } else if !self.access.wait_for_deny_lists(origin).await {
            Some(Unfit::NoDenyList)
        } else if let Some(pool) = self.fetcher.main_pool(origin)
            && !pool.has_healthy_upstream(host, PROBE_TIMEOUT).await
        {
            Some(Unfit::NoOrigin)
        } else {
            None
        }
    }

    /// Whether each of a few other daemons can serve a site without a detour.
    async fn query_peers(&self, host: &str) -> Vec<Option<bool>> {
        let Some(cluster) = self.cluster.get() else { return Vec::new() };
        let call = encode(&CacheCall::SiteHealth { host: host.to_owned() });
        let peers = cluster.nearest_of_each_region(PEERS_PER_REGION);
        let responses = join_all(peers.iter().map(|peer| cluster.peers.call(peer.node, call.clone(), 2 * PROBE_TIMEOUT, true))).await;
        responses.into_iter().map(|response| decode(&response.ok()?)).collect()
    }

    /// Serves [`CacheCall::SiteHealth`].
    pub(super) async fn report_fitness(&self, host: &str) -> Bytes {
        let table = self.table.load_full();
        let is_fit = match table.origin_of(host) {
            Some(origin) if !self.start_gate.is_closed() => self.unfitness(host, origin).await.is_none(),
            _ => false,
        };
        encode(&is_fit)
    }
}
