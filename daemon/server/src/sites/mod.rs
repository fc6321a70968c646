//! Runs the caching proxy in the daemon: the sites from the cluster file and the node file, their listeners, and the operator API.
//!
//! ```text
//!   cluster file ──(council)──> Sites ──> Proxy <── listeners <── clients
//!   node file ─────proxy.to─────┘  └─ Ledger: totals, the last hour, the access log
//!   admin listener ── sites, why, purge, warm, /compat ──> SiteOperator
//! ```

mod listen;
mod operator;
mod origin_hook;
mod startup_file;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::Context;
use isochrone_config::{AccessLogFormat, CacheProfile, NodeSettings, Proxy as ProxySettings, Site, SiteList, UpstreamSpec};
use isochrone_edge::ServingState;
use isochrone_node::{Environment, Node};
use isochrone_proxy::account::{AccessLog, Ledger, LogFormat, LogOptions, LogSink, NO_ORIGIN, POINT_EVERY, Samples};
use isochrone_proxy::cache::{CacheOptions, DiskOptions};
use isochrone_proxy::cluster::ClusterOptions;
use isochrone_proxy::internal::{DaemonHealth, report_daemon_health, take_over_cache};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::SystemNet;
use isochrone_proxy::{Proxy, ProxyParts};
use isochrone_tls::CertificateStore;
use rustls::pki_types::UnixTime;
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::audit::ClusterAudit;

pub(crate) use listen::SiteListeners;
pub use listen::check_certificates;
pub(crate) use origin_hook::ProxyOrigins;
pub use origin_hook::check_origins;
pub use startup_file::StartupFile;

/// The name of the site that `proxy.to` defines.
const OWN_SITE: &str = "site";
/// How long after the start that site waits for the cluster's sites, whose hosts it would otherwise serve.
const OWN_SITE_WAIT: Duration = Duration::from_secs(1);

/// How long requests wait for the previous process's cache. The rest of it arrives while they are served.
const CACHE_WAIT: Duration = Duration::from_millis(400);
/// How often entries that can no longer be served are removed from the cache.
const SWEEP_EVERY: Duration = Duration::from_mins(5);
/// How often to check whether a backlog of purges requires an earlier sweep.
const SWEEP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// All sites of this daemon.
pub(crate) struct ProxiedSites {
    pub(crate) proxy: Arc<Proxy>,
    ledger: Arc<Ledger>,
    region: String,
    memory_bytes: u64,
    /// The listeners' limits for a request, which apply to `isochrone why` too.
    header_count_max: usize,
    header_bytes_max: usize,
    /// The node file's site. It serves every host that no other site claims.
    own: Option<Site>,
    /// The HTTPS listener's certificates, once it is open.
    pub(crate) certificates: OnceLock<Arc<CertificateStore>>,
}

impl ProxiedSites {
    /// Opens what the proxy needs and a running daemon does not hold. Returns the access log.
    pub(crate) fn prepare(settings: &NodeSettings) -> anyhow::Result<Option<AccessLog>> {
        if settings.proxy.listen.is_none() {
            return Ok(None);
        }
        if settings.has_proxy_tls() {
            listen::read_certificates(settings, None)?;
        }
        log_options(&settings.proxy, settings.node.region.as_str()).map(AccessLog::start).transpose().context("proxy.log")
    }

    /// Creates the proxy from the settings, without listeners. Returns `None` if `proxy.listen` is not set.
    ///
    /// # Errors
    /// If `proxy.to` is invalid.
    pub(crate) fn new(settings: &NodeSettings, environment: &Environment, log: Option<AccessLog>) -> anyhow::Result<Option<Arc<Self>>> {
        let proxy = &settings.proxy;
        if proxy.listen.is_none() {
            return Ok(None);
        }
        let region = settings.node.region.to_string();
        let ledger = Arc::new(Ledger::new(log));
        let sites = Self {
            proxy: Proxy::new(ProxyParts {
                wall: Arc::clone(&environment.wall),
                net: Arc::new(SystemNet::from_system()),
                seed: environment.seed,
                background: Handle::current(),
                cache: cache_options(proxy),
                table: table_settings(settings, environment.seed),
                observer: Arc::clone(&ledger) as Arc<dyn isochrone_proxy::Observer>,
            })
            .into(),
            ledger,
            region,
            memory_bytes: proxy.memory_bytes.as_u64(),
            header_count_max: proxy.header_fields,
            header_bytes_max: proxy.header_bytes.as_usize(),
            own: proxy.to.as_ref().map(|url| own_site(url, proxy.profile)),
            certificates: OnceLock::new(),
        };
        sites.activate(&SiteList::default()).map_err(|faults| anyhow::anyhow!("proxy.to: {faults}"))?;
        let sites = Arc::new(sites);
        tokio::spawn(record_history(Arc::clone(&sites)));
        tokio::spawn(sweep(sites.proxy.clone()));
        Ok(Some(sites))
    }

