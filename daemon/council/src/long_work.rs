//! Keeps long work from silencing a daemon. The council shares its runtime with the mesh, which may have only one thread.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs work that computes for long or waits for the disk, while the runtime's other tasks continue on another thread. On a
/// single-threaded runtime they wait, which keeps the simulator deterministic.
pub fn run_long<T>(work: impl FnOnce() -> T) -> T {
    if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
