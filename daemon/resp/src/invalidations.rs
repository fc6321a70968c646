//! The invalidations that a connection has yet to send, for its own tracking or for that of others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use isochrone_ident::{Key, Namespace, lock};
use isochrone_listener::auth::Right;
use isochrone_redis::{Protocol, Reply};

use crate::server_commands::text;
use crate::session::Client;

/// The channel on which a RESP2 connection receives another's invalidations.
pub(crate) const INVALIDATION_CHANNEL: &[u8] = b"__redis__:invalidate";
/// A client that is further behind is told to drop all keys.
const QUEUED_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Copy)]
pub(crate) enum Invalidation<'a> {
    Key(&'a Key),
    Broadcast(&'a Key),
    All,
    /// Changes are no longer reported. The connection is then closed, so that the client drops its cache.
    Ended,
    /// The connection that should have got an invalidation is closed.
    BrokenRedirect,
}

#[derive(Default)]
pub(crate) struct InvalidationQueue {
    state: Mutex<QueueState>,
    /// It saves the lock after each reply.
    has_any: AtomicBool,
    pub(crate) is_closed: AtomicBool,
}

#[derive(Default)]
struct QueueState {
    by_namespace: BTreeMap<Namespace, QueuedInvalidations>,
    waker: Option<Waker>,
}

#[derive(Default)]
struct QueuedInvalidations {
    /// Each gets a message of its own, because some clients read only the first key.
    keys: Vec<Key>,
    broadcast_keys: BTreeSet<Key>,
    bytes: usize,
    has_all: bool,
    has_ended: bool,
    has_broken_redirect: bool,
}

impl InvalidationQueue {
    pub(crate) fn push(&self, ns: &Namespace, invalidation: Invalidation<'_>) {
        let mut state = lock(&self.state);
        let queued = state.by_namespace.entry(ns.clone()).or_default();
        match invalidation {
            Invalidation::Key(key) => queued.keys.push(key.clone()),
            Invalidation::Broadcast(key) if queued.broadcast_keys.contains(key) => return,
            Invalidation::Broadcast(key) => _ = queued.broadcast_keys.insert(key.clone()),
            Invalidation::All => queued.has_all = true,
            Invalidation::Ended => queued.has_ended = true,
            Invalidation::BrokenRedirect => queued.has_broken_redirect = true,
        }
        if let Invalidation::Key(key) | Invalidation::Broadcast(key) = invalidation {
            queued.bytes += size_of::<Key>() + key.as_bytes().len();
        }
        if queued.has_all || queued.bytes > QUEUED_BYTES_MAX {
            *queued = QueuedInvalidations { keys: Vec::new(), broadcast_keys: BTreeSet::new(), bytes: 0, has_all: true, ..*queued };
        }
        self.has_any.store(true, Ordering::Release);
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    fn take(&self) -> BTreeMap<Namespace, QueuedInvalidations> {
        let mut state = lock(&self.state);
        self.has_any.store(false, Ordering::Release);
        std::mem::take(&mut state.by_namespace)
    }
}

impl Client {
    fn receives_invalidations(&self) -> bool {
        self.protocol == Protocol::Resp3 || self.subscriber.has_invalidation_channel
    }

    /// Ready once tracking has ended or, with `wants_keys`, there are invalidations to send.
    pub(crate) fn poll_invalidations(&self, context: &mut Context<'_>, wants_keys: bool) -> Poll<()> {
        if !self.receives_invalidations() {
            return Poll::Pending;
        }
        let mut state = lock(&self.record.invalidations.state);
        if state.by_namespace.values().any(|queued| wants_keys || queued.has_ended) {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    pub(crate) fn deliver_invalidations(&mut self, output: &mut Vec<u8>) {
        if !self.receives_invalidations() || !self.record.invalidations.has_any.load(Ordering::Acquire) {
            return;
        }
        for (ns, queued) in self.record.invalidations.take() {
            let may_read = self.credential.as_ref().is_some_and(|credential| credential.allows(Right::Read, &ns));
            if !may_read && self.tracking.as_ref().is_some_and(|tracking| tracking.follows(&ns)) {
                return self.disconnect("revoked");
            } else if !may_read && !self.subscriber.has_invalidation_channel {
                // Another application must not disturb this connection by redirecting to it.
                continue;
            } else if queued.has_ended {
                return self.disconnect("tracking");
            }
            if queued.has_broken_redirect && self.protocol == Protocol::Resp3 {
                self.reply(&Reply::Push(vec![text("tracking-redir-broken"), Reply::Integer(self.redirect())]), output);
            }
            if queued.has_all {
                self.send_invalidation(Reply::Nil, output);
            }
            for key in queued.keys {
                self.send_invalidation(Reply::Array(vec![Reply::Bulk(key.into())]), output);
            }
            if !queued.broadcast_keys.is_empty() {
                self.send_invalidation(
                    Reply::Array(queued.broadcast_keys.into_iter().map(|key| Reply::Bulk(key.into())).collect()),
                    output,
                );
            }
        }
    }

    fn send_invalidation(&self, keys: Reply, output: &mut Vec<u8>) {
        let message = match self.protocol {
            Protocol::Resp3 => vec![text("invalidate"), keys],
            Protocol::Resp2 => vec![text("message"), Reply::Bulk(Bytes::from_static(INVALIDATION_CHANNEL)), keys],
        };
        self.reply(&Reply::Push(message), output);
    }
}
