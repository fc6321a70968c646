//! Interim responses (1xx) on their way from the task that fetches to the connection.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Context;

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use http::{Extensions, HeaderMap, StatusCode, Version};
use isochrone_http::http1::Outbox;
use isochrone_ident::lock;

use crate::client_info::Interim;
use crate::http1::HeadWriter;

/// Further interim responses are dropped while this many bytes wait. All of them are optional.
const QUEUED_BYTES_MAX: usize = 64 << 10;

/// The rendered interim responses of one request. Sending never waits, because a fill may outlive its client.
#[derive(Debug, Default)]
pub(super) struct InterimQueue {
    /// Saves the lock for the many requests that get no interim response.
    has_any: AtomicBool,
    queued: Mutex<Vec<u8>>,
    connection: AtomicWaker,
}

impl InterimQueue {
    /// A queue for the next request: the previous one if it is empty and no sender still holds it.
    pub(super) fn reuse(previous: &mut Option<Arc<Self>>) -> Arc<Self> {
        let is_free = previous.as_mut().and_then(Arc::get_mut).is_some_and(|queue| !*queue.has_any.get_mut());
        if !is_free {
            *previous = None;
        }
        Arc::clone(previous.get_or_insert_default())
    }

    /// Wakes this task when the next one is queued.
    pub(super) fn register(&self, cx: &Context<'_>) {
        self.connection.register(cx.waker());
    }

    /// Moves what is queued to the outbox. Returns whether there was anything.
    pub(super) fn move_to(&self, outbox: &mut Outbox) -> bool {
        let has_any = self.has_any.load(Ordering::Acquire) && self.has_any.swap(false, Ordering::AcqRel);
        if has_any {
            outbox.push(std::mem::take(&mut *lock(&self.queued)).into());
        }
        has_any
    }
}

impl Interim for InterimQueue {
    fn send(&self, status: StatusCode, headers: HeaderMap) -> BoxFuture<'_, ()> {
        let mut queued = lock(&self.queued);
        if queued.len() < QUEUED_BYTES_MAX {
            let extensions = Extensions::new();
            let mut writer = HeadWriter::response(&mut queued, Version::HTTP_11, status, &extensions);
            writer.headers(&headers, |name| !matches!(name, "connection" | "upgrade"));
            writer.finish(None);
            self.has_any.store(true, Ordering::Release);
            self.connection.wake();
        }
        Box::pin(std::future::ready(()))
    }
}
