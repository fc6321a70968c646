//! Tracks a connection's activity for its timeouts. The socket, the requests and the watchdog share this state.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use isochrone_ident::MemoryAccount;
use metrics::Counter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::limits::ConnectionLimits;
use crate::sendfile::CachedFile;
use crate::stream_limit::{StreamPermit, admit_stream};
use crate::transport::Transport;

/// Byte counts are added to the metrics in batches of this size, so that a small request touches no shared counter.
const METRICS_BATCH_BYTES: u64 = 64 << 10;

/// The timestamp of an event that has not happened.
const NEVER: u64 = u64::MAX;

/// One connection's activity. Times are milliseconds since it started, by the monotonic clock.
///
/// All orderings are relaxed, because each access is either on the connection's own task or only needs an approximate value.
#[derive(Debug)]
pub struct Activity {
    started: Instant,
    /// Requests whose response has not been sent completely.
    working: AtomicU32,
    /// When bytes were last transferred, or a response was last completed.
    last_progress_ms: AtomicU64,
    /// When the first byte of an incomplete request header arrived, or [`NEVER`].
    header_started_ms: AtomicU64,
    /// The longest extension of `request_time` among the requests in flight.
    extra_timeout_ms: AtomicU64,
    /// Since when writes to the client have been blocked, or [`NEVER`].
    blocked_ms: AtomicU64,
    is_draining: AtomicBool,
    is_shed: AtomicBool,
    /// The client has closed its sending side.
    is_eof: AtomicBool,
}

/// The result of a watchdog check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// No timeout has expired. Check again at this time.
    Until(Instant),
    /// A request's headers arrived too slowly.
    SlowHeader,
    /// No bytes were transferred for too long.
    Idle,
}

impl Activity {
    /// Starts tracking a new connection. The timeout for its first request's headers starts now.
    #[must_use]
    pub fn begin() -> Arc<Self> {
        Arc::new(Self {
            started: Instant::now(),
            working: AtomicU32::new(0),
            last_progress_ms: AtomicU64::new(0),
            header_started_ms: AtomicU64::new(0),
            extra_timeout_ms: AtomicU64::new(0),
            blocked_ms: AtomicU64::new(NEVER),
            is_draining: AtomicBool::new(false),
            is_shed: AtomicBool::new(false),
            is_eof: AtomicBool::new(false),
        })
    }

