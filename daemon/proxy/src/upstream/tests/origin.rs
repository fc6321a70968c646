//! Scripted origins that record their requests.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::super::MemoryNet;

/// The requests that an origin received, each as raw text with headers and body.
#[derive(Clone, Default)]
pub(super) struct RequestLog(Arc<Mutex<Vec<String>>>);

impl RequestLog {
    pub(super) fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    pub(super) fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    pub(super) fn push(&self, request: String) {
        self.0.lock().unwrap().push(request);
    }
}

/// Reads one complete request, framed by length or chunked. `None` if there are no more.
pub(super) async fn read_request(io: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut read = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&read).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let head = head.to_ascii_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).map_or(0, |length| length.parse().unwrap());
            let is_whole = if head.contains("transfer-encoding: chunked") { body.ends_with("\r\n\r\n") } else { body.len() >= length };
            if is_whole {
                return Some(text);
            }
        }
        if io.read_buf(&mut read).await.ok()? == 0 {
            return None;
        }
    }
}

/// What an origin does with a request.
pub(super) enum Act {
    /// Writes these bytes and keeps reading.
    Send(String),
    /// Writes these bytes, and closes.
    SendAndClose(String),
    /// Never responds.
    Hang,
}

/// A 200 response with `Content-Length`.
pub(super) fn ok(body: &str) -> Act {
    Act::Send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()))
}

/// Serves one connection. `act` gets the number of earlier requests on it, and the request.
pub(super) async fn serve_connection(
    mut io: impl AsyncRead + AsyncWrite + Unpin,
    seen: &RequestLog,
    act: &(impl Fn(usize, &str) -> Act + Sync),
) {
    for number in 0.. {
        let Some(request) = read_request(&mut io).await else { return };
        seen.push(request.clone());
        match act(number, &request) {
            Act::Send(bytes) => {
                if io.write_all(bytes.as_bytes()).await.is_err() {
                    return;
                }
            }
            Act::SendAndClose(bytes) => {
                let _ = io.write_all(bytes.as_bytes()).await;
                return;
            }
            Act::Hang => std::future::pending().await,
        }
    }
}

/// An in-memory origin that runs until the test ends.
pub(super) fn serve(net: &MemoryNet, address: &str, act: impl Fn(usize, &str) -> Act + Send + Sync + 'static) -> RequestLog {
    let address: SocketAddr = address.parse().unwrap();
    let (mut connections, seen, act) = (net.listen(address), RequestLog::default(), Arc::new(act));
    let log = seen.clone();
    tokio::spawn(async move {
        while let Some(io) = connections.recv().await {
            let (log, act) = (log.clone(), Arc::clone(&act));
            tokio::spawn(async move { serve_connection(io, &log, &*act).await });
        }
    });
    seen
}
