//! A task that ends with its owner.

use tokio::task::JoinHandle;

/// Work in the background. Dropping it ends the work.
pub(super) struct BackgroundTask(pub(super) JoinHandle<()>);

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
