//! Compares the fast path with the slow path. Their responses must be identical.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_edge::{Auth, ClientListener, EdgeLimits, FileOptions, ListenerOptions, Object, Right, Token, TokenRejection, TokenVerifier};
use isochrone_ident::{Hlc, Incarnation, NodeId, Version};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::model::{Model, api};
use crate::rights::token;

/// A header that has no effect, but forces the slow path.
const SLOW_PATH_HEADER: &str = "te: trailers\r\n";

fn start() -> (ClientListener, Arc<Model>) {
    start_with(EdgeLimits::default())
}

fn start_with(limits: EdgeLimits) -> (ClientListener, Arc<Model>) {
    start_with_auth(Auth::none(), limits)
}

fn start_with_auth(auth: Auth, limits: EdgeLimits) -> (ClientListener, Arc<Model>) {
    let model = Model::new();
    let options = ListenerOptions { address: "127.0.0.1:0".parse().unwrap(), threads: 1, tls: None, limits: limits.clone() };
    (ClientListener::start(&options, api(&model, auth, limits)).unwrap(), model)
}

/// A response's status line, its headers except `date`, and its dechunked body.
type TestResponse = (String, BTreeMap<String, String>, Vec<u8>);

/// Removes the first response from `bytes`. Returns `None` if it is incomplete.
fn take_response(bytes: &mut Vec<u8>, is_head: bool) -> Option<TestResponse> {
    let head_bytes = bytes.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
    let head = String::from_utf8(bytes[..head_bytes].to_vec()).unwrap();
    let mut lines = head.lines();
    let status = lines.next()?.to_owned();
    let mut headers: BTreeMap<String, String> =
        lines.filter_map(|line| line.split_once(": ")).map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect();
    assert!(headers.remove("date").is_some(), "{head}");
    let (body, used) = if headers.contains_key("transfer-encoding") {
        unchunked(&bytes[head_bytes..])?
    } else {
        let length = headers.get("content-length").map_or(0, |text| text.parse().unwrap());
        let length = if is_head { 0 } else { length };
        (bytes.get(head_bytes..head_bytes + length)?.to_vec(), length)
    };
    bytes.drain(..head_bytes + used);
    Some((status, headers, body))
}

fn unchunked(bytes: &[u8]) -> Option<(Vec<u8>, usize)> {
    let (mut body, mut at) = (Vec::new(), 0);
    loop {
        let line = bytes[at..].windows(2).position(|two| two == b"\r\n")?;
        let length = usize::from_str_radix(std::str::from_utf8(&bytes[at..at + line]).unwrap(), 16).unwrap();
        at += line + 2;
        body.extend_from_slice(bytes.get(at..at + length)?);
        at += length + 2;
        if length == 0 {
            return (bytes.len() >= at).then_some((body, at));
        }
    }
}

async fn next_response(stream: &mut TcpStream, bytes: &mut Vec<u8>, is_head: bool) -> TestResponse {
    loop {
        if let Some(response) = take_response(bytes, is_head) {
            return response;
        }
        let count = timeout(Duration::from_secs(10), stream.read_buf(bytes)).await.expect("in time").unwrap();
        assert!(count > 0, "closed after {:?}", String::from_utf8_lossy(bytes));
    }
}

