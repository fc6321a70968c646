//! The daemon process: its runtimes, listeners and signal handling.
//!
//! Startup follows a fixed order (M13), and so does the shutdown:
//!
//! ```text
//!   stores, mesh ─> client and proxy listeners (503 until joined) ─> admin listener ─> joined, sites active ─> ready
//! ```

mod api_listeners;
mod first_token;
mod handover;
mod jwt_tokens;
mod lifecycle;
pub mod memory_limit;
mod origin_series;
mod peer_gauges;
mod peer_socket;
mod recorder;
mod services;
mod settings;
mod shutdown;
pub(crate) mod sockets;
pub mod systemd;

use std::io::IsTerminal;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, anyhow};
use futures_util::future::Either;
use isochrone_config::{IdentityFiles, Loaded, LogFormat, NodeSettings, Problems, TlsFiles};
use isochrone_edge::caches::CacheHook;
use isochrone_edge::{Admin, AdminListener, Api, Auth, Backend, EdgeLimits, ListenerOptions, Operator, Reloaded, SiteOperator, Tls};
use isochrone_gossip::{Credentials, MeshOptions, PeerIdentity, Sockets};
use isochrone_ident::{NodeId, WallMicros, lock};
use isochrone_node::start_over::Marker;
use isochrone_node::{EmulatedNetwork, Environment, Hooks, MakeStrong, Node, NodeOptions, NodeParts, SteadyClock, WallClock};
use isochrone_placement::Capacity;
use isochrone_store::{Medium, Store, StrongStore};
use rand::RngExt;
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::api_listeners::ApiListeners;
use self::handover::{HandoverListener, HandoverStep, Predecessor};
use self::peer_socket::PeerSockets;
use self::recorder::RecordedMetrics;
use self::services::{ClusterFileHook, ClusterServices};
use self::shutdown::RunningDaemon;
use self::sockets::ListeningSockets;
use crate::sites::{ProxiedSites, SiteListeners, StartupFile};
use crate::survey::{DaemonSurvey, SurveySources};
use crate::traces::{RequestSpans, TraceExport};

/// Reloads the settings from the same sources as at startup.
pub type LoadAgain = Box<dyn Fn() -> Result<Loaded, Problems> + Send + Sync>;

/// How often the certificate files are checked for changes.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often stale metrics are removed and the systemd watchdog is notified.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// How long a process that has taken over waits for its peers before it serves the APIs.
const CONNECT_WAIT: Duration = Duration::from_millis(500);

const COUNCIL_FILE: &str = "council.redb";

type FilterHandle = tracing_subscriber::reload::Handle<EnvFilter, tracing_subscriber::Registry>;

/// Why a daemon shuts down.
#[derive(Debug, Clone)]
enum ShutdownReason {
    /// A signal, or an operator's request.
    Requested,
    /// A fatal error.
    Fatal(String),
    /// Its store was retired (E7). After a restart it rejoins with an empty one.
    StartOver,
}

/// Triggers the shutdown.
type ShutdownSender = watch::Sender<Option<ShutdownReason>>;

/// What only the command line can ask for.
#[derive(Default)]
pub struct RunOptions {
    /// A cluster file to apply before the sites are served.
    pub startup: Option<StartupFile>,
    /// If set, the daemon replaces one that runs in its data directory, and can be replaced in turn. Its connections then get this long.
    pub linger: Option<Duration>,
}

/// Runs a daemon until it shuts down.
///
/// # Errors
/// If it cannot start, its disk fails, the council rejects it, or it must be restarted with an empty store
/// ([`StartsOver`](isochrone_node::StartsOver)).
pub fn run(loaded: Loaded, load_again: LoadAgain, options: RunOptions) -> anyhow::Result<()> {
    let filter = start_logging(&loaded.settings)?;
    let metrics = start_metrics()?;
    let traces = TraceExport::start(&loaded.settings)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(background_threads(loaded.settings.peer.threads))
        .thread_name("background")
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let outcome = runtime.block_on(Box::pin(daemon(loaded, load_again, filter, metrics, traces.as_ref().map(TraceExport::spans), options)));
    if let Err(error) = &outcome {
        tracing::error!(error = format!("{error:#}"), "the daemon is exiting");
    }
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}

