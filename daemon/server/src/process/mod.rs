//! The daemon process: its runtimes, listeners and signal handling.
//!
//! A process runs one daemon. If a new process fails halfway through taking over, that daemon has given up its store already. The
//! process then starts another daemon with the same settings, which takes over in place of the failed one.

pub(crate) mod api_certificates;
mod api_listeners;
mod daemon;
mod first_token;
mod handover;
mod jwt_tokens;
mod lifecycle;
mod live_settings;
mod memory_governor;
pub mod memory_limit;
mod node_start;
mod origin_series;
mod peer_gauges;
mod peer_socket;
mod recorder;
mod replacement;
mod scrape;
mod services;
mod settings;
mod shutdown;
pub(crate) mod sockets;
pub mod systemd;
pub(crate) mod tokens;

use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, anyhow};
use isochrone_config::{Loaded, LogFormat, NodeSettings, Problems};
use isochrone_ident::{MemoryAccount, WallMicros};
use isochrone_node::WallClock;
use isochrone_store::internal::VolumeSpace;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::api_certificates::CERTIFICATE_EXPIRY;
pub use self::api_certificates::renewed_public_key;
use self::daemon::StartKind;
pub use self::handover::with_short_path;
pub use self::node_start::{check_peer_files, interface_address};
use self::recorder::RecordedMetrics;
use crate::sites::StartupFile;
use crate::traces::{RequestSpans, TraceExport};

/// Reloads the settings from the same sources as at startup.
pub type LoadAgain = Box<dyn Fn() -> Result<Loaded, Problems> + Send + Sync>;

/// Gets the data directory, and whether the daemon is ready.
pub type OnServing = Box<dyn Fn(&Path, bool) + Send + Sync>;

type FilterHandle = tracing_subscriber::reload::Handle<EnvFilter, tracing_subscriber::Registry>;

/// What only the command line can ask for.
#[derive(Default)]
pub struct RunOptions {
    /// A cluster file to apply before the sites are served.
    pub startup: Option<StartupFile>,
    /// If set, the daemon replaces one that runs in its data directory, and can be replaced in turn. Its connections then get this long.
    pub linger: Option<Duration>,
    /// Called once this process is the one that serves, and no previous one would go on after its failure.
    pub on_serving: Option<OnServing>,
}

/// What the daemons of a process share.
struct Process {
    load_again: LoadAgain,
    filter: FilterHandle,
    metrics: RecordedMetrics,
    spans: Option<Arc<RequestSpans>>,
    linger: Option<Duration>,
    on_serving: Option<OnServing>,
}

/// How a daemon has ended without an error.
enum DaemonEnd {
    Final,
    /// Another daemon of this process goes on, on this thread.
    Resumed(JoinHandle<anyhow::Result<DaemonEnd>>),
}

/// Loads the settings as [`NodeSettings::load`] does, with budgets that suit this machine's memory and volumes.
///
/// # Errors
/// Every problem in every layer.
pub fn load_settings(
    file: Option<&Path>,
    env: impl Iterator<Item = (String, String)>,
    flags: &[(String, String)],
) -> Result<Loaded, Problems> {
    let mut loaded = NodeSettings::load_for_machine(file, env, flags, memory_limit::memory_limit_bytes())?;
    let volume_bytes = |path: &Path| VolumeSpace::at(path).map(|space| space.total_bytes);
    let data_bytes = volume_bytes(&loaded.settings.node.data_dir);
    let proxy_bytes = loaded.settings.proxy.disk_dir.as_deref().and_then(volume_bytes);
    loaded.fit_volumes(data_bytes, proxy_bytes);
    Ok(loaded)
}

/// Runs a daemon until it shuts down.
///
/// # Errors
/// If it cannot start, its disk fails, the council rejects it, or it must be restarted with an empty store
/// ([`StartsOver`](isochrone_node::StartsOver)).
pub fn run(loaded: Loaded, load_again: LoadAgain, options: RunOptions) -> anyhow::Result<()> {
    let filter = start_logging(&loaded.settings)?;
    MemoryAccount::of_process().set_limit(memory_limit::memory_limit_bytes());
    start_lazy_free()?;
    let metrics = start_metrics()?;
    let traces = TraceExport::start(&loaded.settings)?;
    let RunOptions { startup, linger, on_serving } = options;
    let process = Arc::new(Process { load_again, filter, metrics, spans: traces.as_ref().map(TraceExport::spans), linger, on_serving });
    let mut outcome = run_daemon(process, loaded, StartKind::Process(startup));
    while let Ok(DaemonEnd::Resumed(thread)) = outcome {
        outcome = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
    if let Err(error) = &outcome {
        tracing::error!(error = format!("{error:#}"), "the daemon is exiting");
    }
    outcome.map(drop)
}

/// Runs a daemon on a runtime of its own, so that its tasks end with it.
fn run_daemon(process: Arc<Process>, loaded: Loaded, kind: StartKind) -> anyhow::Result<DaemonEnd> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(background_threads(loaded.settings.peer.threads))
        .thread_name("background")
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let outcome = runtime.block_on(Box::pin(daemon::run(process, loaded, kind)));
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}

/// The number of threads for peer traffic and background work, or for Redis clients: as configured, or one per two cores.
fn background_threads(configured: usize) -> usize {
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    if configured > 0 { configured } else { (cores() / 2).max(1) }
}

fn start_lazy_free() -> anyhow::Result<()> {
    let Some(queue) = isochrone_ident::lazy_free_queue() else { return Ok(()) };
    let thread = std::thread::Builder::new().name("lazy-free".to_owned());
    thread.spawn(move || queue.into_iter().for_each(drop)).context("cannot start a thread")?;
    Ok(())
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
    metrics::describe_gauge!(memory_governor::USED, "Memory that the kernel cannot reclaim, of this daemon and of others under its limit");
    metrics::describe_gauge!(
        memory_governor::LIMIT,
        "The memory of the machine or of the daemon's control group, less 32 MiB for a restart"
    );
    metrics::describe_gauge!(memory_governor::BORROWED, "Memory of requests, replies and loaded keys, of HTTP and Redis clients together");
    scrape::describe();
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
