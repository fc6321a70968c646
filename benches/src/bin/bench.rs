//! End-to-end benchmarks of the daemon. The crate documentation says what each one measures.
//!
//! `cargo build --release && cargo run --release -p benches --bin bench -- all`

use std::path::PathBuf;
use std::process::ExitCode;

use benches::setup::Setup;
use benches::{
    Failure, bare, contend, copies, diverge, durable, forget, gap, heal, import, kill, locks, memory, million, mix, moving, overload, pace,
    process, proxy, read, ready, replicate, servers, sessions, strong, transfers, visible, wan, watch,
};
use clap::{Parser, Subcommand};

/// Measures the built daemon, and prints Markdown tables of the results next to their targets. The exit code is 0 even if targets are
/// missed.
#[derive(Debug, Parser)]
struct Arguments {
    /// The binary to measure [default: the isochrone next to this program; build it with `cargo build --release`].
    #[arg(long, global = true)]
    binary: Option<PathBuf>,
    /// Where to create temporary directories. Use a real disk, not tmpfs, because syncs are part of the measurement.
    #[arg(long, global = true, default_value = ".")]
    dir: PathBuf,
    /// The benchmark to run.
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Clone, Subcommand)]
enum Benchmark {
    /// Startup time of a three-region `dev` cluster.
    Ready(ready::ReadyArgs),
    /// Import of a real file tree into one region, verified from another, then interrupted and resumed.
    Import(import::ImportArgs),
    /// Replication latency to the other regions, beyond the one-way delay.
    Visible(visible::VisibleArgs),
    /// Local reads of 1 KiB: latency at a fixed rate, and maximum throughput.
    Read(read::ReadArgs),
    /// Availability and catch-up time when one of three daemons is killed during writes and restarted.
    Kill(kill::KillArgs),
    /// The effect of a backup on latency and memory, and restore speed.
    Backup(benches::backup::BackupBenchArgs),
    /// One daemon with a million keys: load time, memory, disk and startup time.
    Million(million::MillionArgs),
    /// Convergence time and traffic after a network partition heals.
    Heal(heal::HealArgs),
    /// Anti-entropy traffic when a few of many keys differ.
    Diverge(diverge::DivergeArgs),
    /// How quickly a read copy is invalidated after a write in another region.
    Copies(copies::CopiesArgs),
    /// First reads and majority reads on nine regions, compared with a plain ring and the best three regions.
    Placement(benches::placement::PlacementArgs),
    /// The database reads of a stampede with and without fill tokens, and the cost of reading a tagged value.
    CacheAside(benches::cache_aside::CacheAsideArgs),
    /// The cost of a session token, in bytes and in latency.
    Sessions(sessions::SessionsArgs),
    /// Bytes per key in memory and on disk, compared with Redis.
    Memory(memory::MemoryArgs),
    /// Durable write throughput of one daemon, compared with Redis.
    Durable(durable::DurableArgs),
    /// The Redis listener under `redis-benchmark`, and its memory per key, compared with Redis.
    Redis(benches::redis::RedisArgs),
    /// Full caches after three turnovers: write rate, hit ratio, disk traffic and idle cost, compared with Redis and memcached.
    Steady(benches::steady::SteadyArgs),
    /// Latency of strong operations with real inter-region delays.
    Wan(wan::WanArgs),
    /// Latency of locks and transactions with real inter-region delays, and recovery after a coordinator is killed.
    Locks(locks::LocksArgs),
    /// Strong read and write throughput of three daemons, compared with etcd.
    Strong(strong::StrongArgs),
    /// How long strong writes pause when a daemon or a region fails.
    Gap(gap::GapArgs),
    /// Ten clients contending for one strong key.
    Contend(contend::ContendArgs),
    /// Transactions on a few shared accounts from all regions, compared with etcd.
    Transfers(transfers::TransfersArgs),
    /// The rate at which large values reach distant regions.
    Replicate(replicate::ReplicateArgs),
    /// Latency of strong operations while their slots move to other replicas.
    Move(moving::MoveArgs),
    /// Garbage collection of deleted strong keys.
    Forget(forget::ForgetArgs),
    /// The caching proxy, compared with nginx and Varnish.
    Proxy(proxy::ProxyArgs),
    /// The proxies of three regions as one cache: purge latency and origin load.
    Purge(proxy::regions::RegionsArgs),
    /// A comparison with nginx, Varnish, Redis and memcached, each at what it does best.
    Servers(servers::ServersArgs),
    /// Memory per idle watch, and event latency with ten thousand idle watches.
    Watch(watch::WatchArgs),
    /// Memory per idle connection, and read latency while the daemon is overloaded with writes.
    Overload(overload::OverloadArgs),
    /// Peak memory of one daemon under a mixed load, compared with its configured limits.
    Mix(mix::MixArgs),
    /// CPU time of the daemon and the CLI for changing one of 10,000 sites.
    Apply(benches::apply::ApplyArgs),
    /// Background traffic, connections and CPU time of thirty idle daemons.
    Idle(benches::idle::IdleArgs),
    /// Send a fixed response to every request. This is the baseline server of `servers` and `durable`.
    #[command(hide = true)]
    Bare {
        /// Where to listen.
        address: std::net::SocketAddr,
        /// Acknowledge a write only after it is synced to this file.
        #[arg(long)]
        log: Option<std::path::PathBuf>,
    },
    /// Measure the manual's figures, and rewrite its tables and plots. Run it in the repository's root. Exits with 1 after a failure.
    Report(benches::report::ReportArgs),
    /// Run all benchmarks in sequence, with their defaults.
    All {
        /// A smoke test with small, short runs. The results mean little.
        #[arg(long)]
        short: bool,
    },
}

