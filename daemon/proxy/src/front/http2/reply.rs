//! The sending side of one stream, up to the response headers.

use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::SendStream;
use h2::server::SendResponse;
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, Response, StatusCode};
use isochrone_ident::lock;

use crate::client_info::Interim;

/// Connection-specific headers, which HTTP/2 forbids (RFC 9113 section 8.2.2).
const CONNECTION_HEADERS: [HeaderName; 6] =
    [CONNECTION, TRANSFER_ENCODING, UPGRADE, TE, HeaderName::from_static("keep-alive"), HeaderName::from_static("proxy-connection")];

/// Removes the headers that HTTP/2 forbids.
pub(super) fn strip(headers: &mut HeaderMap) {
    for name in &CONNECTION_HEADERS {
        headers.remove(name);
    }
}

/// Sends interim responses, and then the final one.
pub(super) struct Http2Reply(Mutex<SendResponse<Bytes>>);

impl Http2Reply {
    pub(super) const fn new(respond: SendResponse<Bytes>) -> Self {
        Self(Mutex::new(respond))
    }

    fn lock(&self) -> MutexGuard<'_, SendResponse<Bytes>> {
        lock(&self.0)
    }

    /// Ready when the client has reset the stream or the connection has closed.
    pub(super) fn poll_gone(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.lock().poll_reset(cx).map(drop)
    }

    pub(super) fn send(&self, response: Response<()>, is_whole: bool) -> Result<SendStream<Bytes>, h2::Error> {
        self.lock().send_response(response, is_whole)
    }

    /// Sends an interim response, unless the final one was already sent.
    pub(super) fn send_interim(&self, status: StatusCode, mut headers: HeaderMap) {
        strip(&mut headers);
        headers.remove(CONTENT_LENGTH);
        let mut interim = Response::new(());
        (*interim.status_mut(), *interim.headers_mut()) = (status, headers);
        if let Err(error) = self.lock().send_informational(interim) {
            tracing::debug!(%error, "failed to send an interim response");
        }
    }
}

impl Interim for Http2Reply {
    fn send(&self, status: StatusCode, headers: HeaderMap) -> BoxFuture<'_, ()> {
        self.send_interim(status, headers);
        Box::pin(std::future::ready(()))
    }
}
