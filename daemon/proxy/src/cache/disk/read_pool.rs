//! The threads that read the disk, so that serving threads never block on it.

use std::io;
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use tokio::sync::{mpsc, oneshot};

/// Two, so that verifying a large body does not hold up every other read.
const THREADS: usize = 2;
/// The capacity of the read queue.
const READS_MAX: usize = 1024;

type ReadJob = Box<dyn FnOnce() + Send>;

/// A handle to the reader threads. They end when the last clone is dropped. The default has none and reads on the calling thread.
#[derive(Clone, Default)]
pub(super) struct ReadPool(Option<mpsc::Sender<ReadJob>>);

impl ReadPool {
    pub(super) fn start() -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel::<ReadJob>(READS_MAX);
        let receiver = Arc::new(Mutex::new(receiver));
        for _ in 0..THREADS {
            let receiver = receiver.clone();
            let next = move || lock(&receiver).blocking_recv();
            std::thread::Builder::new().name("cache-reader".to_owned()).spawn(move || std::iter::from_fn(next).for_each(|job| job()))?;
        }
        Ok(Self(Some(sender)))
    }

    /// Runs a read, or returns `None` at once if the queue is full.
    pub(super) async fn try_run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let Some(sender) = &self.0 else { return Some(read()) };
        submit(sender.try_reserve().ok()?, read).await.ok()
    }

    /// Runs a read, and waits for a place in the queue if necessary. For a response that has already begun.
    pub(super) async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let Some(sender) = &self.0 else { return Some(read()) };
        submit(sender.reserve().await.ok()?, read).await.ok()
    }
}

fn submit<T: Send + 'static>(place: mpsc::Permit<'_, ReadJob>, read: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    let (done, result) = oneshot::channel();
    place.send(Box::new(move || {
        // The client may have left, before or during the read.
        if !done.is_closed() {
            let _ = done.send(read());
        }
    }));
    result
}
