//! The command-line interface. `args` defines all commands for clap, and each command is implemented in its own module.
//!
//! ```text
//! argv -> args -> serve ............ the daemon itself, in this process
//!              -> restart .......... the supervisor of a running daemon
//!              -> proxy ............ a daemon in front of one site, with no configuration file
//!              -> init join ........ write a new machine's files, then start its service
//!              -> dev .............. one child process per region
//!              -> get put del incr lock watch, import export  the client API of a daemon (--url)
//!              -> apply status members repair placement why tail purge  its admin API (--admin-url)
//!              -> config certs completions man .. files only
//!              -> council recover .. the files of a stopped daemon
//! result -> stdout (text, or JSON with -o json);  failure -> stderr, and an exit code
//! ```

mod acme;
mod address;
mod args;
mod audit;
mod backup;
mod bearer;
mod certs;
mod client;
mod client_env;
mod cluster;
mod config;
mod content_type;
mod dev;
mod doctor;
mod failure;
mod generate;
mod handshake;
mod help;
mod keys;
mod leave;
mod lock;
mod named_files;
mod node_id_prefix;
mod output;
mod placement;
mod recover;
#[cfg(test)]
mod reference;
mod renewal;
mod repair;
mod replication;
mod serve;
mod setup;
mod sites;
mod strong;
mod supervisor;
mod text_file;
mod transfer;
mod trial;
mod units;
mod upgrade;
mod watch;

use std::future::Future;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::FromArgMatches;
use isochrone_ident::WallMicros;

use args::{CliCommand, CommandLine, OutputFormat};
use failure::CommandFailure;

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    let mut command = client_env::apply(help::command());
    let cli = CommandLine::from_arg_matches(&command.get_matches_mut()).unwrap_or_else(|error| error.format(&mut command).exit());
    let format = cli.output;
    match run(cli.command, format) {
        Ok(code) => code,
        Err(failure) => {
            failure.report(format);
            failure.exit_code()
        }
    }
}

fn run(command: CliCommand, format: OutputFormat) -> Result<ExitCode, CommandFailure> {
    let done = match command {
        CliCommand::Lock(args) => return wait(lock::lock(&args, format)),
        CliCommand::Launcher { gate, command } => {
            lock::launcher_main(&gate, &command).map_err(|error| CommandFailure::failed("the command was not started", error.to_string()))
        }
        CliCommand::Watchdog => {
            lock::watchdog_main();
            Ok(())
        }
        CliCommand::Serve(args) if args.supervise && !supervisor::is_child() => return supervisor::run(args.linger),
        CliCommand::Serve(args) if args.supervise => serve::serve(args).inspect_err(supervisor::report_failure),
        CliCommand::Serve(args) => serve::serve(args),
        CliCommand::Restart(args) => supervisor::restart(&args, format),
        CliCommand::Init(args) => wait(setup::init(&args, format)),
        CliCommand::Join(args) => wait(setup::join(&args, format)),
        CliCommand::JoinToken(command) => wait(setup::join_token(&command, format)),
        CliCommand::MachineToken(command) => wait(setup::machine_token(&command, format)),
        CliCommand::Proxy(args) => sites::proxy(&args, format),
        CliCommand::Why(args) => wait(sites::why(&args, format)),
        CliCommand::Tail(args) => wait(sites::tail(&args, format)),
        CliCommand::Warm(args) => wait(sites::warm(&args, format)),
        CliCommand::Purge(args) => wait(sites::purge(&args, format)),
        CliCommand::Sign(args) => sites::sign(&args, format),
        CliCommand::Acme(command) => wait(acme::acme(&command, format)),
        CliCommand::Audit(args) => wait(audit::audit(&args, format)),
        CliCommand::Config(args) => config::config(&args, format),
        CliCommand::Certs(args) => certs::certs(&args, format),
        CliCommand::Completions { shell } => generate::completions(shell),
        CliCommand::Man { dir } => generate::man(&dir, format),
        CliCommand::Dev(args) => wait(dev::dev(&args, format)),
        CliCommand::Apply(args) => wait(cluster::apply(&args, format)),
        CliCommand::Status(args) => wait(cluster::status(&args, format)),
        CliCommand::Doctor(args) => wait(doctor::doctor(&args, format)),
        CliCommand::Bench(args) => wait(trial::bench(&args, format)),
        CliCommand::Verify(args) => wait(trial::verify(&args, format)),
        CliCommand::Backup(args) => wait(backup::backup(&args, format)),
        CliCommand::Restore(args) => wait(backup::restore(&args, format)),
        CliCommand::Repair(args) => wait(repair::repair(&args, format)),
        CliCommand::Members(args) => wait(cluster::members(&args, format)),
        CliCommand::Leave(args) => wait(leave::leave(&args, format)),
        CliCommand::Replace(args) => wait(leave::replace(&args, format)),
        CliCommand::Council(args::CouncilCommand::Recover(args)) => recover::recover(&args, format),
        CliCommand::Upgrade(command) => wait(upgrade::upgrade(&command, format)),
        CliCommand::Placement(args) => wait(placement::placement(&args, format)),
        CliCommand::Get(args) => wait(keys::get(&args, format)),
        CliCommand::Put(args) => wait(keys::put(&args, format)),
        CliCommand::Del(args) => wait(keys::del(&args, format)),
        CliCommand::Incr(args) => wait(keys::incr(&args, format)),
        CliCommand::Watch(args) => wait(watch::watch(&args, format)),
        CliCommand::Sync(args) => wait(transfer::sync(&args, format)),
        CliCommand::Import(args) => wait(transfer::import(&args, format)),
        CliCommand::Export(args) => wait(transfer::export(&args, format)),
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Runs an async command on its own runtime, then shuts the runtime down without waiting for remaining tasks.
fn wait<T>(command: impl Future<Output = Result<T, CommandFailure>>) -> Result<T, CommandFailure> {
    isochrone_crypto::install_provider();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| CommandFailure::failed("cannot start the async runtime", error.to_string()))?;
    let result = runtime.block_on(command);
    runtime.shutdown_background();
    result
}

/// The directory for persistent CLI state: `$XDG_STATE_HOME/isochrone`, else `~/.local/state/isochrone`.
fn state_dir() -> Result<PathBuf, CommandFailure> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_STATE_HOME").or_else(|| absolute("HOME").map(|home| home.join(".local/state")));
    base.map(|base| base.join("isochrone")).ok_or_else(|| {
        CommandFailure::failed("cannot determine the state directory", "neither XDG_STATE_HOME nor HOME is set")
            .advise("Set one of them, or pass the path with a flag (see --help).")
    })
}

/// The system clock. Commands never run under simulated time.
fn wall_now() -> WallMicros {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallMicros(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}