    /// Connects the cache to the node's cluster, and holds requests until the cluster's sites are active (M13). With `startup`,
    /// those are that file's, and `on_failure` is called if it is refused. `previous_cache` brings the entries of the process that this one
    /// replaces. Returns the task that reads it.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn join(
        self: &Arc<Self>,
        node: &Node,
        settings: &ProxySettings,
        startup: Option<(StartupFile, Arc<ClusterAudit>)>,
        previous_cache: Option<UnixStream>,
        on_failure: impl FnOnce(String) + Send + 'static,
    ) -> anyhow::Result<Option<JoinHandle<()>>> {
        self.proxy.join(node.cache_parts(cluster_options(settings))?);
        self.proxy.hold_requests();
        report_daemon_health(&self.proxy, SiteDaemon { node: node.clone(), sites: Arc::downgrade(self) });
        let (loaded, is_loaded) = oneshot::channel();
        let relay = previous_cache.map(|stream| tokio::spawn(take_over_cache(Proxy::clone(&self.proxy), stream, Some(loaded))));
        // The site of `proxy.to` needs no cluster.
        let (node, proxy, wait) = (node.clone(), self.proxy.clone(), if self.own.is_some() { OWN_SITE_WAIT } else { Duration::MAX });
        tokio::spawn(async move {
            drop(tokio::time::timeout(CACHE_WAIT, is_loaded).await);
            drop(tokio::time::timeout(wait, node.wait_for_origins()).await);
            if let Some((startup, audit)) = &startup
                && let Err(error) = startup.apply(&node, audit).await
            {
                return on_failure(error);
            }
            proxy.release_requests();
            startup.inspect(|(startup, _)| _ = startup.applied.try_send(()));
        });
        Ok(relay)
    }

    /// Serves the purges and invalidations of an earlier process.
    pub(crate) fn serve_relay(&self, stream: UnixStream) -> JoinHandle<()> {
        tokio::spawn(take_over_cache(Proxy::clone(&self.proxy), stream, None))
    }

    /// The values of the label `origin` that are in use: the names of the active sites, and the one for requests without a site.
    pub(crate) fn metric_labels(&self) -> BTreeSet<Arc<str>> {
        self.proxy.table().origins().iter().map(|origin| Arc::clone(&origin.name)).chain([NO_ORIGIN.into()]).collect()
    }

    /// Activates the cluster file's origins. Blocks while they are compiled, and holds no lock meanwhile: the node calls it one at a time.
    fn activate(&self, sites: &SiteList) -> Result<(), String> {
        let mut all = sites.clone();
        if let Some(own) = &self.own
            && !sites.iter().any(|site| site.hosts.iter().any(|host| host == "*"))
        {
            all.push(own.clone());
        }
        self.proxy.activate(&all).map_err(|faults| faults.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))?;
        self.ledger.set_origins(&self.proxy.table().origins().iter().map(|origin| Arc::clone(&origin.name)).collect::<Vec<_>>());
        Ok(())
    }
}

/// The daemon, as the sites' health checks see it.
struct SiteDaemon {
    node: Node,
    sites: Weak<ProxiedSites>,
}

impl DaemonHealth for SiteDaemon {
    fn is_draining(&self) -> bool {
        self.node.serving_state() == ServingState::Draining
    }

    fn lacks_certificate(&self, host: &str) -> bool {
        let Some(store) = self.sites.upgrade().and_then(|sites| sites.certificates.get().cloned()) else { return false };
        !store.find(host).is_some_and(|certificate| certificate.is_valid_at(UnixTime::now()))
    }
}

