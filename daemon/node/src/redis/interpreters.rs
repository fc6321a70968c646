//! The Lua interpreters. One cannot move between threads, so each thread has its own.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use isochrone_command::Refusal;
use isochrone_council::run_long;
use isochrone_redis::{Interpreter, ScriptCache};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::time::Instant;

/// In a simulation, several nodes share a thread.
const INTERPRETERS_MAX: usize = 8;

thread_local! {
    /// The interpreter for each node's cache, newest first.
    static INTERPRETERS: RefCell<Vec<(Arc<ScriptCache>, Rc<Interpreter>)>> = const { RefCell::new(Vec::new()) };
}

/// This thread's interpreter for the scripts in `cache`.
pub(super) fn interpreter_for(cache: &Arc<ScriptCache>) -> Result<Rc<Interpreter>, Refusal> {
    INTERPRETERS.with_borrow_mut(|held| {
        if let Some((_, interpreter)) = held.iter().find(|(held, _)| Arc::ptr_eq(held, cache)) {
            return Ok(Rc::clone(interpreter));
        }
        let interpreter = Interpreter::new(Arc::clone(cache), thread_time_clock());
        let interpreter = Rc::new(interpreter.map_err(|error| Refusal::Internal { detail: error.to_string().into() })?);
        held.insert(0, (Arc::clone(cache), Rc::clone(&interpreter)));
        held.truncate(INTERPRETERS_MAX);
        Ok(interpreter)
    })
}

/// The thread's processor time. Reading it is a system call, so that is done at most once a millisecond. A simulation's time stands still
/// while a script runs, and so does this.
fn thread_time_clock() -> impl Fn() -> Duration {
    let last: Cell<Option<(Instant, Duration)>> = Cell::new(None);
    move || {
        let now = Instant::now();
        if let Some((read_at, time)) = last.get()
            && now - read_at < Duration::from_millis(1)
        {
            return time;
        }
        let time = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        last.set(Some((now, time)));
        time
    }
}

/// Runs work that may take up to a script's time limit. On the mesh's runtime, other tasks move to another thread in the meantime, so
/// that heartbeats continue.
pub(super) fn run_possibly_long<T>(mesh_runtime: &Handle, may_take_long: bool, work: impl FnOnce() -> T) -> T {
    if may_take_long && Handle::current().id() == mesh_runtime.id() { run_long(work) } else { work() }
}
