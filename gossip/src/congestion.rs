//! Congestion control (rule M7): CUBIC (RFC 9438), behind a filter that passes on only the losses that indicate congestion.
//!
//! ```text
//!   loss ──> was the window full? ──no──> ignored: the sender was application-limited
//!                  │ yes
//!                  └─> over 2 % lost in this round trip? ──no──> ignored: long paths lose and reorder a few packets at any load
//!                           │ yes
//!                           └─> CUBIC
//! ```
//!
//! Most connections between daemons are idle and then send a burst, for example when a slot moves or a region returns. Plain CUBIC shrinks
//! the window by about a third for each reordered packet, and grows it only while the window is full. After a minute of idling, a
//! connection would be down to a few packets per round trip, and would need half a minute to fill an intercontinental link again. The 2 %
//! threshold is BBR's (draft-ietf-ccwg-bbr, `BBR.LossThresh`), which also shares links with other traffic at this loss rate.
//!
//! The window grows by at most [`GROWTH_BYTES_MAX`] in a round trip, like limited slow start (RFC 3742).

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

/// The loss of one packet in this many is tolerated.
const TOLERATED_SHARE: u64 = 50;
/// This many lost packets per round trip are tolerated regardless of their share, up to half of the window.
const TOLERATED_PACKETS: u64 = 8;

/// The most that the window grows in one round trip. A bottleneck drops up to this much when the window outgrows it, and quinn closes a
/// connection on which a stream has more than 1,024 gaps.
const GROWTH_BYTES_MAX: u64 = 1 << 20;

/// Creates a [`LossTolerantCubic`] for each connection.
#[derive(Debug)]
pub(crate) struct LossTolerantFactory(Arc<CubicConfig>);

impl LossTolerantFactory {
    /// Creates a factory whose controllers start with the given congestion window.
    pub(crate) fn new(initial_window_bytes: u64) -> Self {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(initial_window_bytes);
        Self(Arc::new(cubic))
    }
}

impl ControllerFactory for LossTolerantFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Cubic::new(Arc::clone(&self.0), now, mtu);
        Box::new(LossTolerantCubic {
            config: Arc::clone(&self.0),
            window_max: cubic.window() + GROWTH_BYTES_MAX,
            cubic,
            losses: RoundLosses::new(now),
            mtu,
        })
    }
}

/// The losses of one round trip.
#[derive(Debug, Clone, Copy)]
struct RoundLosses {
    /// The start of the round trip. It ends when a packet sent after this time is acknowledged.
    since: Instant,
    bytes: u64,
    is_window_limited: bool,
}

impl RoundLosses {
    const fn new(now: Instant) -> Self {
        Self { since: now, bytes: 0, is_window_limited: false }
    }

    /// Records the acknowledgement of a packet sent at `sent`. `is_window_limited` is true if the congestion window limited the sender.
    fn on_ack(&mut self, now: Instant, sent: Instant, is_window_limited: bool) {
        if sent >= self.since {
            *self = Self::new(now);
        }
        self.is_window_limited |= is_window_limited;
    }

    /// Records `bytes` as lost. Returns whether this round trip's losses indicate congestion.
    fn lost(&mut self, bytes: u64, window: u64, mtu: u16) -> bool {
        self.bytes += bytes;
        let few = (TOLERATED_PACKETS * u64::from(mtu)).min(window / 2);
        self.is_window_limited && self.bytes > few.max(window / TOLERATED_SHARE)
    }
}

#[derive(Debug, Clone)]
struct LossTolerantCubic {
    config: Arc<CubicConfig>,
    cubic: Cubic,
    losses: RoundLosses,
    /// The window stops growing here until the round trip ends.
    window_max: u64,
    mtu: u16,
}

impl Controller for LossTolerantCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        if sent >= self.losses.since {
            self.window_max = self.window() + GROWTH_BYTES_MAX;
        }
        self.losses.on_ack(now, sent, !app_limited);
        if self.window() < self.window_max {
            self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if is_persistent {
            // Persistent congestion: nothing got through for a while, so the path was down and its capacity is unknown. Start over like a
            // new connection.
            self.cubic = Cubic::new(Arc::clone(&self.config), now, self.mtu);
            self.losses = RoundLosses::new(now);
            return;
        }
        let is_marked = lost_bytes == 0;
        if self.losses.lost(lost_bytes, self.window(), self.mtu) || is_marked {
            self.cubic.on_congestion_event(now, sent, false, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant as Clock;

    use super::*;

    const MTU: u16 = 1000;
    const WINDOW: u64 = 100_000;

    #[test]
    fn m7_a_path_is_congested_when_a_full_window_loses_more_than_a_few_packets_in_a_round_trip() {
        let start = Clock::now().into_std();
        let lost = |losses: &mut RoundLosses, packets: u64| losses.lost(packets * u64::from(MTU), WINDOW, MTU);
        let mut losses = RoundLosses::new(start);
        assert!(!lost(&mut losses, 50), "the window was not full");

        let later = start + Duration::from_millis(100);
        losses.on_ack(later, start, true);
        assert!(!lost(&mut losses, 8));
        assert!(lost(&mut losses, 1));

        losses.on_ack(later + Duration::from_millis(100), later, true);
        assert!(!lost(&mut losses, 8), "each round trip is counted separately");
    }

    #[test]
    fn m7_half_of_a_small_window_and_a_fiftieth_of_a_large_one_are_too_much() {
        let start = Clock::now().into_std();
        let mut losses = RoundLosses::new(start);
        losses.on_ack(start, start, true);
        assert!(!losses.lost(2000, 4000, MTU) && losses.lost(1, 4000, MTU));
        let mut losses = RoundLosses::new(start);
        losses.on_ack(start, start, true);
        assert!(!losses.lost(20_000, 1_000_000, MTU) && losses.lost(1, 1_000_000, MTU));
    }
}
