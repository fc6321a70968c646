//! A cached response's freshness data in a third of the size. Most responses have neither a content range nor surrogate headers.

use std::time::Duration;

use http::{HeaderMap, HeaderName, StatusCode};
use isochrone_freshness::{ContentRange, Stored};
use isochrone_ident::WallMicros;

/// [`Stored`] without its `Vary` names and surrogate headers. Times are in microseconds.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct PackedFreshness {
    received: WallMicros,
    initial_age: u64,
    lifetime: u64,
    stale_while_revalidate: u64,
    stale_if_error: u64,
    stale_on_disconnect: u64,
    /// The start, exclusive end and complete length of a partial response.
    part: Option<Box<[u64; 3]>>,
    must_validate: bool,
    never_stale: bool,
    is_immutable: bool,
    status: u16,
}

impl PackedFreshness {
    pub(super) fn pack(stored: &Stored) -> Self {
        // Destructured exhaustively, so that a new field cannot be missed.
        let Stored {
            received,
            initial_age,
            lifetime,
            must_validate,
            never_stale,
            stale_while_revalidate,
            stale_if_error,
            stale_on_disconnect,
            vary: _,
            is_immutable,
            part,
            surrogate_fields: _,
            status,
        } = stored;
        Self {
            received: *received,
            initial_age: micros(*initial_age),
            lifetime: micros(*lifetime),
            stale_while_revalidate: micros(*stale_while_revalidate),
            stale_if_error: micros(*stale_if_error),
            stale_on_disconnect: micros(*stale_on_disconnect),
            part: part.as_ref().map(|part| Box::new([part.bytes.start, part.bytes.end, part.complete])),
            must_validate: *must_validate,
            never_stale: *never_stale,
            is_immutable: *is_immutable,
            status: status.as_u16(),
        }
    }

    pub(super) fn unpack(&self, vary: Vec<HeaderName>, surrogate_fields: HeaderMap) -> Stored {
        Stored {
            received: self.received,
            initial_age: Duration::from_micros(self.initial_age),
            lifetime: Duration::from_micros(self.lifetime),
            must_validate: self.must_validate,
            never_stale: self.never_stale,
            stale_while_revalidate: Duration::from_micros(self.stale_while_revalidate),
            stale_if_error: Duration::from_micros(self.stale_if_error),
            stale_on_disconnect: Duration::from_micros(self.stale_on_disconnect),
            vary,
            is_immutable: self.is_immutable,
            part: self.part.as_deref().map(|[start, end, complete]| ContentRange { bytes: *start..*end, complete: *complete }),
            surrogate_fields,
            status: StatusCode::from_u16(self.status).unwrap_or_default(),
        }
    }

    pub(super) const fn received(&self) -> WallMicros {
        self.received
    }

    pub(super) const fn lifetime(&self) -> Duration {
        Duration::from_micros(self.lifetime)
    }

    /// Same as [`Stored::age`].
    pub(super) fn age(&self, now: WallMicros) -> Duration {
        Duration::from_micros(self.initial_age.saturating_add(now.0.saturating_sub(self.received.0)))
    }

    /// Same as [`Stored::is_fresh`].
    pub(super) fn is_fresh(&self, now: WallMicros) -> bool {
        !self.must_validate && self.age(now) < Duration::from_micros(self.lifetime)
    }

    /// Whether all stale windows have passed, so that it cannot be served without revalidation.
    pub(super) fn is_over(&self, now: WallMicros) -> bool {
        let stale = self.stale_while_revalidate.max(self.stale_if_error).max(self.stale_on_disconnect);
        self.age(now) > Duration::from_micros(self.lifetime.saturating_add(stale))
    }

    /// Whether the body is complete.
    pub(super) const fn is_whole(&self) -> bool {
        self.part.is_none()
    }

    /// The size of its heap allocation.
    pub(super) fn bytes_outside(&self) -> usize {
        self.part.as_ref().map_or(0, |_| size_of::<[u64; 3]>())
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
