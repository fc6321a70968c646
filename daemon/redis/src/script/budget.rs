//! What the running script may still spend, and why it was stopped.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use crate::failure::Failure;
use crate::limits::Limits;

/// How often the limits are checked. A library call counts as one instruction however long it takes, so this must stay small.
pub(super) const STEPS_PER_CHECK: u32 = 100;

pub(super) struct Budget {
    clock: Box<dyn Fn() -> Duration>,
    limits: RefCell<Limits>,
    started: Cell<Duration>,
    steps: Cell<u64>,
    next_check: Cell<u64>,
    stop_reason: RefCell<Option<Failure>>,
}

impl Budget {
    pub(super) fn new(clock: Box<dyn Fn() -> Duration>) -> Self {
        Self {
            started: Cell::new(clock()),
            clock,
            limits: RefCell::default(),
            steps: Cell::default(),
            next_check: Cell::default(),
            stop_reason: RefCell::default(),
        }
    }

    pub(super) fn start(&self, limits: &Limits) {
        self.limits.replace(limits.clone());
        self.started.set((self.clock)());
        self.steps.set(0);
        self.next_check.set(0);
        self.stop_reason.take();
    }

    pub(super) fn spend(&self, steps: u64) -> mlua::Result<()> {
        let steps = self.steps.get() + steps;
        self.steps.set(steps);
        if steps < self.next_check.get() {
            return Ok(());
        }
        self.next_check.set(steps + u64::from(STEPS_PER_CHECK));
        let limits = self.limits.borrow();
        if steps > limits.script_instructions {
            Err(self.exceeded(&format!("{} instructions", limits.script_instructions)))
        } else if (self.clock)().saturating_sub(self.started.get()) > limits.script_time {
            Err(self.exceeded(&format!("{} ms", limits.script_time.as_millis())))
        } else {
            Ok(())
        }
    }

    /// Checks the size of something that is built for the script outside the interpreter's memory.
    pub(super) fn check_bytes(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.limits.borrow().script_memory_bytes { Err(self.out_of_memory()) } else { Ok(()) }
    }

    pub(super) fn out_of_memory(&self) -> mlua::Error {
        self.exceeded(&format!("{} bytes of memory", self.limits.borrow().script_memory_bytes))
    }

    fn exceeded(&self, limit: &str) -> mlua::Error {
        self.stop(Failure::OverBudget(format!("ERR the script exceeded the limit of {limit}, and none of its writes were applied")))
    }

    /// Returns the error that unwinds the script. The sandbox's `pcall` passes it on.
    pub(super) fn stop(&self, reason: Failure) -> mlua::Error {
        self.stop_reason.borrow_mut().get_or_insert(reason);
        mlua::Error::runtime("the script was stopped")
    }

    pub(super) fn stop_reason(&self) -> Option<Failure> {
        self.stop_reason.borrow().clone()
    }
}