/// The command lines of `all --short`. A full run uses each benchmark's defaults instead, except for those in [`LONG`].
const SHORT: [&[&str]; 35] = [
    &["ready", "--runs", "1"],
    &["read", "--seconds", "2", "--unpaced-seconds", "1"],
    &["visible", "--writes", "20"],
    &["visible", "--rate", "300", "--seconds", "3"],
    &["import", "--files", "500"],
    &["kill", "--seconds", "12", "--rate", "50"],
    &["heal", "--keys", "2000", "--both", "100", "--seconds", "12"],
    &["diverge", "--keys", "5000", "--divergent", "100", "--hint-seconds", "5", "--after-seconds", "5"],
    &["copies", "--writes", "30"],
    &["placement", "--keys", "30", "--only-even"],
    &["cache-aside", "--clients", "30", "--rounds", "1", "--seconds", "1"],
    &["sessions", "--writes", "10", "--rounds", "5"],
    &["durable", "--rounds", "1", "--seconds", "2"],
    &["memory", "--keys", "5000"],
    &["redis", "--rounds", "1", "--requests", "5000", "--keys", "5000"],
    &["steady", "--only", "rate,hit-ratio", "--rounds", "1", "--budget-mib", "16"],
    &["wan", "--count", "20"],
    &["locks", "--count", "10", "--kills", "2"],
    &["gap", "--seconds", "3"],
    &["contend", "--seconds", "5"],
    &["transfers", "--seconds", "3"],
    &["replicate", "--values", "200"],
    &["move", "--keys", "1000", "--rate", "100", "--seconds", "3"],
    &["forget", "--keys", "1000", "--away", "100"],
    &["strong", "--rounds", "1", "--seconds", "2"],
    &["servers", "--only", "hit,http2,put", "--rounds", "1", "--seconds", "1", "--warm-up", "0", "--keys", "2000"],
    &["proxy", "--only", "hit,miss,crowd", "--rounds", "1", "--seconds", "1", "--crowd", "100"],
    &["purge", "--seconds", "1", "--rate", "100", "--requests", "1000"],
    &["watch", "--idle", "200", "--writes", "100"],
    &["overload", "--idle", "100", "--writers", "100", "--seconds", "2"],
    &["backup", "--keys", "5000", "--seconds", "1"],
    &["mix", "--seconds", "1"],
    &["apply", "--sites", "1100", "--changes", "2"],
    &["idle", "--daemons", "6", "--pause", "1", "--seconds", "2"],
    &["million", "--keys", "20000"],
];

/// Command lines for a full run that need more than the benchmark's name, by index in [`SHORT`].
const LONG: [(usize, &[&str]); 1] = [(3, &["visible", "--search"])];

/// All benchmarks, with their defaults or with the options for a short run.
fn all(is_short: bool) -> Result<Vec<Benchmark>, clap::Error> {
    let long = |index| LONG.iter().find(|(at, _)| *at == index).map(|(_, words)| *words);
    let words = |(index, line): (usize, &&'static [&'static str])| if is_short { *line } else { long(index).unwrap_or(&line[..1]) };
    let parse = |words: &[&'static str]| Arguments::try_parse_from([&["bench"], words].concat()).map(|arguments| arguments.benchmark);
    SHORT.iter().enumerate().map(words).map(parse).collect()
}

