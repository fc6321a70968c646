//! The longest time that a Redis client gets no value while a server with many keys restarts. The daemon hands over to its next process.
//! Redis is stopped, and started from its append-only file.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;

use super::client::{Client, Database};
use super::report::{Report, Target};
use super::{SteadyArgs, TURNOVERS, noise};
use crate::Failure;
use crate::resp::{Redis, Sync};
use crate::servers::sample::{alternate, medians};
use crate::setup::Setup;
use crate::single::DaemonSpec;

const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) fn measure(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let pauses = medians(pauses(setup, args)?);
    report.add(format!("pause in a restart with {} keys, in s", args.keys), pauses, Target::AtMost(1.0));
    Ok(())
}

fn fill(address: SocketAddr, keys: u64) -> Result<(), Failure> {
    let mut client = Client::open(address, Database::Cache)?;
    let value = noise(100);
    for _ in 0..TURNOVERS {
        client.run_all((0..keys).map(|number| redis::Cmd::set(format!("key:{number:010}"), &value)))?;
    }
    client.query(redis::cmd("SET").arg("probe").arg(1))
}

/// The daemon's pauses and Redis', in seconds.
pub(super) fn pauses(setup: &Setup, args: &SteadyArgs) -> Result<[Vec<f64>; 2], Failure> {
    let scratch = setup.scratch()?;
    let dir = scratch.path();
    let address = free_address();
    let spec = DaemonSpec::with(setup, dir, &format!("\n[redis]\nlisten = \"{address}\"\n"))?;
    let mut daemon = spec.take_over()?.daemon;
    fill(address, args.keys)?;
    let mut redis = Redis::start(dir, Sync::EverySecond)?;
    fill(redis.address, args.keys)?;
    alternate(args.rounds, |side, _| match side {
        0 => longest_pause(address, || {
            let next = spec.take_over()?.daemon;
            let has_ended = daemon.ended_within(RESTART_TIMEOUT);
            daemon = next;
            if has_ended { Ok(()) } else { Err("the old process has not exited".into()) }
        }),
        _ => {
            let began = Instant::now();
            redis.process.stop();
            // It returns once the keys are loaded.
            redis = Redis::start(dir, Sync::EverySecond)?;
            Ok(began.elapsed().as_secs_f64())
        }
    })
}

/// Reads a key again and again while `restart` runs, and until the first read after it.
fn longest_pause(address: SocketAddr, restart: impl FnOnce() -> Result<(), Failure> + Send) -> Result<f64, Failure> {
    let read = || Client::open(address, Database::Cache)?.query::<u64>(redis::cmd("GET").arg("probe"));
    thread::scope(|scope| {
        let restarting = scope.spawn(restart);
        let mut longest = Duration::ZERO;
        let mut last_read = Instant::now();
        loop {
            let is_over = restarting.is_finished();
            match read() {
                Ok(_) => {
                    longest = longest.max(last_read.elapsed());
                    last_read = Instant::now();
                    if is_over {
                        break;
                    }
                }
                Err(error) if last_read.elapsed() > RESTART_TIMEOUT => return Err(error),
                Err(_) => {}
            }
            thread::sleep(POLL_INTERVAL);
        }
        restarting.join().map_err(|_| "the restart panicked")??;
        Ok(longest.as_secs_f64())
    })
}
