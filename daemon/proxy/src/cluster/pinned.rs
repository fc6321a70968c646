//! Pins the wire format of messages between caches (M3).

use isochrone_pins::MessagePins;

use super::wire::{CacheCall, FlushReport, HomeEvent, HomeHead, HomeRequest, SyncResponse, TunnelRequest};

#[test]
fn m3_messages_between_caches_keep_their_bytes() {
    MessagePins::default()
        .message::<CacheCall>("call", [])
        .message::<FlushReport>("push-answer", [])
        .message::<SyncResponse>("sync-response", [])
        .message::<HomeRequest>("home-ask", [])
        .message::<HomeHead>("home-answer", [])
        .message::<HomeEvent>("home-event", [])
        .message::<TunnelRequest>("tunnel-request", [])
        .check("proxy");
}
