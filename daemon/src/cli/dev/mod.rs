//! `isochrone dev`: one daemon process a region on this machine, with the delays of real regions applied beneath QUIC.
//!
//! ```text
//! directory  taken, marked, locked; certificates and node ids kept over restarts
//! ports      chosen, or who is in the way
//! site       the one that is named, or a demonstration of our own, which all regions stand before
//! children   started; ready when each says so and sees all others; told when one dies; stopped together
//! ```

mod child;
mod delays;
mod directory;
mod ports;
mod settings;
mod site;
mod tour;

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
use super::output::{self, tell};
use super::{state_dir, wall_now};
use child::{DaemonRecipe, RunningDaemon, tail};
use directory::DevDirectory;
use ports::{RegionPorts, loopback};
use settings::DevSurroundings;
use site::DemoSite;
use tour::ReadyRegion;

/// Regions of a new cluster, unless said otherwise.
const REGIONS: usize = 3;
/// How often a daemon is asked whether it is ready.
const POLL: Duration = Duration::from_millis(50);
/// After so long it is told what is being waited for.
const PATIENCE: Duration = Duration::from_secs(10);
/// After so long it is given up.
const READY_MAX: Duration = Duration::from_secs(60);

/// Runs until Ctrl-C or SIGTERM.
///
/// # Errors
/// When directory or ports are not to be had, or a daemon does not become ready. What was started is stopped.
pub(crate) async fn dev(args: &DevArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut signals = DevSignals::new()?;
    let root = args.data_dir.clone().map_or_else(|| state_dir().map(|dir| dir.join("dev")), Ok)?;
    let mut directory = DevDirectory::take(&root, args.fresh)?;
    let count = region_count(args.regions, &directory)?;
    let regions = delays::regions(count);
    let ports = ports::choose(regions, args.port_base, &directory.memory.peer_ports)?;
    remember_peers(&mut directory, &ports)?;
    settings::ensure_certificates(&directory, regions, wall_now())?;
    let one_way_ms = delays::one_way_ms(count, args.delay_scale);
    let demonstration = if args.origin.is_none() { Some(DemoSite::start().await?) } else { None };
    let site = args.origin.clone().or_else(|| demonstration.as_ref().map(DemoSite::url)).unwrap_or_default();
    let around = DevSurroundings { one_way_ms: &one_way_ms, loss: args.loss / 100.0, site: &site };
    let recipes = recipes(args, &directory, regions, &ports, around)?;

    let (stop, stopped) = watch::channel(false);
    let mut children = JoinSet::new();
    let mut shown = Vec::new();
    for (recipe, ports) in recipes.iter().zip(&ports) {
        let running = RunningDaemon::start(recipe.clone())?;
        shown.push(ReadyRegion::new(recipe, *ports, running.pid(), &directory));
        children.spawn(running.mind(stopped.clone(), args.restart));
    }
    let outcome = tokio::select! { biased;
        () = signals.any() => Ok(()),
        early = children.join_next() => Err(ended_early(early.and_then(Result::ok))),
        ready = all_ready(&recipes, &ports) => match ready {
            Ok(()) => attend(&mut children, &mut signals, &shown, &one_way_ms, format).await,
            Err(failure) => Err(failure),
        },
    };
    // Everybody may be gone already.
    let _ = stop.send(true);
    while children.join_next().await.is_some() {}
    outcome
}

/// Says that all is ready, and stays until a signal comes or nobody is left.
async fn attend(
    children: &mut JoinSet<&'static str>,
    signals: &mut DevSignals,
    regions: &[ReadyRegion],
    one_way_ms: &delays::OneWayMs,
    format: OutputFormat,
) -> Result<(), CommandFailure> {
    match format {
        OutputFormat::Json => output::line(&tour::json_line(regions, one_way_ms))?,
        OutputFormat::Text => output::line(&tour::text(regions, one_way_ms))?,
    }
    let everybody = async { while children.join_next().await.is_some() {} };
    tokio::select! { biased;
        () = signals.any() => {
            tell(&format!("stopping {} daemons", regions.len()));
            Ok(())
        }
        () = everybody => Err(CommandFailure::failed("no daemon is left", "all of them ended")),
    }
}

/// How many regions run: never fewer than the cluster in the directory has, where those left out would be dead members, and a part of the strong keys
/// without a majority.
fn region_count(asked: Option<usize>, directory: &DevDirectory) -> Result<usize, CommandFailure> {
    let held = directory.memory.peer_ports.len();
    match asked {
        Some(asked) if asked < held => {
            let detail =
                format!("with {asked} of them, strong keys that have their majority in the others could be neither read nor written");
            Err(CommandFailure::failed(format!("the cluster in {} has {held} regions", shown(directory.root())), detail)
                .advise("Leave --regions out to start all of them, or begin with empty data: --fresh."))
        }
        Some(asked) => Ok(asked),
        None if held > REGIONS => {
            tell(&format!("{held} regions, as before; --fresh begins with {REGIONS} and empty data"));
            Ok(held)
        }
        None => Ok(REGIONS),
    }
}

