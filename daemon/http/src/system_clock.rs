//! The system clock, for the `Date` of HTTP/3 and of an admin API without a clock of its own. Simulations never read it.

use std::time::SystemTime;

use isochrone_ident::WallMicros;

/// The current time.
#[must_use]
pub fn now() -> WallMicros {
    WallMicros(SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64))
}
