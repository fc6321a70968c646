//! Request lines and headers.

use std::assert_matches;

use http::Request;

use super::*;

fn framing(bytes: &[u8]) -> Result<Option<Framing>, InvalidRequest> {
    Ok(parse_request(bytes, &mut header_slots(), &LIMITS)?.map(|head| head.framing()))
}

fn request(bytes: &[u8]) -> Result<Request<()>, InvalidRequest> {
    parse_request(bytes, &mut header_slots(), &LIMITS)?.unwrap().to_request()
}

fn written(request: &Request<()>) -> Vec<u8> {
    let (mut out, target) = (Vec::new(), request.uri().path_and_query().unwrap().as_str());
    let mut writer = HeadWriter::request(&mut out, request.method(), "", target, request.extensions());
    writer.headers(request.headers(), |_| true);
    writer.finish(None);
    out
}

#[test]
fn a_request_has_one_unambiguous_framing() {
    let post = |headers: &str| framing(format!("POST /a HTTP/1.1\r\nHost: x\r\n{headers}\r\n\r\n").as_bytes());
    assert_eq!(post("Content-Length: 5"), Ok(Some(Framing::Length(5))));
    assert_eq!(post("Accept: */*"), Ok(Some(Framing::Length(0))));
    assert_eq!(post("transfer-encoding: Chunked"), Ok(Some(Framing::Chunked)));
    for headers in [
        "Content-Length: 5\r\nContent-Length: 6",
        "Content-Length: 5\r\nContent-Length: 5",
        "Content-Length: 5, 5",
        "Content-Length: +5",
        "Content-Length: 0x5",
        "Content-Length:",
        "Content-Length: 99999999999999999999",
        "Content-Length: 5\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 5",
        "Transfer-Encoding: \u{b}chunked",
        "Transfer-Encoding : chunked",
        "Host: y",
        " folded",
    ] {
        assert_matches!(post(headers), Err(InvalidRequest::Malformed(_)), "{headers:?}");
    }
    for codings in ["chunked\r\nTransfer-Encoding: chunked", "gzip, chunked"] {
        assert_eq!(post(&format!("Transfer-Encoding: {codings}")), Err(InvalidRequest::UnknownCoding), "{codings:?}");
    }
    assert_eq!(post("Transfer-Encoding: chunked, identity"), Err(InvalidRequest::NotChunked));
    assert_matches!(framing(b"POST /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n"), Err(InvalidRequest::Malformed(_)));
    assert_eq!(framing(b"GET /a HTTP/1.1\r\n\r\n"), Err(InvalidRequest::HOST_COUNT));
    assert_eq!(framing(b"GET /a#b HTTP/1.1\r\nHost: x\r\n\r\n"), Err(InvalidRequest::Fragment));
    assert_eq!(framing(b"CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n"), Err(InvalidRequest::Connect));
}

#[test]
fn a_raw_target_is_encoded_in_the_uri_and_written_as_it_came() {
    for (target, uri) in [
        (&br#"/query?q=up{job="web"}"#[..], "/query?q=up{job=%22web%22}"),
        (b"/find?price=<10&x=%3C", "/find?price=%3C10&x=%3C"),
        (b"/a`b>", "/a%60b%3E"),
        (b"/caf\xe9?q=caf\xe9", "/caf%E9?q=caf%E9"),
        ("/café".as_bytes(), "/café"),
    ] {
        let sent = [b"GET ", target, b" HTTP/1.1\r\nHost: x\r\nSOAPAction: caf\xe9\r\nx-lower: 1\r\n\r\n"].concat();
        let parsed = request(&sent).unwrap();
        assert_eq!(parsed.uri(), uri);
        assert_eq!(written(&parsed), sent);
        assert!((0..sent.len()).all(|end| framing(&sent[..end]) == Ok(None)), "every prefix is incomplete");
    }
    let absolute = request(b"\r\nGET http://x/\xe9< HTTP/1.0\r\n\r\n").unwrap();
    assert_eq!(written(&absolute), b"GET /\xe9< HTTP/1.1\r\n\r\n");
}

#[test]
fn a_target_that_is_not_utf8_gets_all_other_checks() {
    for sent in [
        &b"GET /\xe9\x01 HTTP/1.1\r\nHost: x\r\n\r\n"[..],
        b"GET /\xe9 x HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /\xe9 HTTP/1.2\r\nHost: x\r\n\r\n",
        b"G\xe9T /\xe9 HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /\xe9# HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /\xe9 HTTP/1.1\r\nHost: x\r\nContent-Length : 1\r\n\r\n",
        b"GET /\xe9 HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"GET http://\xe9/ HTTP/1.1\r\nHost: x\r\n\r\n",
    ] {
        assert!(request(sent).is_err(), "{}", sent.escape_ascii());
    }
    let long = [&b"GET /"[..], &[0xe9; 30_000], b" HTTP/1.1\r\nHost: x\r\n\r\n"].concat();
    assert_eq!(request(&long).unwrap_err(), InvalidRequest::TargetTooLong, "it does not fit a URI once it is encoded");
}