/// Periodically adds a point to each site's last hour. Never returns.
async fn record_history(sites: Arc<ProxiedSites>) {
    let mut points = tokio::time::interval(POINT_EVERY);
    points.tick().await;
    loop {
        points.tick().await;
        let sites = Arc::clone(&sites);
        let record = move || {
            let healthy = sites.proxy.upstreams_up();
            sites.ledger.add_point(|name| healthy.get(name).copied().unwrap_or(0));
        };
        // Thousands of sites take too long for the thread that runs the mesh.
        drop(tokio::task::spawn_blocking(record).await);
    }
}

/// Periodically removes purged and expired entries from the cache. Never returns.
async fn sweep(proxy: Arc<Proxy>) {
    loop {
        let due = tokio::time::Instant::now() + SWEEP_EVERY;
        while tokio::time::Instant::now() < due && !proxy.wants_sweep() {
            tokio::time::sleep(SWEEP_CHECK_INTERVAL).await;
        }
        let proxy = proxy.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || proxy.sweep()).await {
            tracing::error!(%error, "the cache sweep failed");
        }
    }
}

/// The `Host` for the upstream of `proxy.to`. An upstream with a DNS name gets that name as `Host`, because it may be a virtual host and its certificate is
/// for that name. With `localhost` or an IP address, it gets the client's `Host`.
pub fn host_for_upstream(url: &str) -> Option<String> {
    let authority = url.parse::<http::Uri>().ok().filter(|_| !url.starts_with("unix:") && !url.contains("unix:/"))?.authority()?.clone();
    let host = authority.host().trim_matches(['[', ']']);
    (host != "localhost" && host.parse::<std::net::IpAddr>().is_err()).then(|| authority.to_string())
}

/// The site for `proxy.to`.
fn own_site(url: &str, profile: CacheProfile) -> Site {
    let mut site = Site::default();
    site.name = OWN_SITE.to_owned();
    site.hosts = vec!["*".to_owned()];
    site.profile = profile;
    site.upstreams = vec![UpstreamSpec { url: url.to_owned(), weight: 1, backup: false }];
    site.transfer.host = host_for_upstream(url);
    site
}

/// The routing table's settings. The daemon's name in `Via` must be unique, so it includes the seed, which is new at each start.
fn table_settings(settings: &NodeSettings, seed: u64) -> TableSettings {
    TableSettings {
        trusted: settings.proxy.trusted.nets().to_vec(),
        purge_clients: settings.proxy.purge_clients.nets().to_vec(),
        own_name: format!("isochrone-{}-{:08x}", settings.node.region, seed >> 32),
        uses_forwarded: settings.proxy.forwarded,
    }
}

/// The options for clustering this cache with its peers.
fn cluster_options(proxy: &ProxySettings) -> ClusterOptions {
    ClusterOptions {
        lease: proxy.cluster.lease.duration(),
        heartbeat: proxy.cluster.heartbeat.duration(),
        plugin_wait: proxy.cluster.plugin_wait.duration(),
        journal_bytes: proxy.cluster.journal_bytes.as_usize(),
        home_wait: proxy.cluster.home_wait.duration(),
        fills: proxy.cluster.fills,
        refreshes: proxy.cluster.refreshes,
        hot_hits: proxy.cluster.hot_hits,
    }
}

fn cache_options(proxy: &ProxySettings) -> CacheOptions {
    let disk = proxy.disk_dir.clone().map(|folder| DiskOptions { folder, bytes_max: proxy.disk_bytes.as_u64() });
    CacheOptions { memory_bytes: proxy.memory_bytes.as_u64(), disk, ..CacheOptions::default() }
}

fn log_options(proxy: &ProxySettings, region: &str) -> Option<LogOptions> {
    let format = match proxy.log.format {
        AccessLogFormat::Json => LogFormat::Json,
        AccessLogFormat::Combined => LogFormat::Combined,
        AccessLogFormat::Off => return None,
    };
    let share = proxy.log.sample;
    Some(LogOptions {
        format,
        sink: proxy.log.file.clone().map_or(LogSink::Stdout, LogSink::File),
        samples: Samples { hit: share.hit, error: share.error, other: share.other },
        region: region.to_owned(),
    })
}
