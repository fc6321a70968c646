//! `max_connections` and `max_pending` of an upstream.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// Counts an upstream's open connections and the requests that wait for one.
pub(super) struct UpstreamCapacity {
    /// 0 means no limit.
    connections_max: usize,
    /// 0 means no limit.
    waiting_max: usize,
    open: AtomicUsize,
    waiting: AtomicUsize,
    freed: Notify,
}

impl UpstreamCapacity {
    pub(super) fn new(connections_max: u32, waiting_max: u32) -> Arc<Self> {
        Arc::new(Self {
            connections_max: connections_max as usize,
            waiting_max: waiting_max as usize,
            open: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            freed: Notify::new(),
        })
    }

    pub(super) fn is_bounded(&self) -> bool {
        self.connections_max > 0
    }

    /// A permit for one more connection, if the limit allows it.
    pub(super) fn slot(self: &Arc<Self>) -> Option<ConnectionPermit> {
        let bound = if self.is_bounded() { self.connections_max } else { usize::MAX };
        let taken = self.open.try_update(Ordering::Relaxed, Ordering::Relaxed, |open| (open < bound).then_some(open + 1));
        taken.ok().map(|_| ConnectionPermit(Arc::clone(self)))
    }

    /// Whether requests are waiting. A new request must not overtake them.
    pub(super) fn has_queue(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Wakes the longest-waiting request, because a connection or a permit is free.
    pub(super) fn release(&self) {
        if self.is_bounded() {
            self.freed.notify_one();
        }
    }

    /// Joins the queue.
    ///
    /// # Errors
    /// The queue is full; the text names the setting.
    pub(super) fn queue(&self) -> Result<ConnectionWaiter<'_>, String> {
        let bound = if self.waiting_max > 0 { self.waiting_max } else { usize::MAX };
        let taken = self.waiting.try_update(Ordering::Relaxed, Ordering::Relaxed, |waiting| (waiting < bound).then_some(waiting + 1));
        let full = |_| {
            format!(
                "max_pending = {} reached: too many requests are waiting for one of max_connections = {}",
                self.waiting_max, self.connections_max
            )
        };
        taken.map(|_| ConnectionWaiter(self)).map_err(full)
    }

    /// The error for a request that timed out in the queue.
    pub(super) fn exhausted(&self) -> String {
        format!("max_connections = {} reached: timed out waiting for a free connection", self.connections_max)
    }
}

/// Counts a connection that is open or being opened, until it is dropped.
pub(super) struct ConnectionPermit(Arc<UpstreamCapacity>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        self.0.release();
    }
}

/// A request that waits for a connection.
pub(super) struct ConnectionWaiter<'a>(&'a UpstreamCapacity);

impl ConnectionWaiter<'_> {
    /// Waits until a connection or a permit may be free.
    pub(super) async fn wait(&self) {
        self.0.freed.notified().await;
    }
}

impl Drop for ConnectionWaiter<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_bounded_and_dropping_one_frees_a_permit() {
        let capacity = UpstreamCapacity::new(2, 0);
        let (first, _second) = (capacity.slot(), capacity.slot());
        assert!(capacity.slot().is_none());
        drop(first);
        assert!(capacity.slot().is_some());
        assert!((0..5000).map(|_| UpstreamCapacity::new(0, 0).slot()).all(|slot| slot.is_some()));
    }

    #[test]
    fn a_full_queue_names_its_setting() {
        let capacity = UpstreamCapacity::new(1, 1);
        let place = capacity.queue().ok();
        assert!(capacity.has_queue());
        assert!(capacity.queue().err().is_some_and(|full| full.contains("max_pending = 1")));
        drop(place);
        assert!(!capacity.has_queue() && capacity.queue().is_ok());
    }
}
