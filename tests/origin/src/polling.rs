//! Waiting for a condition. Each function panics at its timeout, and names `what` it waited for.
//!
//! `what` is formatted only then, so [`std::fmt::from_fn`] can add the last state.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// The default timeout. It is generous even for a busy machine.
pub const SOON: Duration = Duration::from_secs(40);
const INTERVAL: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Polls until `holds` returns true, for at most [`SOON`].
#[track_caller]
pub fn until(what: &(impl Display + ?Sized), holds: impl FnMut() -> bool) {
    until_within(what, SOON, holds);
}

/// Like [`until`], with another timeout.
#[track_caller]
pub fn until_within(what: &(impl Display + ?Sized), timeout: Duration, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    loop {
        let checked_at = Instant::now();
        if holds() {
            return;
        }
        assert!(began.elapsed() < timeout, "timed out after {timeout:?} waiting until: {what}");
        // An expensive check must not starve the daemon that it waits for.
        std::thread::sleep((2 * checked_at.elapsed()).clamp(INTERVAL, INTERVAL_MAX));
    }
}

/// Like [`until_within`], on tokio's clock.
pub async fn until_async(what: &(impl Display + ?Sized), timeout: Duration, mut holds: impl FnMut() -> bool) {
    let began = tokio::time::Instant::now();
    while !holds() {
        assert!(began.elapsed() < timeout, "timed out after {timeout:?} waiting until: {what}");
        tokio::time::sleep(INTERVAL).await;
    }
}
