//! A large cluster in virtual time: `cargo bench -p benches --bench thousand -- --help`.
//!
//! Each simulated daemon runs the real mesh, with QUIC, TLS and membership, and the real proxy's purge replication. It has no store, no
//! council and no keys, and the member list is fixed. `bench idle` checks whole daemons at a smaller size.
//!
//! Every path loses 2 % of its packets, and one daemon in fifty stalls again and again. The cluster first idles, which gives its background
//! traffic. Then daemons restart in turn and crash, regions are partitioned, and purges are sent.
//!
//! `cargo test` runs a short form, which fails if a result is out of bounds. Virtual time makes that independent of the machine's speed.

mod daemon;
mod network;
mod report;
mod scenario;

use std::process::ExitCode;

use clap::Parser;
use tokio::runtime::{Builder, Runtime};

/// The daemon's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates the membership and purge layers of a large cluster.
#[derive(Debug, Clone, Copy, Parser)]
struct SimulationArgs {
    /// The number of daemons.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(6..=10_000))]
    daemons: u16,
    /// The number of regions.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(3..=100))]
    regions: u16,
    /// How long faults are injected, in virtual time.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Connect every daemon to every other.
    #[arg(long)]
    full_mesh: bool,
    /// The seed of all randomness.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

/// With six regions, all twelve voters are gateways, as in a large cluster.
const SHORT: SimulationArgs = SimulationArgs { daemons: 30, regions: 6, minutes: 1, full_mesh: false, seed: 1, bench: false };

/// A runtime in virtual time. Tasks wake in the order that the seed gives, if `.cargo/config.toml` has enabled that.
#[allow(unexpected_cfgs, unused_variables, reason = "tokio_unstable is tokio's own")]
fn runtime(seed: u64) -> Runtime {
    let mut builder = Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.enable_all().start_paused(true).build().expect("a runtime")
}

fn main() -> ExitCode {
    // `cargo test` passes on its filters and flags, which select nothing here.
    let args = match std::env::args().skip(1).collect::<Vec<_>>() {
        words if words.iter().any(|word| word == "--bench") => SimulationArgs::parse(),
        words if words.is_empty() => SHORT,
        _ => return ExitCode::SUCCESS,
    };
    let runtime = runtime(args.seed);
    let are_met = report::print(&args, &runtime.block_on(scenario::run(args)));
    // Dropping the runtime would close every connection in turn.
    std::process::exit(i32::from(!are_met && !args.bench))
}
