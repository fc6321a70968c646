//! Upgrades at an upstream that only speaks HTTP/2: extended CONNECT (RFC 8441), presented to the caller as an HTTP/1.1 upgrade.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::ext::Protocol;
use hyper_util::rt::{TokioExecutor, TokioIo};
use sha1::{Digest, Sha1};
use tokio::time::{Instant, sleep};

use super::error::{ExchangeError, describe};
use super::wire::UpstreamWire;

/// The constant in `Sec-WebSocket-Accept` (RFC 6455 section 1.3).
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// How long to wait for the setting that enables extended CONNECT.
const SETTINGS_WAIT: Duration = Duration::from_secs(1);

/// Sends the request as an extended CONNECT on its own connection. A 200 becomes a 101 with the tunnel in its extensions.
pub(super) async fn upgrade(wire: UpstreamWire, request: Request<()>, protocol: &HeaderValue) -> Result<Response<Incoming>, ExchangeError> {
    let begun = http2::Builder::new(TokioExecutor::new()).handshake(TokioIo::new(wire)).await;
    let (mut sender, connection) = begun.map_err(|error| ExchangeError::NotSent(describe(&error)))?;
    let began = Instant::now();
    while !connection.is_extended_connect_protocol_enabled() {
        if began.elapsed() > SETTINGS_WAIT {
            return Err(ExchangeError::Invalid("the HTTP/2 upstream does not support extended CONNECT (RFC 8441)".to_owned()));
        }
        // hyper does not signal when the settings arrive.
        sleep(Duration::from_millis(1)).await;
    }
    tokio::spawn(async move {
        let _ = connection.await;
    });
    let (mut head, _) = request.into_parts();
    head.method = Method::CONNECT;
    head.extensions.insert(Protocol::from(protocol.to_str().unwrap_or_default()));
    let key = head.headers.remove(header::SEC_WEBSOCKET_KEY);
    let response = sender.send_request(Request::from_parts(head, Empty::<Bytes>::new())).await;
    let mut response = response.map_err(|error| ExchangeError::Reset(describe(&error)))?;
    if response.status() == StatusCode::OK {
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        accept(response.headers_mut(), protocol, key.as_ref());
    }
    Ok(response)
}

/// Adds the headers of a 101.
fn accept(headers: &mut HeaderMap, protocol: &HeaderValue, key: Option<&HeaderValue>) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocol.clone());
    if let Some(key) = key {
        let accepted = STANDARD.encode(Sha1::new().chain_update(key.as_bytes()).chain_update(WEBSOCKET_GUID).finalize());
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, HeaderValue::from_str(&accepted).expect("base64 has no odd characters"));
    }
}
