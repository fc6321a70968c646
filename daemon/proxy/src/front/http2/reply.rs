//! The way back to one request.

use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::SendStream;
use h2::server::SendResponse;
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, Response, StatusCode};
use isochrone_ident::lock;

use crate::visitor::Interim;

/// Fields that belong to a connection of HTTP/1.1 (RFC 9113 section 8.2.2).
const OF_CONNECTIONS: [HeaderName; 6] =
    [CONNECTION, TRANSFER_ENCODING, UPGRADE, TE, HeaderName::from_static("keep-alive"), HeaderName::from_static("proxy-connection")];

/// Takes out what HTTP/2 does not have.
pub(super) fn strip(fields: &mut HeaderMap) {
    for name in &OF_CONNECTIONS {
        fields.remove(name);
    }
}

/// Sends interim answers, and then the final one.
pub(super) struct Http2Reply(Mutex<SendResponse<Bytes>>);

impl Http2Reply {
    pub(super) const fn new(respond: SendResponse<Bytes>) -> Self {
        Self(Mutex::new(respond))
    }

    fn lock(&self) -> MutexGuard<'_, SendResponse<Bytes>> {
        lock(&self.0)
    }

    /// Ready when the visitor has given the request up, or the connection is gone.
    pub(super) fn poll_gone(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.lock().poll_reset(cx).map(drop)
    }

    pub(super) fn send(&self, response: Response<()>, is_whole: bool) -> Result<SendStream<Bytes>, h2::Error> {
        self.lock().send_response(response, is_whole)
    }

    /// Sends an interim answer. One that comes too late is dropped.
    pub(super) fn inform(&self, status: StatusCode, mut fields: HeaderMap) {
        strip(&mut fields);
        fields.remove(CONTENT_LENGTH);
        let mut interim = Response::new(());
        (*interim.status_mut(), *interim.headers_mut()) = (status, fields);
        if let Err(error) = self.lock().send_informational(interim) {
            tracing::debug!(%error, "an interim answer was not sent");
        }
    }
}

impl Interim for Http2Reply {
    fn send(&self, status: StatusCode, fields: HeaderMap) -> BoxFuture<'_, ()> {
        self.inform(status, fields);
        Box::pin(std::future::ready(()))
    }
}
