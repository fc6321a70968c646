//! Serves the inbound streams and datagrams of one connection. Each is bounded, so that a peer cannot exhaust resources (rules M7, M8).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::lock;
use quinn::{ConnectionError, RecvStream, SendStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{debug, info};

use crate::channel::{Channel, ChannelHold};
use crate::links::PeerLink;
use crate::metrics::served;
use crate::shared::MeshCore;
use crate::wire::{
    CloseCode, FrameError, OpeningFrame, ResponseFrame, Traffic, frame_of, length_of, read_body, read_header, read_length, truncated_reason,
};
use crate::{PeerBytes, Refused, ServiceId, linger, metrics};

/// Serves a connection until it closes, then unregisters it.
pub(crate) async fn run(core: Arc<MeshCore>, link: Arc<PeerLink>) {
    let end = loop {
        tokio::select! {
            biased;
            datagram = link.connection.read_datagram() => match datagram {
                Ok(bytes) => handle_datagram(&core, &link, &bytes),
                Err(end) => break end,
            },
            stream = link.connection.accept_bi() => match stream {
                Ok((send, receive)) => { tokio::spawn(serve_stream(core.clone(), link.clone(), send, receive)); }
                Err(end) => break end,
            },
        }
    };
    ended(&core, &link, &end);
}

fn ended(core: &MeshCore, link: &PeerLink, end: &ConnectionError) {
    let gone = lock(&core.links).remove(link);
    let code = match end {
        ConnectionError::ApplicationClosed(close) => CloseCode::of(close.error_code),
        _ => None,
    };
    debug!(peer = %link.profile.identity, traffic = link.traffic.as_str(), %end, "disconnected");
    core.record_close_code(link.node(), code);
    if gone {
        let node = link.node();
        if code == Some(CloseCode::Leaving) {
            info!(peer = %link.profile.identity, "the peer has left");
            core.with_peers(|peers, now| peers.left(now, node, link.profile.incarnation));
        }
        // Until the peer reconnects, calls to it fail immediately instead of waiting.
        let was_idle = code == Some(CloseCode::Superseded) || link.activity.was_closed_as_idle();
        if !was_idle && core.is_neighbor(node) && lock(&core.dialing).maintained.contains(&node) {
            lock(&core.dialing).failures.insert(node, format!("the connection ended: {end}"));
        }
        core.with_peers(|peers, now| {
            peers.disconnected(now, node);
            if !was_idle {
                peers.unreachable(now, node);
            }
        });
    }
    core.notify_link_change();
}

fn handle_datagram(core: &MeshCore, link: &PeerLink, bytes: &Bytes) {
    let wall = (core.options.wall)();
    match core.with_peers(|peers, now| peers.datagram(now, wall, link.node(), bytes)) {
        Ok(()) => metrics::datagram("received"),
        Err(error) => core.record_refusal("malformed-datagram", &link.profile.identity.to_string(), &error.to_string()),
    }
}

/// Serves one inbound stream, which is either a call or a channel.
async fn serve_stream(core: Arc<MeshCore>, link: Arc<PeerLink>, send: SendStream, mut receive: RecvStream) {
    let (arrived, _in_use) = (Instant::now(), link.activity.begin_call(core.now()));
    let opening = timeout(core.options.bounds.handshake_timeout, read_header(&mut receive, "opening")).await;
    let stream = ServedStream { core: &core, link: &link, arrived, send, receive };
    let outcome = match opening {
        Ok(Ok(_)) if *link.is_lingering.borrow() => stream.respond_without_body(&ResponseFrame::Busy, "busy").await,
        Ok(Ok(OpeningFrame::Channel { service: linger::NOTICE })) if link.traffic == Traffic::Bulk => return linger::begin(&core, &link),
        Ok(Ok(OpeningFrame::Call { service, deadline_ms })) => stream.call(service, Duration::from_millis(deadline_ms.into())).await,
        Ok(Ok(OpeningFrame::Channel { service })) => stream.channel(service).await,
        Ok(Err(error)) => stream.refuse(&error),
        Err(_) => stream.refuse(&FrameError::Broken("timed out waiting for the opening frame".to_owned())),
    };
    served(outcome);
}

/// An inbound stream that is being served.
struct ServedStream<'a> {
    core: &'a Arc<MeshCore>,
    link: &'a PeerLink,
    arrived: Instant,
    send: SendStream,
    receive: RecvStream,
}

