//! One HTTP/2 request and its response.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use h2::ext::Protocol;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::{ALT_SVC, CONNECTION, CONTENT_LENGTH, DATE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, response};
use http_body_util::BodyExt;
use hyper::body::Body;
use isochrone_http::activity::Working;
use isochrone_ident::WallMicros;
use isochrone_listener::meter::refused;
use tokio::sync::oneshot;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_128;

use super::reply::{Http2Reply, strip};
use super::tunnel::Tunnel;
use super::upload::{DiscardRest, ReceivedBody};
use crate::body::{RequestBody, ResponseBody, empty};
use crate::client_info::{ClientInfo, NotUpgraded, UpgradeEnd};
use crate::front::refusal::FrontRefusal;
use crate::front::session::ClientConnection;
use crate::front::upload::{ResponseInFlight, TimedUpload, detect_empty_body};
use crate::http1::InvalidRequest;
use crate::message::starts_connection_auth;
use crate::upstream::Io;

thread_local! {
    /// The `Date` value, cached per second.
    static DATE_NOW: RefCell<(u64, HeaderValue)> = const { RefCell::new((u64::MAX, HeaderValue::from_static(""))) };
}

/// An extended CONNECT stream (RFC 8441), which becomes a tunnel if the response accepts it.
struct ProtocolChange {
    receiver: RecvStream,
    to: oneshot::Sender<Box<dyn Io>>,
}

/// Serves one request. Ends when the whole response is queued on the connection, or the client has cancelled.
pub(super) async fn serve(session: Arc<ClientConnection>, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
    let Some(working) = session.activity.work_on_stream() else { return respond.send_reset(Reason::REFUSED_STREAM) };
    let is_head = *request.method() == Method::HEAD;
    let reply = Arc::new(Http2Reply::new(respond));
    let mut in_flight = None;
    let mut converted = convert_request(&session, request, &reply, &mut in_flight);
    if let Ok((request, _)) = &mut converted
        && !request.body().is_end_stream()
        && let Err(refusal) = Box::pin(detect_empty_body(request)).await
    {
        converted = Err(refusal);
    }
    let (response, change) = match converted {
        Ok((request, change)) => {
            let client_info = ClientInfo { version: Version::HTTP_2, interim: Arc::clone(&reply) as _, ..session.client_info.clone() };
            let mut pending = session.front.handler.handle_dyn(request, client_info);
            let finished = poll_fn(|cx| match pending.as_mut().poll(cx) {
                Poll::Ready(response) => Poll::Ready(Some(response)),
                Poll::Pending => reply.poll_gone(cx).map(|()| None),
            });
            let Some(response) = finished.await else { return };
            (response, change)
        }
        Err(refusal) => {
            refusal.count(session.client_info.client);
            (refusal.response(), None)
        }
    };
    if let Some(in_flight) = &in_flight {
        in_flight.begin();
    }
    let sent = match (response.status(), change) {
        (StatusCode::SWITCHING_PROTOCOLS, Some(change)) => begin_tunnel(&session, &reply, response, change, working),
        (StatusCode::SWITCHING_PROTOCOLS, None) => send(&session, &reply, FrontRefusal::UnrequestedUpgrade.response(), is_head).await,
        _ => send(&session, &reply, response, is_head).await,
    };
    if let Err(error) = sent {
        tracing::debug!(%error, "failed to send an HTTP/2 response");
    }
}

/// Checks a request and converts it to its HTTP/1.1 equivalent. Sets `in_flight` if it has a body.
fn convert_request(
    session: &ClientConnection,
    request: Request<RecvStream>,
    reply: &Arc<Http2Reply>,
    in_flight: &mut Option<ResponseInFlight>,
) -> Result<(Request<RequestBody>, Option<ProtocolChange>), FrontRefusal> {
    let (parts, receiver) = request.into_parts();
    let mut request = Request::from_parts(parts, ());
    if let Err(refusal) = session.check(&mut request) {
        drop(DiscardRest::of(ReceivedBody::new(receiver, request.headers(), reply)));
        return Err(refusal);
    }
    session.add_connection_state(starts_connection_auth(request.headers()), request.extensions_mut());
    let protocol = request.extensions_mut().remove::<Protocol>();
    if *request.method() != Method::CONNECT {
        let upload = if receiver.is_end_stream() {
            empty()
        } else {
            let received = ReceivedBody::new(receiver, request.headers(), reply);
            let (upload, response) = TimedUpload::new(DiscardRest::of(received), session.front.limits.body_idle);
            *in_flight = Some(response);
            upload.boxed_unsync()
        };
        return Ok((request.map(|()| upload), None));
    }
    let protocol = protocol
        .and_then(|protocol| HeaderValue::from_bytes(protocol.as_str().as_bytes()).ok())
        .ok_or(FrontRefusal::Invalid(InvalidRequest::Connect))?;
    *request.method_mut() = Method::GET;
    let headers = request.headers_mut();
    if protocol == "websocket" {
        headers.insert(SEC_WEBSOCKET_KEY, websocket_key(session, &receiver));
    }
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
    let (to, upgraded) = oneshot::channel();
    request.extensions_mut().insert(UpgradeEnd::new(async { upgraded.await.map_err(|_| NotUpgraded) }));
    Ok((request.map(|()| empty()), Some(ProtocolChange { receiver, to })))
}