/// Sends the requests in order, each with the headers in `added`.
async fn send_each(address: SocketAddr, requests: &[(&str, &str, &str)], added: &str) -> Vec<TestResponse> {
    let (mut stream, mut bytes, mut responses) = (TcpStream::connect(address).await.unwrap(), Vec::new(), Vec::new());
    for (line, headers, body) in requests {
        let request = format!("{line} HTTP/1.1\r\nhost: x\r\n{added}{headers}\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        responses.push(next_response(&mut stream, &mut bytes, line.starts_with("HEAD")).await);
    }
    responses
}

const REQUESTS: [(&str, &str, &str); 46] = [
    ("PUT /v1/kv/data/a", "content-type: text/plain\r\ncontent-length: 5\r\n", "hello"),
    ("GET /v1/kv/data/a", "", ""),
    ("GET /v1/kv/data/a", "accept: */*\r\nconnection: keep-alive\r\n", ""),
    ("HEAD /v1/kv/data/a", "", ""),
    ("GET /v1/kv/data/absent", "", ""),
    ("HEAD /v1/kv/data/absent", "", ""),
    ("GET /v1/kv/data/a", "if-none-match: *\r\n", ""),
    ("HEAD /v1/kv/data/a", "if-none-match: *\r\n", ""),
    ("GET /v1/kv/data/a", "if-none-match: \"other\"\r\n", ""),
    ("GET /v1/kv/data/a", "if-match: \"other\"\r\n", ""),
    ("GET /v1/kv/data/a", "range: bytes=1-2\r\n", ""),
    ("GET /v1/kv/data/a", "range: bytes=9-\r\n", ""),
    ("GET /v1/kv/data/a?consistency=local", "", ""),
    ("GET /v1/kv/data/%61", "", ""),
    ("GET /v1/kv/data?prefix=a", "", ""),
    ("GET /v1/kv/nowhere/a", "", ""),
    ("GET /nowhere", "", ""),
    ("PUT /v1/kv/data/b?ttl=60s", "content-length: 0\r\n", ""),
    ("GET /v1/kv/data/b", "", ""),
    ("POST /v1/counters/data/n", "content-type: application/json\r\ncontent-length: 10\r\n", "{\"add\": 2}"),
    ("POST /v1/batch", "content-type: application/x-ndjson\r\ncontent-length: 35\r\n", "{\"op\":\"get\",\"ns\":\"data\",\"key\":\"a\"}\n"),
    ("DELETE /v1/kv/data/a", "", ""),
    // From here on the namespaces are cached, so the fast path needs no header map.
    ("PUT /v1/kv/data/a", "content-type: text/plain\r\ncontent-length: 5\r\n", "hello"),
    ("PUT /v1/kv/data/a", "content-type: caf\u{e9}\r\ncontent-length: 5\r\n", "hello"),
    ("PUT /v1/kv/data/a", "content-type: text/html\r\ncontent-length: 0\r\nisochrone-session: seen-1\r\n", ""),
    ("PUT /v1/kv/data/a", "content-length: 1\r\nisochrone-session: seen-999\r\n", "x"),
    ("PUT /v1/kv/data/a", "content-length: 1\r\nisochrone-session: a b\r\n", "x"),
    ("GET /v1/kv/data/a", "isochrone-session: seen-999\r\n", ""),
    ("PUT /v1/kv/data/c", "content-type: text/css\r\ncontent-encoding: gzip\r\ncontent-length: 1\r\n", "x"),
    ("GET /v1/kv/data/c", "", ""),
    ("GET /v1/kv/data/c", "if-none-match: *\r\n", ""),
    ("GET /v1/kv/data/c", "range: bytes=0-0\r\n", ""),
    ("PUT /v1/kv/cache/a", "content-length: 1\r\n", "x"),
    ("PUT /v1/kv/cache/a", "content-length: 1\r\n", "y"),
    ("GET /v1/kv/cache/a", "", ""),
    ("PUT /v1/kv/strong/a", "content-length: 1\r\n", "x"),
    ("PUT /v1/kv/strong/a", "content-length: 1\r\n", "y"),
    ("PUT /v1/kv/strong/b", "", ""),
    ("GET /v1/kv/strong/a", "", ""),
    ("HEAD /v1/kv/strong/a", "if-none-match: *\r\n", ""),
    ("HEAD /v1/kv/strong/absent", "", ""),
    ("DELETE /v1/kv/strong/a", "", ""),
    ("DELETE /v1/kv/strong/b", "", ""),
    ("DELETE /v1/kv/data/a", "content-length: 0\r\n", ""),
    ("DELETE /v1/kv/data/b", "", ""),
    ("GET /v1/kv/data/b", "", ""),
];

#[tokio::test]
async fn the_fast_path_responds_like_the_slow_path() {
    let (short, long) = (start(), start());
    let responses = (send_each(short.0.address(), &REQUESTS, "").await, send_each(long.0.address(), &REQUESTS, SLOW_PATH_HEADER).await);
    for (request, (short, long)) in REQUESTS.iter().zip(responses.0.into_iter().zip(responses.1)) {
        assert_eq!(short, long, "{request:?}");
    }
    let drained = short.0.drain(Duration::from_secs(5)).await;
    assert_eq!(drained.cut, 0);
}

#[tokio::test]
async fn the_fast_path_checks_tokens_like_the_slow_path() {
    let start = || {
        let tokens = vec![
            token("all", None, &[Right::Admin]),
            token("reader", Some("data"), &[Right::Read]),
            token("writer", Some("data"), &[Right::Write]),
            token("other", Some("cache"), &[Right::Admin]),
        ];
        start_with_auth(Auth::tokens(tokens), EdgeLimits::default())
    };
    let (fast, slow) = (start(), start());
    // The first round puts the namespaces into the thread's cache, so that the fast path is open to the others.
    for (credentials, read_status) in [
        ("authorization: Bearer all\r\n", "200"),
        ("authorization: bEARER   all \r\n", "200"),
        ("authorization: Bearer reader\r\n", "200"),
        ("authorization: Bearer writer\r\n", "403"),
        ("authorization: Bearer other\r\n", "403"),
        ("authorization: Bearer wrong\r\n", "401"),
        ("authorization: Bearer \r\n", "401"),
        ("authorization: Basic all\r\n", "401"),
        ("authorization: Bearer all\r\nauthorization: Bearer all\r\n", "401"),
        ("", "401"),
    ] {
        for (_, model) in [&fast, &slow] {
            model.keys.lock().unwrap().insert(("data".to_owned(), b"a".to_vec()), object(Bytes::from_static(b"secret")));
        }
        let fast_responses = send_each(fast.0.address(), &REQUESTS, credentials).await;
        let slow_responses = send_each(slow.0.address(), &REQUESTS, &format!("{credentials}{SLOW_PATH_HEADER}")).await;
        assert!(fast_responses[1].0.contains(read_status), "{credentials}: {}", fast_responses[1].0);
        for (request, (fast, slow)) in REQUESTS.iter().zip(fast_responses.into_iter().zip(slow_responses)) {
            assert_eq!(fast, slow, "{credentials}{request:?}");
        }
    }
}

/// Accepts the token `jwt` for reading until it expires, as a verifier that has its result cached.
#[derive(Debug, Default)]
struct ExpiringReader {
    has_expired: AtomicBool,
    slow_calls: AtomicUsize,
}

impl TokenVerifier for ExpiringReader {
    fn verify<'a>(&'a self, text: &'a [u8]) -> BoxFuture<'a, Result<Arc<Token>, TokenRejection>> {
        self.slow_calls.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move { self.verify_without_waiting(text).ok_or(TokenRejection::Unknown) })
    }

    fn verify_without_waiting(&self, text: &[u8]) -> Option<Arc<Token>> {
        self.current(&Token::hash(std::str::from_utf8(text).ok()?))
    }

    fn current(&self, sha256: &[u8; 32]) -> Option<Arc<Token>> {
        let reader = token("jwt", Some("data"), &[Right::Read]);
        (reader.sha256 == *sha256 && !self.has_expired.load(Ordering::Relaxed)).then(|| Arc::new(reader))
    }
}

