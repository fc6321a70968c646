//! Enforces `--rate`, and shows progress on a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use isochrone_node::backup::BackupEntry;
use tokio::time::{Instant, sleep_until};

/// The clock is read only once this much delay has accumulated.
const STEP: Duration = Duration::from_millis(2);
/// After a stall, at most this much lost time is made up.
const BURST: Duration = Duration::from_millis(100);

/// The rate limiter and progress bar for one namespace.
pub(super) struct Throttle {
    bytes_per_second: u64,
    /// The delay that admitted entries have accumulated since the last sleep.
    pending_delay: Duration,
    due: Instant,
    bar: ProgressBar,
}

impl Throttle {
    pub(super) fn new(title: String, bytes_per_second: u64) -> Self {
        let style =
            ProgressStyle::with_template("{prefix}: {human_pos} keys, {elapsed}").unwrap_or_else(|_| ProgressStyle::default_spinner());
        let bar = ProgressBar::no_length().with_style(style).with_prefix(title).with_finish(ProgressFinish::AndClear);
        Self { bytes_per_second, pending_delay: Duration::ZERO, due: Instant::now(), bar }
    }

    /// Counts an entry, and sleeps if the run is ahead of its rate limit.
    pub(super) async fn admit(&mut self, entry: &BackupEntry) {
        self.bar.inc(1);
        if self.bytes_per_second > 0 {
            self.pending_delay += Duration::from_secs_f64(entry.bytes() as f64 / self.bytes_per_second as f64);
        }
        if self.pending_delay >= STEP {
            self.due += self.due.elapsed().saturating_sub(BURST) + std::mem::take(&mut self.pending_delay);
            sleep_until(self.due).await;
        }
    }
}
