//! What the simulators' commands share: their seeds, threads and logs.

use std::ops::Range;
use std::str::FromStr;

/// Whether runs are deterministic. Tokio wakes the tasks that wait on one `watch` channel in random order. That order can be seeded only
/// with `--cfg tokio_unstable`, which `.cargo/config.toml` sets. Without it, a run takes any of the possible orders.
#[allow(unexpected_cfgs, reason = "tokio_unstable is tokio's own")]
pub const EXACT: bool = cfg!(tokio_unstable);

/// Seeds that are a multiple of this run twice, to check that the simulation is deterministic.
const RUN_TWICE_EVERY: u64 = 20;

/// Parses the value of a flag.
///
/// # Errors
/// A message for the user.
pub fn number<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("invalid or out-of-range number {text:?}"))
}

/// Parses the value of `--seed`.
///
/// # Errors
/// A message for the user.
pub fn one_seed(text: &str) -> Result<Range<u64>, String> {
    number(text).map(|seed: u64| seed..seed.saturating_add(1))
}

/// Parses the value of `--seeds`.
///
/// # Errors
/// A message for the user.
pub fn seed_range(text: &str) -> Result<Range<u64>, String> {
    let (first, end) = text.split_once("..").ok_or("--seeds needs two numbers with .. between them")?;
    let seeds = number(first)?..number(end)?;
    if seeds.is_empty() { Err(format!("the seed range {seeds:?} is empty")) } else { Ok(seeds) }
}

/// Whether this seed of a range runs a second time, and must produce the same trace.
#[must_use]
pub fn runs_twice(seeds: &Range<u64>, seed: u64) -> bool {
    EXACT && seeds.end - seeds.start > 1 && seed.is_multiple_of(RUN_TWICE_EVERY)
}

/// Logging is off unless `RUST_LOG` is set, because the injected faults cause constant warnings.
pub fn start_logging() {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "off".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).try_init().ok();
}

/// No thread-local state of an earlier run may change the next.
pub fn on_new_thread<T: Send>(run: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(8 << 20).spawn_scoped(scope, run);
        thread.expect("a thread").join().expect("the simulator does not panic")
    })
}