/// The number of threads for peer traffic and background work, or for Redis clients: as configured, or one per two cores.
fn background_threads(configured: usize) -> usize {
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    if configured > 0 { configured } else { (cores() / 2).max(1) }
}

fn start_logging(settings: &NodeSettings) -> anyhow::Result<FilterHandle> {
    let filter = EnvFilter::try_new(&settings.log.filter).context("log.filter")?;
    let (filter, handle) = tracing_subscriber::reload::Layer::new(filter);
    let registry = tracing_subscriber::registry().with(filter);
    let layer = tracing_subscriber::fmt::layer().log_internal_errors(false).with_writer(systemd::LogOutput::new());
    let layer = layer.with_ansi(std::io::stderr().is_terminal());
    match settings.log.format {
        LogFormat::Text => registry.with(layer).try_init(),
        LogFormat::Json => registry.with(layer.json()).try_init(),
    }
    .map_err(|e| anyhow!("cannot initialize logging: {e}"))?;
    Ok(handle)
}

/// Describes all metrics to the installed recorder.
pub fn describe_metrics() {
    metrics::describe_gauge!(CERTIFICATE_EXPIRY, "When the certificate in a listener's file expires, in seconds since 1970");
    metrics::describe_counter!("isochrone_trace_spans_total", "Spans sent to the collector, by whether it accepted them");
    crate::survey::renewal::describe();
    crate::certificates::describe();
    crate::audit::describe();
    isochrone_gossip::describe();
    isochrone_council::describe();
    isochrone_store::describe();
    isochrone_edge::describe();
    isochrone_node::describe();
    isochrone_proxy::describe();
    isochrone_resp::describe();
}

fn start_metrics() -> anyhow::Result<RecordedMetrics> {
    let metrics = RecordedMetrics::install()?;
    describe_metrics();
    metrics::gauge!("isochrone_build_info", "version" => env!("CARGO_PKG_VERSION"), "commit" => isochrone_node::build_commit()).set(1.0);
    Ok(metrics)
}

fn wall_clock() -> WallClock {
    Arc::new(|| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        WallMicros(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    })
}

/// The active settings, and the components that a reload updates.
struct LiveSettings {
    loaded: Mutex<Loaded>,
    load_again: LoadAgain,
    filter: FilterHandle,
    auth: Arc<Auth>,
    cluster_tokens: Mutex<Vec<isochrone_config::Token>>,
    emulation: Option<EmulatedNetwork>,
    http_tls: Option<Arc<Tls>>,
    admin_tls: Option<Arc<Tls>>,
    sites: Option<Arc<ProxiedSites>>,
    file_hook: Arc<ClusterFileHook>,
    clock: Arc<SteadyClock>,
}

impl LiveSettings {
    fn new(
        loaded: Loaded,
        load_again: LoadAgain,
        filter: FilterHandle,
        environment: &Environment,
        emulation: Option<EmulatedNetwork>,
        clock: Arc<SteadyClock>,
    ) -> anyhow::Result<Arc<Self>> {
        let settings = &loaded.settings;
        let open = settings.auth.mode == Some(isochrone_config::AuthMode::None) || settings.auth.mode.is_none();
        let auth = Arc::new(if open { Auth::none() } else { Auth::tokens(settings::tokens(&settings.auth.token)) });
        let sites = ProxiedSites::new(settings, environment)?;
        let file_hook = ClusterFileHook::new(settings, environment, sites.clone(), &auth);
        Ok(Arc::new(Self {
            http_tls: tls(settings.http.tls.as_ref(), &file_hook)?,
            admin_tls: tls(settings.admin.tls.as_ref(), &file_hook)?,
            loaded: Mutex::new(loaded),
            load_again,
            filter,
            auth,
            cluster_tokens: Mutex::default(),
            emulation,
            sites,
            file_hook,
            clock,
        }))
    }