fn ended_early(region: Option<&'static str>) -> CommandFailure {
    let detail = format!("the daemon of {} ended before all were ready; its log is above", region.unwrap_or("a region"));
    CommandFailure::failed("`dev` could not start", detail).advise("--fresh starts with empty data, should what is there be the reason.")
}

fn remember_peers(directory: &mut DevDirectory, ports: &[RegionPorts]) -> Result<(), CommandFailure> {
    for (index, ports) in ports.iter().enumerate() {
        match directory.memory.peer_ports.get_mut(index) {
            Some(port) => *port = ports.peer,
            None => directory.memory.peer_ports.push(ports.peer),
        }
    }
    directory.remember()
}

fn recipes(
    args: &DevArgs,
    directory: &DevDirectory,
    regions: &[&'static str],
    ports: &[RegionPorts],
    around: DevSurroundings<'_>,
) -> Result<Vec<DaemonRecipe>, CommandFailure> {
    let program =
        std::env::current_exe().map_err(|error| CommandFailure::failed("cannot find this program's own file", error.to_string()))?;
    let mut recipes = Vec::new();
    for (index, &region) in regions.iter().enumerate() {
        let (dir, config) = (directory.region(region), directory.region(region).join("node.toml"));
        let text = settings::node_file(regions, ports, index, around)
            .map_err(|error| CommandFailure::failed("cannot write a node file", error.to_string()))?;
        fs::create_dir_all(&dir).and_then(|()| fs::write(&config, text)).map_err(|error| CommandFailure::file("write", &config, &error))?;
        let log = dir.join("daemon.log");
        recipes.push(DaemonRecipe { region, program: program.clone(), config, settings: args.settings.clone(), log });
    }
    Ok(recipes)
}

/// Waits until every daemon says that it is ready and sees all others alive.
async fn all_ready(recipes: &[DaemonRecipe], ports: &[RegionPorts]) -> Result<(), CommandFailure> {
    let begin = Instant::now();
    let mut is_told = false;
    let access = DaemonAccess { bearer: BearerSource::Nobody, ca_file: None, timeout: Duration::from_secs(2) };
    for (recipe, own) in recipes.iter().zip(ports) {
        let client = DaemonClient::new(&format!("http://{}", loopback(own.admin)), &access, RetryPatience::NONE, 1)?;
        while let Err(waits_for) = ready(&client, recipes.len()).await {
            if begin.elapsed() > READY_MAX {
                return Err(never_ready(recipe, &waits_for));
            }
            if begin.elapsed() > PATIENCE && !is_told {
                tell(&format!("still waiting for {}: {waits_for} (log: {})", recipe.region, recipe.log.display()));
                is_told = true;
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}

/// `Err` has what is being waited for.
async fn ready(client: &DaemonClient, count: usize) -> Result<(), String> {
    client.document(&ApiRequest::new(Method::GET, "/readyz?verbose")).await.map_err(|failure| failure.detail)?;
    let members = match client.json(&ApiRequest::new(Method::GET, "/v1/admin/members")).await {
        // With `--set auth.mode=tokens`, readiness is all that can be asked.
        Err(failure) if failure.kind() == Some("unauthenticated") => return Ok(()),
        members => members.map_err(|failure| failure.to_string())?,
    };
    let members = members.as_array().or_else(|| members["members"].as_array()).map(Vec::as_slice).unwrap_or_default();
    let is_there = |member: &&Value| member["me"] == true || member["liveness"] == "alive";
    match members.iter().filter(is_there).count() {
        alive if alive >= count => Ok(()),
        alive => Err(format!("it sees {alive} of {count} members alive")),
    }
}

fn never_ready(recipe: &DaemonRecipe, waits_for: &str) -> CommandFailure {
    let log = tail(&recipe.log).unwrap_or_default();
    let detail = format!("{} is not after {} s: {waits_for}\n{log}", recipe.region, READY_MAX.as_secs());
    CommandFailure::failed("not all regions are ready", detail).advise(format!("The whole log: {}", recipe.log.display()))
}

/// The signals that end `dev`.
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

/// A path as text; paths of this directory are made of region names and are always shown whole.
fn shown(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_region_of_the_cluster_is_left_out() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut directory = DevDirectory::take(dir.path(), false).expect("taken");
        let count = |asked, directory: &DevDirectory| region_count(asked, directory).map_err(|failure| failure.to_string());
        assert_eq!((count(None, &directory), count(Some(5), &directory)), (Ok(3), Ok(5)));
        directory.memory.peer_ports = vec![1, 2, 3];
        assert_eq!((count(None, &directory), count(Some(5), &directory)), (Ok(3), Ok(5)));
        directory.memory.peer_ports = vec![1, 2, 3, 4, 5];
        assert_eq!((count(None, &directory), count(Some(5), &directory)), (Ok(5), Ok(5)));
        assert!(count(Some(3), &directory).expect_err("two would be dead").contains("--fresh"));
    }
}
