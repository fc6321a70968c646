//! Interim answers over HTTP/1.1 (103, 102), which hyper's server cannot send.
//!
//! They are written where hyper flushes: it does so whenever it waits for an answer, and has then written everything that came before. The final answer waits until those that came
//! earlier are on their way.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, StatusCode};
use isochrone_edge::serving::put_field;
use isochrone_ident::lock;

use crate::visitor::Interim;

/// Those that wait to be written; more are dropped.
const WAITING_MAX: usize = 16;

/// What is written to a connection, as far as those must know who do not hold it.
#[derive(Debug, Default)]
pub(super) struct WriteSide {
    interims: Mutex<QueuedInterims>,
    /// Whether everything that was written has left.
    is_flushed: AtomicBool,
}

#[derive(Debug, Default)]
struct QueuedInterims {
    /// The request that is being answered.
    request: u64,
    /// Whether its final answer is still to come.
    is_open: bool,
    waiting: VecDeque<Bytes>,
    /// The connection, when it looked last and found none.
    connection: Option<Waker>,
    /// Who waits for those that wait to be on their way.
    senders: Vec<Waker>,
}

impl QueuedInterims {
    fn poll_sent(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.waiting.is_empty() {
            return Poll::Ready(());
        }
        if !self.senders.iter().any(|sender| sender.will_wake(cx.waker())) {
            self.senders.push(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl WriteSide {
    fn lock(&self) -> MutexGuard<'_, QueuedInterims> {
        lock(&self.interims)
    }

    /// The way for interim answers to the request that comes now.
    pub(super) fn open(self: &Arc<Self>) -> Arc<dyn Interim> {
        let mut interims = self.lock();
        interims.request += 1;
        interims.is_open = true;
        Arc::new(ToRequest { side: Arc::clone(self), request: interims.request })
    }

    /// The final answer is there. Ready when all that came before it is on its way; none is taken any more.
    pub(super) fn poll_close(&self, cx: &Context<'_>) -> Poll<()> {
        let mut interims = self.lock();
        interims.is_open = false;
        interims.poll_sent(cx)
    }

    /// The one to be written next. Where there is none, the connection is woken when one comes.
    pub(super) fn first(&self, cx: &Context<'_>) -> Option<Bytes> {
        let mut interims = self.lock();
        if interims.is_open && interims.waiting.is_empty() {
            interims.connection = Some(cx.waker().clone());
        }
        interims.waiting.front().cloned()
    }

    /// The first one was written.
    pub(super) fn has_sent_first(&self) {
        let mut interims = self.lock();
        interims.waiting.pop_front();
        interims.senders.drain(..).for_each(Waker::wake);
    }

    /// Nothing is written any more.
    pub(super) fn abandon(&self) {
        let mut interims = self.lock();
        interims.is_open = false;
        interims.waiting.clear();
        interims.senders.drain(..).for_each(Waker::wake);
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.is_flushed.load(Ordering::Relaxed)
    }

    pub(super) fn set_flushed(&self, is_flushed: bool) {
        self.is_flushed.store(is_flushed, Ordering::Relaxed);
    }
}

/// Passes interim answers to one request.
struct ToRequest {
    side: Arc<WriteSide>,
    request: u64,
}

impl Interim for ToRequest {
    fn send(&self, status: StatusCode, fields: HeaderMap) -> BoxFuture<'_, ()> {
        let mut interims = self.side.lock();
        if interims.request == self.request && interims.is_open && interims.waiting.len() < WAITING_MAX {
            interims.waiting.push_back(written(status, &fields));
            if let Some(connection) = interims.connection.take() {
                connection.wake();
            }
        }
        drop(interims);
        Box::pin(poll_fn(|cx| {
            let mut interims = self.side.lock();
            if interims.request == self.request { interims.poll_sent(cx) } else { Poll::Ready(()) }
        }))
    }
}

/// An interim answer as bytes.
fn written(status: StatusCode, fields: &HeaderMap) -> Bytes {
    let mut head = Vec::with_capacity(256);
    head.put_slice(format!("HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or("")).as_bytes());
    let is_of_message = |name| [CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE].contains(name);
    for (name, value) in fields.iter().filter(|(name, _)| !is_of_message(*name)) {
        put_field(&mut head, name.as_str(), value.as_bytes());
    }
    head.put_slice(b"\r\n");
    head.into()
}
