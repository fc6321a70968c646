//! One request that is not a fast-path hit, from its headers to the end of its response.
//!
//! The upload, interim responses and the response all make progress at the same time, on the connection's task.

use std::future::{poll_fn, ready};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version};
use http_body_util::BodyExt;
use isochrone_http::http1::{Wire, put_date};
use isochrone_http::transport::Transport;
use tokio::sync::oneshot;

use super::interim::InterimQueue;
use super::{LoopExit, read_ahead};
use crate::body::{RequestBody, ResponseBody, empty, whole};
use crate::client_info::{ClientInfo, Interim, NoInterim, NotUpgraded, UpgradeEnd};
use crate::front::refusal::FrontRefusal;
use crate::front::session::ClientConnection;
use crate::front::upload::{ResponseInFlight, TimedUpload};
use crate::http1::{BodyWriter, Framing, HeadWriter, InvalidRequest, RequestHead, UploadPump, has_token, response_framing};
use crate::upstream::Io;

/// A request whose response is being prepared.
pub(super) struct Exchange {
    /// `None` once it has completed.
    response: Option<BoxFuture<'static, Response<ResponseBody>>>,
    /// `None` if there is no body, or all of it came with the headers.
    upload: Option<Box<StreamedUpload>>,
    interims: Arc<InterimQueue>,
    upgrade: Option<Box<UpgradeOffer>>,
    version: Version,
    is_head: bool,
    keep_alive: bool,
    accepts_trailers: bool,
}

struct StreamedUpload {
    pump: UploadPump,
    /// `None` once the response has been sent.
    response: Option<ResponseInFlight>,
}

/// The protocol in a request's `Upgrade`, and where the connection goes after a 101.
struct UpgradeOffer {
    protocol: HeaderValue,
    receiver: oneshot::Sender<Box<dyn Io>>,
}

impl Exchange {
    /// Passes on the request at the start of `input`. Also returns how many bytes of `input` it has consumed.
    pub(super) fn start(
        head: &RequestHead<'_>,
        input: &[u8],
        session: &ClientConnection,
        interims: Arc<InterimQueue>,
    ) -> Result<(Self, usize), InvalidRequest> {
        let mut request = head.to_request()?;
        let is_http11 = head.version == Version::HTTP_11;
        let (body, upload, body_bytes) = request_body(head, input, session);
        session.add_connection_state(head.known.has_connection_auth, request.extensions_mut());
        let protocol = head.known.upgrade.filter(|_| is_http11).and_then(|protocol| HeaderValue::from_bytes(protocol).ok());
        let upgrade = protocol.map(|protocol| {
            let (receiver, connection) = oneshot::channel();
            request.extensions_mut().insert(UpgradeEnd::new(async { connection.await.map_err(|_| NotUpgraded) }));
            Box::new(UpgradeOffer { protocol, receiver })
        });
        // The parser has checked the size and the number of `Host` headers.
        let needs_check = session.certificate.is_some() || !head.target.starts_with(b"/");
        let response = match if needs_check { session.check(&mut request) } else { Ok(()) } {
            Ok(()) => {
                let interim: Arc<dyn Interim> = if is_http11 { Arc::clone(&interims) as _ } else { Arc::new(NoInterim) };
                let client_info = ClientInfo {
                    version: head.version,
                    interim,
                    server_name: session.client_info.server_name.clone(),
                    ..session.client_info
                };
                session.front.handler.handle_dyn(request.map(|()| body), client_info)
            }
            Err(refusal) => {
                refusal.count(session.client_info.client);
                Box::pin(ready(refusal.response()))
            }
        };
        let exchange = Self {
            response: Some(response),
            upload,
            interims,
            upgrade,
            version: head.version,
            is_head: head.method == "HEAD",
            keep_alive: head.keep_alive(),
            accepts_trailers: head.known.accepts_trailers,
        };
        Ok((exchange, head.bytes.len() + body_bytes))
    }

