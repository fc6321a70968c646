//! The refusals of a call that callers act on. On the wire a refusal is a text, which every release must keep. Only this module reads it.

use isochrone_gossip::{ANSWER_TOO_LONG, CallError};

pub(super) const NO_SERVICE: &str = "this version has no service";

/// Why a peer refused a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerRefusal {
    /// The peer does not run the service, so it did nothing.
    NoService,
    /// The service ran, but its response exceeds a frame.
    ResponseTooLong,
    /// The service refused, for a reason that is only shown to people.
    Other,
}

impl PeerRefusal {
    /// Returns `None` if the call failed without a refusal.
    pub(crate) fn of(error: &CallError) -> Option<Self> {
        let CallError::Refused(reason) = error else { return None };
        Some(match reason.as_str() {
            ANSWER_TOO_LONG => Self::ResponseTooLong,
            reason if reason.starts_with(NO_SERVICE) => Self::NoService,
            _ => Self::Other,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::CACHES;
    use crate::wire::error::ExchangeError;

    #[test]
    fn m3_the_refusals_of_0_5_0_and_of_this_release_are_recognised() {
        let of = |reason: &str| PeerRefusal::of(&CallError::Refused(reason.to_owned()));
        assert_eq!(of("this version has no service ServiceId(40)"), Some(PeerRefusal::NoService));
        assert_eq!(of(&ExchangeError::NoService(CACHES).to_string()), Some(PeerRefusal::NoService));
        assert_eq!(of("the answer is longer than a frame may be"), Some(PeerRefusal::ResponseTooLong));
        assert_eq!(of("key `this version has no service` is locked"), Some(PeerRefusal::Other));
        assert_eq!(PeerRefusal::of(&CallError::Left), None);
    }
}
