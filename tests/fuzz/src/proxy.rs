//! A whole proxy in memory and virtual time, with an origin or another daemon that sends the fuzzer's bytes.

use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use isochrone_config::ClusterSpec;
use isochrone_ident::{Incarnation, NodeId, StoreId, WallMicros, lock};
use isochrone_proxy::cache::{CacheOptions, Purge, PurgeWhat};
use isochrone_proxy::cluster::{CacheMember, CachePeers, ClusterOptions, ClusterParts, PeerChannel, PeerFault};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::MemoryNet;
use isochrone_proxy::{NoObserver, Proxy, ProxyParts, body};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep};

use crate::input::{block_on, read_sizes};
use crate::route::{CLIENT, client};

/// The upstream exists only in a [`MemoryNet`].
const SITE: &str = "[[origin]]\nhosts = \"shop.example\"\nupstreams = \"http://192.0.2.1\"\nshield = true\n";
static SPEC: LazyLock<ClusterSpec> = LazyLock::new(|| ClusterSpec::parse(SITE, "site").expect("a valid site"));
const PAGE: &[u8] = b"HTTP/1.1 200 OK\r\nCache-Control: max-age=60\r\nETag: \"1\"\r\nSurrogate-Key: a\r\nContent-Length: 5\r\n\r\nhello";
const REQUEST_HEADERS: [(&str, &str); 4] =
    [("accept", "*/*"), ("range", "bytes=1-3"), ("if-none-match", "\"1\""), ("accept-encoding", "gzip")];

/// Starts a proxy whose origin responds to every request with `response`, in writes of `size` bytes, and then closes the connection.
fn start(response: &[u8], size: usize) -> Proxy {
    let (net, began, response) = (MemoryNet::default(), Instant::now(), Bytes::copy_from_slice(response));
    let mut connections = net.listen(([192, 0, 2, 1], 80).into());
    tokio::spawn(async move {
        while let Some(stream) = connections.recv().await {
            tokio::spawn(respond(stream, response.clone(), size));
        }
    });
    let proxy = Proxy::new(ProxyParts {
        wall: Arc::new(move || WallMicros(1_767_225_600_000_000 + began.elapsed().as_micros() as u64)),
        net: Arc::new(net),
        seed: 1,
        background: tokio::runtime::Handle::current(),
        cache: CacheOptions { memory_bytes: 8 << 20, ..CacheOptions::default() },
        table: TableSettings::default(),
        observer: Arc::new(NoObserver),
    });
    proxy.activate(SPEC.site_list()).expect("a valid site");
    proxy
}

async fn respond(mut stream: DuplexStream, response: Bytes, size: usize) -> std::io::Result<()> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") && stream.read_buf(&mut request).await? > 0 {}
    for piece in response.chunks(size) {
        stream.write_all(piece).await?;
        sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

/// A client's GET. `None` if the body ends with an error.
async fn get(proxy: &Proxy, path: &str, (name, value): (&str, &str)) -> Option<Response<Bytes>> {
    let request = Request::get(path).header(HOST, "shop.example").header(name, value).body(body::empty()).expect("a request");
    let (parts, body) = Box::pin(proxy.handle(request, client(CLIENT))).await.into_parts();
    Some(Response::from_parts(parts, body.collect().await.ok()?.to_bytes()))
}

/// The status and body that hyper's client reads from these bytes. `None` for an unusual transfer coding, which the proxy treats differently.
pub(crate) async fn hyper_response(response: &[u8]) -> Option<(StatusCode, Bytes)> {
    let (near, far) = tokio::io::duplex(64 << 10);
    tokio::spawn(respond(far, Bytes::copy_from_slice(response), usize::MAX));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.ok()?;
    tokio::spawn(connection);
    let response = sender.send_request(Request::new(Empty::<Bytes>::new())).await.ok()?;
    response.headers().get_all(TRANSFER_ENCODING).iter().all(|coding| coding == "chunked").then_some(())?;
    Some((response.status(), response.into_body().collect().await.ok()?.to_bytes()))
}

/// The first byte selects the client's request, and the rest is the origin's HTTP/1.1 response.
///
/// The client's body has its announced length. It is the same from the cache, for every size of the origin's writes, and as hyper reads it.
pub fn origin_response(input: &[u8]) -> Option<()> {
    let (&selector, bytes) = input.split_first()?;
    let header = REQUEST_HEADERS[usize::from(selector) % REQUEST_HEADERS.len()];
    // An invalid body is a 502 or an aborted response, depending on when it is noticed.
    let fetch = async |proxy: &Proxy| {
        let response = get(proxy, "/", header).await.filter(|response| response.status() != StatusCode::BAD_GATEWAY)?;
        if let Some(length) = response.headers().get(CONTENT_LENGTH).filter(|_| !matches!(response.status().as_u16(), 101 | 304)) {
            assert_eq!(length.to_str().ok().and_then(|digits| digits.parse().ok()), Some(response.body().len()), "{response:?}");
        }
        Some(response)
    };
    block_on(async {
        let (proxy, other) = (start(bytes, usize::MAX), start(bytes, read_sizes(input)[usize::from(selector >> 7 == 0)]));
        let (first, second, split) = (fetch(&proxy).await, fetch(&proxy).await, fetch(&other).await);
        // With a range, a condition or an encoding, a correct response depends on what was stored and how much had arrived.
        if header == REQUEST_HEADERS[0] {
            let [first, second, split] = [&first, &second, &split].map(|got| got.as_ref().map(|got| (got.status(), got.body().clone())));
            assert_eq!(split, first, "in small writes");
            assert!(second.is_none() || second == first, "first {first:?}, then {second:?}");
            if let Some((ours, hyper)) = first.zip(hyper_response(bytes).await) {
                assert_eq!(ours, hyper, "as hyper reads it");
            }
        } else if let Some((first, second)) = first.as_ref().zip(second.as_ref()) {
            let form = |response: &Response<Bytes>| (response.status(), response.headers().contains_key(CONTENT_ENCODING));
            if form(first) == form(second) && !form(first).1 && first.body() != second.body() {
                // A 206 is trimmed to the client's range, until its URL is known to be uncacheable. Then it is passed on whole (I3).
                let is_hit = second.headers()["cache-status"].as_bytes().starts_with(b"isochrone; hit");
                let sent = hyper_response(bytes).await;
                let is_passed_on = !is_hit && sent.is_none_or(|sent| sent == (second.status(), second.body().clone()));
                assert!(second.status() == StatusCode::PARTIAL_CONTENT && is_passed_on, "first {first:?}, then {second:?}");
            }
        }
        first.map(drop)
    })
}

/// The other daemon of a cluster of two. As a channel, it returns `frames` and records what it is sent.
#[derive(Clone)]
struct Peer {
    /// Its response to every call.
    response: Bytes,
    frames: Vec<Bytes>,
    received: Arc<Mutex<Vec<Bytes>>>,
}

/// The response to a heartbeat when no purge was missed.
const UP_TO_DATE: &[u8] = b"\x00\x01\x00\x00\x01\x00";

fn member(id: u128) -> CacheMember {
    CacheMember { node: NodeId(id), region: "us-east".into(), round_trip: Some(Duration::from_millis(1)) }
}

impl CachePeers for Peer {
    fn members(&self) -> Vec<CacheMember> {
        vec![member(1), member(2)]
    }

    fn call(&self, _: NodeId, _: Bytes, _: Duration, _: bool) -> BoxFuture<'static, Result<Bytes, PeerFault>> {
        let response = self.response.clone();
        Box::pin(async move {
            sleep(Duration::from_millis(50)).await;
            Ok(response)
        })
    }

    fn open(&self, _: NodeId) -> BoxFuture<'static, Option<Box<dyn PeerChannel>>> {
        Box::pin(std::future::ready(Some(Box::new(self.clone()) as Box<dyn PeerChannel>)))
    }

    fn keep(&self, _: Bytes) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(true))
    }

    fn read_set(&self, _: &str) -> BoxFuture<'static, Option<Vec<Bytes>>> {
        Box::pin(std::future::ready(None))
    }
}

