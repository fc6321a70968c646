//! Body framing in both directions.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const STRICT: fn() -> BodyDecoder = || BodyDecoder::for_request(Framing::Chunked);
const LENIENT: fn() -> BodyDecoder = || BodyDecoder::for_response(Framing::Chunked);

#[test]
fn chunks_are_joined_however_they_arrive() {
    let sent = b"5\r\nhello\r\n006 ;a=\"b\"\r\n world\r\n0\r\nx-end: 1\r\n\r\nHTTP";
    for step in 1..sent.len() {
        let body = decode(STRICT(), sent, step).unwrap();
        assert_eq!((&body.data[..], body.length), (&b"hello world"[..], sent.len() - 4), "{step}");
        assert_eq!(body.trailers.unwrap()["x-end"], "1");
    }
    assert!((0..sent.len() - 4).all(|end| decode(STRICT(), &sent[..end], 7) == Err(InvalidBody::Truncated)));
}

#[test]
fn malformed_chunks_are_errors_and_a_bare_lf_is_one_in_requests() {
    let long = format!("1;{}\r\n", "x".repeat(5000));
    for bad in ["x\r\n", "-1\r\n", "+1\r\n", "0x1\r\n", "1 1\r\n", "11111111111111111\r\n", "\r\n", "1;a\rb\r\n", &long] {
        assert_eq!(decode(LENIENT(), bad.as_bytes(), 3), Err(InvalidBody::ChunkSize), "{bad:?}");
    }
    for bad in ["5\r\nhello!\r\n", "5\r\nhello\n0\r\n\r\n"] {
        assert_eq!(decode(LENIENT(), bad.as_bytes(), 3), Err(InvalidBody::ChunkEnd), "{bad:?}");
    }
    for sloppy in ["1\na\r\n0\r\n\r\n", "1;x\na\r\n0\r\n\r\n", " 1\r\na\r\n0\r\n\r\n", "1\r\na\r\n0\r\n\n", "1\r\na\r\n0\r\nx: y\n\r\n"] {
        assert_eq!(decode(LENIENT(), sloppy.as_bytes(), 3).unwrap().data, b"a");
        assert!(decode(STRICT(), sloppy.as_bytes(), 3).is_err(), "{sloppy:?}");
    }
    let endless = format!("0\r\nx: {}", "x".repeat(20_000));
    assert_eq!(decode(STRICT(), endless.as_bytes(), 1000), Err(InvalidBody::Trailers));
}

#[test]
fn a_body_must_match_its_length_and_trailers_cannot_override_headers() {
    let (mut encoder, mut out) = (BodyEncoder::new(Framing::Length(3)), Vec::new());
    assert!(encoder.begin_data(2, &mut out).is_ok() && encoder.finish(None, &mut out).is_err() && encoder.begin_data(2, &mut out).is_err());
    let names = ["host", "content-length", "x-forwarded-for", "grpc-status"];
    let trailers = names.into_iter().map(|name| (name.parse().unwrap(), 0.into())).collect();
    BodyEncoder::new(Framing::Chunked).finish(Some(&trailers), &mut out).unwrap();
    assert_eq!(out, b"0\r\ngrpc-status: 0\r\n\r\n");
}

proptest! {
    #[test]
    fn what_is_encoded_is_decoded(pieces in vec(vec(any::<u8>(), 1..40), 0..5), step in 1_usize..50, kind in 0_usize..3) {
        let framing = [Framing::Length(pieces.concat().len() as u64), Framing::Chunked, Framing::UntilClose][kind];
        let (mut encoder, mut out) = (BodyEncoder::new(framing), Vec::new());
        for piece in &pieces {
            encoder.begin_data(piece.len(), &mut out).unwrap();
            out.extend_from_slice(piece);
            out.extend_from_slice(encoder.end_data());
        }
        encoder.finish(None, &mut out).unwrap();
        let expected = DecodedBody { data: pieces.concat(), trailers: None, length: out.len() };
        prop_assert_eq!(decode(BodyDecoder::for_request(framing), &out, step), Ok(expected));
    }

    #[test]
    fn the_result_does_not_depend_on_how_the_input_is_split(text in "([0-2] ?(;a)?\r?\n[a-c]{0,2}(\r\n)?){0,3}(0\r\n)?(x: y\r?\n)?\r?\n", step in 1_usize..9) {
        for decoder in [STRICT, LENIENT] {
            prop_assert_eq!(decode(decoder(), text.as_bytes(), step), decode(decoder(), text.as_bytes(), usize::MAX));
        }
    }
}
