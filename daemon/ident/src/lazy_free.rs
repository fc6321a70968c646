//! Frees large values away from the threads that serve clients. Half a million elements take a tenth of a second or more.

use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// A value that arrives at a full queue is freed in place.
const QUEUE_MAX: usize = 64;

static QUEUE: OnceLock<SyncSender<Box<dyn Send>>> = OnceLock::new();

/// A collection with fewer elements is cheaper to free in place.
pub const LAZY_FREE_ELEMENTS_MIN: usize = 256;

/// Returns the queue of [`free_lazily`], which some thread must drain. `None` after the first call in a process.
#[must_use]
pub fn lazy_free_queue() -> Option<Receiver<Box<dyn Send>>> {
    let (sender, receiver) = sync_channel(QUEUE_MAX);
    QUEUE.set(sender).ok()?;
    Some(receiver)
}

/// Queues a value to be dropped. Without a [queue](lazy_free_queue), as in a simulation, it is dropped at once.
pub fn free_lazily(value: impl Send + 'static) {
    if let Some(queue) = QUEUE.get() {
        drop(queue.try_send(Box::new(value)));
    }
}
