//! The scan of HTTP/2 frames, HPACK and QPACK for a `#` in the path, compared with h2.

use futures_util::FutureExt;
use http::request::Parts;
use isochrone_edge::serving::{MarkFragments, has_fragment, mark_of_http3};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::input::{Reader, block_on, read_sizes};

/// The client's preface with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HEADER_BYTES: u32 = 16 << 10;
/// `:path` as a string literal, plain and Huffman-coded.
const PATH_NAMES: [&[u8]; 2] = [b"\x05:path", b"\x84\xb9\x58\xd3\x3f"];

/// What the scan passes on of a connection's bytes. `None` if it ends the connection.
fn scan(bytes: &[u8], size: usize) -> Option<Vec<u8>> {
    let (mut scanner, mut output) = (MarkFragments::new(Reader { bytes, size }, HEADER_BYTES), Vec::new());
    scanner.read_to_end(&mut output).now_or_never().expect("the reader is always ready").ok().map(|_| output)
}

/// The requests that h2's server finds in a connection's bytes.
fn h2_requests(bytes: &[u8]) -> Vec<Parts> {
    block_on(async {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let (mut requests, mut streams) = (Vec::new(), Vec::new());
        client.write_all(bytes).await.expect("the pipe is open");
        let accept = async {
            let mut connection = h2::server::handshake(server).await.ok()?;
            loop {
                let (request, respond) = connection.accept().await?.ok()?;
                let (parts, body) = request.into_parts();
                requests.push(parts);
                streams.push((body, respond));
            }
        };
        // The client stays connected, because h2 discards the requests that are queued when a connection ends.
        let _: Result<Option<()>, _> = tokio::time::timeout(std::time::Duration::from_millis(1), accept).await;
        requests
    })
}

/// The input is the frames after the preface. The scan changes no request except for its mark. Read sizes do not matter.
pub fn fragment_http2(input: &[u8]) -> Option<()> {
    let bytes = [PREFACE, input].concat();
    let scanned = scan(&bytes, usize::MAX)?;
    for size in read_sizes(input) {
        assert_eq!(scan(&bytes, size).as_ref(), Some(&scanned), "reads of {size} bytes");
    }
    let [before, after] = [&bytes, &scanned].map(|bytes| h2_requests(bytes));
    // After a protocol error, how many requests h2 has delivered depends on how its reads fell.
    for (mut before, mut after) in before.into_iter().zip(after.iter().cloned()) {
        for parts in [&mut before, &mut after] {
            parts.headers.remove("isochrone-fragment");
        }
        assert_eq!((after.method, after.uri, after.headers), (before.method, before.uri, before.headers));
    }
    after.first().map(drop)
}

/// A request is marked exactly if its path has a `#`, over HTTP/2 and HTTP/3.
///
/// The first byte selects the encoding, and the rest is the path's string literal. h2 drops a fragment from the path, so the same literal is
/// also sent as an ordinary header.
pub fn fragment_path(input: &[u8]) -> Option<()> {
    let (&form, path) = input.split_first().filter(|(_, path)| path.len() < 127)?;
    let literal = [&[form << 7 | path.len() as u8], path].concat();
    let name = PATH_NAMES[usize::from(form >> 1 & 1)];
    let is_name_indexed = form & 4 == 0;

    // GET, http, the path and the copy, both added to the dynamic table. The second request refers to them.
    let path_name = if is_name_indexed { vec![0x44 | form >> 1 & 1] } else { [b"\x40", name].concat() };
    let first = [b"\x82\x86", &path_name[..], &literal, b"\x40\x04copy", &literal].concat();
    let frame = |stream: u8, block: &[u8]| [&(block.len() as u32).to_be_bytes()[1..], &[0x1, 0x5, 0, 0, 0, stream], block].concat();
    let requests = h2_requests(&scan(&[PREFACE, &frame(1, &first), &frame(3, b"\x82\x86\xbf\xbe")].concat(), usize::MAX)?);
    let has_hash = requests.first()?.headers["copy"].as_bytes().contains(&b'#');
    assert_eq!(requests.iter().map(|request| has_fragment(&request.headers)).collect::<Vec<_>>(), [has_hash; 2]);

    // QPACK keeps the Huffman flag and the length of a literal name in the low four bits.
    let path_name = if is_name_indexed { vec![0x51] } else { [&[0x20 | name[0] >> 4 | name[0] & 7], &name[1..]].concat() };
    assert_eq!(mark_of_http3(&[b"\0\0\xd1", &path_name[..], &literal].concat()).is_some(), has_hash);
    Some(())
}
