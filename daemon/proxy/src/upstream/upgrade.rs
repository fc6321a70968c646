//! Wraps an upgraded connection in hyper's [`OnUpgrade`], which [`Fetched`](super::Fetched) promises for a 101.
//!
//! Only hyper can construct that type. So hyper's client is run over the connection for one exchange that never reaches the socket: its request
//! is discarded, and it reads a canned 101.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::Request;
use http_body_util::Empty;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::error::{ExchangeError, describe};
use super::wire::UpstreamWire;

const CANNED_RESPONSE: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n\r\n";

/// `read_ahead` is what the upstream sent behind its real 101.
pub(super) async fn on_upgrade(wire: UpstreamWire, read_ahead: &[u8]) -> Result<OnUpgrade, ExchangeError> {
    let replay = Replay { wire, unread: [CANNED_RESPONSE, read_ahead].concat().into(), stage: ReplayStage::AwaitingRequest };
    let response = async {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(replay)).await?;
        let (response, ()) =
            tokio::try_join!(biased; sender.send_request(Request::new(Empty::<Bytes>::new())), connection.with_upgrades())?;
        Ok::<_, hyper::Error>(response)
    };
    response.await.map(hyper::upgrade::on).map_err(|error| ExchangeError::Reset(describe(&error)))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplayStage {
    AwaitingRequest,
    Responding,
    /// hyper has read the canned response. Writes reach the socket from now on.
    Live,
}

struct Replay {
    wire: UpstreamWire,
    unread: Bytes,
    stage: ReplayStage,
}

impl AsyncRead for Replay {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.stage == ReplayStage::AwaitingRequest {
            // `poll_write` wakes this task.
            return Poll::Pending;
        }
        self.stage = ReplayStage::Live;
        if self.unread.is_empty() {
            return Pin::new(&mut self.wire).poll_read(cx, buffer);
        }
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Replay {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.stage == ReplayStage::Live {
            return Pin::new(&mut self.wire).poll_write(cx, bytes);
        }
        self.stage = ReplayStage::Responding;
        cx.waker().wake_by_ref();
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}
