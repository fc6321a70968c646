//! The machine's clock, for the `Date` of HTTP/3 and of an [`Admin`](crate::Admin) that was given none. Nothing that is simulated reads it.

use std::time::SystemTime;

use isochrone_ident::WallMicros;

pub(crate) fn now() -> WallMicros {
    WallMicros(SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64))
}
