//! `isochrone dev`: runs one daemon process per region on this machine, with realistic delays injected below QUIC.
//!
//! ```text
//! directory  create and lock it; certificates and node ids survive restarts
//! ports      choose them, or report which process holds them
//! site       the origin that all regions proxy: --origin, or the built-in demo site
//! children   start them; wait until each is ready, sees all others and has its slots; report exits; stop them together
//! ```

mod child;
mod delays;
mod directory;
mod ports;
mod ready_message;
mod settings;
mod site;

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use http::Method;
use serde_json::Value;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::args::{DaemonAccess, DevArgs, OutputFormat};
use super::bearer::BearerSource;
use super::client::{ApiRequest, DaemonClient, RetryPatience};
use super::failure::CommandFailure;
use super::output::{self, print_notice};
use super::{state_dir, wall_now};
use child::{LaunchSpec, RunningDaemon, tail};
use directory::DevDirectory;
use ports::{RegionPorts, loopback};
use ready_message::ReadyRegion;
use settings::DevEnvironment;
use site::DemoSite;

/// The default number of regions of a new cluster.
const REGIONS: usize = 3;
/// The interval between readiness checks.
const POLL: Duration = Duration::from_millis(50);
/// After this long, print what is being waited for.
const PROGRESS_AFTER: Duration = Duration::from_secs(10);
/// The startup timeout.
const READY_MAX: Duration = Duration::from_secs(60);
/// The startup timeout of a daemon that serves already, and waits only for the slots to reach their replicas.
const REDUNDANCY_WAIT_MAX: Duration = Duration::from_secs(300);
/// The longest wait for the first rebalance. With some settings, a region never gets slots.
const REBALANCE_WAIT_MAX: Duration = Duration::from_secs(15);

/// Runs until Ctrl-C or SIGTERM.
///
/// # Errors
/// If the directory or the ports are unavailable, or a daemon does not become ready. Daemons that were started are stopped.
pub(crate) async fn dev(args: &DevArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut signals = DevSignals::new()?;
    let root = args.data_dir.clone().map_or_else(|| state_dir().map(|dir| dir.join("dev")), Ok)?;
    let mut directory = DevDirectory::take(&root, args.fresh)?;
    let count = region_count(args.regions, &directory)?;
    let regions = delays::regions(count);
    let ports = ports::choose(regions, args.port_base, &directory.state.peer_ports)?;
    save_peer_ports(&mut directory, &ports)?;
    settings::ensure_certificates(&directory, regions, wall_now())?;
    let one_way_ms = delays::one_way_ms(count, args.delay_scale);
    let demo_site = if args.origin.is_none() { Some(DemoSite::start().await?) } else { None };
    let site = args.origin.clone().or_else(|| demo_site.as_ref().map(DemoSite::url)).unwrap_or_default();
    let environment = DevEnvironment { one_way_ms: &one_way_ms, loss: args.loss / 100.0, site: &site };
    let specs = specs(args, &directory, regions, &ports, environment)?;

    let (stop, stopped) = watch::channel(false);
    let mut children = JoinSet::new();
    let mut ready_regions = Vec::new();
    for (spec, ports) in specs.iter().zip(&ports) {
        let running = RunningDaemon::start(spec.clone())?;
        ready_regions.push(ReadyRegion::new(spec, *ports, running.pid(), &directory));
        children.spawn(running.supervise(stopped.clone(), args.restart));
    }
    let outcome = tokio::select! { biased;
        () = signals.any() => Ok(()),
        early = children.join_next() => Err(early_exit_failure(early.and_then(Result::ok))),
        ready = all_ready(&specs, &ports) => match ready {
            Ok(()) => run_until_stopped(&mut children, &mut signals, &ready_regions, &one_way_ms, format).await,
            Err(failure) => Err(failure),
        },
    };
    // All daemons may have exited already.
    let _ = stop.send(true);
    while children.join_next().await.is_some() {}
    outcome
}

