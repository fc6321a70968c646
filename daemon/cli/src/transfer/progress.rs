//! The progress bar on stderr: files, bytes, rate and time left. It is hidden if stderr is not a terminal.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::super::{output, units};

/// The maximum redraw rate.
const DRAWS_PER_SECOND: u8 = 10;

/// The progress of an import or export.
#[derive(Debug)]
pub(super) struct TransferProgress {
    bar: ProgressBar,
    bytes: AtomicU64,
}

impl TransferProgress {
    /// Creates a bar labelled `verb`, such as "importing". The total is not known yet.
    pub(super) fn new(verb: &'static str) -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(DRAWS_PER_SECOND));
        bar.set_style(style("{prefix} {pos} files, {msg}"));
        bar.set_prefix(verb);
        bar.enable_steady_tick(Duration::from_millis(250));
        Self { bar, bytes: AtomicU64::new(0) }
    }

    /// Whether the bar is visible.
    pub(super) fn is_shown(&self) -> bool {
        !self.bar.is_hidden()
    }

    /// Sets the total number of files.
    pub(super) fn set_total(&self, files: u64) {
        self.bar.set_length(files);
        self.bar.set_style(style("{prefix} [{bar:32}] {pos}/{len} files, {msg}, {eta} left"));
    }

    /// Counts one finished file of this size.
    pub(super) fn advance(&self, bytes: u64) {
        let sum = self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let seconds = self.bar.elapsed().as_secs().max(1);
        let files_per_second = self.bar.per_sec();
        self.bar.set_message(format!("{files_per_second:.0} files/s, {} ({}/s)", units::bytes(sum), units::bytes(sum / seconds)));
        self.bar.inc(1);
    }

    /// Prints a line to stderr, above the bar if it is visible.
    pub(super) fn print_notice(&self, line: &str) {
        self.bar.suspend(|| output::print_notice(line));
    }

    /// Clears the bar.
    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).map_or_else(|_| ProgressStyle::default_bar(), |style| style.progress_chars("=> "))
}