    fn tls(&self) -> Vec<Arc<Tls>> {
        self.http_tls.iter().chain(&self.admin_tls).cloned().collect()
    }

    fn publish_tokens(&self) {
        let mut all = lock(&self.loaded).settings.auth.token.clone();
        all.extend(lock(&self.cluster_tokens).iter().cloned());
        self.auth.set(settings::tokens(&all));
    }

    fn reload(&self) -> Result<Reloaded, String> {
        let new = (self.load_again)().map_err(|problems| problems.to_string())?;
        for tls in self.tls() {
            tls.reload().map_err(|e| e.to_string())?;
        }
        let diff = isochrone_config::reload_diff(&lock(&self.loaded), &new);
        let filter = EnvFilter::try_new(&new.settings.log.filter).map_err(|e| format!("log.filter: {e}"))?;
        self.filter.reload(filter).map_err(|e| e.to_string())?;
        if let Some(network) = self.emulation.as_ref().filter(|_| diff.live.iter().any(|change| change.key == "emulation.links")) {
            network.lay(settings::links(&new.settings));
        }
        *lock(&self.loaded) = new;
        self.publish_tokens();
        let keys = |changes: &[isochrone_config::KeyChange]| changes.iter().map(|c| c.key.to_owned()).collect();
        Ok(Reloaded { changed: keys(&diff.live), restart_needed: keys(&diff.restart) })
    }
}

async fn daemon(
    loaded: Loaded,
    load_again: LoadAgain,
    filter: FilterHandle,
    metrics: RecordedMetrics,
    spans: Option<Arc<RequestSpans>>,
    options: RunOptions,
) -> anyhow::Result<()> {
    // Without a handler, a reload during startup would end the process.
    let hangup = handle_signal(SignalKind::hangup())?;
    let settings = loaded.settings.clone();
    let (end, ended) = watch::channel(None);
    let clock = SteadyClock::new(wall_clock());
    let environment = environment(&end, clock.wall());
    let (mut sockets, mut predecessor) = receive_sockets(&settings, options.linger.is_some()).await?;
    take_over(&mut predecessor, HandoverStep::Node).await?;
    let stored = StoredNode::open(&settings, &environment).await?;
    take_over(&mut predecessor, HandoverStep::Listeners).await?;
    let (network, emulation) = settings::sockets(&settings, environment.seed);
    let peer_sockets = PeerSockets::new(network);
    let live = LiveSettings::new(loaded, load_again, filter, &environment, emulation, clock)?;
    tokio::spawn(watch_certificates(live.tls()));
    let (node, marker) = start_node(stored, environment.clone(), peer_sockets.clone(), &live, &end).await?;
    let services = live.file_hook.start_services(&node, &settings, &environment).await?;
    take_over(&mut predecessor, HandoverStep::Cache).await?;
    let cache = predecessor.as_mut().and_then(|predecessor| predecessor.cache.take());
    if let Some(sites) = &live.sites {
        let end = end.clone();
        let startup = options.startup.map(|file| (file, services.audit.clone()));
        sites.join(&node, &settings.proxy, startup, cache, move |error| drop(end.send_replace(Some(ShutdownReason::Fatal(error)))))?;
    } else {
        drop(cache);
    }
    let (api, admin, survey) = apis(&node, &live, &services, &metrics, spans.clone());
    // From the first connection on, a stop has to drain.
    let signals = [handle_signal(SignalKind::terminate())?, handle_signal(SignalKind::interrupt())?, hangup];
    let mut sites = None;
    if let Some(proxied) = &live.sites {
        let listeners = SiteListeners::start(proxied, &settings, &mut sockets, &live.file_hook.tls, &environment.wall, spans)?;
        sites = Some((Arc::clone(proxied), listeners));
    }
    if predecessor.is_some() {
        wait_until_writable(&node).await;
    }
    let api = ApiListeners::start(&settings, &mut sockets, &api, &node, &live.auth, live.http_tls.as_ref())?;
    // Start this after the client listener, because clients may connect as soon as the admin API reports ready.
    let admin = start_admin(&settings, &mut sockets, live.admin_tls.clone(), admin).context("admin.listen")?;
    tracing::info!(http = %api.http.address(), admin = %admin.address(), "serving");
    let data_dir = settings.node.data_dir.clone();
    let handover = options.linger.map(|_| HandoverListener::bind(&data_dir)).transpose().context("cannot listen for the next process")?;
    let ending = {
        let stopped = run_until_shutdown(&node, &settings, ended, signals, &metrics, || finish(&data_dir, marker.as_ref()));
        let replaced = async {
            match &handover {
                Some(listener) => listener.accept(&sockets).await,
                None => std::future::pending().await,
            }
        };
        match futures_util::future::select(pin!(stopped), pin!(replaced)).await {
            Either::Left((reason, _)) => Either::Left(reason),
            Either::Right((successor, _)) => Either::Right(successor),
        }
    };
    drop(handover);
    let running = RunningDaemon { settings, node, survey, audit: services.audit, sites, api, admin, sockets, peer_sockets, predecessor };
    match ending {
        Either::Left(reason) => running.stop(reason).await,
        Either::Right(successor) => running.hand_over(successor, options.linger.unwrap_or_default()).await,
    }
}

