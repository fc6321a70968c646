//! Checks that the encoding of the mesh's messages does not change (M3).

use isochrone_pins::{MessagePins, StreamKind, recorded};

use crate::membership::identity::PoolIdentity;
use crate::membership::wire::{GossipMessage, ParsedDatagram};
use crate::wire::{GreetingFrame, OpeningFrame, ResponseFrame};

#[test]
fn m3_greetings_headers_and_datagrams_keep_their_bytes() {
    let of = |kind| recorded().filter(move |stream| stream.kind == kind).flat_map(|stream| stream.sent.iter().chain(&stream.received));
    let served = || recorded().filter(|stream| matches!(stream.kind, StreamKind::Call(_) | StreamKind::Channel(_)));
    let (mut messages, mut headers, mut updates) = (Vec::new(), Vec::new(), Vec::new());
    for datagram in of(StreamKind::Datagram) {
        // Kind 2 is the pool between regions of 0.4.0 and earlier. Its bytes are those of a region's pool, which no recording has.
        let parsed = if datagram[0] == 2 { Ok(ParsedDatagram::Pool(&datagram[1..])) } else { ParsedDatagram::decode(datagram) };
        match parsed.expect("a release's datagram") {
            ParsedDatagram::Message(_) => messages.push(&datagram[1..]),
            ParsedDatagram::Pool(mut rest) => {
                headers.push(take::<foca::Header<PoolIdentity>>(&mut rest));
                let Some((count, mut rest)) = rest.split_first_chunk() else { continue };
                updates.extend((0..u16::from_be_bytes(*count)).map(|_| take::<foca::Member<PoolIdentity>>(&mut rest)));
            }
        }
    }
    MessagePins::default()
        .message::<GreetingFrame>("greeting", of(StreamKind::Greeting).map(Vec::as_slice))
        .message::<OpeningFrame>("opening", served().filter_map(|stream| stream.sent.first()).map(Vec::as_slice))
        .message::<ResponseFrame>("answer", served().filter_map(|stream| stream.received.first()).map(Vec::as_slice))
        .message::<GossipMessage>("datagram", messages)
        .message::<foca::Header<PoolIdentity>>("pool-header", headers)
        .message::<foca::Member<PoolIdentity>>("pool-update", updates)
        .check("gossip");
}

/// Splits the bytes of one encoded value off the front of `bytes`.
fn take<'a, T: serde::de::DeserializeOwned>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let (_, rest) = postcard::take_from_bytes::<T>(bytes).expect("a release's pool datagram");
    bytes.split_off(..bytes.len() - rest.len()).expect("a part of them")
}
