//! What the running script may still spend, and why it was stopped.
//!
//! Nothing is spent while a script is suspended.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::failure::Failure;
use crate::limits::Limits;

/// How often the limits are checked. A library call counts as one instruction however long it takes, so this must stay small.
pub(super) const STEPS_PER_CHECK: u32 = 100;
/// What each command adds to [`Limits::script_time`].
const TIME_PER_COMMAND: Duration = Duration::from_micros(10);

pub(super) type Clock = Rc<dyn Fn() -> Duration>;

thread_local! {
    /// The clock of the interpreter that has last run a script on this thread. A script may continue on another thread, but a clock cannot.
    static CLOCK: RefCell<Option<Clock>> = const { RefCell::new(None) };
}

fn now() -> Duration {
    CLOCK.with_borrow(|clock| clock.as_ref().map_or(Duration::ZERO, |clock| clock()))
}

#[derive(Default)]
pub(super) struct Budget {
    steps: AtomicU64,
    next_check: AtomicU64,
    state: Mutex<BudgetState>,
}

#[derive(Default)]
struct BudgetState {
    limits: Limits,
    /// The time that was left at `resumed_at`, plus what commands have added since.
    time_left: Duration,
    resumed_at: Duration,
    stop_reason: Option<Failure>,
}

impl Budget {
    fn state(&self) -> MutexGuard<'_, BudgetState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn start(&self, limits: &Limits) {
        *self.state() = BudgetState { limits: limits.clone(), time_left: limits.script_time, ..BudgetState::default() };
        self.steps.store(0, Ordering::Relaxed);
        self.next_check.store(0, Ordering::Relaxed);
    }

    /// Call it whenever the script is about to run.
    pub(super) fn resume(&self, clock: &Clock) {
        CLOCK.set(Some(Rc::clone(clock)));
        let mut state = self.state();
        state.resumed_at = clock();
        state.stop_reason = None;
    }

    pub(super) fn suspend(&self) {
        let mut state = self.state();
        state.time_left = state.time_left.saturating_sub(now().saturating_sub(state.resumed_at));
    }

    /// A command can take long, so the clock is read after each.
    pub(super) fn spend_command(&self) -> mlua::Result<()> {
        self.state().time_left += TIME_PER_COMMAND;
        self.spend(STEPS_PER_CHECK.into())
    }

    pub(super) fn spend(&self, steps: u64) -> mlua::Result<()> {
        let steps = self.steps.load(Ordering::Relaxed) + steps;
        self.steps.store(steps, Ordering::Relaxed);
        if steps < self.next_check.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.next_check.store(steps + u64::from(STEPS_PER_CHECK), Ordering::Relaxed);
        let state = self.state();
        let limit = if steps > state.limits.script_instructions {
            format!("{} instructions", state.limits.script_instructions)
        } else if now().saturating_sub(state.resumed_at) > state.time_left {
            format!("{} ms of processor time", state.limits.script_time.as_millis())
        } else {
            return Ok(());
        };
        drop(state);
        Err(self.exceeded(&limit))
    }

    /// Checks the size of something that is built for the script outside the interpreter's memory.
    pub(super) fn check_bytes(&self, bytes: usize) -> mlua::Result<()> {
        let bytes_max = self.state().limits.script_memory_bytes;
        if bytes > bytes_max { Err(self.out_of_memory()) } else { Ok(()) }
    }

    pub(super) fn out_of_memory(&self) -> mlua::Error {
        let bytes_max = self.state().limits.script_memory_bytes;
        self.exceeded(&format!("{bytes_max} bytes of memory"))
    }

    fn exceeded(&self, limit: &str) -> mlua::Error {
        self.stop(Failure::Fatal(format!("LIMIT the script exceeded the limit of {limit}, and none of its writes were applied")))
    }

    /// Returns the error that unwinds the script. The sandbox's `pcall` passes it on.
    pub(super) fn stop(&self, reason: Failure) -> mlua::Error {
        self.state().stop_reason.get_or_insert(reason);
        mlua::Error::runtime("the script was stopped")
    }

    pub(super) fn stop_reason(&self) -> Option<Failure> {
        self.state().stop_reason.clone()
    }
}