#[tokio::test]
async fn the_fast_path_gives_a_verified_token_its_rights_and_rejects_it_on_an_open_connection_once_it_has_expired() {
    let verifier = Arc::new(ExpiringReader::default());
    let auth = Auth::tokens(Vec::new());
    auth.set_verifier(verifier.clone());
    let (listener, model) = start_with_auth(auth, EdgeLimits::default());
    model.keys.lock().unwrap().insert(("data".to_owned(), b"a".to_vec()), object(Bytes::from_static(b"secret")));
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    let mut bytes = Vec::new();
    let mut send = async |line: &str, token: &str| {
        stream.write_all(format!("{line} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\n\r\n").as_bytes()).await.unwrap();
        next_response(&mut stream, &mut bytes, false).await.0
    };
    for _ in 0..10 {
        assert!(send("GET /v1/kv/data/a", "jwt").await.contains("200"));
    }
    assert!(verifier.slow_calls.load(Ordering::Relaxed) <= 1, "the reads have not taken the fast path");
    assert!(send("DELETE /v1/kv/data/a", "jwt").await.contains("403"));
    assert!(send("GET /v1/kv/data/a", "forged").await.contains("401"));
    assert!(send("GET /v1/kv/data/a", "jwt").await.contains("200"));
    verifier.has_expired.store(true, Ordering::Relaxed);
    assert!(send("GET /v1/kv/data/a", "jwt").await.contains("401"));
}

