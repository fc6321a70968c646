//! Whether this daemon can reach an upstream. The detour and the site's health check both decide by it, and requests, health checks and
//! probes all feed it.
//!
//! ```text
//!   reachable ──a connection fails, TLS included──────> unreachable ──a connection or a response──> reachable
//!             ──three attempts in a row get no response──> unreachable ──a response──────────────────> reachable
//! ```
//!
//! The status of a response does not matter. [`super::health`] decides how requests are spread among the upstreams.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::Instant;

/// One request can crash an application. A firewall, or a server that rejects the client certificate in TLS 1.3, fails all of them.
const MISSING_RESPONSES_MAX: u32 = 3;

/// The state of one upstream, which starts as reachable. While it stays so, no call writes to it.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    has_failed_to_connect: AtomicBool,
    /// Attempts since the last response that had a connection.
    missing_responses: AtomicU32,
    last_failure: Mutex<Option<Instant>>,
}

impl Reachability {
    pub(super) fn is_reachable(&self) -> bool {
        !self.has_failed_to_connect.load(Ordering::Relaxed) && !self.needs_response()
    }

    /// Whether a connection alone would not show that it is reachable.
    pub(super) fn needs_response(&self) -> bool {
        self.missing_responses.load(Ordering::Relaxed) >= MISSING_RESPONSES_MAX
    }

    /// Whether it is reachable, or has not failed for this long.
    pub(super) fn is_worth_trying(&self, pause: Duration) -> bool {
        self.is_reachable() || lock(&self.last_failure).is_none_or(|at| at.elapsed() >= pause)
    }

    pub(super) fn record_connection(&self) {
        if self.has_failed_to_connect.load(Ordering::Relaxed) {
            self.has_failed_to_connect.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn record_response(&self) {
        self.record_connection();
        if self.missing_responses.load(Ordering::Relaxed) > 0 {
            self.missing_responses.store(0, Ordering::Relaxed);
        }
    }

    pub(super) fn record_no_connection(&self) {
        *lock(&self.last_failure) = Some(Instant::now());
        self.has_failed_to_connect.store(true, Ordering::Relaxed);
    }

    pub(super) fn record_no_response(&self) {
        *lock(&self.last_failure) = Some(Instant::now());
        if !self.needs_response() {
            self.missing_responses.fetch_add(1, Ordering::Relaxed);
        }
    }
}
