//! Keeps a run to its `--rate`, and shows on a terminal how far it is.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use isochrone_node::backup::BackupEntry;
use tokio::time::{Instant, sleep_until};

/// The clock is looked at once for so much of the rate.
const STEP: Duration = Duration::from_millis(2);
/// Time that was lost is made up for by no more than this.
const BURST: Duration = Duration::from_millis(100);

/// The pace of one namespace.
pub(super) struct KeyPace {
    bytes_per_second: u64,
    owed: Duration,
    due: Instant,
    bar: ProgressBar,
}

impl KeyPace {
    pub(super) fn new(title: String, bytes_per_second: u64) -> Self {
        let style =
            ProgressStyle::with_template("{prefix}: {human_pos} keys, {elapsed}").unwrap_or_else(|_| ProgressStyle::default_spinner());
        let bar = ProgressBar::no_length().with_style(style).with_prefix(title).with_finish(ProgressFinish::AndClear);
        Self { bytes_per_second, owed: Duration::ZERO, due: Instant::now(), bar }
    }

    pub(super) async fn pass(&mut self, entry: &BackupEntry) {
        self.bar.inc(1);
        if self.bytes_per_second > 0 {
            self.owed += Duration::from_secs_f64(entry.bytes() as f64 / self.bytes_per_second as f64);
        }
        if self.owed >= STEP {
            self.due += self.due.elapsed().saturating_sub(BURST) + std::mem::take(&mut self.owed);
            sleep_until(self.due).await;
        }
    }
}
