//! The commands that put load on the user's own cluster: `bench` and `verify`.
//!
//! Both reach keys only through [`scratch::ScratchKeys`], which names none outside a prefix that is drawn for the run.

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
use super::output::tell;
use super::units;

/// A client waits so long after a request that failed.
const PAUSE: Duration = Duration::from_millis(100);
const RUN_MAX: Duration = Duration::from_secs(30 * 86_400);

fn run_time(text: &str) -> Result<Duration, String> {
    // Settings write minutes as `min`.
    let time = units::duration(&text.replace("min", "m"))?;
    if time.is_zero() || time > RUN_MAX { Err("a time from 1ms to 30d is wanted".to_owned()) } else { Ok(time) }
}

/// Whether the run is to end early. The first signal ends it in good order, the second at once.
#[derive(Clone, Default)]
struct EarlyEnd(Arc<AtomicBool>);

impl EarlyEnd {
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
                if !shared.is_asked() {
                    tell("ending; a second interrupt leaves the test keys to expire");
                }
                shared.ask();
            }
            std::process::exit(ExitReason::Partly as i32);
        });
        Ok(end)
    }

    fn ask(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_asked(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    fn goes_on_until(&self, end: Instant) -> bool {
        !self.is_asked() && Instant::now() < end
    }
}
