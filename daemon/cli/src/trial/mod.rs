//! The commands that put load on the user's own cluster: `bench` and `verify`.
//!
//! Both access keys only through [`scratch::ScratchKeys`], which confines them to a random prefix for each run.

mod bench;
mod scratch;
mod targets;
mod verify;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

pub(crate) use bench::{BenchArgs, bench};
pub(crate) use verify::{VerifyArgs, verify};

use super::failure::{CommandFailure, ExitReason};
use super::output::print_notice;
use super::units;

/// How long a client waits after a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RUN_MAX: Duration = Duration::from_secs(30 * 86_400);

fn run_time(text: &str) -> Result<Duration, String> {
    let time = units::duration(text)?;
    if time.is_zero() || time > RUN_MAX { Err("expected a duration from 1ms to 30d".to_owned()) } else { Ok(time) }
}

/// A flag that stops the run early. The first signal stops it gracefully, and the second exits immediately.
#[derive(Clone, Default)]
struct StopFlag(Arc<AtomicBool>);

impl StopFlag {
    fn on_signal() -> Result<Self, CommandFailure> {
        let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let end = Self::default();
        let shared = end.clone();
        tokio::spawn(async move {
            for _ in 0..2 {
                tokio::select! {
                    biased;
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                if !shared.is_set() {
                    print_notice("stopping; a second interrupt exits immediately and leaves the test keys to expire");
                }
                shared.set();
            }
            std::process::exit(ExitReason::Partly as i32);
        });
        Ok(end)
    }

    fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    fn should_continue_until(&self, end: Instant) -> bool {
        !self.is_set() && Instant::now() < end
    }
}
