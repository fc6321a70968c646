//! Balances connections across a listener's threads.
//!
//! Each thread has its own socket on the same port, and the kernel picks one by hash. With 64 connections and two threads, one often gets
//! 40 while the other has spare time. A thread with clearly more connections than another therefore hands new ones over.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of connections of each thread, including those that are being handed over to it.
#[derive(Clone)]
pub(crate) struct ThreadLoads(Arc<[AtomicUsize]>);

/// Counts a connection towards a thread's load until it is dropped.
pub(crate) struct ThreadAssignment {
    loads: ThreadLoads,
    pub(crate) thread: usize,
}

impl ThreadLoads {
    /// Creates the counters for `threads` threads, and at least one.
    pub(crate) fn new(threads: usize) -> Self {
        Self((0..threads.max(1)).map(|_| AtomicUsize::new(0)).collect())
    }

    /// Assigns a connection that thread `own` accepted. It stays there, unless `own` has over an eighth more than the least loaded thread.
    pub(crate) fn assign(&self, own: usize) -> ThreadAssignment {
        let open = |thread: usize| self.0[thread].load(Ordering::Relaxed);
        let fewest = (0..self.0.len()).min_by_key(|thread| open(*thread)).unwrap_or(own);
        let thread = if open(own) > open(fewest) + open(fewest) / 8 { fewest } else { own };
        self.assign_to(thread)
    }

    /// Assigns a connection to `thread`.
    pub(crate) fn assign_to(&self, thread: usize) -> ThreadAssignment {
        self.0[thread].fetch_add(1, Ordering::Relaxed);
        ThreadAssignment { loads: self.clone(), thread }
    }
}

impl Drop for ThreadAssignment {
    fn drop(&mut self) {
        self.loads.0[self.thread].fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(loads: &[ThreadAssignment], thread: usize) -> usize {
        loads.iter().filter(|assignment| assignment.thread == thread).count()
    }

    #[test]
    fn connections_accepted_by_one_thread_are_balanced() {
        let loads = ThreadLoads::new(3);
        let taken: Vec<ThreadAssignment> = (0..96).map(|_| loads.assign(1)).collect();
        assert!((0..3).all(|thread| (28..=36).contains(&at(&taken, thread))), "{:?}", [0, 1, 2].map(|thread| at(&taken, thread)));
    }

    #[test]
    fn a_thread_keeps_its_connections_while_the_imbalance_is_small() {
        let loads = ThreadLoads::new(2);
        let _taken: Vec<ThreadAssignment> = (0..32).flat_map(|_| [loads.assign_to(0), loads.assign_to(1)]).collect();
        let more: Vec<ThreadAssignment> = (0..5).map(|_| loads.assign(0)).collect();
        assert_eq!(at(&more, 0), 5);
        assert_eq!(loads.assign(0).thread, 1, "37 against 32");
        drop(more);
        (0..20).for_each(|_| drop(loads.assign_to(0)));
        assert_eq!(loads.assign(0).thread, 0, "dropped connections are not counted");
    }
}
