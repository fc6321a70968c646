//! The request pipeline. Every request passes the same phases, in [`phases`]:
//!
//! ```text
//!   route ─> cache key ─> access ─> lookup ─┬─ hit ───────────────────┬─> body filters ─> respond ─> log
//!                                           └─ miss ─> fetch ─> store ─┘
//! ```
//!
//! | phase | module | state |
//! |---|---|---|
//! | route, cache key | [`crate::route`] | [`Table`] |
//! | access | [`access`], [`auth`], [`deny_lists`] | [`AccessControl`], [`Authenticator`] |
//! | lookup | [`lookup`], [`hit`] | [`Storage`] |
//! | fetch | [`miss`], [`pass`], [`fetch`], [`home`], [`slices`] | [`Fetcher`], [`Slices`] |
//! | store | [`store`], [`fill`] | [`MissHandler`], [`Storage`] |
//! | body filters | [`filters`], [`esi`] | [`CopyMaker`] |
//! | respond | [`respond`] | [`Responder`] |
//! | log | [`log`], [`tail`] | [`Observers`] |
//!
//! The first phases work on a borrowed [`crate::route::RequestHead`]. A request that is not a fresh hit becomes a
//! [`crate::route::RoutedRequest`], which its fetch shares as a [`context::FetchContext`].

mod access;
mod auth;
mod cache_lock;
mod cache_status;
mod context;
mod delivery;
mod deny_lists;
mod entry_changes;
mod esi;
mod failure;
mod fetch;
mod fill;
mod filters;
mod hit;
mod home;
mod invalidations;
mod legacy;
mod lifecycle;
mod log;
mod lookup;
mod miss;
mod outcome;
mod pass;
mod peers;
mod phases;
mod purge;
mod rate;
mod reasons;
mod respond;
mod restart;
mod resume;
mod site_health;
mod slices;
mod storage;
mod store;
mod tail;
mod upload;
mod uses;
mod why;
mod why_fetch;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use http::uri::Scheme;
use http::{HeaderMap, Uri, Version};
use isochrone_config::SiteList;
use isochrone_ident::WallClock;
use isochrone_tls::ClusterTls;
use tokio::runtime::Handle;

use crate::cache::{Cache, CacheOptions, CacheReport};
use crate::client_info::{ClientInfo, NoInterim};
use crate::cluster::CacheCluster;
use crate::route::{Prepared, RoutedRequest, Table, TableError, TableSettings};
use crate::upstream::{Net, UpstreamHealth, Upstreams};
use access::AccessControl;
use auth::{Authenticator, HttpsListener};
use fetch::Fetcher;
use filters::CopyMaker;
use lifecycle::StartGate;
use log::Observers;
use miss::MissHandler;
use respond::Responder;
use restart::RestartState;
use site_health::SiteHealth;
use slices::Slices;
use storage::Storage;
use tail::Tap;

pub(crate) use auth::VerifiedConnection;
pub(crate) use esi::{declares_esi, outline_template};
pub use outcome::{BodyEnd, CacheResult, NoObserver, Observer, Outcome};
pub(crate) use purge::PURGES_CLOSED;
pub use purge::PurgeListener;
pub use reasons::explain_not_stored;
pub use restart::{CacheHandover, LAST_REQUEST_WAIT, take_over_cache};
pub use site_health::{DaemonHealth, report_daemon_health};
pub use tail::TailError;
pub use why::{Why, WhyNotStored, WhyVariant};

/// What a proxy is built from.
pub struct ProxyParts {
    /// The wall clock.
    pub wall: WallClock,
    /// The network to the origins.
    pub net: Arc<dyn Net>,
    /// The seed for the random choice of upstreams, and for request ids.
    pub seed: u64,
    /// Runs the tasks that belong to no request, such as DNS lookups and health checks.
    pub background: Handle,
    /// The cache's limits.
    pub cache: CacheOptions,
    /// The daemon's own settings for routing.
    pub table: TableSettings,
    /// Receives every request when it is complete.
    pub observer: Arc<dyn Observer>,
}

/// The other daemons, from [`Proxy::join`] on.
type ClusterCell = Arc<OnceLock<Arc<CacheCluster>>>;

/// The caching proxy. Clones share it.
#[derive(Clone)]
pub struct Proxy(Arc<Pipeline>);

/// The state of each phase.
struct Pipeline {
    table: ArcSwap<Table>,
    table_settings: TableSettings,
    start_gate: StartGate,
    restart: RestartState,
    site_health: SiteHealth,
    access: Arc<AccessControl>,
    purge_listener: std::sync::OnceLock<PurgeListener>,
    storage: Arc<Storage>,
    fetcher: Arc<Fetcher>,
    misses: Arc<MissHandler>,
    responder: Responder,
    observer: Arc<Observers>,
    cluster: ClusterCell,
    background: Handle,
}

impl Proxy {
    /// A proxy without sites.
    #[must_use]
    pub fn new(parts: ProxyParts) -> Self {
        Self::with_cache(Cache::new(parts.cache.clone()), parts)
    }

