//! Starts a daemon, and runs it until it stops or is replaced. Startup follows a fixed order (M13, M17):
//!
//! ```text
//!   prepare: files, ports ─> stores, mesh ─> client and proxy listeners (503 until joined) ─> admin listener ─> ready ─> commit
//! ```
//!
//! A daemon that this one replaces is undisturbed during the preparation, and goes on if this one fails before the commit.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use isochrone_config::{Loaded, NodeSettings};
use isochrone_edge::{Admin, AdminListener, Api, Backend, EdgeLimits, ListenerOptions, Operator, SiteOperator, Tls};
use isochrone_ident::lock;
use isochrone_node::start_over::Marker;
use isochrone_node::{Environment, Node, SteadyClock, WallClock};
use isochrone_proxy::account::AccessLog;
use rand::RngExt;
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep};

use super::api_certificates::{keep_renewed, watch_certificates};
use super::api_listeners::ApiListeners;
use super::handover::{Caller, HandoverListener, HandoverStep, Predecessor, ReplacedProcess, RunningProcess, Successor};
use super::live_settings::LiveSettings;
use super::memory_governor::{MemoryGovernor, wait_for_restart_memory};
use super::node_start::{StoredNode, check_peer_files, finish_start_over, peer_files, start_node};
use super::peer_socket::PeerSockets;
use super::recorder::RecordedMetrics;
use super::services::ClusterServices;
use super::shutdown::{ShutdownReason, ShutdownSender};
use super::sockets::ListeningSockets;
use super::{DaemonEnd, Process, lifecycle, settings, systemd, wall_clock};
use crate::audit::ClusterAudit;
use crate::sites::{ProxiedSites, SiteListeners, StartupFile};
use crate::survey::{DaemonSurvey, SurveySources};
use crate::traces::RequestSpans;

/// How long a process that has taken over waits for its peers before it serves the APIs. That takes several round trips.
const CONNECT_WAIT: Duration = Duration::from_secs(3);
/// A daemon that is not ready after this long replaces the previous one anyway, which would do no better during a network partition.
const READY_WAIT: Duration = Duration::from_secs(60);
const READY_POLL: Duration = Duration::from_millis(20);

/// Why a daemon is started.
pub(super) enum StartKind {
    /// It is the first of its process.
    Process(Option<StartupFile>),
    /// It takes over from the daemon at the other end of this stream, whose successor has failed.
    Resumption(std::os::unix::net::UnixStream),
}

/// The parts of a daemon that serves.
pub(super) struct RunningDaemon {
    pub(super) process: Arc<Process>,
    pub(super) live: Arc<LiveSettings>,
    /// As at the start.
    pub(super) loaded: Loaded,
    pub(super) node: Node,
    pub(super) listeners: Listeners,
    pub(super) sockets: ListeningSockets,
    pub(super) peer_sockets: Arc<PeerSockets>,
    pub(super) signals: StopSignals,
    pub(super) replaced: Vec<ReplacedProcess>,
}

/// What a daemon starts once its node runs.
pub(super) struct Listeners {
    pub(super) survey: Arc<DaemonSurvey>,
    pub(super) audit: Arc<ClusterAudit>,
    pub(super) sites: Option<(Arc<ProxiedSites>, SiteListeners)>,
    pub(super) api: ApiListeners,
    pub(super) admin: AdminListener,
}

pub(super) struct StopSignals {
    pub(super) terminate: Signal,
    pub(super) interrupt: Signal,
}

/// What a daemon has opened before it disturbs the previous one.
struct Prepared {
    sockets: ListeningSockets,
    predecessor: Option<Predecessor>,
    access_log: Option<AccessLog>,
    /// Whether a daemon was running, even if it had to be killed. The commit then waits until this one is ready.
    is_replacement: bool,
}

/// The previous daemon before the commit, and the task that reads its cache and purges.
struct PendingCommit {
    predecessor: Option<Predecessor>,
    relay: Option<JoinHandle<()>>,
}

enum Ending {
    Stop(ShutdownReason),
    HandOver(Successor),
}

