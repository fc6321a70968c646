//! A task that ends with its owner.

use tokio::task::JoinHandle;

/// A background task that is aborted when this is dropped.
pub(super) struct BackgroundTask(pub(super) JoinHandle<()>);

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