/// Collects the sockets that are open already. With `may_take_over`, those of a running daemon are among them.
async fn receive_sockets(settings: &NodeSettings, may_take_over: bool) -> anyhow::Result<(ListeningSockets, Option<Predecessor>)> {
    // Bad files must fail the start while the running daemon is undisturbed, and before the store is open.
    for files in [&settings.http.tls, &settings.admin.tls].into_iter().flatten() {
        Tls::load(files.cert.clone(), files.key.clone()).context("tls")?;
    }
    let mut sockets = ListeningSockets::default();
    let mut predecessor = None;
    if may_take_over {
        predecessor =
            Predecessor::connect(&settings.node.data_dir, &mut sockets).await.context("cannot take over from the running daemon")?;
    }
    if predecessor.is_some() {
        check_peer_files(settings, peer_files(settings)?)?;
        tracing::info!("taking over from the running daemon");
    }
    sockets.add_activated();
    sockets.close_unused(settings);
    Ok((sockets, predecessor))
}

async fn take_over(predecessor: &mut Option<Predecessor>, step: HandoverStep) -> anyhow::Result<()> {
    let Some(predecessor) = predecessor else { return Ok(()) };
    predecessor.request(step).await.with_context(|| format!("the running daemon has not completed the handover's step {step:?}"))
}