#[tokio::test]
async fn requests_are_parsed_however_their_bytes_are_split() {
    let (listener, _model) = start();
    let text =
        REQUESTS.iter().map(|(line, headers, body)| format!("{line} HTTP/1.1\r\nhost: x\r\n{headers}\r\n{body}")).collect::<String>();
    let whole = send_each(listener.address(), &REQUESTS, "").await;
    for piece in [1, 7, 61, 300, text.len()] {
        let (mut stream, mut bytes) = (TcpStream::connect(listener.address()).await.unwrap(), Vec::new());
        stream.set_nodelay(true).unwrap();
        let (mut reader, mut writer) = stream.split();
        let send = async {
            for part in text.as_bytes().chunks(piece) {
                writer.write_all(part).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        let receive = async {
            let mut statuses = Vec::new();
            for (line, ..) in REQUESTS {
                let is_head = line.starts_with("HEAD");
                let response = loop {
                    if let Some(response) = take_response(&mut bytes, is_head) {
                        break response;
                    }
                    assert!(reader.read_buf(&mut bytes).await.unwrap() > 0);
                };
                statuses.push(response.0);
            }
            statuses
        };
        let ((), statuses) = tokio::join!(send, receive);
        assert_eq!(statuses, whole.iter().map(|response| response.0.clone()).collect::<Vec<_>>(), "in pieces of {piece} bytes");
    }
}

fn object(value: Bytes) -> Object {
    let version = Version { hlc: Hlc(7), node: NodeId(1), incarnation: Incarnation(1) };
    Object { value, content_type: None, version, expires_at: None }
}

#[tokio::test]
async fn large_values_reach_a_slow_client() {
    let (listener, model) = start();
    let value = Bytes::from((0..3_000_000_u32).map(|n| (n / 7) as u8).collect::<Vec<_>>());
    model.keys.lock().unwrap().insert(("data".to_owned(), b"large".to_vec()), object(value.clone()));
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    let (mut bytes, get) = (Vec::new(), "GET /v1/kv/data/large HTTP/1.1\r\nhost: x\r\n\r\n".repeat(5));
    stream.write_all(get.as_bytes()).await.unwrap();
    sleep(Duration::from_millis(200)).await;
    for n in 0..5 {
        assert!(next_response(&mut stream, &mut bytes, false).await.2 == value, "response {n}");
    }
}

#[tokio::test]
async fn an_empty_line_after_a_request_does_not_start_the_header_timeout() {
    let limits = EdgeLimits { header_read: Duration::from_millis(200), ..EdgeLimits::default() };
    let model = Model::new();
    let options = ListenerOptions { address: "127.0.0.1:0".parse().unwrap(), threads: 1, tls: None, limits: limits.clone() };
    let listener = ClientListener::start(&options, api(&model, Auth::none(), limits)).unwrap();
    let (mut stream, mut bytes) = (TcpStream::connect(listener.address()).await.unwrap(), Vec::new());
    for _ in 0..2 {
        stream.write_all(b"PUT /v1/kv/data/a HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nok\r\n").await.unwrap();
        assert!(next_response(&mut stream, &mut bytes, false).await.0.contains("204"));
        sleep(Duration::from_millis(600)).await;
    }
}

/// Whether this process has an unlinked file open in `folder`.
fn has_nameless_file(folder: &std::path::Path) -> bool {
    let open = std::fs::read_dir("/proc/self/fd").expect("Linux").filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    open.into_iter().any(|path| path.starts_with(folder))
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_large_value_that_is_requested_again_is_sent_unchanged_from_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let files = Some(FileOptions { folder: folder.path().into(), bytes_max: 8 << 20 });
    let (listener, model) = start_with(EdgeLimits { files, ..EdgeLimits::default() });
    let large: Bytes = (0..3_000_000_u32).map(|number| (number / 7) as u8).collect();
    for (key, value) in [("large", large.clone()), ("small", Bytes::from_static(b"s"))] {
        model.keys.lock().unwrap().insert(("data".to_owned(), key.into()), object(value));
    }
    let (mut stream, mut bytes) = (TcpStream::connect(listener.address()).await.unwrap(), Vec::new());
    let round = ["small", "large", "large", "small"].map(|key| format!("GET /v1/kv/data/{key} HTTP/1.1\r\nhost: x\r\n\r\n"));
    let mut rounds_from_file = 0;
    while rounds_from_file < 3 {
        rounds_from_file += usize::from(has_nameless_file(folder.path()));
        stream.write_all(round.concat().as_bytes()).await.unwrap();
        // Let the socket's buffer fill up, so that the send blocks until the client reads.
        sleep(Duration::from_millis(20)).await;
        for wanted in [&b"s"[..], &large, &large, b"s"] {
            let (status, _, body) = next_response(&mut stream, &mut bytes, false).await;
            assert!(status == "HTTP/1.1 200 OK" && body == wanted, "{status}, {} bytes", body.len());
        }
        sleep(Duration::from_millis(1)).await;
    }
}