pub(super) async fn run(process: Arc<Process>, loaded: Loaded, kind: StartKind) -> anyhow::Result<DaemonEnd> {
    // Without a handler, a reload during startup would end the process.
    let hangup = handle_signal(SignalKind::hangup())?;
    let settings = &loaded.settings;
    let is_resumption = matches!(kind, StartKind::Resumption(_));
    let (Prepared { mut sockets, mut predecessor, access_log, is_replacement }, startup) = match kind {
        StartKind::Process(startup) => (prepare(settings, process.linger.is_some()).await?, startup),
        StartKind::Resumption(control) => (prepare_resumption(settings, control).await?, None),
    };

    let (end, ended) = watch::channel(None);
    let clock = SteadyClock::new(wall_clock());
    let environment = environment(&end, clock.wall());
    take_over(&mut predecessor, HandoverStep::Node).await?;
    let stored = StoredNode::open(settings, &environment).await?;
    let (emulated_sockets, emulation) = settings::emulation(settings, environment.seed).unzip();
    let peer_sockets = PeerSockets::new(sockets.peer(settings.peer.listen)?, emulated_sockets);
    take_over(&mut predecessor, HandoverStep::Listeners).await?;
    let sites = ProxiedSites::new(settings, &environment, access_log)?;
    let live = LiveSettings::new(loaded.clone(), Arc::clone(&process), sites, predecessor.is_some(), &environment, emulation, clock)?;
    tokio::spawn(watch_certificates(live.certificates.clone()));
    let (node, marker) = start_node(stored, environment.clone(), peer_sockets.clone(), &live, &end).await?;

    node.spawn(keep_renewed(live.certificates.clone(), node.clone(), settings.clone(), environment.wall.clone()));
    let _governor = MemoryGovernor::start(node.store().clone(), live.sites.clone()).context("cannot start a thread")?;
    let mut pending = PendingCommit { predecessor, relay: None };
    let starting = StartingDaemon { process: &process, live: &live, settings, node: &node, environment: &environment };
    let (listeners, signals, mut handover) = match starting.listen(&mut sockets, &mut pending, startup, end).await {
        Ok(listening) => listening,
        Err(error) => {
            node.release().await;
            peer_sockets.close();
            return Err(error);
        }
    };
    let mut daemon = RunningDaemon { process, live, loaded, node, listeners, sockets, peer_sockets, signals, replaced: Vec::new() };
    let readiness = Readiness { marker, is_resumption, is_replacement, pending: Some(pending) };
    let (ending, pending) = daemon.serve(readiness, handover.as_mut(), ended, hangup).await;
    drop(handover);
    match (ending, pending) {
        (Ending::Stop(ShutdownReason::Fatal(reason)), Some(pending)) if pending.predecessor.is_some() => daemon.give_back(reason).await,
        (ending, pending) => {
            if let Some(pending) = pending {
                daemon.commit(pending, false).await;
            }
            match ending {
                Ending::Stop(reason) => daemon.stop(reason).await.map(|()| DaemonEnd::Final),
                Ending::HandOver(successor) => daemon.hand_over(successor).await,
            }
        }
    }
}

/// Opens all that can be opened while another daemon runs in the data directory. With `may_take_over`, its sockets are among them.
async fn prepare(settings: &NodeSettings, may_take_over: bool) -> anyhow::Result<Prepared> {
    for files in [&settings.http.tls, &settings.admin.tls].into_iter().flatten() {
        Tls::load(files.cert.clone(), files.key.clone()).context("tls")?;
    }
    let access_log = ProxiedSites::prepare(settings)?;
    let mut sockets = ListeningSockets::new();
    let mut running = RunningProcess::Absent;
    if may_take_over {
        running = Predecessor::connect(&settings.node.data_dir, &mut sockets).await.context("cannot take over from the running daemon")?;
    }
    let is_replacement = !matches!(running, RunningProcess::Absent);
    let predecessor = if let RunningProcess::Serving(predecessor) = running { Some(predecessor) } else { None };
    sockets.add_activated();
    let mut held_ports = sockets.close_unused(settings);
    if let Some(predecessor) = &predecessor {
        check_peer_files(settings, peer_files(settings)?)?;
        wait_for_restart_memory().await?;
        if !predecessor.offers_peer_port() {
            held_ports.push(settings.peer.listen.port());
        }
        predecessor.report_prepared(sockets.bind_missing(settings, &held_ports)?).await;
        tracing::info!("taking over from the running daemon");
    }
    Ok(Prepared { sockets, predecessor, access_log, is_replacement })
}

/// Ports that were closed for the failed successor are bound later, once the previous daemon's listeners have closed them too.
async fn prepare_resumption(settings: &NodeSettings, control: std::os::unix::net::UnixStream) -> anyhow::Result<Prepared> {
    let mut sockets = ListeningSockets::new();
    let predecessor = Predecessor::on(control, &mut sockets).await?;
    sockets.close_unused(settings);
    let access_log = ProxiedSites::prepare(settings)?;
    predecessor.report_prepared(false).await;
    Ok(Prepared { sockets, predecessor: Some(predecessor), access_log, is_replacement: true })
}

