//! `isochrone serve`: settings, then the node, which stays until it is told to end.

use std::fs::Permissions;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use isochrone_config::NodeSettings;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};

use super::args::ServeArgs;
use super::config::{environment, invalid, is_there};
use super::failure::{CommandFailure, ExitReason};
use super::output::tell;
use crate::node::StartsOver;

/// How long the daemon may take to drain once its stdin is closed, before it ends all the same.
const DRAIN_MAX: Duration = Duration::from_secs(60);

/// Runs the daemon.
///
/// # Errors
/// When the settings cannot be used, or the daemon cannot start or has to stop.
pub(crate) fn serve(args: ServeArgs) -> Result<(), CommandFailure> {
    prepare_process();
    let mut flags = args.settings;
    if !args.join.is_empty() {
        flags.push(("peer.join".to_owned(), args.join.join(",")));
    }
    if args.found {
        flags.push(("peer.found".to_owned(), "true".to_owned()));
    }
    let config = args.config;
    is_there(&config)?;
    let load = move || NodeSettings::load(Some(&config), environment(), &flags);
    let loaded = load().map_err(|problems| invalid(&problems))?;
    close_to_strangers(&loaded.settings.node.data_dir);
    if args.exit_with_stdin {
        std::thread::spawn(end_with_stdin);
    }
    crate::process::run(loaded, Box::new(load)).map_err(|error| match error.downcast_ref::<StartsOver>() {
        Some(starts_over) => CommandFailure::new(ExitReason::StartsOver, "the daemon ends so as to start over", starts_over.to_string()),
        None => error.into(),
    })
}

/// Waits for the end of stdin, then does what the operator would: sends SIGTERM.
/// A pipe that closes is the one thing that surely happens when the parent dies, however it dies.
fn end_with_stdin() {
    let mut ignored = [0; 64];
    while std::io::stdin().read(&mut ignored).is_ok_and(|count| count > 0) {}
    if rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM).is_ok() {
        std::thread::sleep(DRAIN_MAX);
    }
    std::process::exit(1);
}

/// What the process itself is to be like, before it does anything.
pub(super) fn prepare_process() {
    keep_pages_small();
    raise_open_files();
    // What is stored is for the daemon's user and group.
    umask(Mode::RWXO | Mode::WGRP);
}

/// Every client takes a descriptor. The soft limit is often 1,024, for programs that cannot count further.
fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
    {
        tell(&format!("open files stay limited to {:?}: {error}", limit.current));
    }
}

/// Stores that earlier releases made could be read by every user of the machine.
fn close_to_strangers(data_dir: &Path) {
    let files = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
    for file in files.filter(|file| file.path().extension().is_some_and(|end| end == "redb")) {
        let Ok(about) = file.metadata() else { continue };
        let mode = about.permissions().mode();
        // Where it cannot be changed, it is somebody else's, who has decided.
        if mode & 0o007 != 0 && std::fs::set_permissions(file.path(), Permissions::from_mode(mode & !0o007)).is_ok() {
            tell(&format!("{} could be read by everybody, and no longer can", file.path().display()));
        }
    }
}

/// The allocator asks for huge pages, with which a daemon at rest takes twice the memory and serves nothing faster. Where the kernel refuses, that is all there is to it.
fn keep_pages_small() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "huge pages stay allowed");
    }
}
