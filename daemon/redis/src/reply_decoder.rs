//! Decodes the replies of other daemons, which travel as RESP in their client's protocol.

use bytes::{Buf, Bytes};

use crate::number::parse_integer;
use crate::reply::Reply;

/// More than a script can nest.
const DEPTH_MAX: usize = 128;

/// Returns a reply that is encoded as `bytes` again, or `None` if they are not one reply. Its strings share their memory.
pub fn decode_reply(mut bytes: Bytes) -> Option<Reply> {
    let reply = take_reply(&mut bytes, DEPTH_MAX)?;
    bytes.is_empty().then_some(reply)
}

/// Takes `length` bytes and the line break after them.
fn take_line(input: &mut Bytes, length: usize) -> Option<Bytes> {
    if !input.get(length..)?.starts_with(b"\r\n") {
        return None;
    }
    let line = input.split_to(length);
    input.advance(2);
    Some(line)
}

fn take_reply(input: &mut Bytes, depth_max: usize) -> Option<Reply> {
    let depth_max = depth_max.checked_sub(1)?;
    let marker = input.try_get_u8().ok()?;
    let line = take_line(input, input.iter().position(|byte| *byte == b'\r')?)?;
    let count = || usize::try_from(parse_integer(&line)?).ok();
    let mut item = || take_reply(input, depth_max);
    Some(match (marker, &line[..]) {
        (b'_', b"") | (b'$', b"-1") => Reply::Nil,
        (b'*', b"-1") => Reply::NilArray,
        (b'+', _) => Reply::Status(line),
        (b'-', _) => Reply::Error(line),
        (b':', _) => Reply::Integer(parse_integer(&line)?),
        (b',', _) => Reply::Double(std::str::from_utf8(&line).ok()?.parse().ok()?),
        (b'#', flag) => Reply::Boolean(flag == b"t"),
        (b'$', _) => Reply::Bulk(take_line(input, count()?)?),
        (b'*', _) => Reply::Array((0..count()?).map(|_| item()).collect::<Option<_>>()?),
        (b'~', _) => Reply::Set((0..count()?).map(|_| item()).collect::<Option<_>>()?),
        (b'%', _) => Reply::Map((0..count()?).map(|_| Some((item()?, item()?))).collect::<Option<_>>()?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::reply::Protocol;

    fn replies() -> impl Strategy<Value = Reply> {
        let bytes = || vec(any::<u8>(), 0..20).prop_map(Bytes::from);
        let leaves = prop_oneof![
            Just(Reply::Nil),
            Just(Reply::NilArray),
            bytes().prop_map(Reply::Status),
            bytes().prop_map(Reply::Error),
            bytes().prop_map(Reply::Bulk),
            any::<i64>().prop_map(Reply::Integer),
            proptest::num::f64::ANY.prop_map(Reply::Double),
            any::<bool>().prop_map(Reply::Boolean),
        ];
        leaves.prop_recursive(3, 30, 4, |item| {
            let items = || vec(item.clone(), 0..4);
            let pairs = || vec((item.clone(), item.clone()), 0..4);
            prop_oneof![
                items().prop_map(Reply::Array),
                items().prop_map(Reply::Set),
                pairs().prop_map(Reply::Map),
                pairs().prop_map(Reply::Pairs)
            ]
        })
    }

    proptest! {
        #[test]
        fn a_decoded_reply_has_the_same_bytes_and_a_part_of_one_is_rejected(reply in replies()) {
            for protocol in [Protocol::Resp2, Protocol::Resp3] {
                let encode = |reply: &Reply| {
                    let mut bytes = Vec::new();
                    reply.encode(protocol, &mut bytes);
                    Bytes::from(bytes)
                };
                let bytes = encode(&reply);
                prop_assert!((0..bytes.len()).all(|length| decode_reply(bytes.slice(..length)).is_none()));
                prop_assert_eq!(decode_reply(bytes.clone()).as_ref().map(encode), Some(bytes));
            }
        }
    }

    #[test]
    fn deep_nesting_and_huge_counts_are_rejected() {
        for text in ["*1\r\n".repeat(100_000) + ":1\r\n", format!("*{}\r\n", i64::MAX), format!("${}\r\n", i64::MAX)] {
            assert_eq!(decode_reply(text.into()), None);
        }
    }
}
