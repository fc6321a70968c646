//! Pins the encoding of the messages for fills and invalidations (M3).

use isochrone_pins::MessagePins;

use super::messages::{InvalidationRequest, PollResult, RelayedFill, SweepReport};
use crate::wire::mirror::Wire;

#[test]
fn m3_messages_keep_their_bytes() {
    MessagePins::default()
        .message::<Wire<RelayedFill>>("fill-request", [])
        .message::<Wire<PollResult>>("poll-result", [])
        .message::<InvalidationRequest>("invalidation-request", [])
        .message::<SweepReport>("sweep-report", [])
        .check("cache-aside");
}