/// Lets the clients wait in the kernel's queue while the node connects to its peers, because their writes would get 503.
async fn wait_until_writable(node: &Node) {
    let is_waiting = || Operator::checks(node).iter().any(|check| !check.ok && matches!(check.name.as_str(), "clock" | "placement"));
    let deadline = tokio::time::Instant::now() + CONNECT_WAIT;
    while is_waiting() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn start_admin(
    settings: &NodeSettings,
    sockets: &mut ListeningSockets,
    tls: Option<Arc<Tls>>,
    admin: Admin,
) -> anyhow::Result<AdminListener> {
    let options = ListenerOptions { address: settings.admin.listen, threads: 1, tls, limits: settings::edge_limits(settings) };
    Ok(AdminListener::start_on(sockets.tcp_alone(options.address)?, &options, admin)?)
}

/// Builds the client API, the admin API and the survey that both use.
fn apis(
    node: &Node,
    live: &LiveSettings,
    services: &ClusterServices,
    metrics: &RecordedMetrics,
    spans: Option<Arc<RequestSpans>>,
) -> (Api, Admin, Arc<DaemonSurvey>) {
    let settings = lock(&live.loaded).settings.clone();
    let (limits, auth, wall) = (settings::edge_limits(&settings), Arc::clone(&live.auth), live.clock.wall());
    let (backend, tracer) = (Arc::new(node.clone()) as Arc<dyn Backend>, spans.map(|spans| spans as _));
    let api = Api::traced(backend, Arc::clone(&auth), limits.clone(), Arc::clone(&wall), tracer);
    let (rendered, sites, certificates) = (metrics.clone(), live.sites.clone(), services.certificates.clone());
    let render = Arc::new(move || {
        rendered.render(&sites.as_ref().map(|sites| sites.metric_labels()).unwrap_or_default()) + &certificates.render_metrics()
    });
    let for_sites = live.sites.clone().map(|sites| sites as Arc<dyn SiteOperator>);
    let admin_limits = EdgeLimits { hosts: settings::known_hosts(&settings, settings.admin.listen), ..limits };
    let (figures, origins) = (render.clone(), live.sites.clone());
    let sources = SurveySources {
        node: node.clone(),
        settings,
        metrics: figures,
        sites: origins,
        certificates: services.certificates.clone(),
        wall: wall.clone(),
    };
    let survey = DaemonSurvey::start(sources);
    let admin = Admin::with_sites(Arc::new(node.clone()) as Arc<dyn Operator>, for_sites, auth, admin_limits, render, wall);
    let admin = admin.with_audit(services.audit.clone()).with_certificates(services.certificates.clone());
    (api.with_survey(survey.clone()), admin.with_survey(survey.clone()), survey)
}

/// Reloads listener certificates that changed on disk. An invalid one is logged once, and the active one stays in use.
async fn watch_certificates(listeners: Vec<Arc<Tls>>) {
    loop {
        listeners.iter().for_each(|tls| record_certificate_expiry(tls.certificate_path()));
        tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        for tls in &listeners {
            match tls.follow() {
                Ok(true) => tracing::info!("a listener's certificate was reloaded"),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "cannot load a listener's new certificate; the old one stays in use"),
            }
        }
    }
}

/// Completes a restart with an empty store. Called when the node is ready, which means that the council has admitted the new store.
fn finish(data_dir: &Path, marker: Option<&Marker>) {
    let Some(marker) = marker else { return };
    match marker.finish(data_dir) {
        Ok(()) => {
            tracing::info!(
                kept = %marker.folder(data_dir).display(),
                "this daemon has started over with an empty store; delete the old data once it is not needed"
            )
        }
        Err(error) => tracing::warn!(%error, "started over, but the cleanup failed; it will be retried at the next start"),
    }
}

fn environment(end: &ShutdownSender, wall: WallClock) -> Environment {
    let end = end.clone();
    let on_fatal = move |reason: String| {
        tracing::error!(reason, "fatal error; shutting down");
        end.send_replace(Some(ShutdownReason::Fatal(reason)));
    };
    Environment { wall, seed: rand::rng().random(), on_fatal: Arc::new(on_fatal) }
}

fn tls(files: Option<&TlsFiles>, hook: &ClusterFileHook) -> anyhow::Result<Option<Arc<Tls>>> {
    files
        .map(|files| Tls::load_in_cluster(files.cert.clone(), files.key.clone(), Some(hook.tls.clone())).map(Arc::new).context("tls"))
        .transpose()
}

fn peer_files(settings: &NodeSettings) -> anyhow::Result<IdentityFiles> {
    settings.peer.identity().ok_or_else(|| {
        anyhow!("peer.ca, peer.cert and peer.key are not set: create them with `isochrone certs ca` and `isochrone certs node`")
    })
}

/// A node's identity and its open store. Opening it is the slow part of a start.
struct StoredNode {
    settings: NodeSettings,
    files: IdentityFiles,
    identity: PeerIdentity,
    marker: Option<Marker>,
    store: Store,
}

impl StoredNode {
    async fn open(settings: &NodeSettings, environment: &Environment) -> anyhow::Result<Self> {
        let files = peer_files(settings)?;
        let identity = identity_of(&files.cert)?;
        check_identity(settings, &identity)?;
        let data_dir = &settings.node.data_dir;
        std::fs::create_dir_all(data_dir).with_context(|| format!("node.data_dir {}", data_dir.display()))?;
        let marker = Marker::read(data_dir)?;
        let settings = settings_for_start_over(settings, identity.node, marker.as_ref())?;
        let store = open_store(&settings, environment).await?;
        if let Some(marker) = &marker {
            marker.start_over()?.hand_on(&store).await?;
        }
        Ok(Self { settings, files, identity, marker, store })
    }
}