    /// Sends the response, each part as soon as it is ready. Returns `None` if the connection can carry another request.
    pub(super) async fn respond<T: Transport>(
        &mut self,
        wire: &mut Wire<'_, T>,
        session: &ClientConnection,
    ) -> io::Result<Option<LoopExit>> {
        let _working = session.activity.work();
        wire.release_input();
        let mut response = poll_fn(|cx| self.poll_response(wire, cx)).await?;
        self.upgrade.take_if(|_| response.status() != StatusCode::SWITCHING_PROTOCOLS);
        if response.status().is_informational() && self.upgrade.is_none() {
            response = FrontRefusal::UnrequestedUpgrade.response();
        }
        if let Some(upload) = &mut self.upload {
            self.keep_alive &= Box::pin(upload.pump.settle(wire, response.status())).await;
            if let Some(response) = &upload.response {
                response.begin();
            }
        }
        let framing = self.write_head(&response, session, wire.parts().1.room());
        let mut writer = BodyWriter::new(response.into_body(), framing, self.accepts_trailers);
        let is_complete = poll_fn(|cx| {
            self.drive_upload(wire, cx);
            writer.poll_write(wire, cx)
        })
        .await?;
        drop(writer);
        poll_fn(|cx| {
            self.drive_upload(wire, cx);
            wire.poll_flush(cx)
        })
        .await?;
        if !is_complete {
            return Ok(Some(if framing == Framing::UntilClose { LoopExit::Abort } else { LoopExit::Close }));
        }
        if let Some(upload) = &mut self.upload {
            upload.response = None;
            let is_closing = !self.keep_alive && self.upgrade.is_none();
            if !Box::pin(upload.pump.finish(wire, is_closing, session.front.limits.body_idle)).await {
                return Ok(Some(LoopExit::Close));
            }
        }
        Ok(match self.upgrade.take() {
            Some(offer) => Some(LoopExit::Upgrade(offer.receiver, read_ahead(wire))),
            None => (!self.keep_alive).then_some(LoopExit::Close),
        })
    }

    fn drive_upload<T: Transport>(&mut self, wire: &mut Wire<'_, T>, cx: &mut Context<'_>) {
        if let Some(upload) = &mut self.upload {
            upload.pump.drive(wire, cx);
        }
    }

    /// Waits for the final response. Meanwhile it sends interim responses, and earlier responses that are still in the outbox.
    fn poll_response<T: Transport>(&mut self, wire: &mut Wire<'_, T>, cx: &mut Context<'_>) -> Poll<io::Result<Response<ResponseBody>>> {
        self.drive_upload(wire, cx);
        if let Some(Poll::Ready(response)) = self.response.as_mut().map(|response| response.as_mut().poll(cx)) {
            self.response = None;
            self.interims.move_to(wire.parts().1);
            return Poll::Ready(Ok(response));
        }
        self.interims.register(cx);
        loop {
            ready!(wire.poll_flush(cx))?;
            if !self.interims.move_to(wire.parts().1) {
                return Poll::Pending;
            }
        }
    }

    /// Writes the status line and headers, decides whether the connection is kept, and returns the framing of the body.
    fn write_head(&mut self, response: &Response<ResponseBody>, session: &ClientConnection, out: &mut Vec<u8>) -> Framing {
        let (announced, framing) = response_framing(response, self.version, self.is_head);
        let alt_svc = session.alt_svc();
        let mut writer = HeadWriter::response(out, self.version, response.status(), response.extensions());
        let (mut has_date, mut has_connection, mut has_upgrade) = (false, false, false);
        writer.headers(response.headers(), |name| {
            match name {
                "date" => has_date = true,
                "upgrade" => has_upgrade = true,
                "connection" => has_connection = true,
                _ => {}
            }
            name != "connection" && (alt_svc.is_none() || name != "alt-svc")
        });
        if !has_date {
            put_date(writer.buffer(), (session.front.wall)());
        }
        if let Some(alt_svc) = alt_svc.as_deref() {
            writer.header("alt-svc", alt_svc.as_bytes());
        }
        let says_close = has_connection && says_close(response.headers());
        self.keep_alive &= !says_close && !session.activity.is_draining() && framing != Framing::UntilClose;
        match &self.upgrade {
            Some(offer) => {
                writer.header("connection", b"upgrade");
                if !has_upgrade {
                    writer.header("upgrade", offer.protocol.as_bytes());
                }
            }
            None if !self.keep_alive => writer.header("connection", b"close"),
            None if self.version == Version::HTTP_10 => writer.header("connection", b"keep-alive"),
            None => {}
        }
        writer.finish(announced);
        framing
    }
}

/// The request's body, its pump if it streams, and how many bytes after the head it has consumed.
fn request_body(head: &RequestHead<'_>, input: &[u8], session: &ClientConnection) -> (RequestBody, Option<Box<StreamedUpload>>, usize) {
    match head.buffered_body(input) {
        Some([]) => (empty(), None, 0),
        Some(complete) => (whole(Bytes::copy_from_slice(complete)), None, complete.len()),
        None => {
            let (pump, body) = UploadPump::new(head);
            let (body, response) = TimedUpload::new(body, session.front.limits.body_idle);
            (body.boxed_unsync(), Some(Box::new(StreamedUpload { pump, response: Some(response) })), 0)
        }
    }
}

fn says_close(headers: &HeaderMap) -> bool {
    headers.get_all(http::header::CONNECTION).iter().any(|line| has_token(line.as_bytes(), "close"))
}