async fn take_over(predecessor: &mut Option<Predecessor>, step: HandoverStep) -> anyhow::Result<()> {
    let Some(predecessor) = predecessor else { return Ok(()) };
    predecessor.request(step).await.with_context(|| format!("the running daemon has not completed the handover's step {step:?}"))
}

/// A daemon whose node runs.
struct StartingDaemon<'a> {
    process: &'a Process,
    live: &'a Arc<LiveSettings>,
    settings: &'a NodeSettings,
    node: &'a Node,
    environment: &'a Environment,
}

impl StartingDaemon<'_> {
    async fn listen(
        &self,
        sockets: &mut ListeningSockets,
        pending: &mut PendingCommit,
        startup: Option<StartupFile>,
        end: ShutdownSender,
    ) -> anyhow::Result<(Listeners, StopSignals, Option<HandoverListener>)> {
        let Self { process, live, settings, node, environment } = *self;
        let services = live.file_hook.start_services(node, settings, environment).await?;
        take_over(&mut pending.predecessor, HandoverStep::Cache).await?;
        let cache = pending.predecessor.as_mut().and_then(|predecessor| predecessor.cache.take());
        if let Some(sites) = &live.sites {
            let startup = startup.map(|file| (file, services.audit.clone()));
            let on_failure = move |error| drop(end.send_replace(Some(ShutdownReason::Fatal(error))));
            pending.relay = sites.join(node, &settings.proxy, startup, cache, on_failure)?;
        } else {
            drop(cache);
        }
        let (api, admin, survey) = apis(node, live, &services, &process.metrics, process.spans.clone());
        // From the first connection on, a stop has to drain.
        let signals =
            StopSignals { terminate: handle_signal(SignalKind::terminate())?, interrupt: handle_signal(SignalKind::interrupt())? };
        let mut sites = None;
        if let Some(proxied) = &live.sites {
            let listeners =
                SiteListeners::start(proxied, settings, sockets, &live.file_hook.tls, &environment.wall, process.spans.clone())?;
            sites = Some((Arc::clone(proxied), listeners));
        }
        if pending.predecessor.is_some() {
            wait_until_writable(node).await;
        }
        let api = ApiListeners::start(settings, sockets, &api, node, &live.tokens.auth, live.http_tls.as_ref())?;
        // Start this after the client listener, because clients may connect as soon as the admin API reports ready.
        let admin = start_admin(settings, sockets, live.admin_tls.clone(), admin).context("admin.listen")?;
        tracing::info!(http = %api.http.address(), admin = %admin.address(), "serving");
        let handover = process.linger.map(|_| HandoverListener::bind(&settings.node.data_dir)).transpose();
        let handover = handover.context("cannot listen for the next process")?;
        Ok((Listeners { survey, audit: services.audit, sites, api, admin }, signals, handover))
    }
}