/// Prints the ready message, and waits for a signal or until all daemons have exited.
async fn run_until_stopped(
    children: &mut JoinSet<&'static str>,
    signals: &mut DevSignals,
    regions: &[ReadyRegion],
    one_way_ms: &delays::OneWayMs,
    format: OutputFormat,
) -> Result<(), CommandFailure> {
    match format {
        OutputFormat::Json => output::line(&ready_message::json_line(regions, one_way_ms))?,
        OutputFormat::Text => output::line(&ready_message::text(regions, one_way_ms))?,
    }
    let all_exited = async { while children.join_next().await.is_some() {} };
    tokio::select! { biased;
        () = signals.any() => {
            print_notice(&format!("stopping {} daemons", regions.len()));
            Ok(())
        }
        () = all_exited => Err(CommandFailure::failed("no daemon is left", "all of them exited")),
    }
}

/// The number of regions to run. It is never less than the existing cluster has: the omitted regions would be dead members, and some strong
/// keys would lose their quorum.
fn region_count(requested: Option<usize>, directory: &DevDirectory) -> Result<usize, CommandFailure> {
    let previous = directory.state.peer_ports.len();
    match requested {
        Some(requested) if requested < previous => {
            let detail = format!("with only {requested} of them, some strong keys would lose their quorum and become unavailable");
            Err(CommandFailure::failed(format!("the cluster in {} has {previous} regions", display_path(directory.root())), detail)
                .advise("Omit --regions to start all of them, or pass --fresh to start with empty data."))
        }
        Some(requested) => Ok(requested),
        None if previous > REGIONS => {
            print_notice(&format!("{previous} regions, as before; --fresh starts with {REGIONS} and empty data"));
            Ok(previous)
        }
        None => Ok(REGIONS),
    }
}

fn early_exit_failure(region: Option<&'static str>) -> CommandFailure {
    let detail = format!("the daemon of {} exited before all were ready; its log is above", region.unwrap_or("a region"));
    CommandFailure::failed("`dev` could not start", detail).advise("If the existing data is the cause, --fresh starts with empty data.")
}

fn save_peer_ports(directory: &mut DevDirectory, ports: &[RegionPorts]) -> Result<(), CommandFailure> {
    for (index, ports) in ports.iter().enumerate() {
        match directory.state.peer_ports.get_mut(index) {
            Some(port) => *port = ports.peer,
            None => directory.state.peer_ports.push(ports.peer),
        }
    }
    directory.save()
}

