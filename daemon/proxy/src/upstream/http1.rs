//! HTTP/1.1 towards an upstream: one request at a time over a connection. Without a body it is sent, and its answer read, by whoever asks; from the first one with a body on, or one
//! that leaves HTTP, the connection is hyper's, which sends and receives at the same time in a task of its own.

use std::sync::Arc;

use http::request::Parts;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper_util::rt::TokioIo;

use super::direct::DirectConnection;
use super::fault::{ExchangeFault, describe};
use super::request_body::SentBody;
use super::server::FetchInFlight;
use super::wire::{UpstreamWire, WireNotes};
use super::{HEAD_BYTES_MAX, HEAD_LINES_MAX};

/// An open connection. Dropping it closes it, unless it has left HTTP.
pub(super) struct Http1Connection {
    way: Http1Speaker,
    notes: Arc<WireNotes>,
}

/// Who speaks over the connection.
enum Http1Speaker {
    Direct(DirectConnection),
    Hyper(http1::SendRequest<SentBody>),
    /// It could not be handed over.
    Lost,
}

impl Http1Connection {
    /// One that nothing was sent over yet.
    pub(super) fn new(wire: UpstreamWire, notes: Arc<WireNotes>) -> Self {
        Self { way: Http1Speaker::Direct(DirectConnection::new(wire)), notes }
    }

    pub(super) fn is_closed(&mut self) -> bool {
        match &mut self.way {
            Http1Speaker::Direct(connection) => connection.is_closed(),
            Http1Speaker::Hyper(sender) => sender.is_closed(),
            Http1Speaker::Lost => true,
        }
    }

    /// Whether the last answer was read, and the last request written, to the end.
    pub(super) fn is_ready(&self) -> bool {
        match &self.way {
            Http1Speaker::Direct(_) => true,
            Http1Speaker::Hyper(sender) => sender.is_ready(),
            Http1Speaker::Lost => false,
        }
    }

    /// The connection itself, where whoever asks can speak over it.
    pub(super) fn direct(&mut self) -> Option<(&mut DirectConnection, &WireNotes)> {
        if let Http1Speaker::Direct(connection) = &mut self.way { Some((connection, &self.notes)) } else { None }
    }

    /// Sends a request and waits for the head of its answer. Where the request never left, its head comes back with the fault.
    pub(super) async fn send(&mut self, request: Request<SentBody>) -> Result<Response<Incoming>, (ExchangeFault, Option<Parts>)> {
        if let Err(text) = self.hand_over().await {
            return Err((ExchangeFault::Unsent(text), Some(request.into_parts().0)));
        }
        self.notes.listen();
        let Http1Speaker::Hyper(sender) = &mut self.way else {
            return Err((ExchangeFault::Unsent("it is closed".to_owned()), Some(request.into_parts().0)));
        };
        match sender.try_send_request(request).await {
            Ok(response) => Ok(response),
            Err(error) => Err(self.judge(error)),
        }
    }

    /// Leaves the connection to hyper, which is driven by the runtime that this is called on.
    async fn hand_over(&mut self) -> Result<(), String> {
        if matches!(self.way, Http1Speaker::Hyper(_)) {
            return Ok(());
        }
        if self.is_closed() {
            return Err("the upstream has closed the connection".to_owned());
        }
        let Http1Speaker::Direct(connection) = std::mem::replace(&mut self.way, Http1Speaker::Lost) else { return Ok(()) };
        let mut builder = http1::Builder::new();
        builder.max_headers(HEAD_LINES_MAX).max_header_size(HEAD_BYTES_MAX);
        let (sender, connection) = builder.handshake(TokioIo::new(connection.into_wire())).await.map_err(|error| describe(&error))?;
        tokio::spawn(async move {
            // Whoever waits for an answer is told the error as well.
            let _ = connection.with_upgrades().await;
        });
        self.way = Http1Speaker::Hyper(sender);
        Ok(())
    }

    /// The connection has left HTTP with that request.
    pub(super) fn upgrade(&self, request: FetchInFlight) {
        self.notes.upgrade(request);
    }

    fn judge(&self, mut error: TrySendError<Request<SentBody>>) -> (ExchangeFault, Option<Parts>) {
        let text = describe(error.error());
        if let Some(request) = error.take_message() {
            return (ExchangeFault::Unsent(text), Some(request.into_parts().0));
        }
        let error = error.into_error();
        let fault = if error.is_user() {
            ExchangeFault::Visitor(text)
        } else if error.is_parse() {
            ExchangeFault::Garbage(text)
        } else if self.notes.has_heard() {
            ExchangeFault::Broken(text)
        } else {
            ExchangeFault::Silent(text)
        };
        (fault, None)
    }
}
