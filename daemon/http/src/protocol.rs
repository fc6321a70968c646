//! Detects a connection's protocol.

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};

use crate::activity::Watched;
use crate::guard::{Guard, drained};

/// The connection preface of an HTTP/2 client with prior knowledge (RFC 9113 section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Which protocol a connection speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1 or 1.0.
    Http1,
    /// HTTP/2.
    Http2,
    /// To be detected from the first bytes.
    Unknown,
}

/// Detects the protocol from the first bytes unless it is known, and pushes those bytes back. Returns `None` if nothing arrives in time or
/// the listener is draining. A client that has sent nothing gets no error response, because it might take that for the response to its next
/// request.
pub async fn tell<T: AsyncRead + Unpin>(known: Protocol, io: &mut Watched<T>, guard: &mut Guard) -> Option<Protocol> {
    if known == Protocol::Http2 {
        return Some(known);
    }
    let mut first = BytesMut::with_capacity(4096);
    let deadline = Instant::now() + guard.limits.header_read;
    loop {
        let count = tokio::select! {
            biased;
            read = timeout_at(deadline, io.read_buf(&mut first)) => read.ok()?.ok()?,
            () = drained(&mut guard.phase, guard.limits.drain_idle), if first.is_empty() => return None,
        };
        if count == 0 {
            return None;
        }
        let compared = first.len().min(PREFACE.len());
        let is_preface = known == Protocol::Unknown && first[..compared] == PREFACE[..compared];
        if !is_preface || compared == PREFACE.len() {
            io.give_back(first.freeze());
            return Some(if is_preface { Protocol::Http2 } else { Protocol::Http1 });
        }
    }
}
