//! Daemons whose binary and node file change between starts.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use super::client::look;
use crate::process::{Authority, Daemon, Spec, free_address, until};

/// The region of node 1, 2, 3 and 4.
pub(super) const REGIONS: [&str; 4] = ["us-east", "eu-west", "ap-northeast", "sa-east"];

/// The smallest write-ahead logs, and timeouts long enough for unoptimised binaries.
pub(super) const SETTINGS: &str = r#"
[store]
disk_bytes = "2GiB"
evictable_bytes = "1GiB"
[strong]
deadline = "15s"
[transactions]
deadline = "30s"
[council]
election_timeout = "3s"
"#;

/// Creates a daemon's directory without starting it.
#[must_use]
pub fn prepare(authority: &Authority, node: usize, seed: Option<SocketAddr>, more: &str) -> Daemon {
    prepare_with(authority, node, seed, &format!("{SETTINGS}{more}"))
}

/// The same, with a cache that is soon full.
pub(super) fn prepare_with_small_cache(authority: &Authority, node: usize, seed: Option<SocketAddr>, more: &str) -> Daemon {
    prepare_with(authority, node, seed, &(SETTINGS.replace("1GiB", super::caches::BUDGET) + more))
}

fn prepare_with(authority: &Authority, node: usize, seed: Option<SocketAddr>, settings: &str) -> Daemon {
    let spec = Spec { join: seed.into_iter().collect(), ..Spec::new(REGIONS[node - 1], node as u128) };
    Daemon::prepare(authority, &spec.with(settings), free_address())
}

/// Starts a daemon with that binary, and waits until it is ready.
pub fn run(daemon: &mut Daemon, binary: &Path) {
    daemon.binary = Some(binary.to_owned());
    daemon.start_again();
    daemon.wait_ready();
}

/// Changes a daemon's node file for its next start.
pub fn edit_settings(daemon: &Daemon, edit: impl FnOnce(String) -> String) {
    let path = daemon.dir.path().join("node.toml");
    fs::write(&path, edit(fs::read_to_string(&path).expect("a node file"))).expect("written");
}

/// Waits until all daemons hold slots and none is moving. Unoptimised binaries are slow, so it fails only if progress stops.
pub(super) fn settle(daemons: &[Daemon]) {
    for daemon in daemons {
        let placement = || look(daemon.admin, "/v1/admin/placement");
        let mut last = placement();
        while last["slots_moving"] != 0 || last["slots_by_node"].as_object().is_none_or(|holders| holders.len() != daemons.len()) {
            until("slots move", || {
                std::thread::sleep(std::time::Duration::from_millis(500));
                std::mem::replace(&mut last, placement()) != last
            });
        }
    }
}