async fn start_node(
    stored: StoredNode,
    environment: Environment,
    sockets: Arc<dyn Sockets>,
    live: &Arc<LiveSettings>,
    end: &ShutdownSender,
) -> anyhow::Result<(Node, Option<Marker>)> {
    let StoredNode { settings, files, identity, marker, store } = stored;
    let settings = &settings;
    let council = open_council(&settings.node.data_dir)?;
    let credentials = credentials(files);
    let parts = NodeParts {
        mesh: mesh_options(settings, identity.clone(), credentials, &environment),
        identity,
        zone: settings.node.zone.clone(),
        capacity: Capacity::new(settings.node.capacity).context("node.capacity")?,
        store,
        strong: strong_store(settings, &environment),
        council,
        sockets,
        hooks: hooks(live, end),
        council_options: {
            let settings = settings.clone();
            Box::new(move |options| settings::council_options(&settings, options))
        },
        options: NodeOptions::from(settings),
        environment,
    };
    let cache = live.sites.as_ref().map(|sites| CacheHook::from(&*sites.proxy));
    Ok((Box::pin(Node::start_with(parts, cache, Some(live.file_hook.clone()))).await?, marker))
}

/// Adjusts the settings if `marker` says that the daemon is starting over. Its old stores are moved aside, and the peers that they knew
/// become seeds. Otherwise a cluster's first daemon, which has no seeds, would bootstrap a second cluster.
fn settings_for_start_over(settings: &NodeSettings, node: NodeId, marker: Option<&Marker>) -> anyhow::Result<NodeSettings> {
    let mut settings = settings.clone();
    let Some(marker) = marker else { return Ok(settings) };
    let start_over = marker.start_over()?;
    if start_over.node != node {
        return Err(anyhow!("the data directory belongs to node {}, the certificate to node {node}", start_over.node));
    }
    let data_dir = &settings.node.data_dir;
    marker.set_aside(data_dir)?;
    tracing::warn!(retired = %start_over.store, kept = %marker.folder(data_dir).display(), "starting over with an empty store");
    settings.peer.found = false;
    for seed in start_over.seeds {
        if !settings.peer.join.contains(&seed) {
            settings.peer.join.push(seed);
        }
    }
    Ok(settings)
}

/// Builds the mesh options once the store has supplied its id and incarnation.
type MakeMesh = Box<dyn FnOnce(isochrone_ident::StoreId, isochrone_ident::Incarnation) -> MeshOptions + Send>;

fn mesh_options(settings: &NodeSettings, identity: PeerIdentity, credentials: Credentials, environment: &Environment) -> MakeMesh {
    let (settings, environment) = (settings.clone(), environment.clone());
    Box::new(move |store, incarnation| MeshOptions {
        listen: settings.peer.listen,
        advertise: settings.peer.advertise.clone().or_else(|| interface_address(settings.peer.listen, &settings.peer.join)),
        watch: true,
        renewal: Some(lifecycle::renewal_options(&settings)),
        zone: settings.node.zone.clone(),
        seeds: settings.peer.join.clone(),
        bounds: settings::mesh_bounds(&settings),
        // Use the raw system clock, because members compare their machines' clocks.
        ..MeshOptions::new(identity, credentials, store, incarnation, wall_clock(), environment.seed)
    })
}

fn hooks(live: &Arc<LiveSettings>, end: &ShutdownSender) -> Hooks {
    let (for_config, for_reload, for_tokens) = (Arc::clone(live), Arc::clone(live), Arc::clone(live));
    let (for_leave, for_start_over) = (end.clone(), end.clone());
    let settings = lock(&live.loaded).settings.clone();
    Hooks {
        config: Box::new(move || lock(&for_config.loaded).effective().to_json()),
        reload: Box::new(move || for_reload.reload()),
        leave: Box::new(move || {
            for_leave.send_replace(Some(ShutdownReason::Requested));
        }),
        start_over: Box::new(move |_| {
            for_start_over.send_replace(Some(ShutdownReason::StartOver));
        }),
        tokens: Box::new(move |tokens| {
            *lock(&for_tokens.cluster_tokens) = tokens.to_vec();
            for_tokens.publish_tokens();
        }),
        emulation: live.emulation.clone(),
        clock: Some(Arc::clone(&live.clock)),
        founding: Box::new(move || first_token::issue(&settings, rand::rng().random())),
        ..Hooks::default()
    }
}

