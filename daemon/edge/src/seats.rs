//! Which of a listener's threads serves a connection.
//!
//! Each thread has a socket of its own on the same port, and the kernel chooses among them by a hash: of 64 connections one of two threads often gets 40, and then has the
//! work of 40 while the other waits. So a thread that has clearly more than another hands new connections over.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The connections of each thread, those on their way to it included.
#[derive(Clone)]
pub(crate) struct ThreadSeats(Arc<[AtomicUsize]>);

/// The place of one connection, given up when it is dropped.
pub(crate) struct ConnectionSeat {
    seats: ThreadSeats,
    pub(crate) thread: usize,
}

impl ThreadSeats {
    /// For so many threads, one at least.
    pub(crate) fn new(threads: usize) -> Self {
        Self((0..threads.max(1)).map(|_| AtomicUsize::new(0)).collect())
    }

    /// Takes a seat for a connection that came to the thread `own`: there, unless that has over an eighth more than the thread with the fewest.
    pub(crate) fn take(&self, own: usize) -> ConnectionSeat {
        let open = |thread: usize| self.0[thread].load(Ordering::Relaxed);
        let fewest = (0..self.0.len()).min_by_key(|thread| open(*thread)).unwrap_or(own);
        let thread = if open(own) > open(fewest) + open(fewest) / 8 { fewest } else { own };
        self.sit(thread)
    }

    /// Takes a seat at that thread.
    pub(crate) fn sit(&self, thread: usize) -> ConnectionSeat {
        self.0[thread].fetch_add(1, Ordering::Relaxed);
        ConnectionSeat { seats: self.clone(), thread }
    }
}

impl Drop for ConnectionSeat {
    fn drop(&mut self) {
        self.seats.0[self.thread].fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seats: &[ConnectionSeat], thread: usize) -> usize {
        seats.iter().filter(|seat| seat.thread == thread).count()
    }

    #[test]
    fn connections_that_all_come_to_one_thread_are_shared_out() {
        let seats = ThreadSeats::new(3);
        let taken: Vec<ConnectionSeat> = (0..96).map(|_| seats.take(1)).collect();
        assert!((0..3).all(|thread| (28..=36).contains(&at(&taken, thread))), "{:?}", [0, 1, 2].map(|thread| at(&taken, thread)));
    }

    #[test]
    fn a_thread_keeps_what_comes_to_it_while_it_has_hardly_more_than_the_others() {
        let seats = ThreadSeats::new(2);
        let _taken: Vec<ConnectionSeat> = (0..32).flat_map(|_| [seats.sit(0), seats.sit(1)]).collect();
        let more: Vec<ConnectionSeat> = (0..5).map(|_| seats.take(0)).collect();
        assert_eq!(at(&more, 0), 5);
        assert_eq!(seats.take(0).thread, 1, "37 against 32");
        drop(more);
        (0..20).for_each(|_| drop(seats.sit(0)));
        assert_eq!(seats.take(0).thread, 0, "seats are given up");
    }
}
