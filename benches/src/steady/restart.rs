//! The longest time that a Redis client gets no value while a server with many keys restarts. The daemon hands over to its next process.
//! Valkey is stopped, and started from its append-only file, which it has just rewritten.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;

use super::{SteadyArgs, TURNOVERS};
use crate::Failure;
use crate::fleet::until;
use crate::redis_client::{Client, Database};
use crate::redis_load::noise;
use crate::servers::sample::alternate;
use crate::setup::Setup;
use crate::single::DaemonSpec;
use crate::valkey::{self, Sync};

const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

fn fill(address: SocketAddr, keys: u64) -> Result<(), Failure> {
    let mut client = Client::open(address, Database::Cache)?;
    let value = noise(100);
    for _ in 0..TURNOVERS {
        client.run_all((0..keys).map(|number| redis::Cmd::set(format!("key:{number:010}"), &value)))?;
    }
    client.query(redis::cmd("SET").arg("probe").arg(1))
}

fn rewrite_log(address: SocketAddr) -> Result<(), Failure> {
    let mut client = Client::open(address, Database::Cache)?;
    let await_rewrite = |client: &mut Client| until("the log is rewritten", || Ok(client.info("aof_rewrite_in_progress")? == 0));
    await_rewrite(&mut client)?;
    client.query::<()>(&redis::cmd("BGREWRITEAOF"))?;
    await_rewrite(&mut client).map(drop)
}

/// The daemon's pauses and Valkey's, in seconds.
pub(super) fn pauses(setup: &Setup, args: &SteadyArgs) -> Result<[Vec<f64>; 2], Failure> {
    let scratch = setup.scratch()?;
    let dir = scratch.path();
    let address = free_address();
    let spec = DaemonSpec::with(setup, dir, &format!("\n[redis]\nlisten = \"{address}\"\n"))?;
    let mut daemon = spec.take_over()?.daemon;
    fill(address, args.keys)?;
    let mut peer = valkey::start(dir, Sync::EverySecond, &[])?;
    fill(peer.address, args.keys)?;
    rewrite_log(peer.address)?;
    alternate(args.rounds, |side, _| match side {
        0 => longest_pause(address, || {
            let next = spec.take_over()?.daemon;
            let has_ended = daemon.ended_within(RESTART_TIMEOUT);
            daemon = next;
            if has_ended { Ok(()) } else { Err("the old process has not exited".into()) }
        }),
        _ => {
            let began = Instant::now();
            peer.process.stop();
            // It returns once the keys are loaded.
            peer = valkey::start(dir, Sync::EverySecond, &[])?;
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
