//! Generated messages, some with a damaged byte, parsed by this codec and by hyper.

use std::convert::Infallible;
use std::sync::Mutex;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// The start line, headers, body and trailers.
type Message = (String, HeaderMap, Vec<u8>, Option<HeaderMap>);

/// Headers, the empty line and a body, all valid.
fn headers_and_body() -> impl Strategy<Value = String> {
    let chunk = ("[a-z\r\n]{1,12}", "(;a=b| )?").prop_map(|(data, extension)| format!("{:x}{extension}\r\n{data}\r\n", data.len()));
    let chunked = (vec(chunk, 0..3), "(X-Sum: [0-9]\r\n)?");
    let body = prop_oneof![
        "[a-z\r\n]{0,12}".prop_map(|data| format!("Content-Length: {}\r\n\r\n{data}", data.len())),
        chunked.prop_map(|(chunks, trailers)| format!("Transfer-Encoding: chunked\r\n\r\n{}0\r\n{trailers}\r\n", chunks.concat())),
    ];
    ("((Cookie|X-a|ACCEPT):[ \t]?[a-cé,; ]{0,6}\r\n){0,3}", body).prop_map(|(headers, body)| headers + &body)
}

/// The text, and whether it was left intact.
fn damaged(text: impl Strategy<Value = String>) -> impl Strategy<Value = (Vec<u8>, bool)> {
    (text, vec((any::<Index>(), select(&b"\r\n\t\0 :;,01a\xe9"[..]), 0..3), 0..3)).prop_map(|(text, edits)| {
        let (mut bytes, is_intact) = (text.into_bytes(), edits.is_empty());
        for (index, byte, kind) in edits {
            let at = index.index(bytes.len());
            match kind {
                0 => bytes[at] = byte,
                1 => bytes.insert(at, byte),
                _ => drop(bytes.remove(at)),
            }
        }
        (bytes, is_intact)
    })
}

/// The requests of one connection, up to the first that is refused or that hyper cannot represent.
fn our_requests(mut bytes: &[u8]) -> Vec<Message> {
    let mut next = || {
        let mut slots = header_slots();
        let head = parse_request(bytes, &mut slots, &LIMITS).ok()??;
        let request = head.to_request().ok()?;
        Uri::try_from(head.target).ok()?;
        let body = decode(BodyDecoder::for_request(head.framing()), &bytes[head.bytes.len()..], 5).ok()?;
        bytes = if head.keep_alive() { &bytes[head.bytes.len() + body.length..] } else { &[] };
        Some((
            format!("{} {} {:?}", request.method(), request.uri(), request.version()),
            request.headers().clone(),
            body.data,
            body.trailers,
        ))
    };
    std::iter::from_fn(&mut next).collect()
}

async fn hyper_requests(bytes: &[u8]) -> Vec<Message> {
    let seen = Mutex::new(Vec::new());
    let service = service_fn(async |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        if let Ok(body) = body.collect().await {
            let (line, trailers) = (format!("{} {} {:?}", head.method, head.uri, head.version), body.trailers().cloned());
            seen.lock().unwrap().push((line, head.headers, body.to_bytes().to_vec(), trailers));
        }
        Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
    });
    let io = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    let _ = hyper::server::conn::http1::Builder::new().half_close(true).serve_connection(io, service).await;
    seen.into_inner().unwrap()
}

fn our_response(bytes: &[u8]) -> Option<Message> {
    let head = parse_response(bytes, &Method::GET).ok()?.filter(|head| !head.response.status().is_informational())?;
    let body = decode(BodyDecoder::for_response(head.framing), &bytes[head.length..], 5).ok()?;
    Some((head.response.status().to_string(), without_framing(head.response.headers().clone()), body.data, body.trailers))
}

async fn hyper_response(bytes: &[u8]) -> Option<Message> {
    let (client, mut origin) = tokio::io::duplex(4096);
    let mut builder = hyper::client::conn::http1::Builder::new();
    builder.allow_obsolete_multiline_headers_in_responses(true).allow_spaces_after_header_name_in_responses(true);
    let (mut sender, connection) = builder.handshake(TokioIo::new(client)).await.unwrap();
    tokio::spawn(connection);
    let response = sender.send_request(Request::new(Empty::<Bytes>::new()));
    origin.read_u8().await.unwrap();
    origin.write_all(bytes).await.unwrap();
    origin.shutdown().await.unwrap();
    let (head, body) = response.await.ok()?.into_parts();
    // hyper takes `chunked,` for an unknown coding, although a list may have empty members (RFC 9110 section 5.6.1.2).
    if head.headers.get(TRANSFER_ENCODING).is_some_and(|codings| codings.as_bytes().contains(&b',')) {
        return None;
    }
    let body = body.collect().await.ok()?;
    let trailers = body.trailers().cloned();
    Some((head.status.to_string(), without_framing(head.headers), body.to_bytes().to_vec(), trailers))
}

fn without_framing(mut headers: HeaderMap) -> HeaderMap {
    for name in [CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING] {
        headers.remove(name);
    }
    headers
}

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

proptest! {
    /// This codec may refuse more than hyper does. What it accepts must have the same boundaries and contents.
    #[test]
    fn hyper_reads_every_accepted_request_the_same_way(
        (bytes, is_intact) in damaged(
            vec(("(GET|POST|PURGE) (http://a)?/[a-z?%]{0,4} HTTP/1\\.1\r\nHost: a\r\n", headers_and_body()), 2)
                .prop_map(|requests| requests.into_iter().map(|(line, rest)| line + &rest).collect::<String>())
        )
    ) {
        let (ours, theirs) = (our_requests(&bytes), block_on(hyper_requests(&bytes)));
        prop_assert!(theirs.starts_with(&ours), "{}\n{ours:?}\n{theirs:?}", bytes.escape_ascii());
        prop_assert!(!is_intact || ours.len() == 2);
    }

    /// Each is lenient about other things, so a damaged response is compared only if both accept it.
    #[test]
    fn hyper_reads_responses_the_same_way(
        (bytes, is_intact) in damaged(
            ("HTTP/1\\.1 (200|404|304)( [A-Za-z]{0,4})?\r\n(Folded : a\r\n +b\r\n)?", headers_and_body()).prop_map(|(line, rest)| line + &rest)
        )
    ) {
        match (our_response(&bytes), block_on(hyper_response(&bytes))) {
            (Some(ours), Some(theirs)) if is_intact => prop_assert_eq!(ours, theirs),
            (Some(ours), Some(theirs)) => prop_assert_eq!((ours.0, ours.2), (theirs.0, theirs.2), "{}", bytes.escape_ascii()),
            results => prop_assert!(!is_intact, "{results:?}"),
        }
    }

    #[test]
    fn no_bytes_cause_a_panic(start in "(GET /|HTTP/1\\.1 200 )?", rest: Vec<u8>) {
        let bytes = [start.as_bytes(), &rest].concat();
        drop((our_requests(&bytes), our_response(&bytes), decode(BodyDecoder::for_request(Framing::Chunked), &bytes, 3)));
    }
}
