//! Ends an idle connection while its listener drains.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use crate::activity::Activity;
use crate::guard::ConnectionDriver;

/// A connection loop as the [`Guard`](crate::guard::Guard) sees it.
pub struct GuardedLoop<'a, F> {
    run: F,
    activity: &'a Activity,
    was_working: bool,
    should_close: &'a AtomicBool,
}

impl<'a, F> GuardedLoop<'a, F> {
    /// Wraps a loop that stops waiting for the next request once `should_close` is set.
    pub const fn new(run: F, activity: &'a Activity, should_close: &'a AtomicBool) -> Self {
        Self { run, activity, was_working: false, should_close }
    }
}

impl<F: Future + Unpin> Future for GuardedLoop<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        Pin::new(&mut self.run).poll(cx)
    }
}

impl<F: Future + Unpin> ConnectionDriver for GuardedLoop<'_, F> {
    const IS_HTTP1: bool = true;

    /// The guard calls this every `drain_idle` while the listener drains. A response that started before the drain did not say
    /// `Connection: close`, so its client gets one more interval to send a request that may be on its way.
    fn finish(mut self: Pin<&mut Self>) {
        let is_working = self.activity.is_working();
        if !std::mem::replace(&mut self.was_working, is_working) && !is_working {
            self.should_close.store(true, Ordering::Relaxed);
        }
    }
}
