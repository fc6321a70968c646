//! Framing of requests.

use isochrone_redis::{Limits, Protocol, ProtocolError, Reply, RequestParser};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::support::Words;

proptest! {
    #[test]
    fn pipelined_requests_are_the_same_however_they_arrive(requests in vec(vec(vec(any::<u8>(), 0..20), 0..5), 1..5), size in 1..40usize) {
        let mut wire = Vec::new();
        for request in &requests {
            Reply::Array(request.iter().map(|word| Reply::Bulk(word.clone().into())).collect()).encode(Protocol::Resp2, &mut wire);
            wire.extend(b"get 'a key'\r\n");
        }
        let (mut parser, mut buffer, mut parsed) = (RequestParser::default(), Vec::new(), Vec::<Words>::new());
        for piece in wire.chunks(size) {
            buffer.extend(piece);
            while let Some(request) = parser.parse(&buffer, &Limits::default())? {
                parsed.push(request.arguments.iter().map(|word| word.to_vec()).collect());
                let length = request.length;
                buffer.drain(..length);
            }
        }
        let expected: Vec<_> = requests.into_iter().flat_map(|request| [request, vec![b"get".to_vec(), b"a key".to_vec()]]).collect();
        prop_assert_eq!((parsed, buffer.len()), (expected, 0));
    }
}

#[test]
fn an_oversized_request_is_refused_before_its_data_arrives() {
    let mut limits = Limits::default();
    limits.request_bytes = 30;
    let parse = |bytes: &[u8]| RequestParser::default().parse(bytes, &limits).map(|request| request.is_some());
    assert_eq!(parse(b"*2\r\n$3\r\nget\r\n$10\r\n0123456789\r\n"), Ok(true));
    assert_eq!(parse(b"*2\r\n$3\r\nget\r\n$11\r\n"), Err(ProtocolError::BulkLength));
    assert_eq!(parse(b"*1\r\n$9223372036854775807\r\n"), Err(ProtocolError::BulkLength));
    assert_eq!(parse(b"*1048577\r\n"), Err(ProtocolError::ArrayLength));
    assert_eq!(parse(b"*1111111111111111111111111"), Err(ProtocolError::ArrayLength));
    assert_eq!(parse(b"*1\r\n$1\r\nab\r\n"), Err(ProtocolError::BulkTerminator));
    assert_eq!(parse(&[b'a'; 65_536]), Err(ProtocolError::InlineLength));
}
