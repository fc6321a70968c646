//! The freshness of a stored answer in a third of its bytes: most answers have neither a part nor fields for this cache alone.

use std::time::Duration;

use http::{HeaderMap, HeaderName, StatusCode};
use isochrone_freshness::{ContentRange, Stored};
use isochrone_ident::WallMicros;

/// What [`Stored`] says, but for its names and fields. Times are in microseconds.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct PackedFreshness {
    received: WallMicros,
    initial_age: u64,
    lifetime: u64,
    stale_while_revalidate: u64,
    stale_if_error: u64,
    stale_on_disconnect: u64,
    /// First byte, the one after the last, and the length of the whole.
    part: Option<Box<[u64; 3]>>,
    must_validate: bool,
    never_stale: bool,
    is_immutable: bool,
    status: u16,
}

impl PackedFreshness {
    pub(super) fn pack(stored: &Stored) -> Self {
        // Every field by name: one that is new has to find its place here.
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

    /// As [`Stored::age`].
    pub(super) fn age(&self, now: WallMicros) -> Duration {
        Duration::from_micros(self.initial_age.saturating_add(now.0.saturating_sub(self.received.0)))
    }

    /// As [`Stored::is_fresh`].
    pub(super) fn is_fresh(&self, now: WallMicros) -> bool {
        !self.must_validate && self.age(now) < Duration::from_micros(self.lifetime)
    }

    /// Whether it may not even be given stale, if it is not renewed.
    pub(super) fn is_over(&self, now: WallMicros) -> bool {
        let stale = self.stale_while_revalidate.max(self.stale_if_error).max(self.stale_on_disconnect);
        self.age(now) > Duration::from_micros(self.lifetime.saturating_add(stale))
    }

    /// Whether it has all of its body.
    pub(super) const fn is_whole(&self) -> bool {
        self.part.is_none()
    }

    /// Bytes that it has outside of itself.
    pub(super) fn bytes_outside(&self) -> usize {
        self.part.as_ref().map_or(0, |_| size_of::<[u64; 3]>())
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