/// Lets the clients wait in the kernel's queue while the node connects to its peers, because their writes would get 503.
async fn wait_until_writable(node: &Node) {
    let is_waiting = || Operator::checks(node).iter().any(|check| !check.ok && matches!(check.name.as_str(), "clock" | "placement"));
    let deadline = Instant::now() + CONNECT_WAIT;
    while is_waiting() && Instant::now() < deadline {
        sleep(Duration::from_millis(5)).await;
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
    let limits = settings::edge_limits(&settings);
    let auth = Arc::clone(&live.tokens.auth);
    let wall = live.clock.wall();
    let backend = Arc::new(node.clone()) as Arc<dyn Backend>;
    let api = Api::traced(backend, Arc::clone(&auth), limits.clone(), Arc::clone(&wall), spans.map(|spans| spans as _));
    let rendered = metrics.clone();
    let sites = live.sites.clone();
    let certificates = services.certificates.clone();
    let at_start = settings.clone();
    let render = Arc::new(move || {
        super::scrape::update_volumes(&at_start);
        if let Some(sites) = &sites {
            super::scrape::update_proxy_cache(&sites.proxy.report());
        }
        rendered.render(&sites.as_ref().map(|sites| sites.metric_labels()).unwrap_or_default()) + &certificates.render_metrics()
    });
    let for_sites = live.sites.clone().map(|sites| sites as Arc<dyn SiteOperator>);
    let admin_limits = EdgeLimits { hosts: settings::known_hosts(&settings, settings.admin.listen), ..limits };
    let sources = SurveySources {
        node: node.clone(),
        settings,
        metrics: render.clone(),
        tokens: Arc::clone(&live.tokens),
        sites: live.sites.clone(),
        certificates: services.certificates.clone(),
        wall: wall.clone(),
    };
    let survey = DaemonSurvey::start(sources);
    let admin = Admin::with_sites(Arc::new(node.clone()) as Arc<dyn Operator>, for_sites, auth, admin_limits, render, wall);
    let admin =
        admin.with_audit(services.audit.clone()).with_certificates(services.certificates.clone()).with_backend(Arc::new(node.clone()));
    (api.with_survey(survey.clone()), admin.with_survey(survey.clone()), survey)
}

fn environment(end: &ShutdownSender, wall: WallClock) -> Environment {
    let end = end.clone();
    let on_fatal = move |reason: String| {
        tracing::error!(reason, "fatal error; shutting down");
        end.send_replace(Some(ShutdownReason::Fatal(reason)));
    };
    Environment { wall, seed: rand::rng().random(), on_fatal: Arc::new(on_fatal) }
}

fn handle_signal(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("cannot install signal handlers")
}

/// What is left to do once the daemon is ready.
struct Readiness {
    marker: Option<Marker>,
    is_resumption: bool,
    is_replacement: bool,
    pending: Option<PendingCommit>,
}

impl RunningDaemon {
    /// Runs until a signal, an operator's request or a fatal error stops the daemon, or a successor has prepared. Also returns the commit,
    /// if that is still pending.
    async fn serve(
        &mut self,
        mut readiness: Readiness,
        mut handover: Option<&mut HandoverListener>,
        mut ended: watch::Receiver<Option<ShutdownReason>>,
        mut hangup: Signal,
    ) -> (Ending, Option<PendingCommit>) {
        let mut housekeeping = interval(systemd::WATCHDOG_INTERVAL);
        let mut ready_poll = interval(READY_POLL);
        let commit_at = Instant::now() + if readiness.is_replacement { READY_WAIT } else { Duration::ZERO };
        let mut announced = false;
        let reason = loop {
            let caller = async {
                match &mut handover {
                    Some(listener) => listener.accept().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = self.signals.terminate.recv() => break lifecycle::terminate(&self.node, &self.loaded.settings, ended).await,
                _ = self.signals.interrupt.recv() => break ShutdownReason::Requested,
                changed = ended.changed() => {
                    let reason = ended.borrow_and_update().clone();
                    match (changed, reason) {
                        (Ok(()), Some(reason)) => break reason,
                        (Ok(()), None) => {}
                        (Err(_), _) => break ShutdownReason::Requested,
                    }
                }
                _ = hangup.recv() => reload(&self.node, announced).await,
                _ = housekeeping.tick() => {
                    drop_removed_peer_metrics(&self.node, &self.process.metrics);
                    systemd::notify(&[NotifyState::Watchdog]);
                }
                _ = ready_poll.tick(), if !announced => {
                    announced = self.node.is_ready();
                    if let Some(pending) = readiness.pending.take_if(|_| announced || Instant::now() >= commit_at) {
                        self.commit(pending, announced).await;
                    }
                    if announced {
                        self.announce(&readiness);
                    }
                }
                caller = caller => match caller {
                    Caller::Successor(successor) => return (Ending::HandOver(successor), readiness.pending),
                    Caller::New(control) => {
                        let Some(listener) = &mut handover else { continue };
                        if let Some((control, relay)) = listener.greet(control, &self.sockets).await {
                            let relay = self.live.sites.as_ref().map(|sites| sites.serve_relay(relay));
                            self.replaced.retain(|replaced| !replaced.has_exited());
                            self.replaced.push(ReplacedProcess::moved(control, relay));
                        }
                    }
                },
            }
        };
        (Ending::Stop(reason), readiness.pending)
    }

    /// Makes this daemon the one that serves.
    async fn commit(&mut self, pending: PendingCommit, is_ready: bool) {
        self.sockets.set_shared(false);
        if let Some(on_serving) = &self.process.on_serving {
            on_serving(&self.loaded.settings.node.data_dir, is_ready);
        }
        if let Some(predecessor) = pending.predecessor {
            self.replaced.push(predecessor.commit(pending.relay).await);
        }
    }

    fn announce(&self, readiness: &Readiness) {
        if readiness.is_resumption {
            tracing::info!("serving again after the failed restart");
        } else {
            tracing::info!("ready");
        }
        finish_start_over(&self.loaded.settings.node.data_dir, readiness.marker.as_ref());
        systemd::notify(&[NotifyState::Ready]);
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
