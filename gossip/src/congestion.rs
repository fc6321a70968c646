//! M7: how much may be on its way to a peer at a time. CUBIC (RFC 9438), which is told of a loss only where it says that the path is full.
//!
//! ```text
//!   loss ──> was the window filled? ──no──> forgotten: it says nothing about a window that nobody used
//!                  │ yes
//!                  └─> more than 2 % of a round trip? ──no──> forgotten: long paths lose and swap a few packets at any load
//!                           │ yes
//!                           └─> CUBIC
//! ```
//!
//! Between daemons most connections idle and then have much to say at once: a move, a region that is back. CUBIC by itself takes a third off the window for
//! each packet that was overtaken, and gives it back only while the window is full. So a connection that idled for a minute is left with a few packets a round trip when it is
//! needed, and takes half a minute to fill an ocean again. The share of 2 % is that of BBR (draft-ietf-ccwg-bbr, `BBR.LossThresh`), which shares links with others at
//! such losses as well.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

/// One packet in so many may be lost.
const TOLERATED_SHARE: u64 = 50;
/// So many packets in a round trip may be lost, whatever share that is, as long as it isn't half of the window.
const TOLERATED_PACKETS: u64 = 8;

/// Makes a controller for each connection.
#[derive(Debug)]
pub(crate) struct PatientFactory(Arc<CubicConfig>);

impl PatientFactory {
    /// With so many bytes at the start.
    pub(crate) fn new(initial_window_bytes: u64) -> Self {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(initial_window_bytes);
        Self(Arc::new(cubic))
    }
}

impl ControllerFactory for PatientFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Cubic::new(Arc::clone(&self.0), now, mtu);
        Box::new(PatientCubic { config: Arc::clone(&self.0), cubic, losses: RoundLosses::new(now), mtu })
    }
}

/// The losses of one round trip.
#[derive(Debug, Clone, Copy)]
struct RoundLosses {
    /// What is acknowledged and was sent after this ends the round trip.
    since: Instant,
    bytes: u64,
    is_filled: bool,
}

impl RoundLosses {
    const fn new(now: Instant) -> Self {
        Self { since: now, bytes: 0, is_filled: false }
    }

    /// Something that was sent at `sent` has arrived. `is_filled`: the window was what held the connection back.
    fn arrived(&mut self, now: Instant, sent: Instant, is_filled: bool) {
        if sent >= self.since {
            *self = Self::new(now);
        }
        self.is_filled |= is_filled;
    }

    /// Whether the path is full, now that so many more bytes are lost.
    fn lost(&mut self, bytes: u64, window: u64, mtu: u16) -> bool {
        self.bytes += bytes;
        let few = (TOLERATED_PACKETS * u64::from(mtu)).min(window / 2);
        self.is_filled && self.bytes > few.max(window / TOLERATED_SHARE)
    }
}

#[derive(Debug, Clone)]
struct PatientCubic {
    config: Arc<CubicConfig>,
    cubic: Cubic,
    losses: RoundLosses,
    mtu: u16,
}

impl Controller for PatientCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.losses.arrived(now, sent, !app_limited);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if is_persistent {
            // Nothing at all got through for a while: the path was cut, and nobody knows what it is like now. A new connection would begin like this.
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
    fn m7_a_path_is_full_when_a_filled_window_loses_more_than_a_few_packets_in_a_round_trip() {
        let start = Clock::now().into_std();
        let lost = |losses: &mut RoundLosses, packets: u64| losses.lost(packets * u64::from(MTU), WINDOW, MTU);
        let mut losses = RoundLosses::new(start);
        assert!(!lost(&mut losses, 50), "nobody filled it");

        let later = start + Duration::from_millis(100);
        losses.arrived(later, start, true);
        assert!(!lost(&mut losses, 8));
        assert!(lost(&mut losses, 1));

        losses.arrived(later + Duration::from_millis(100), later, true);
        assert!(!lost(&mut losses, 8), "of a round trip of its own");
    }

    #[test]
    fn m7_half_of_a_small_window_and_a_fiftieth_of_a_large_one_are_too_much() {
        let start = Clock::now().into_std();
        let mut losses = RoundLosses::new(start);
        losses.arrived(start, start, true);
        assert!(!losses.lost(2000, 4000, MTU) && losses.lost(1, 4000, MTU));
        let mut losses = RoundLosses::new(start);
        losses.arrived(start, start, true);
        assert!(!losses.lost(20_000, 1_000_000, MTU) && losses.lost(1, 1_000_000, MTU));
    }
}
