//! What a member is asked before it is removed keeps its bytes (M3).

use isochrone_pins::{MessagePins, StreamKind};

use super::part::{PartAnswer, PartRequest};
use crate::wire;

#[test]
fn m3_messages_keep_their_bytes() {
    MessagePins::default().exchange::<PartRequest, PartAnswer>("part", StreamKind::Call(wire::PART.0)).check("membership");
}
