//! The daemon's binary for tests. `cargo test -p tests` does not build it, because it belongs to another package.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::time::SystemTime;

/// What the daemon is built from, relative to the workspace.
const SOURCES: [&str; 5] = ["Cargo.toml", "Cargo.lock", "config", "daemon", "gossip"];

/// The path of the daemon binary next to the running test or simulator. Builds it if it is missing or outdated.
#[must_use]
pub fn binary() -> PathBuf {
    static BUILT: Once = Once::new();
    let test = std::env::current_exe().expect("a test has a path");
    // A simulator is in the profile's directory. Tests and examples are further below it.
    let dir = test.ancestors().find(|dir| dir.join(".cargo-lock").exists()).expect("the executable is in a target directory");
    let binary = dir.join("isochrone");
    BUILT.call_once(|| {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        if SOURCES.iter().any(|source| last_change(&root.join(source)) > last_change(&binary)) {
            build(&root, dir);
        }
    });
    binary
}

/// When a file, or the newest file in a directory, was modified. `None` if there is none.
fn last_change(path: &Path) -> Option<SystemTime> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.filter_map(|entry| last_change(&entry.ok()?.path())).max(),
        Err(_) => path.metadata().ok()?.modified().ok(),
    }
}

/// Builds it with the features of the workspace's tests, so that nothing is compiled twice.
fn build(root: &Path, dir: &Path) {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root).args(["test", "--workspace", "--locked", "--test", "daemon", "--no-run"]);
    if let Some(profile) = dir.file_name().filter(|name| *name != "debug") {
        cargo.arg("--profile").arg(profile);
    }
    // Cargo has set these for this test. Build scripts would take them for a change.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            cargo.env_remove(name);
        }
    }
    assert!(cargo.status().is_ok_and(|status| status.success()), "the daemon's binary could not be built");
}
