//! End-to-end benchmarks of the daemon. The crate documentation says what each one measures.
//!
//! `cargo build --release -p isochrone -p benches && target/release/bench --help`

use std::path::PathBuf;
use std::process::ExitCode;

use benches::setup::Setup;
use benches::{Failure, bare, pace, process, proxy, strong, transfers, visible, wan};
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
    /// Replication latency to the other regions, beyond the one-way delay.
    Visible(visible::VisibleArgs),
    /// First reads and majority reads on nine regions, compared with a plain ring and the best three regions.
    Placement(benches::placement::PlacementArgs),
    /// The database reads of a stampede with and without fill tokens, and the cost of reading a tagged value.
    CacheAside(benches::cache_aside::CacheAsideArgs),
    /// Strong reads of rarely written keys on nine regions, with and without read leases, compared with etcd.
    ReadLeases(benches::read_leases::ReadLeasesArgs),
    /// Latency of strong operations with real inter-region delays.
    Wan(wan::WanArgs),
    /// Strong read and write throughput of three daemons, compared with etcd.
    Strong(strong::StrongArgs),
    /// Transactions on a few shared accounts from all regions, compared with etcd.
    Transfers(transfers::TransfersArgs),
    /// The caching proxy, compared with nginx and Varnish.
    Proxy(proxy::ProxyArgs),
    /// The proxies of three regions as one cache: purge latency and origin load.
    Purge(proxy::regions::RegionsArgs),
    /// Background traffic, connections and CPU time of thirty idle daemons.
    Idle(benches::idle::IdleArgs),
    /// Send a fixed response to every request. This is the baseline server of the comparisons.
    #[command(hide = true)]
    Bare {
        /// Where to listen.
        address: std::net::SocketAddr,
    },
    /// Measure the manual's figures, and rewrite its tables and plots. Run it in the repository's root. Exits with 1 after a failure.
    Report(benches::report::ReportArgs),
    #[command(flatten)]
    Sampled(benches::report::SampledBenchmark),
}

fn measure(setup: &Setup, benchmark: &Benchmark) -> Result<(), Failure> {
    match benchmark {
        Benchmark::Visible(args) => visible::run(setup, *args),
        Benchmark::Placement(args) => benches::placement::run(setup, *args),
        Benchmark::CacheAside(args) => benches::cache_aside::run(setup, *args),
        Benchmark::ReadLeases(args) => benches::read_leases::run(setup, *args),
        Benchmark::Wan(args) => wan::run(setup, *args),
        Benchmark::Bare { address } => bare::serve(*address),
        Benchmark::Transfers(args) => transfers::run(setup, *args),
        Benchmark::Strong(args) => strong::run(setup, args),
        Benchmark::Proxy(args) => proxy::run(setup, args),
        Benchmark::Purge(args) => proxy::regions::run(setup, *args),
        Benchmark::Idle(args) => benches::idle::run(setup, *args),
        Benchmark::Report(args) => benches::report::run(setup, args),
        Benchmark::Sampled(benchmark) => benchmark.run(setup),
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
    fn the_binary_flag_is_accepted_before_and_after_the_subcommand() {
        let parse = |line: &str| Arguments::try_parse_from(line.split(' ')).expect("parses").binary;
        assert_eq!(parse("bench --binary x wan"), parse("bench wan --binary x"));
    }
}