fn specs(
    args: &DevArgs,
    directory: &DevDirectory,
    regions: &[&'static str],
    ports: &[RegionPorts],
    environment: DevEnvironment<'_>,
) -> Result<Vec<LaunchSpec>, CommandFailure> {
    let program =
        std::env::current_exe().map_err(|error| CommandFailure::failed("cannot find the path of this executable", error.to_string()))?;
    let mut specs = Vec::new();
    for (index, &region) in regions.iter().enumerate() {
        let (dir, config) = (directory.region(region), directory.region(region).join("node.toml"));
        let text = settings::node_file(regions, ports, index, environment)
            .map_err(|error| CommandFailure::failed("cannot write a node file", error.to_string()))?;
        fs::create_dir_all(&dir).and_then(|()| fs::write(&config, text)).map_err(|error| CommandFailure::file("write", &config, &error))?;
        let log = dir.join("daemon.log");
        specs.push(LaunchSpec { region, program: program.clone(), config, settings: args.settings.clone(), log });
    }
    Ok(specs)
}

/// Waits until every daemon is ready, sees all others alive and has its slots. Before the first rebalance, the first region is the only
/// replica of every key, and stopping it would take them all down.
async fn all_ready(specs: &[LaunchSpec], ports: &[RegionPorts]) -> Result<(), CommandFailure> {
    let begin = Instant::now();
    let mut is_reported = false;
    let access = DaemonAccess { bearer: BearerSource::Nobody, ca_file: None, timeout: Duration::from_secs(2) };
    let connect = |own: &RegionPorts| DaemonClient::new(&format!("http://{}", loopback(own.admin)), &access, RetryPatience::NONE, 1);
    let clients = ports.iter().map(connect).collect::<Result<Vec<_>, _>>()?;
    for (spec, client) in specs.iter().zip(&clients) {
        while let Err(waits_for) = ready(client, specs.len()).await {
            let is_extended = begin.elapsed() > READY_MAX && may_wait_for_redundancy(client).await;
            let timeout = if is_extended { REDUNDANCY_WAIT_MAX } else { READY_MAX };
            if begin.elapsed() > timeout {
                return Err(never_ready(spec, &waits_for, timeout));
            }
            if begin.elapsed() > PROGRESS_AFTER && !is_reported {
                print_notice(&format!("still waiting for {}: {waits_for} (log: {})", spec.region, spec.log.display()));
                is_reported = true;
            }
            sleep(POLL).await;
        }
    }
    if tokio::time::timeout(REBALANCE_WAIT_MAX, wait_for_rebalance(&clients)).await.is_err() {
        print_notice("not every region has its slots yet; see `isochrone placement`");
    }
    Ok(())
}

/// Whether redundancy is the first readiness check that fails. A daemon that requires a token does not say, so it may be.
async fn may_wait_for_redundancy(client: &DaemonClient) -> bool {
    match client.json(&ApiRequest::new(Method::GET, "/v1/admin/status")).await {
        Ok(status) => {
            let mut checks = status["checks"].as_array().into_iter().flatten();
            checks.find(|check| check["ok"] == false).is_some_and(|check| check["name"] == "redundancy")
        }
        Err(failure) => failure.kind() == Some("unauthenticated"),
    }
}

async fn wait_for_rebalance(clients: &[DaemonClient]) {
    let holders = |class: &Value| class["slots_by_node"].as_object().map_or(0, serde_json::Map::len);
    let is_balanced = |placement: &Value| {
        let is_strong_replicated = clients.len() < REGIONS || holders(&placement["strong"]) >= REGIONS;
        holders(placement) >= clients.len() && is_strong_replicated && placement["slots_moving"] == 0
    };
    for client in clients {
        while match client.json(&ApiRequest::new(Method::GET, "/v1/admin/placement")).await {
            Ok(placement) => !is_balanced(&placement),
            Err(failure) => failure.kind() != Some("unauthenticated"),
        } {
            sleep(POLL).await;
        }
    }
}

/// Checks one daemon. The error says what it is still waiting for.
async fn ready(client: &DaemonClient, count: usize) -> Result<(), String> {
    client.fetch_body(&ApiRequest::new(Method::GET, "/readyz?verbose")).await.map_err(|failure| failure.detail)?;
    let members = match client.json(&ApiRequest::new(Method::GET, "/v1/admin/members")).await {
        // With `--set auth.mode=tokens`, only readiness can be checked.
        Err(failure) if failure.kind() == Some("unauthenticated") => return Ok(()),
        members => members.map_err(|failure| failure.to_string())?,
    };
    let members = members.as_array().or_else(|| members["members"].as_array()).map(Vec::as_slice).unwrap_or_default();
    let is_alive = |member: &&Value| member["me"] == true || member["liveness"] == "alive";
    match members.iter().filter(is_alive).count() {
        alive if alive >= count => Ok(()),
        alive => Err(format!("it sees {alive} of {count} members alive")),
    }
}

fn never_ready(spec: &LaunchSpec, waits_for: &str, timeout: Duration) -> CommandFailure {
    let log = tail(&spec.log).unwrap_or_default();
    let detail = format!("{} is still not ready after {} s: {waits_for}\n{log}", spec.region, timeout.as_secs());
    CommandFailure::failed("not all regions are ready", detail).advise(format!("Full log: {}", spec.log.display()))
}

/// The signals that stop `dev`.
struct DevSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl DevSignals {
    fn new() -> Result<Self, CommandFailure> {
        let listen = |kind| signal(kind).map_err(|error: io::Error| CommandFailure::failed("cannot listen for signals", error.to_string()));
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    async fn any(&mut self) {
        tokio::select! { biased;
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

/// A path as text, for display.
fn display_path(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_region_of_the_cluster_is_left_out() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut directory = DevDirectory::take(dir.path(), false).expect("taken");
        let count = |requested, directory: &DevDirectory| region_count(requested, directory).map_err(|failure| failure.to_string());
        assert_eq!((count(None, &directory), count(Some(5), &directory)), (Ok(3), Ok(5)));
        directory.state.peer_ports = vec![1, 2, 3];
        assert_eq!((count(None, &directory), count(Some(5), &directory)), (Ok(3), Ok(5)));
        directory.state.peer_ports = vec![1, 2, 3, 4, 5];
        assert_eq!((count(None, &directory), count(Some(5), &directory)), (Ok(5), Ok(5)));
        assert!(count(Some(3), &directory).expect_err("two would be dead").contains("--fresh"));
    }
}
