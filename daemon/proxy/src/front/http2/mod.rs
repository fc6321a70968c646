//! HTTP/2 on the `h2` crate, because hyper's server cannot send interim responses.
//!
//! Requests that arrive together are first polled on the connection's task, so responses that are ready at once leave in one write. Each
//! other request gets its own task.

mod reply;
mod stream;
pub(super) mod tunnel;
mod upload;

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::server::{Builder, Connection};
use isochrone_http::activity::Watched;
use isochrone_http::fragment::MarkFragments;
use isochrone_http::guard::{ConnectionDriver, End, Guard};
use isochrone_http::transport::Transport;
use tokio::time::timeout;

use super::session::ClientConnection;
use super::upload::UPLOAD_WINDOW_BYTES;

/// The largest flow-control window (RFC 9113 section 6.9.1).
const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
/// Memory for the bookkeeping of tiny DATA frames that are not read yet. A connection that exceeds it is closed.
const TINY_FRAMES_BYTES: usize = 1 << 20;
/// No more of a response is queued while this much of it waits for the client.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// Stream errors that a client may cause. One more closes the connection.
const ERRORS_MAX: usize = 1024;
/// What each header adds to the size of a header list (RFC 9113 section 6.5.2).
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Serves a connection until it ends.
pub(super) async fn serve<T: Transport>(io: Watched<T>, session: Arc<ClientConnection>, guard: &mut Guard) {
    let limits = &session.front.limits;
    let head_bytes = u32::try_from(limits.head_bytes + limits.fields * HEADER_OVERHEAD_BYTES).unwrap_or(u32::MAX);
    // Large enough for all streams at once, so that uploads which an origin does not read cannot block the others.
    let connection_window = UPLOAD_WINDOW_BYTES.saturating_mul(limits.http2_streams.max(2)).min(WINDOW_BYTES_MAX);
    let mut builder = Builder::new();
    builder
        .initial_window_size(UPLOAD_WINDOW_BYTES)
        .initial_connection_window_size(connection_window)
        .data_frame_budget(TINY_FRAMES_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_concurrent_streams(limits.http2_streams)
        .max_header_list_size(head_bytes)
        .max_local_error_reset_streams(Some(ERRORS_MAX))
        .enable_connect_protocol();
    let Ok(Ok(connection)) = timeout(limits.handshake, builder.handshake(MarkFragments::new(io, head_bytes))).await else { return };
    let grace = limits.drain_idle;
    let mut connection = pin!(Http2Connection { connection, session, accepted: Vec::new() });
    match guard.watch(connection.as_mut()).await {
        End::Done(Ok(())) => {}
        End::Done(Err(error)) => tracing::debug!(%error, "an HTTP/2 connection failed"),
        End::Cut("idle") => close_idle(connection, grace).await,
        End::Cut(_) => {}
    }
}

/// Closes an idle connection with GOAWAY, so that a request already on its way is either served or retried by the client.
async fn close_idle<T: Transport>(mut connection: Pin<&mut Http2Connection<T>>, grace: Duration) {
    connection.as_mut().finish();
    while timeout(grace, connection.as_mut()).await.is_err() && connection.session.activity.is_working() {}
}

/// One connection with its requests.
struct Http2Connection<T> {
    connection: Connection<MarkFragments<Watched<T>>, Bytes>,
    session: Arc<ClientConnection>,
    /// Requests that were accepted and not polled yet.
    accepted: Vec<BoxFuture<'static, ()>>,
}

impl<T: Transport> Future for Http2Connection<T> {
    type Output = Result<(), h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            match self.connection.poll_accept(cx) {
                Poll::Ready(Some(Ok((request, respond)))) => {
                    let request = stream::serve(Arc::clone(&self.session), request, respond);
                    self.accepted.push(Box::pin(request));
                    continue;
                }
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(error)),
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending if self.accepted.is_empty() => return Poll::Pending,
                Poll::Pending => {}
            }
            for mut request in self.accepted.drain(..) {
                if request.as_mut().poll(cx).is_pending() {
                    tokio::spawn(request);
                }
            }
        }
    }
}

impl<T: Transport> ConnectionDriver for Http2Connection<T> {
    const IS_HTTP1: bool = false;

    fn finish(mut self: Pin<&mut Self>) {
        self.connection.graceful_shutdown();
    }
}
