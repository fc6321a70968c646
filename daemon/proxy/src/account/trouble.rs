//! Refused requests and failing origins in the daemon's own log, whether there is an access log or not. A flood of one reason neither fills the disk nor hides another reason.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::Instant;

use crate::exchange::Outcome;

/// Each reason has so many lines in so much time.
const LINES_MAX: u32 = 10;
const WINDOW: Duration = Duration::from_secs(10);
/// Characters of a visitor's host and path that are shown.
const SHOWN_MAX: usize = 200;

/// By reason, which is a word of a closed list. One for the process, as the log is.
static BUDGETS: Mutex<BTreeMap<&str, LineBudget>> = Mutex::new(BTreeMap::new());

struct LineBudget {
    since: Instant,
    lines: u32,
    left_out: u64,
}

impl LineBudget {
    /// Where a line may be written: how many were left out before it.
    fn take(&mut self, now: Instant) -> Option<u64> {
        if now >= self.since + WINDOW {
            (self.since, self.lines) = (now, 0);
        }
        if self.lines == LINES_MAX {
            self.left_out += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}

fn take_line(reason: &'static str) -> Option<u64> {
    let now = Instant::now();
    lock(&BUDGETS).entry(reason).or_insert(LineBudget { since: now, lines: 0, left_out: 0 }).take(now)
}

/// Logs a request or a connection that got no further than the listener.
pub(crate) fn log_refused(client: IpAddr, reason: &'static str, why: &dyn Display) {
    if let Some(left_out) = take_line(reason) {
        tracing::warn!(%client, reason = reason.replace('_', "-"), why = why.to_string(), left_out, "a visitor is refused");
    }
}

/// Logs a request that its route refused, or that its origin failed.
pub(crate) fn log_failed(outcome: &Outcome, reason: &'static str, why: Option<&str>) {
    let Some(left_out) = take_line(reason) else { return };
    let page: String = outcome.target.host().unwrap_or("").chars().chain(outcome.target.path().chars()).take(SHOWN_MAX).collect();
    let (client, status, upstream) = (outcome.client, outcome.status.as_u16(), outcome.tries.last().map(|last| &*last.upstream));
    tracing::warn!(%client, page, status, reason, upstream, why, left_out, "a request failed");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_cut_and_counted_and_hides_no_other_reason() {
        assert_eq!((0..1000).filter_map(|_| take_line("flood")).count(), 10);
        assert_eq!(take_line("rare"), Some(0));
        tokio::time::sleep(WINDOW).await;
        assert_eq!([take_line("flood"), take_line("flood")], [Some(990), Some(0)]);
    }
}
