//! Blocking pops. The command stays in the input, and makes an [attempt](crate::pop_attempt) whenever a source may have changed.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use isochrone_ident::{Key, lock};
use isochrone_redis::internal::{BlockingPop, CommandResult};
use isochrone_redis::{Command, Reply, ValueType};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};

use crate::key_feed::KeyFeed;
use crate::pop_attempt::{PopOutcome, PopRequest, Receipt};
use crate::session::Client;

/// A blocked command also runs at this interval, in case a hint was lost.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A write gets at least this long, however near its replicas are.
const WRITE_TIME_MIN: Duration = Duration::from_millis(500);
/// Stands for no timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(20 * 365 * 86_400);

pub(crate) struct Waiter {
    pub(crate) value_type: ValueType,
    is_awake: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Waiter {
    pub(crate) fn is_awake(&self) -> bool {
        self.is_awake.load(Ordering::Acquire)
    }

    pub(crate) fn wake(&self) {
        self.is_awake.store(true, Ordering::Release);
        if let Some(waker) = lock(&self.waker).take() {
            waker.wake();
        }
    }
}

enum Phase {
    New,
    Popping(oneshot::Receiver<PopOutcome>),
    Attempted(PopOutcome),
    Waiting,
}

/// A blocking command, and its place in the queues of its sources.
pub(crate) struct BlockedCommand {
    pub(crate) request: Arc<PopRequest>,
    phase: Phase,
    waiter: Arc<Waiter>,
    keys: Vec<(Arc<KeyFeed>, Key)>,
    timer: Pin<Box<Sleep>>,
    /// Whether its last attempt found nothing.
    found_nothing: bool,
}

impl Drop for BlockedCommand {
    fn drop(&mut self) {
        for (feed, key) in &self.keys {
            feed.remove_waiter(key, &self.waiter, !self.found_nothing || self.waiter.is_awake());
        }
    }
}

impl BlockedCommand {
    /// Whether no attempt is in flight.
    pub(crate) const fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting)
    }
}

impl Client {
    /// Ready unless a command waits for its sources or its attempt.
    pub(crate) fn poll_unblocked(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(blocked) = &mut self.blocked else { return Poll::Ready(()) };
        let timer = blocked.timer.as_mut().poll(context);
        match &mut blocked.phase {
            Phase::Popping(outcome) => match Pin::new(outcome).poll(context) {
                Poll::Ready(outcome) => blocked.phase = Phase::Attempted(outcome.unwrap_or(PopOutcome::Late)),
                Poll::Pending => ready!(timer),
            },
            Phase::Waiting => {
                *lock(&blocked.waiter.waker) = Some(context.waker().clone());
                if !blocked.waiter.is_awake() {
                    ready!(timer);
                }
            }
            Phase::New | Phase::Attempted(_) => {}
        }
        Poll::Ready(())
    }

    /// Takes or creates the state of a blocking command. With `None`, the command runs like any other.
    pub(crate) fn blocking_command(&mut self, command: &Command, arguments: &[&[u8]]) -> Option<BlockedCommand> {
        if self.blocked.is_some() {
            return self.blocked.take();
        }
        let pop = BlockingPop::parse(command, arguments)?;
        let database = self.database.clone()?;
        let backend = &self.service.backend;
        let keys: Vec<Key> = command.keys(arguments).map(|key| Key::long(key).ok()).collect::<Option<_>>()?;
        if !backend.can_block_on(&database, &keys) {
            return None;
        }
        let times = keys.iter().filter_map(|key| backend.quorum_write_time(&database, key.as_bytes()).ok());
        let write_time = times.fold(WRITE_TIME_MIN, Duration::max) * if pop.is_move() { 2 } else { 1 };
        let now = Instant::now();
        let deadline = now + pop.timeout.min(TIMEOUT_MAX);
        // Even the shortest timeout must get an element that is there.
        let reply_by = deadline.max(now + write_time) + write_time;
        Some(BlockedCommand {
            waiter: Arc::new(Waiter { value_type: pop.value_type(), is_awake: AtomicBool::new(false), waker: Mutex::default() }),
            request: Arc::new(PopRequest {
                service: Arc::clone(&self.service),
                database,
                protocol: self.protocol,
                pop,
                deadline,
                reply_by,
            }),
            phase: Phase::New,
            keys: Vec::new(),
            timer: Box::pin(sleep_until(now)),
            found_nothing: true,
        })
    }

    /// Takes the command's next step. With `None`, the client is blocked.
    pub(crate) async fn run_blocking(&mut self, mut blocked: BlockedCommand) -> Result<Option<(CommandResult, Receipt)>, Reply> {
        let request = Arc::clone(&blocked.request);
        let is_first = matches!(blocked.phase, Phase::New);
        let mut must_attempt = true;
        match std::mem::replace(&mut blocked.phase, Phase::Waiting) {
            Phase::Attempted(PopOutcome::Popped(result, receipt)) => return Ok(Some((result, receipt))),
            Phase::Attempted(PopOutcome::Failed(error)) => return Err(error),
            Phase::Attempted(PopOutcome::Empty) => {
                blocked.found_nothing = true;
                must_attempt = blocked.keys.is_empty();
            }
            Phase::Popping(_) => return Err(self.timed_out(&request)),
            Phase::New | Phase::Waiting | Phase::Attempted(PopOutcome::Late) => {}
        }
        if !is_first && Instant::now() >= request.deadline {
            return Err(self.timed_out(&request));
        }
        // The first attempt does not wait for a feed to start.
        let has_feed =
            |source: &[u8]| self.service.existing_feed(request.database.namespace_of(source)).is_some_and(|feed| feed.is_running());
        if blocked.keys.is_empty() && (!is_first || request.pop.sources().iter().all(|source| has_feed(source))) {
            let joined = timeout_at(request.reply_by, self.join_queues(&mut blocked)).await;
            joined.map_err(|_| self.timed_out(&request))??;
        }
        if must_attempt {
            blocked.waiter.is_awake.store(false, Ordering::Release);
            blocked.found_nothing = false;
            blocked.timer.as_mut().reset(request.reply_by);
            blocked.phase = Phase::Popping(request.attempt(is_first, self.attempts.get_or_insert_default().clone()));
        } else {
            blocked.timer.as_mut().reset(request.deadline.min(Instant::now() + RETRY_INTERVAL));
        }
        self.blocked = Some(blocked);
        Ok(None)
    }

    /// Nil would hide an outage.
    fn timed_out(&self, request: &PopRequest) -> Reply {
        let outage =
            request.pop.sources().iter().find_map(|source| self.service.backend.quorum_write_time(&request.database, source).err());
        outage.map_or(Reply::NilArray, |refusal| self.refuse(&refusal))
    }

    async fn join_queues(&mut self, blocked: &mut BlockedCommand) -> Result<(), Reply> {
        let keys: BTreeSet<Key> = blocked.request.pop.sources().iter().filter_map(|source| Key::long(source).ok()).collect();
        for key in keys {
            let feed = self.feed(blocked.request.database.namespace_of(key.as_bytes())).await.map_err(|refusal| self.refuse(&refusal))?;
            feed.add_waiter(&key, &blocked.waiter);
            blocked.keys.push((feed, key));
        }
        Ok(())
    }
}
