//! Pins the encoding of the Redis path's messages (M3).

use isochrone_ident::Key;
use isochrone_pins::MessagePins;

use super::messages::{
    Arrival, BundleResponse, FlushTimes, ForwardedOutcome, LockOutcome, MessageFrame, PublishedMessage, RedisRequest, SubscriptionUpdate,
};

#[test]
fn m3_messages_keep_their_bytes() {
    MessagePins::default()
        .message::<RedisRequest>("request", [])
        .message::<ForwardedOutcome>("forwarded-outcome", [])
        .message::<BundleResponse>("bundle-response", [])
        .message::<LockOutcome>("lock-outcome", [])
        .message::<FlushTimes>("flush-times", [])
        .message::<Option<Key>>("cursor-position", [])
        .message::<PublishedMessage>("published-message", [])
        .message::<SubscriptionUpdate>("subscription-update", [])
        .message::<MessageFrame>("message-frame", [])
        .message::<Arrival>("arrival", [])
        .message::<super::relay::RelayedRedis>("relayed-request", [])
        .message::<super::relay::RelayedReplies>("relayed-replies", [])
        .check("redis");
}
