//! `isochrone serve`: loads the settings and runs the daemon until it is stopped.

use std::ffi::c_long;
use std::fs::Permissions;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use isochrone_node::StartsOver;
use isochrone_server::process::memory_limit::memory_limit_bytes;
use isochrone_server::process::{RunOptions, load_settings};
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};

use super::args::ServeArgs;
use super::config::{ensure_exists, environment, invalid};
use super::failure::{CommandFailure, ExitReason};
use super::output::print_notice;
use super::supervisor;

/// How long the daemon may drain after its stdin closes, before it exits regardless.
const DRAIN_MAX: Duration = Duration::from_secs(60);

/// Runs the daemon.
///
/// # Errors
/// If the settings are invalid, or the daemon cannot start or hits a fatal error.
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
    ensure_exists(&config)?;
    let load = move || load_settings(Some(&config), environment(), &flags);
    let loaded = load().map_err(|problems| invalid(&problems))?;
    restrict_store_permissions(&loaded.settings.node.data_dir);
    if args.exit_with_stdin {
        std::thread::spawn(exit_when_stdin_closes);
    } else if args.supervise {
        std::thread::spawn(supervisor::follow);
    }
    let mut options = RunOptions { linger: (args.take_over || args.supervise).then_some(args.linger), ..RunOptions::default() };
    if args.supervise {
        options.on_serving = Some(Box::new(supervisor::report_serving));
    }
    isochrone_server::process::run(loaded, Box::new(load), options).map_err(|error| match error.downcast_ref::<StartsOver>() {
        Some(starts_over) => CommandFailure::new(
            ExitReason::StartsOver,
            "the daemon must be restarted to start over with an empty store",
            starts_over.to_string(),
        ),
        None => error.into(),
    })
}

/// Waits for EOF on stdin, then sends SIGTERM to this process. The pipe closes however the parent dies, which makes this reliable.
fn exit_when_stdin_closes() {
    let mut ignored = [0; 64];
    while std::io::stdin().read(&mut ignored).is_ok_and(|count| count > 0) {}
    if rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM).is_ok() {
        std::thread::sleep(DRAIN_MAX);
    }
    std::process::exit(1);
}

/// Sets process-wide options. Call it before anything else.
pub(super) fn prepare_process() {
    return_freed_memory_promptly();
    raise_open_files();
    // Only the daemon's user and group may read stored data.
    umask(Mode::RWXO | Mode::WGRP);
}

/// By default the allocator keeps freed memory for a second, which is up to 100 MiB under load. That is too much under a small limit.
fn return_freed_memory_promptly() {
    const SMALL_BYTES: u64 = 2 << 30;
    const PURGE_DELAY_MILLIS: c_long = 10;
    // The allocator would multiply the delay by four.
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_mult, 1);
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() && memory_limit_bytes() <= SMALL_BYTES {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, PURGE_DELAY_MILLIS);
    }
}

/// Raises the soft limit on open files, often 1,024, to the hard limit. Every client connection takes a descriptor.
fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
    {
        print_notice(&format!("cannot raise the limit on open files from {:?}: {error}", limit.current));
    }
}

/// Removes world access from store files, which earlier releases created world-readable.
fn restrict_store_permissions(data_dir: &Path) {
    let files = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
    for file in files.filter(|file| file.path().extension().is_some_and(|end| end == "redb")) {
        let Ok(metadata) = file.metadata() else { continue };
        let mode = metadata.permissions().mode();
        // If this fails, another user owns the file, and its mode is their choice.
        if mode & 0o007 != 0 && std::fs::set_permissions(file.path(), Permissions::from_mode(mode & !0o007)).is_ok() {
            print_notice(&format!("{} was world-readable; its permissions are now restricted", file.path().display()));
        }
    }
}
