//! HTTP/2 towards an upstream: many requests at a time over a connection.
//!
//! `h2` is spoken directly: hyper's client swallows interim answers, and runs a task for every request.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use bytes::Bytes;
use h2::client::{self, ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Body;

use super::HEAD_BYTES_MAX;
use super::fault::ExchangeFault;
use super::interim::UpstreamInterims;
use super::request_body::SentBody;
use super::task::BackgroundTask;
use super::wire::UpstreamWire;

/// So much of one answer may wait for its visitor.
const STREAM_WINDOW: u32 = 1 << 20;
/// So much of all answers of a connection: a few slow visitors do not hold the others up.
const CONNECTION_WINDOW: u32 = 16 << 20;

/// An open connection. It closes when its last request is over and the last handle dropped.
pub(super) struct Http2Connection {
    sender: SendRequest<Bytes>,
    is_closed: Arc<AtomicBool>,
}

/// The head of an answer, and the upload that may still go on beside its body.
pub(super) struct Http2Answer {
    pub(super) response: Response<RecvStream>,
    pub(super) upload: Option<BackgroundTask>,
}

impl Http2Connection {
    /// Begins to speak HTTP/2 over these bytes. The connection is driven by the runtime that this is called on.
    pub(super) async fn begin(wire: UpstreamWire) -> Result<Self, String> {
        let mut builder = client::Builder::new();
        builder.enable_push(false).max_header_list_size(HEAD_BYTES_MAX as u32);
        builder.initial_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
        let (sender, connection) = builder.handshake(wire).await.map_err(|error| error.to_string())?;
        let is_closed = Arc::new(AtomicBool::new(false));
        let closed = Arc::clone(&is_closed);
        tokio::spawn(async move {
            // Whoever waits for an answer is told the error as well.
            let _ = connection.await;
            closed.store(true, Ordering::Relaxed);
        });
        Ok(Self { sender, is_closed })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// How many requests the upstream takes at a time.
    pub(super) fn streams_max(&self) -> usize {
        self.sender.current_max_send_streams()
    }

    /// Sends a request and waits for the head of its answer.
    pub(super) async fn send(&self, request: Request<SentBody>, interim: &UpstreamInterims) -> Result<Http2Answer, ExchangeFault> {
        let mut sender = self.sender.clone();
        if let Err(error) = poll_fn(|cx| sender.poll_ready(cx)).await {
            self.is_closed.store(true, Ordering::Relaxed);
            return Err(ExchangeFault::Unsent(error.to_string()));
        }
        let (head, body) = request.into_parts();
        let is_over = body.is_end_stream();
        let sent = sender.send_request(Request::from_parts(head, ()), is_over);
        let (answer, stream) = sent.map_err(|error| ExchangeFault::Unsent(error.to_string()))?;
        let upload = (!is_over).then(|| BackgroundTask(tokio::spawn(upload(body, stream))));
        let response = final_answer(answer, interim).await.map_err(|error| judge(&error))?;
        Ok(Http2Answer { response, upload })
    }
}

/// Waits for the final answer, and hands interim ones on before it.
async fn final_answer(mut answer: ResponseFuture, interim: &UpstreamInterims) -> Result<Response<RecvStream>, h2::Error> {
    poll_fn(|cx| {
        while let Poll::Ready(Some(Ok(head))) = answer.poll_informational(cx) {
            interim.push(head.status(), head.headers());
        }
        Pin::new(&mut answer).poll(cx)
    })
    .await
}

fn judge(error: &h2::Error) -> ExchangeFault {
    let text = error.to_string();
    let is_refused = error.is_reset() && error.reason() == Some(Reason::REFUSED_STREAM);
    // A GOAWAY ends only those streams that it says were not looked at (RFC 9113 section 6.8).
    if error.is_remote() && (error.is_go_away() || is_refused) {
        ExchangeFault::Unsent(text)
    } else if error.is_remote() {
        ExchangeFault::Broken(text)
    } else if error.is_library() {
        ExchangeFault::Garbage(text)
    } else if error.is_reset() {
        ExchangeFault::Visitor(text)
    } else {
        ExchangeFault::Silent(text)
    }
}

/// Sends a body as fast as the upstream takes it. If the visitor breaks off, the upstream is told.
async fn upload(mut body: SentBody, mut stream: SendStream<Bytes>) {
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            stream.send_reset(Reason::CANCEL);
            return;
        };
        let sent = match frame.into_data() {
            Ok(data) => send_data(&mut stream, data, body.is_end_stream()).await,
            Err(frame) => {
                let trailers = frame.into_trailers().unwrap_or_default();
                let _ = stream.send_trailers(trailers);
                return;
            }
        };
        if sent.is_none() || body.is_end_stream() {
            return;
        }
    }
    let _ = stream.send_data(Bytes::new(), true);
}

/// `None` when the upstream wants no more.
async fn send_data(stream: &mut SendStream<Bytes>, mut data: Bytes, is_last: bool) -> Option<()> {
    loop {
        stream.reserve_capacity(data.len());
        // `poll_capacity` tells of growth alone.
        let mut capacity = stream.capacity();
        while capacity == 0 && !data.is_empty() {
            capacity = poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
        }
        let piece = data.split_to(capacity.min(data.len()));
        let is_over = data.is_empty();
        stream.send_data(piece, is_last && is_over).ok()?;
        if is_over {
            return Some(());
        }
    }
}
