//! The council's messages keep their bytes (M3), those of openraft among them.

use isochrone_ident::NodeId;
use isochrone_pins::{MessagePins, StreamKind, recorded};

use crate::message::{CouncilAnswer, CouncilAsk, CouncilHeader, decode_answer, decode_ask};
use crate::state::Retired;
use crate::strong::StrongReplicas;

/// The service that the node gives the council.
const CALLS: StreamKind = StreamKind::Call(1);

#[test]
fn m3_messages_and_snapshots_keep_their_bytes() {
    MessagePins::default()
        .exchange::<(u8, CouncilHeader, CouncilAsk), (u8, CouncilAnswer)>("council", CALLS)
        .message::<(Retired, StrongReplicas)>("snapshot-behind-the-state", [])
        .check("council");
}

#[test]
fn m3_what_a_release_sent_passes_the_checks_before_the_engine() {
    for call in recorded().filter(|stream| stream.kind == CALLS) {
        call.asks().for_each(|ask| assert_eq!(decode_ask(NodeId(call.from), ask).err(), None));
        call.answers().for_each(|answer| assert_eq!(decode_answer(answer).err(), None));
    }
}