/// The default advertised address for a listener on all interfaces: that of the interface that routes to the first seed, or else of the
/// default route. No packet is sent.
pub fn interface_address(listen: SocketAddr, seeds: &[String]) -> Option<String> {
    if !listen.ip().is_unspecified() || listen.port() == 0 {
        return None;
    }
    // Documentation addresses (RFC 5737, RFC 3849) take the default route.
    let anywhere = if listen.is_ipv4() { "192.0.2.1:1" } else { "[2001:db8::1]:1" };
    let names = seeds.iter().map(String::as_str).chain([anywhere]);
    let mut targets = names.filter_map(|name| name.to_socket_addrs().ok()?.find(|address| address.is_ipv4() == listen.is_ipv4()));
    let own = targets.find_map(|target| {
        let socket = UdpSocket::bind(SocketAddr::new(listen.ip(), 0)).ok()?;
        socket.connect(target).ok()?;
        socket.local_addr().ok()
    });
    let address = SocketAddr::new(own?.ip(), listen.port()).to_string();
    tracing::info!(address, "peer.advertise is not set: advertising this address to other daemons");
    Some(address)
}

fn identity_of(certificate: &Path) -> anyhow::Result<PeerIdentity> {
    let text = std::fs::read(certificate).with_context(|| format!("peer.cert {}", certificate.display()))?;
    let chain = isochrone_pem::certificates(&text).with_context(|| format!("peer.cert {}", certificate.display()))?;
    PeerIdentity::of_certificate(&chain[0]).with_context(|| format!("peer.cert {}", certificate.display()))
}

fn credentials(files: IdentityFiles) -> Credentials {
    Credentials::Files { certificate: files.cert, key: files.key, authorities: files.ca }
}

/// Checks that these files are valid peer credentials for a daemon with these settings.
pub fn check_peer_files(settings: &NodeSettings, files: IdentityFiles) -> anyhow::Result<()> {
    let identity = identity_of(&files.cert)?;
    check_identity(settings, &identity)?;
    credentials(files).check_beside(&lifecycle::renewal_options(settings).file, &identity, &wall_clock()).map_err(anyhow::Error::from)
}

fn check_identity(settings: &NodeSettings, identity: &PeerIdentity) -> anyhow::Result<()> {
    let node = &settings.node;
    if node.cluster != identity.cluster || node.region != identity.region {
        return Err(anyhow!(
            "the certificate is for cluster {}, region {}; node.cluster is {} and node.region {}: use the right certificate, or \
             correct the settings",
            identity.cluster,
            identity.region,
            node.cluster,
            node.region
        ));
    }
    Ok(())
}

async fn open_store(settings: &NodeSettings, environment: &Environment) -> anyhow::Result<Store> {
    let (path, options) = (settings.node.data_dir.join("data.redb"), settings::store_options(settings, environment));
    let open = move || Store::open(Medium::File(path), options).context("opening the store");
    let runtime = tokio::runtime::Handle::current();
    let opened = tokio::task::spawn_blocking(move || {
        let _in_runtime = runtime.enter();
        open()
    });
    opened.await.context("opening the store")?
}

fn strong_store(settings: &NodeSettings, environment: &Environment) -> MakeStrong {
    let (path, options) = (settings.node.data_dir.join("strong.redb"), settings::strong_store_options(settings, environment));
    Box::new(move |member| StrongStore::open(Medium::File(path), member, options))
}

