//! Interim answers (1xx) of an origin, on their way from the task that reads its connection to the one that waits for the answer.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Context;

use futures_util::task::AtomicWaker;
use http::{HeaderMap, Request, StatusCode};
use isochrone_ident::lock;

/// More of them at a time are dropped: all are optional.
const WAITING_MAX: usize = 16;

/// Interim answers that were not passed on yet.
#[derive(Default)]
pub(super) struct UpstreamInterims {
    /// Whether any came: mostly none does, and then nothing is locked.
    came: AtomicBool,
    waiting: Mutex<VecDeque<(StatusCode, HeaderMap)>>,
    waker: AtomicWaker,
}

impl UpstreamInterims {
    /// Has those to this HTTP/1.1 request come here.
    pub(super) fn listen<B>(self: &Arc<Self>, request: &mut Request<B>) {
        let answers = Arc::clone(self);
        hyper::ext::on_informational(request, move |answer| answers.push(answer.status(), answer.headers()));
    }

    fn waiting(&self) -> MutexGuard<'_, VecDeque<(StatusCode, HeaderMap)>> {
        lock(&self.waiting)
    }

    pub(super) fn push(&self, status: StatusCode, fields: &HeaderMap) {
        let mut waiting = self.waiting();
        if waiting.len() < WAITING_MAX {
            waiting.push_back((status, fields.clone()));
        }
        self.came.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// One that is there.
    pub(super) fn take(&self) -> Option<(StatusCode, HeaderMap)> {
        if self.came.load(Ordering::Acquire) { self.waiting().pop_front() } else { None }
    }

    /// One that is there; if there is none, the task is woken when one comes.
    pub(super) fn poll_next(&self, cx: &Context<'_>) -> Option<(StatusCode, HeaderMap)> {
        self.waker.register(cx.waker());
        self.take()
    }
}
