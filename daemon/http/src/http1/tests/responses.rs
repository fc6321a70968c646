//! Status lines, response headers, and their cleaning.

use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Method, Version};

use super::*;

/// The framing, whether the connection is kept, and the `Content-Length` that is passed on.
fn cleaned(method: &Method, status: &str, headers: &str) -> Result<(Framing, bool, Vec<String>), InvalidResponse> {
    let head = parse_response(format!("HTTP/{status} X\r\n{headers}\r\n\r\n").as_bytes(), method)?.unwrap();
    assert!(!head.response.headers().contains_key(TRANSFER_ENCODING));
    let lengths = head.response.headers().get_all(CONTENT_LENGTH).iter().map(|length| length.to_str().unwrap().to_owned());
    Ok((head.framing, head.keep_alive, lengths.collect()))
}

#[test]
fn framing_headers_are_cleaned() {
    use Framing::{Chunked, Length, UntilClose};
    for (method, status, headers, framing, keep_alive, length) in [
        (Method::GET, "1.1 200", "Content-Length: 5", Length(5), true, Some("5")),
        (Method::GET, "1.1 200", "Content-Length: 5, 5\r\nContent-Length: 5", Length(5), true, Some("5")),
        (Method::GET, "1.1 200", "Content-Length: 5\r\nConnection: x, Close", Length(5), false, Some("5")),
        (Method::GET, "1.1 200", "Transfer-Encoding: Chunked", Chunked, true, None),
        (Method::GET, "1.1 200", "Transfer-Encoding: identity, chunked", Chunked, true, None),
        (Method::POST, "1.1 200", "Transfer-Encoding: chunked\r\nContent-Length: 5", Chunked, false, None),
        (Method::GET, "1.1 200", "Transfer-Encoding: identity\r\nContent-Length: 5", Length(5), false, Some("5")),
        (Method::GET, "1.1 200", "Transfer-Encoding: unheard-of\r\nContent-Length: 5", UntilClose, false, None),
        (Method::GET, "1.1 200", "x: y", UntilClose, false, None),
        (Method::GET, "1.1 204", "Content-Length: 0", Length(0), true, None),
        (Method::GET, "1.1 204", "Content-Length: 2", Length(0), false, None),
        (Method::GET, "1.1 304", "Content-Length: 5", Length(0), true, Some("5")),
        (Method::HEAD, "1.1 200", "Content-Length: 5\r\nContent-Length: 5", Length(0), true, Some("5")),
        (Method::HEAD, "1.1 200", "Content-Length: 5\r\nTransfer-Encoding: chunked", Length(0), true, None),
        (Method::HEAD, "1.1 200", "Content-Length: -1", Length(0), true, None),
        (Method::GET, "1.0 200", "Content-Length: 0", Length(0), false, Some("0")),
        (Method::GET, "1.0 200", "Content-Length: 0\r\nConnection: Keep-Alive", Length(0), true, Some("0")),
    ] {
        let expected = (framing, keep_alive, length.into_iter().map(str::to_owned).collect());
        assert_eq!(cleaned(&method, status, headers), Ok(expected), "{method} {status} {headers:?}");
    }
}

#[test]
fn a_body_that_cannot_be_delivered_correctly_is_refused() {
    for (headers, error) in [
        ("Content-Length: 5\r\nContent-Length: 6", InvalidResponse::Length),
        ("Content-Length: +5", InvalidResponse::Length),
        ("Transfer-Encoding: gzip, chunked", InvalidResponse::TransferCoding),
        ("Transfer-Encoding: chunked;a=b", InvalidResponse::TransferCoding),
        ("Transfer-Encoding: gzip", InvalidResponse::TransferCoding),
        ("Transfer-Encoding: chunked, unheard-of", InvalidResponse::TransferCoding),
    ] {
        assert_eq!(cleaned(&Method::GET, "1.1 200", headers), Err(error), "{headers}");
    }
    assert!(parse_response(b"SSH-2.0\r\n", &Method::GET).is_err());
    assert!(parse_response(b"HTTP/1.1 200 OK\r\ncontent-", &Method::GET).unwrap().is_none());
}

fn rewritten(bytes: &[u8]) -> Vec<u8> {
    let (head, mut out) = (parse_response(bytes, &Method::GET).unwrap().unwrap(), Vec::new());
    let mut writer = HeadWriter::response(&mut out, Version::HTTP_11, head.response.status(), head.response.extensions());
    writer.headers(head.response.headers(), |_| true);
    writer.finish(Some(head.framing));
    out
}

#[test]
fn case_reason_phrase_and_non_ascii_values_survive() {
    for status in [&b"200 OK"[..], b"200 Fine, thanks", b"200 ", b"404 Non trouv\xe9", b"599 Custom"] {
        let sent = [b"HTTP/1.1 ", status, b"\r\nX-AuthToken: a\r\nlocation: /caf\xe9\r\nETag: \"1\"\r\nContent-Length: 0\r\n\r\n"].concat();
        assert_eq!(rewritten(&sent).escape_ascii().to_string(), sent.escape_ascii().to_string());
    }
}

#[test]
fn folded_headers_are_unfolded_and_a_space_before_the_colon_is_removed() {
    let sent = b"HTTP/1.1 200 OK\r\nPolicy: a; \r\n    b;\n\tc\r\nX-Frame-Options : DENY\r\nContent-Length:\r\n 2\r\n\r\n";
    assert_eq!(rewritten(sent), b"HTTP/1.1 200 OK\r\nPolicy: a; b; c\r\nX-Frame-Options: DENY\r\nContent-Length: 2\r\n\r\n");
}