fn open_council(data_dir: &Path) -> anyhow::Result<redb::Database> {
    let path = data_dir.join(COUNCIL_FILE);
    create_atomically(&path)?;
    redb::Database::create(&path).with_context(|| {
        format!("{}: if it is damaged, move it and data.redb away and let the node rejoin with a new certificate", path.display())
    })
}

/// Creates a missing database under a temporary name and renames it, so that a power loss never leaves a partial one.
fn create_atomically(path: &Path) -> anyhow::Result<()> {
    if path.exists() {
        return Ok(());
    }
    let new = path.with_extension("new");
    let made = || -> anyhow::Result<()> {
        if new.exists() {
            std::fs::remove_file(&new)?;
        }
        drop(redb::Database::create(&new)?);
        std::fs::File::open(&new)?.sync_all()?;
        std::fs::rename(&new, path)?;
        if let Some(directory) = path.parent() {
            std::fs::File::open(directory)?.sync_all()?;
        }
        Ok(())
    };
    made().with_context(|| format!("creating {}", path.display()))
}

fn handle_signal(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("cannot install signal handlers")
}

/// Runs until a signal, an operator's request or a fatal error stops the daemon, and returns the reason. Calls `on_ready` once when the
/// node is ready.
async fn run_until_shutdown(
    node: &Node,
    settings: &NodeSettings,
    mut ended: watch::Receiver<Option<ShutdownReason>>,
    [mut terminate, mut interrupt, mut hangup]: [Signal; 3],
    metrics: &RecordedMetrics,
    on_ready: impl Fn(),
) -> ShutdownReason {
    let mut housekeeping = tokio::time::interval(HOUSEKEEPING_INTERVAL);
    let mut ready = tokio::time::interval(Duration::from_millis(20));
    let mut announced = false;
    loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => return lifecycle::terminate(node, settings, ended).await,
            _ = interrupt.recv() => return ShutdownReason::Requested,
            changed = ended.changed() => {
                let reason = ended.borrow_and_update().clone();
                match (changed, reason) {
                    (Ok(()), Some(reason)) => return reason,
                    (Ok(()), None) => {}
                    (Err(_), _) => return ShutdownReason::Requested,
                }
            }
            _ = hangup.recv() => reload(node, announced).await,
            _ = housekeeping.tick() => {
                drop_removed_peer_metrics(node, metrics);
                systemd::notify(&[NotifyState::Watchdog]);
            }
            _ = ready.tick(), if !announced => {
                announced = node.is_ready();
                if announced {
                    tracing::info!("ready");
                    on_ready();
                    systemd::notify(&[NotifyState::Ready]);
                }
            }
        }
    }
}

/// Drops the metrics of removed members. Does nothing before the daemon has joined, when it knows no members.
fn drop_removed_peer_metrics(node: &Node, metrics: &RecordedMetrics) {
    let named = node.member_names();
    if !named.is_empty() {
        metrics.retain_peers(|peer| named.contains(peer));
    }
}

/// Reloads the settings. Notifies systemd only if readiness was already `announced`, because a reload ends with `READY=1`.
async fn reload(node: &Node, announced: bool) {
    let notify = |states: &[NotifyState<'_>]| announced.then(|| systemd::notify(states));
    notify(&[NotifyState::Reloading, NotifyState::monotonic_usec_now().unwrap_or(NotifyState::Reloading)]);
    match Operator::reload(node).await {
        Ok(done) => tracing::info!(changed = ?done.changed, restart_needed = ?done.restart_needed, "reloaded"),
        Err(error) => tracing::error!(%error, "reload failed; nothing was reloaded"),
    }
    notify(&[NotifyState::Ready]);
}

const CERTIFICATE_EXPIRY: &str = "isochrone_http_certificate_expiry_timestamp_seconds";

/// Exports the expiry time of a listener's certificate as a metric.
fn record_certificate_expiry(file: &Path) {
    if let Some((_, not_after)) = std::fs::read(file).ok().and_then(|pem| isochrone_gossip::certs::validity(&pem)) {
        metrics::gauge!(CERTIFICATE_EXPIRY, "file" => file.display().to_string()).set(not_after as f64);
    }
}
