//! A cluster of `isochrone serve` processes on loopback, without delays. It may have several daemons in a region, and it requires tokens.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;

use crate::admin::{self, ADMIN_TOKEN};
use crate::cluster::Region;
use crate::process::{Process, output};
use crate::setup::Setup;
use crate::{Failure, single};

/// The token of applications. It may read and write the built-in namespaces.
pub(crate) const CLIENT_TOKEN: &str = "benchmark-client-0123456789abcdef";
const SETTLE_MAX: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(200);

/// What to start.
pub(crate) struct FleetSpec<'a> {
    pub(crate) daemons: u32,
    pub(crate) regions: u32,
    /// Further tables of each node file.
    pub(crate) node_tables: &'a str,
    /// The cluster file, apart from its tokens.
    pub(crate) cluster_settings: &'a str,
}

/// The running daemons. They are killed on drop, because their data is discarded.
pub(crate) struct Fleet {
    pub(crate) daemons: Vec<Region>,
    pub(crate) processes: Vec<Process>,
}

impl Fleet {
    /// Returns once all daemons have their slots.
    pub(crate) fn start(setup: &Setup, dir: &Path, spec: &FleetSpec<'_>) -> Result<Self, Failure> {
        single::create_authority(setup, &dir.join("ca"))?;
        let mut fleet = Self { daemons: Vec::new(), processes: Vec::new() };
        let seed = fleet.add(setup, dir, spec, None)?;
        let first_token = fs::read_to_string(fleet.daemons[0].data.join("data/first-token"))?;
        admin::apply_with(fleet.daemons[0].admin, first_token.trim(), &cluster_file(setup, dir, spec.cluster_settings)?)?;
        for _ in 1..spec.daemons {
            fleet.add(setup, dir, spec, Some(seed))?;
        }
        until("all daemons have their slots", || {
            let placement = admin::get_json(fleet.daemons[0].admin, "/v1/admin/placement")?;
            let has_all = placement["slots_by_node"].as_object().is_some_and(|nodes| nodes.len() == fleet.daemons.len());
            Ok(has_all && placement["slots_moving"] == 0)
        })?;
        Ok(fleet)
    }

    /// Starts a daemon, which joins through `seed` if there is one. Returns its peer address.
    fn add(&mut self, setup: &Setup, dir: &Path, spec: &FleetSpec<'_>, seed: Option<SocketAddr>) -> Result<SocketAddr, Failure> {
        let region = format!("region-{}", self.daemons.len() % spec.regions as usize);
        let own = dir.join(self.daemons.len().to_string());
        let [http, admin, proxy, redis, peer] = std::array::from_fn(|_| free_address());
        single::issue_certificate(setup, &dir.join("ca"), &region, &own)?;
        let join = seed.map(|seed| format!("join = [\"{seed}\"]\n")).unwrap_or_default();
        let node_file = format!(
            "[node]\ncluster = \"bench\"\nregion = \"{region}\"\ndata_dir = \"data\"\n[http]\nlisten = \"{http}\"\n[admin]\nlisten = \"{admin}\"\n\
             [proxy]\nlisten = \"{proxy}\"\n[redis]\nlisten = \"{redis}\"\n[auth]\nmode = \"tokens\"\n\
             [peer]\nlisten = \"{peer}\"\nca = \"ca.crt\"\ncert = \"node.crt\"\nkey = \"node.key\"\n{join}{}",
            spec.node_tables
        );
        fs::write(own.join("node.toml"), node_file)?;
        let mut process = single::serve(&setup.binary, &own.join("node.toml"), &own.join("log"))?;
        let daemon = Region { name: region, http, admin, proxy: Some(proxy), redis: Some(redis), pid: process.pid(), data: own };
        let ready =
            until("a daemon is ready", || if process.has_ended() { Err("a daemon has exited".into()) } else { Ok(daemon.is_ready()) });
        ready.map_err(|error| format!("{error}:\n{}", process.log_tail_text()))?;
        self.daemons.push(daemon);
        self.processes.push(process);
        Ok(peer)
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for process in &mut self.processes {
            process.kill();
        }
    }
}

fn cluster_file(setup: &Setup, dir: &Path, settings: &str) -> Result<String, Failure> {
    let client_rights =
        ["cache", "data", "strong"].map(|ns| format!("{{ namespace = \"{ns}\", allow = [\"read\", \"write\"] }}")).join(", ");
    let mut text = format!("{settings}\n");
    for (name, token, rights) in
        [("admin", ADMIN_TOKEN, "{ namespace = \"*\", allow = [\"admin\"] }"), ("client", CLIENT_TOKEN, &client_rights)]
    {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "echo \"$1\" | \"$0\" config hash-token"]).arg(&setup.binary).arg(token);
        let hash = output(&mut command, &dir.join("hash-token.log"), SETTLE_MAX)?;
        text += &format!("[[token]]\nname = \"{name}\"\nsha256 = \"{}\"\nrights = [{rights}]\n", hash.trim());
    }
    Ok(text)
}

/// Returns how long it took. Unlike the tests' `until`, it does not panic at its timeout, which would abort a whole report.
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> Result<bool, Failure>) -> Result<Duration, Failure> {
    let began = Instant::now();
    while !holds()? {
        if began.elapsed() > SETTLE_MAX {
            return Err(format!("timed out waiting until {what}").into());
        }
        sleep(POLL);
    }
    Ok(began.elapsed())
}