    pub(crate) fn with_cache(cache: Cache, parts: ProxyParts) -> Self {
        let ProxyParts { wall, net, seed, background, table, observer, .. } = parts;
        let cluster = ClusterCell::default();
        let storage = Arc::new(Storage::new(cache, wall.clone(), cluster.clone()));
        let upstreams = Arc::new(Upstreams::new(net, seed, background.clone()));
        let fetcher = Arc::new(Fetcher::new(upstreams.clone(), wall, cluster.clone()));
        let slices = Arc::new(Slices::new(storage.clone(), fetcher.clone()));
        let copies = Arc::new(CopyMaker::new(storage.clone(), background.clone()));
        Self(Arc::new(Pipeline {
            table: ArcSwap::from_pointee(Table::with_seed(seed)),
            table_settings: table,
            start_gate: StartGate::default(),
            restart: RestartState::default(),
            site_health: SiteHealth::default(),
            access: Arc::new(AccessControl::new(cluster.clone(), Authenticator::new(crate::ServiceClient(upstreams)))),
            purge_listener: std::sync::OnceLock::new(),
            misses: Arc::new(MissHandler::new(storage.clone(), fetcher.clone(), slices.clone(), copies.clone())),
            responder: Responder { storage: storage.clone(), fetcher: fetcher.clone(), slices, copies },
            storage,
            fetcher,
            observer: Arc::new(Observers { accounts: observer, tap: Tap::new(cluster.clone()) }),
            cluster,
            background,
        }))
    }

    /// Activates these sites. Only those that changed are compiled. Requests in flight keep the settings that they began with.
    ///
    /// # Errors
    /// Everything that is wrong with them. The active sites stay.
    pub fn activate(&self, sites: &SiteList) -> Result<(), Vec<TableError>> {
        let table = self.validate(sites)?;
        table.publish_line_numbers();
        self.0.table.store(Arc::new(table));
        self.0.access.deny_lists.sites_changed.notify_one();
        Ok(())
    }

    /// The table that [`Proxy::activate`] would activate.
    ///
    /// # Errors
    /// Everything that is wrong with the sites.
    pub fn validate(&self, sites: &SiteList) -> Result<Table, Vec<TableError>> {
        self.table().successor(sites, self.0.table_settings.clone())
    }

    /// Declares that every client uses this scheme. Disk entries of release 0.3.0, whose keys have no scheme, can then be reused.
    pub fn serve_only(&self, scheme: Scheme) {
        self.0.storage.only_scheme.get_or_init(|| scheme);
    }

    /// Serves the cluster's HTTP-01 challenges. With the port of an HTTPS listener, it also redirects the sites with `acme` there. Only the
    /// first call has an effect.
    pub fn use_acme(&self, cluster: Arc<ClusterTls>, https_port: Option<u16>) {
        let _ = self.0.access.auth.https.set(HttpsListener { port: https_port, cluster });
    }

    /// The CA file for the client certificates of the site that an SNI name selects.
    pub(crate) fn client_ca_of(&self, server_name: &str) -> Option<Arc<str>> {
        Some(Arc::clone(self.0.table.load().origin_of(&server_name.to_ascii_lowercase())?.client_certificates()?.0))
    }

    /// The active sites.
    #[must_use]
    pub fn table(&self) -> Arc<Table> {
        self.0.table.load_full()
    }

    #[cfg(test)]
    pub(crate) fn cache(&self) -> &Cache {
        &self.0.storage.cache
    }

    /// The health of every site's upstreams, by the site's name.
    #[must_use]
    pub fn upstream_health(&self) -> BTreeMap<Arc<str>, Vec<UpstreamHealth>> {
        self.table().origins().iter().map(|origin| (origin.name.clone(), self.0.fetcher.health(origin))).collect()
    }

    /// The number of every site's healthy upstreams. Unlike [`Proxy::upstream_health`], it sets up no pools for idle sites.
    #[must_use]
    pub fn upstreams_up(&self) -> BTreeMap<Arc<str>, usize> {
        self.table().origins().iter().map(|origin| (origin.name.clone(), self.0.fetcher.upstreams_up(origin))).collect()
    }

    /// As [`Cache::wants_sweep`].
    #[must_use]
    pub fn wants_sweep(&self) -> bool {
        self.0.storage.cache.wants_sweep()
    }

    /// As [`Cache::sweep`].
    pub fn sweep(&self) -> usize {
        self.0.storage.cache.sweep(self.0.storage.now())
    }

    /// Waits until the disk tier, if there is one, has written its queue. For a daemon that stops.
    pub async fn flush(&self) {
        self.0.storage.cache.sync_purges().await;
    }

    /// The memory of cached responses and of bodies in flight.
    #[doc(hidden)]
    #[must_use]
    pub fn response_memory_bytes(&self) -> u64 {
        self.0.storage.cache.response_bytes()
    }

    /// Limits that memory further than the cache's budget does.
    #[doc(hidden)]
    pub fn limit_response_memory(&self, bytes: u64) {
        self.0.storage.cache.limit_responses(bytes);
    }

    /// How full the cache is.
    #[must_use]
    pub fn report(&self) -> CacheReport {
        self.0.storage.cache.report()
    }
}

impl Pipeline {
    /// Routes a GET for this URL as if it came from this machine.
    fn route_own(&self, url: &Uri) -> Option<Box<RoutedRequest>> {
        match self.table.load().prepare(why::get(url, &HeaderMap::new())?, &local_client(url)) {
            Prepared::Errand(request) => Some(request),
            Prepared::Answer(_) => None,
        }
    }
}

/// This machine as a client.
fn local_client(url: &Uri) -> ClientInfo {
    let client = IpAddr::V4(Ipv4Addr::LOCALHOST);
    ClientInfo {
        peer: SocketAddr::new(client, 0),
        client,
        is_tls: url.scheme_str() == Some("https"),
        server_name: None,
        version: Version::HTTP_11,
        interim: Arc::new(NoInterim),
    }
}