impl ServedStream<'_> {
    /// Serves a call. Returns the `outcome` label for the metrics.
    async fn call(mut self, service: ServiceId, left: Duration) -> &'static str {
        // The request left the peer half a round trip ago (M8).
        let left = left.min(self.core.options.bounds.deadline_max).saturating_sub(self.link.connection.rtt() / 2);
        let deadline = self.arrived + left;
        let slots = match self.link.traffic {
            Traffic::Foreground => &self.core.inbound.calls,
            Traffic::Bulk => &self.core.inbound.bulk_calls,
        };
        let Ok(_slot) = slots.clone().try_acquire_owned() else {
            return self.respond_without_body(&ResponseFrame::Busy, "busy").await;
        };
        let body = match timeout_at(deadline, self.body()).await {
            Ok(Ok(Some(body))) => body,
            Ok(Ok(None)) => return self.respond_without_body(&ResponseFrame::Busy, "busy").await,
            Ok(Err(error)) => return self.refuse(&error),
            Err(_) => return self.respond_without_body(&ResponseFrame::Late, "late").await,
        };
        if Instant::now() >= deadline {
            return self.respond_without_body(&ResponseFrame::Late, "late").await;
        }
        let request = PeerBytes { version: self.link.version, bytes: body.bytes.clone() };
        let response = self.core.service.answer(&self.link.profile.identity, service, request, deadline);
        match timeout_at(deadline, response).await {
            Ok(response) => self.respond(response).await,
            Err(_) => self.respond_without_body(&ResponseFrame::Overran, "overran").await,
        }
    }

    /// Reads the request body, and charges it to the inbound memory limit. Returns `None` if it would exceed the limit.
    async fn body(&mut self) -> Result<Option<CallBody>, FrameError> {
        let length = read_length(&mut self.receive, self.core.options.bounds.frame_bytes_max).await?;
        let length = length.ok_or(FrameError::Malformed("call without a body"))?;
        let Some(reservation) = self.core.inbound.reserve_body(length) else { return Ok(None) };
        Ok(Some(CallBody { bytes: read_body(&mut self.receive, length).await?, _reservation: reservation }))
    }

    async fn respond(mut self, response: Result<Bytes, Refused>) -> &'static str {
        let bytes_max = self.core.options.bounds.frame_bytes_max;
        let (header, body, outcome) = match response {
            Ok(body) if body.len() <= bytes_max => (ResponseFrame::Done, Some(body), "answered"),
            Ok(_) => (ResponseFrame::Refused(crate::ANSWER_TOO_LONG.to_owned()), None, "refused"),
            Err(refused) => (ResponseFrame::Refused(truncated_reason(&refused.0).to_owned()), None, "refused"),
        };
        let mut chunks = vec![frame_of(&header)];
        if let Some(body) = body {
            chunks.extend([Bytes::copy_from_slice(&length_of(&body)), body]);
        }
        // If the caller has given up, it has stopped the stream, and the error cannot be reported to it.
        let sent = timeout(self.core.options.bounds.deadline_max, self.send.write_all_chunks(&mut chunks)).await;
        let _ = self.send.finish();
        if matches!(sent, Ok(Ok(()))) { outcome } else { "abandoned" }
    }

    /// Responds with a header only, and discards the rest of the request.
    async fn respond_without_body(mut self, response: &ResponseFrame, outcome: &'static str) -> &'static str {
        let _ = self.send.write_all(&frame_of(response)).await;
        let _ = self.send.finish();
        let _ = self.receive.stop(CloseCode::Malformed.code());
        outcome
    }

    async fn channel(self, service: ServiceId) -> &'static str {
        let Ok(permit) = self.core.inbound.channels.clone().try_acquire_owned() else {
            return self.respond_without_body(&ResponseFrame::Busy, "busy").await;
        };
        let bytes_max = self.core.options.bounds.frame_bytes_max;
        let hold = ChannelHold::new(self.core, self.link, service, Some(permit));
        match Channel::accept(self.send, self.receive, self.link.version, bytes_max, hold).await {
            Ok(channel) => {
                self.core.service.stream(self.link.profile.identity.clone(), service, channel);
                "channel"
            }
            Err(_) => "abandoned",
        }
    }

    /// Resets a stream that violated the wire format. The connection and its other streams are unaffected.
    fn refuse(mut self, error: &FrameError) -> &'static str {
        let reason = match error {
            FrameError::TooLong { .. } => "frame-too-long",
            FrameError::Malformed(_) => "malformed-stream",
            FrameError::Broken(_) => return "abandoned",
        };
        self.core.record_refusal(reason, &self.link.profile.identity.to_string(), &error.to_string());
        let _ = self.send.reset(CloseCode::Malformed.code());
        let _ = self.receive.stop(CloseCode::Malformed.code());
        "malformed"
    }
}

/// A request body and its reservation against the inbound memory limit.
struct CallBody {
    bytes: Bytes,
    _reservation: OwnedSemaphorePermit,
}