fn measure(setup: &Setup, benchmark: &Benchmark) -> Result<(), Failure> {
    match benchmark {
        Benchmark::Ready(args) => ready::run(setup, *args),
        Benchmark::Import(args) => import::run(setup, args),
        Benchmark::Visible(args) => visible::run(setup, *args),
        Benchmark::Read(args) => read::run(setup, args),
        Benchmark::Kill(args) => kill::run(setup, args),
        Benchmark::Backup(args) => benches::backup::run(setup, args),
        Benchmark::Million(args) => million::run(setup, *args),
        Benchmark::Placement(args) => benches::placement::run(setup, *args),
        Benchmark::CacheAside(args) => benches::cache_aside::run(setup, *args),
        Benchmark::Heal(args) => heal::run(setup, args),
        Benchmark::Diverge(args) => diverge::run(setup, args),
        Benchmark::Copies(args) => copies::run(setup, *args),
        Benchmark::Sessions(args) => sessions::run(setup, *args),
        Benchmark::Memory(args) => memory::run(setup, *args),
        Benchmark::Durable(args) => durable::run(setup, args),
        Benchmark::Redis(args) => benches::redis::run(setup, args),
        Benchmark::Steady(args) => benches::steady::run(setup, args),
        Benchmark::Wan(args) => wan::run(setup, *args),
        Benchmark::Bare { address, log } => bare::serve(*address, log.as_deref()),
        Benchmark::Locks(args) => locks::run(setup, *args),
        Benchmark::Gap(args) => gap::run(setup, args),
        Benchmark::Contend(args) => contend::run(setup, *args),
        Benchmark::Transfers(args) => transfers::run(setup, *args),
        Benchmark::Replicate(args) => replicate::run(setup, *args),
        Benchmark::Move(args) => moving::run(setup, args),
        Benchmark::Forget(args) => forget::run(setup, *args),
        Benchmark::Strong(args) => strong::run(setup, args),
        Benchmark::Proxy(args) => proxy::run(setup, args),
        Benchmark::Purge(args) => proxy::regions::run(setup, *args),
        Benchmark::Servers(args) => servers::run(setup, args),
        Benchmark::Watch(args) => watch::run(setup, *args),
        Benchmark::Overload(args) => overload::run(setup, *args),
        Benchmark::Apply(args) => benches::apply::run(setup, *args),
        Benchmark::Idle(args) => benches::idle::run(setup, *args),
        Benchmark::Mix(args) => mix::run(setup, *args),
        Benchmark::Report(args) => benches::report::run(setup, args),
        Benchmark::All { short } => {
            all(*short)?.iter().for_each(|benchmark| run_and_report(setup, benchmark));
            Ok(())
        }
    }
}

/// Runs a benchmark. A failure is printed instead of returned, so that the remaining benchmarks still run.
fn run_and_report(setup: &Setup, benchmark: &Benchmark) {
    if let Err(failure) = measure(setup, benchmark) {
        println!("Not measured: {failure}\n\n({benchmark:?})\n");
    }
}

fn run(arguments: Arguments) -> Result<(), Failure> {
    if matches!(&arguments.benchmark, Benchmark::Report(args) if args.render) {
        return benches::report::render();
    }
    pace::reduce_timer_slack();
    process::install_cleanup()?;
    let setup = Setup::new(arguments.binary, arguments.dir)?;
    println!("{}\n", setup.machine());
    measure(&setup, &arguments.benchmark)
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let is_report = matches!(arguments.benchmark, Benchmark::Report(_));
    match run(arguments) {
        Ok(()) => {}
        Err(failure) if is_report => {
            eprintln!("The report failed: {failure}");
            return ExitCode::FAILURE;
        }
        Err(failure) => println!("Not measured: {failure}"),
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn all_is_every_benchmark_short_or_long() {
        let every = |is_short| all(is_short).expect("its own lines parse");
        assert_eq!((every(true).len(), every(false).len()), (SHORT.len(), SHORT.len()));
        let commands = Arguments::command();
        let shown = commands.get_subcommands().filter(|command| !command.is_hide_set());
        let names: Vec<&str> = shown.map(clap::Command::get_name).filter(|name| !["all", "report"].contains(name)).collect();
        assert!(names.iter().all(|name| SHORT.iter().any(|line| line[0] == *name)), "{names:?}");
        let long = every(false);
        assert!(matches!(long.last(), Some(Benchmark::Million(args)) if args.keys == 1_000_000));
        assert!(matches!(long[3], Benchmark::Visible(args) if args.search));
    }

    #[test]
    fn the_binary_flag_is_accepted_before_and_after_the_subcommand() {
        let parse = |line: &str| Arguments::try_parse_from(line.split(' ')).expect("parses").binary;
        assert_eq!(parse("bench --binary x ready"), parse("bench ready --binary x"));
    }
}
