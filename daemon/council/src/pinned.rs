//! Pins the wire format of the council's messages (M3), including openraft's.

use isochrone_ident::NodeId;
use isochrone_pins::{MessagePins, StreamKind, recorded};

use crate::message::{CouncilHeader, CouncilRequest, CouncilResponse, decode_request, decode_response};
use crate::state::Retired;
use crate::strong::StrongReplicas;

/// The RPC service number that the node assigns to the council.
const CALLS: StreamKind = StreamKind::Call(1);

#[test]
fn m3_messages_and_snapshots_keep_their_bytes() {
    MessagePins::default()
        .exchange::<(u8, CouncilHeader, CouncilRequest), (u8, CouncilResponse)>("council", CALLS)
        .message::<(Retired, StrongReplicas)>("snapshot-behind-the-state", [])
        .check("council");
    MessagePins::default().message::<isochrone_placement::PolicyTables>("snapshot", []).check("policies");
}

#[test]
fn m3_what_a_release_sent_passes_the_checks_before_the_engine() {
    for call in recorded().filter(|stream| stream.kind == CALLS) {
        call.asks().for_each(|request| assert_eq!(decode_request(NodeId(call.from), request).err(), None));
        call.answers().for_each(|response| assert_eq!(decode_response(response).err(), None));
    }
}
