//! The filter in front of h3, compared with a model that sees the whole stream at once.

use isochrone_edge::http3::fuzz::filter_stream;
use isochrone_edge::serving::mark_of_http3;

use crate::input::read_sizes;

/// The limit on all frames of a stream but DATA. It is small so that short inputs reach it.
const BYTES_MAX: u64 = 200;
const DATA: u64 = 0;
const HEADERS: u64 = 1;

/// A variable-length integer (RFC 9000 section 16).
fn take_integer(bytes: &mut &[u8]) -> Option<u64> {
    let width = 1 << (bytes.first()? >> 6);
    let value = bytes.split_off(..width)?.iter().fold(0, |value, &byte| value << 8 | u64::from(byte));
    Some(value & u64::MAX >> (66 - 8 * width))
}

/// What h3 should get of these frames, and whether they end at a frame boundary. `None` if they exceed the limit.
fn model(mut frames: &[u8], is_control: bool) -> Option<(Vec<u8>, bool)> {
    let (mut output, mut budget) = (Vec::new(), BYTES_MAX);
    while !frames.is_empty() {
        let frame = frames;
        let Some((kind, length)) = take_integer(&mut frames).and_then(|kind| Some((kind, take_integer(&mut frames)?))) else {
            return Some((output, false));
        };
        let header_bytes = frame.len() - frames.len();
        let payload = frames.split_off(..length.min(frames.len() as u64) as usize)?;
        let is_passed = match kind {
            DATA => is_control || length > 0,
            0x3 | 0xd => !is_control,
            _ => kind <= 0x9,
        };
        if is_passed && (is_control || kind != DATA) {
            budget = budget.checked_sub(header_bytes as u64 + length)?;
        }
        let is_complete = payload.len() as u64 == length;
        let is_request = !is_control && kind == HEADERS && output.is_empty();
        match mark_of_http3(payload) {
            _ if !is_passed || (is_request && !is_complete) => {}
            Some(mark) if is_request => {
                let length = (0b11 << 62 | (length + mark.len() as u64)).to_be_bytes();
                output.extend([&frame[..1 << (frame[0] >> 6)], &length, payload, mark].concat());
            }
            _ => output.extend(&frame[..header_bytes + payload.len()]),
        }
        if !is_complete {
            return Some((output, false));
        }
    }
    Some((output, true))
}

/// The input is one stream, read both as a request and as a unidirectional stream. At every read size the result is the model's.
pub fn http3_frames(input: &[u8]) -> Option<()> {
    let mut frames = input;
    let unidirectional = match take_integer(&mut frames) {
        Some(0) => model(frames, true).map(|(output, may_end)| ([&input[..input.len() - frames.len()], &output].concat(), may_end)),
        Some(_) => Some((input.to_vec(), true)),
        None => Some((Vec::new(), input.is_empty())),
    };
    let request = model(input, false);
    for size in read_sizes(input).into_iter().chain([usize::MAX]) {
        assert_eq!(filter_stream(input, size, false, BYTES_MAX), unidirectional, "unidirectional, reads of {size} bytes");
        assert_eq!(filter_stream(input, size, true, BYTES_MAX), request, "request, reads of {size} bytes");
    }
    Some(())
}