    #[inline]
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(NEVER - 1)
    }

    /// Records that a request's headers are complete.
    #[inline]
    pub fn work(self: &Arc<Self>) -> Working {
        self.work_with(StreamPermit::default())
    }

    /// The same for a stream of HTTP/2. `None` if it has to be refused, because memory is short.
    #[inline]
    pub fn work_on_stream(self: &Arc<Self>) -> Option<Working> {
        let permit = admit_stream(!self.is_working());
        if permit.is_none() && MemoryAccount::of_process().is_critical() {
            self.is_shed.store(true, Ordering::Relaxed);
        }
        permit.map(|permit| self.work_with(permit))
    }

    /// Whether the connection has to be closed at once, because a stream was refused while memory was critical. Refusing is not enough
    /// then: `h2` keeps the tables of a connection's largest burst, about 300 KiB for a hundred streams.
    #[must_use]
    #[inline]
    pub fn is_shed(&self) -> bool {
        self.is_shed.load(Ordering::Relaxed)
    }

    #[inline]
    fn work_with(self: &Arc<Self>, permit: StreamPermit) -> Working {
        self.working.fetch_add(1, Ordering::Relaxed);
        self.header_started_ms.store(NEVER, Ordering::Relaxed);
        Working { activity: Arc::clone(self), _permit: permit }
    }

    /// Records that part of a request's headers has arrived.
    #[inline]
    pub fn begin_header(&self) {
        if self.header_started_ms.load(Ordering::Relaxed) == NEVER {
            self.header_started_ms.store(self.now_ms(), Ordering::Relaxed);
        }
    }

    /// Records that a request's headers were complete and it was served immediately.
    pub fn end_header(&self) {
        self.header_started_ms.store(NEVER, Ordering::Relaxed);
    }

    /// Extends the timeout for a request in flight by `longer`.
    pub fn allow(&self, longer: Duration) {
        self.extra_timeout_ms.fetch_max(millis(longer), Ordering::Relaxed);
    }

    /// Whether a request is in flight or its response is still being sent.
    #[must_use]
    pub fn is_working(&self) -> bool {
        self.working.load(Ordering::Relaxed) > 0
    }

    /// Whether a request is in a long wait, such as a lock's queue.
    #[doc(hidden)]
    pub fn is_in_long_wait(&self) -> bool {
        self.extra_timeout_ms.load(Ordering::Relaxed) > 0
    }

    /// Whether a request's headers have partly arrived.
    pub fn is_in_header(&self) -> bool {
        !self.is_working() && self.header_started_ms.load(Ordering::Relaxed) != NEVER
    }

    /// Marks the connection as draining: the next response is its last.
    pub fn drain(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    /// Whether the connection is draining.
    #[must_use]
    #[inline]
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Whether the client has closed its sending side.
    #[must_use]
    pub fn is_eof(&self) -> bool {
        self.is_eof.load(Ordering::Relaxed)
    }

    #[inline]
    fn received(&self, count: usize) {
        if count == 0 {
            return self.is_eof.store(true, Ordering::Relaxed);
        }
        let now = self.now_ms();
        self.last_progress_ms.store(now, Ordering::Relaxed);
        if !self.is_working() && self.header_started_ms.load(Ordering::Relaxed) == NEVER {
            self.header_started_ms.store(now, Ordering::Relaxed);
        }
    }

    #[inline]
    fn sent(&self) {
        self.last_progress_ms.store(self.now_ms(), Ordering::Relaxed);
        if self.blocked_ms.load(Ordering::Relaxed) != NEVER {
            self.blocked_ms.store(NEVER, Ordering::Relaxed);
        }
    }

    /// Records that a write to the client would block.
    fn block(&self) {
        if self.blocked_ms.load(Ordering::Relaxed) == NEVER {
            self.blocked_ms.store(self.now_ms(), Ordering::Relaxed);
        }
    }

    /// Checks the timeouts. Returns the one that has expired, or the time of the next check.
    ///
    /// A request in flight transfers no bytes, so it gets `request_time` in addition. Its body has separate limits.
    #[must_use]
    pub fn verdict(&self, limits: &ConnectionLimits, is_http1: bool) -> Verdict {
        let now = self.now_ms();
        let head = self.header_started_ms.load(Ordering::Relaxed);
        if is_http1 && !self.is_working() && head != NEVER && now.saturating_sub(head) >= millis(limits.header_read) {
            return Verdict::SlowHeader;
        }
        let idle_at = self.idle_at(limits);
        if now >= idle_at {
            return Verdict::Idle;
        }
        // A request may start at any time, so the next check is at most one header timeout away.
        let head_at = if head == NEVER || !is_http1 { now } else { head }.saturating_add(millis(limits.header_read));
        let wait = idle_at.min(head_at).saturating_sub(now).max(1);
        Verdict::Until(Instant::now() + Duration::from_millis(wait))
    }

    /// When the idle timeout expires if nothing happens until then.
    fn idle_at(&self, limits: &ConnectionLimits) -> u64 {
        let moved = self.last_progress_ms.load(Ordering::Relaxed);
        let (since, timeout) = match limits.request_time {
            _ if !self.is_working() => (moved, limits.idle),
            Some(longer) => (moved, limits.idle + longer),
            None => (self.blocked_ms.load(Ordering::Relaxed), limits.idle),
        };
        since.saturating_add(millis(timeout)).saturating_add(self.extra_timeout_ms.load(Ordering::Relaxed))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Counts a request as in flight until its response has been sent or dropped.
#[derive(Debug)]
pub struct Working {
    activity: Arc<Activity>,
    _permit: StreamPermit,
}

impl Drop for Working {
    fn drop(&mut self) {
        self.activity.sent();
        if self.activity.working.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.activity.extra_timeout_ms.store(0, Ordering::Relaxed);
        }
    }
}

/// Accumulates a byte count, and adds it to a metric in batches.
#[derive(Debug)]
struct ByteCounter {
    pending: u64,
    counter: Counter,
}

impl ByteCounter {
    fn add(&mut self, count: usize) {
        self.pending += count as u64;
        if self.pending >= METRICS_BATCH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.counter.increment(std::mem::take(&mut self.pending));
    }
}

impl Drop for ByteCounter {
    fn drop(&mut self) {
        self.flush();
    }
}

/// A socket that counts its bytes and records its activity. Bytes that were read ahead are returned first.
#[derive(Debug)]
pub struct Watched<T> {
    inner: T,
    ahead: Bytes,
    activity: Arc<Activity>,
    received: ByteCounter,
    sent: ByteCounter,
    /// Whether a request was in a long wait at the last read.
    is_waiting: bool,
    /// Called when that changes.
    on_waiting: fn(&T, bool),
}

impl<T> Watched<T> {
    /// Wraps a socket.
    pub fn new(inner: T, activity: Arc<Activity>, received: Counter, sent: Counter) -> Self {
        let tally = |counter| ByteCounter { pending: 0, counter };
        Self {
            inner,
            ahead: Bytes::new(),
            activity,
            received: tally(received),
            sent: tally(sent),
            is_waiting: false,
            on_waiting: |_, _| {},
        }
    }

    /// Pushes back bytes that were read ahead. They are read again before any that were pushed back earlier.
    pub fn give_back(&mut self, ahead: Bytes) {
        self.ahead = if self.ahead.is_empty() { ahead } else { [&ahead[..], &self.ahead[..]].concat().into() };
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Watched<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.ahead.is_empty() {
            let count = self.ahead.len().min(buffer.remaining());
            buffer.put_slice(&self.ahead[..count]);
            self.ahead.advance(count);
            return Poll::Ready(Ok(()));
        }
        // The socket is read during a long wait, to notice a client that closes the connection.
        let is_waiting = self.activity.is_in_long_wait();
        if is_waiting != self.is_waiting {
            self.is_waiting = is_waiting;
            (self.on_waiting)(&self.inner, is_waiting);
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buffer))?;
        let count = buffer.filled().len() - before;
        self.activity.received(count);
        self.received.add(count);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> Watched<T> {
    /// Records the result of a write.
    fn wrote(&mut self, taken: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &taken {
            Poll::Ready(Ok(count)) => {
                self.activity.sent();
                self.sent.add(*count);
            }
            Poll::Ready(Err(_)) => {}
            Poll::Pending => self.activity.block(),
        }
        taken
    }
}

impl<T: Transport> Watched<T> {
    /// Reports long waits to [`Transport::set_waiting`].
    #[doc(hidden)]
    #[must_use]
    pub fn reporting_waits(self) -> Self {
        Self { on_waiting: T::set_waiting, ..self }
    }

    /// As [`Transport::poll_write_ahead`].
    pub(crate) fn poll_write_ahead(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let taken = self.inner.poll_write_ahead(cx, bytes);
        self.wrote(taken)
    }

    /// Sends as much of a file as the socket accepts, starting at offset `at`.
    pub(crate) fn poll_send_file(&mut self, cx: &mut Context<'_>, file: &CachedFile, at: usize) -> Poll<io::Result<usize>> {
        let taken = self.inner.poll_send_file(cx, &file.file, at as u64, file.bytes - at);
        self.wrote(taken)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Watched<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let taken = Pin::new(&mut self.inner).poll_write(cx, bytes);
        self.wrote(taken)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let taken = Pin::new(&mut self.inner).poll_write_vectored(cx, slices);
        self.wrote(taken)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::limits::EdgeLimits;
    use tokio::time::advance;

    const LIMITS: fn() -> ConnectionLimits = || EdgeLimits::default().of_connections();

    fn is_until(activity: &Activity) -> bool {
        matches!(activity.verdict(&LIMITS(), true), Verdict::Until(_))
    }

    #[tokio::test(start_paused = true)]
    async fn the_header_timeout_starts_at_the_first_byte() {
        let activity = Activity::begin();
        drop(activity.work());
        advance(Duration::from_secs(30)).await;
        assert!(is_until(&activity));
        activity.received(1);
        advance(Duration::from_secs(9)).await;
        activity.received(1);
        assert!(is_until(&activity));
        advance(Duration::from_secs(1)).await;
        assert_eq!(activity.verdict(&LIMITS(), true), Verdict::SlowHeader);
    }

    #[tokio::test(start_paused = true)]
    async fn the_header_timeout_applies_to_a_new_connection() {
        let activity = Activity::begin();
        advance(Duration::from_secs(10)).await;
        assert_eq!(activity.verdict(&LIMITS(), true), Verdict::SlowHeader);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_is_closed_and_a_working_one_is_not() {
        let activity = Activity::begin();
        let working = activity.work();
        advance(Duration::from_secs(80)).await;
        assert!(is_until(&activity));
        drop(working);
        advance(Duration::from_secs(74)).await;
        assert!(is_until(&activity));
        advance(Duration::from_secs(1)).await;
        assert_eq!(activity.verdict(&LIMITS(), true), Verdict::Idle);
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_extension_applies_only_to_its_request() {
        let activity = Activity::begin();
        let working = activity.work();
        activity.allow(Duration::from_secs(300));
        advance(Duration::from_secs(384)).await;
        assert!(is_until(&activity));
        drop(working);
        let _working = activity.work();
        advance(Duration::from_secs(85)).await;
        assert_eq!(activity.verdict(&LIMITS(), true), Verdict::Idle);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stops_reading_times_out() {
        let activity = Activity::begin();
        let _working = activity.work();
        advance(Duration::from_secs(85)).await;
        assert_eq!(activity.verdict(&LIMITS(), true), Verdict::Idle);
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_request_timeout_only_a_client_that_stops_reading_times_out() {
        let limits = ConnectionLimits { request_time: None, ..LIMITS() };
        let activity = Activity::begin();
        let _working = activity.work();
        advance(Duration::from_secs(86_400)).await;
        assert_matches!(activity.verdict(&limits, true), Verdict::Until(_));
        activity.block();
        advance(Duration::from_secs(74)).await;
        activity.block();
        assert_matches!(activity.verdict(&limits, true), Verdict::Until(_));
        advance(Duration::from_secs(1)).await;
        assert_eq!(activity.verdict(&limits, true), Verdict::Idle);
        activity.sent();
        assert_matches!(activity.verdict(&limits, true), Verdict::Until(_));
    }
}