impl PeerChannel for Peer {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Option<()>> {
        lock(&self.received).push(frame);
        Box::pin(std::future::ready(Some(())))
    }

    fn receive(&mut self) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(std::future::ready((!self.frames.is_empty()).then(|| self.frames.remove(0))))
    }

    fn finish(&mut self) {}
}

/// Takes bytes that have their length in front, in one byte.
fn take_frame(input: &mut &[u8]) -> Option<Bytes> {
    let length = usize::from(*input.split_off_first()?).min(input.len());
    input.split_off(..length).map(Bytes::copy_from_slice)
}

/// Applies edits, each an offset, a number of bytes to remove and a frame to insert.
fn edited(original: &[u8], mut edits: &[u8]) -> Bytes {
    let mut bytes = original.to_vec();
    while let Some(&[offset, removed]) = edits.split_off(..2) {
        let start = usize::from(offset).min(bytes.len());
        bytes.splice(start..bytes.len().min(start + usize::from(removed)), take_frame(&mut edits).unwrap_or_default());
    }
    bytes.into()
}

/// The first byte says what the rest is: a call from another daemon, its response to calls, its frames as a home daemon, or edits to a
/// request for this daemon as a home. Afterwards clients still get responses, and purges still finish.
pub fn peer_message(input: &[u8]) -> Option<()> {
    let (kind, mut message) = input.split_first().map(|(kind, message)| (kind % 4, message))?;
    let response = Bytes::copy_from_slice(if kind == 1 { message } else { UP_TO_DATE });
    let frames = if kind == 2 { std::iter::from_fn(|| take_frame(&mut message)).collect() } else { Vec::new() };
    let peer = Peer { response, frames, received: Arc::default() };
    let second = Duration::from_secs(1);
    let options = ClusterOptions {
        lease: second,
        heartbeat: second / 4,
        plugin_wait: second,
        journal_bytes: 1 << 16,
        home_wait: second,
        fills: 8,
        refreshes: 8,
        hot_hits: 8,
    };
    block_on(async {
        let (proxy, peers) = (start(PAGE, usize::MAX), Arc::new(peer.clone()));
        proxy.join(ClusterParts { me: member(1), store: StoreId(1), incarnation: Incarnation(1), kept: None, peers, options });
        sleep(second / 2).await;
        // The other daemon is the home of about every second URL.
        let mut path = String::new();
        for number in 0..8 {
            path = format!("/{number}");
            get(&proxy, &path, REQUEST_HEADERS[0]).await;
            if !lock(&peer.received).is_empty() {
                break;
            }
        }
        let home_request = lock(&peer.received).first().cloned();
        let reached = match kind {
            0 => Box::pin(proxy.handle_peer_call(NodeId(2), message)).await.map(drop),
            3 => {
                let channel = Peer { frames: vec![edited(&home_request?, message)], ..peer.clone() };
                Box::pin(proxy.handle_peer_channel(Box::new(channel))).await
            }
            _ => home_request.map(drop),
        };
        get(&proxy, &path, REQUEST_HEADERS[1]).await;
        proxy.purge(&Purge { what: PurgeWhat::Tag("a".to_owned()), soft: false }).await;
        get(&proxy, &path, REQUEST_HEADERS[0]).await;
        reached
    })
}
