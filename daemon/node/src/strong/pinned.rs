//! Pins the wire encoding of the strong path's messages, including those of the quorum protocol (M3).

use isochrone_pins::StreamKind::{Call, Channel};
use isochrone_pins::{MessagePins, RecordedStream, recorded};
use isochrone_quorum::{Answer, Request, Scope, TransactionRequest};

use super::arbiter::ArbiterResponse;
use super::forwarding::{ForwardedProposal, ForwardedResult};
use super::links::LinkMessage;
use super::operate::{StrongReply, StrongRequest};
use super::read_leases::{HolderMessage, IssuerMessage};
use super::read_records::BallotResponse;
use crate::wire;

#[test]
fn m3_messages_keep_their_bytes() {
    let channels = || recorded().filter(|stream| stream.kind == Channel(wire::QUORUM.0));
    MessagePins::default()
        .message::<LinkMessage<Request, ForwardedProposal, Request, HolderMessage>>(
            "quorum-ask",
            channels().flat_map(RecordedStream::asks).flat_map(messages_in),
        )
        .message::<LinkMessage<Answer, ForwardedResult, BallotResponse, IssuerMessage>>(
            "quorum-answer",
            channels().flat_map(RecordedStream::answers).flat_map(messages_in),
        )
        .exchange::<StrongRequest, StrongReply>("strong", Call(wire::STRONG.0))
        .exchange::<TransactionRequest, ArbiterResponse>("arbiter", Call(wire::ARBITER.0))
        .message::<Scope>("move-request", [])
        .check("strong");
}

fn messages_in(mut frame: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = frame.split_first_chunk()?;
        frame = rest;
        frame.split_off(..u32::from_le_bytes(*length) as usize)
    })
}