/// A `Sec-WebSocket-Key`, which HTTP/1.1 needs and HTTP/2 lacks: 16 bytes that differ each time (RFC 6455 section 4.1).
fn websocket_key(session: &ClientConnection, receiver: &RecvStream) -> HeaderValue {
    let name = format!("{} {} {}", session.client_info.peer, receiver.stream_id().as_u32(), (session.front.wall)().0);
    HeaderValue::try_from(STANDARD.encode(xxh3_128(name.as_bytes()).to_be_bytes())).expect("base64 is text")
}

/// Accepts the upgrade with 200 and hands the stream over.
fn begin_tunnel(
    session: &ClientConnection,
    reply: &Http2Reply,
    response: Response<ResponseBody>,
    change: ProtocolChange,
    working: Working,
) -> Result<(), h2::Error> {
    let (mut head, _) = response.into_parts();
    complete(session, &mut head);
    head.status = StatusCode::OK;
    head.headers.remove(SEC_WEBSOCKET_ACCEPT);
    head.headers.remove(CONTENT_LENGTH);
    let sender = reply.send(Response::from_parts(head, ()), false)?;
    // If the receiver is gone, dropping the tunnel resets the stream.
    let _ = change.to.send(Box::new(Tunnel::new(change.receiver, sender, working)));
    Ok(())
}

async fn send(session: &ClientConnection, reply: &Http2Reply, response: Response<ResponseBody>, is_head: bool) -> Result<(), h2::Error> {
    let (mut head, body) = response.into_parts();
    complete(session, &mut head);
    let has_none = is_head || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    if let (false, Some(length)) = (has_none, body.size_hint().exact()) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
    let is_whole = has_none || body.is_end_stream();
    let sender = reply.send(Response::from_parts(head, ()), is_whole)?;
    if is_whole { Ok(()) } else { send_body(sender, body, session.front.limits.idle).await }
}

/// Removes the headers that HTTP/2 forbids, and adds `Date` and `Alt-Svc`.
fn complete(session: &ClientConnection, head: &mut response::Parts) {
    strip(&mut head.headers);
    head.headers.entry(DATE).or_insert_with(|| date((session.front.wall)()));
    if let Some(alt_svc) = session.alt_svc().as_deref() {
        head.headers.insert(ALT_SVC, alt_svc.clone());
    }
}

fn date(now: WallMicros) -> HeaderValue {
    let seconds = now.0 / 1_000_000;
    DATE_NOW.with_borrow_mut(|(second, value)| {
        if *second != seconds {
            let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds));
            (*second, *value) = (seconds, HeaderValue::try_from(text).expect("a date is text"));
        }
        value.clone()
    })
}

/// Streams a body. Each piece is queued as soon as the client's window has space for some of it.
async fn send_body(mut sender: SendStream<Bytes>, mut body: ResponseBody, idle: Duration) -> Result<(), h2::Error> {
    loop {
        let next = poll_fn(|cx| match sender.poll_reset(cx) {
            Poll::Ready(reset) => Poll::Ready(Err(reset.map_or_else(|error| error, h2::Error::from))),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
        });
        match next.await? {
            None => return sender.send_data(Bytes::new(), true),
            Some(Err(error)) => {
                // Otherwise the client would take the truncated body for a complete one.
                sender.send_reset(Reason::INTERNAL_ERROR);
                tracing::debug!(%error, "a response body failed");
                return Ok(());
            }
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => {
                    let is_last = body.is_end_stream();
                    if !data.is_empty() {
                        wait_for_capacity(&mut sender, idle).await?;
                    }
                    if is_last || !data.is_empty() {
                        sender.send_data(data, is_last)?;
                    }
                    if is_last {
                        return Ok(());
                    }
                }
                Err(frame) => {
                    sender.reserve_capacity(0);
                    return frame.into_trailers().map_or(Ok(()), |trailers| sender.send_trailers(trailers));
                }
            },
        }
    }
}

/// Waits for send capacity. It reserves one byte only, because reserved capacity is taken from the other streams.
async fn wait_for_capacity(sender: &mut SendStream<Bytes>, idle: Duration) -> Result<(), h2::Error> {
    sender.reserve_capacity(1);
    if sender.capacity() > 0 {
        return Ok(());
    }
    let more = poll_fn(|cx| {
        loop {
            match std::task::ready!(sender.poll_capacity(cx)) {
                Some(Ok(0)) => {}
                Some(result) => return Poll::Ready(result.map(drop)),
                None => return Poll::Ready(Err(Reason::CANCEL.into())),
            }
        }
    });
    if let Ok(result) = timeout(idle, more).await {
        return result;
    }
    refused("client_stalled");
    sender.send_reset(Reason::CANCEL);
    Err(Reason::CANCEL.into())
}
