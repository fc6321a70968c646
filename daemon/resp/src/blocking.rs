//! Blocking pops. The command stays in the input, and runs again whenever one of its keys may have changed.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use isochrone_ident::{Key, lock};
use isochrone_redis::{Command, Reply};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::catalog::Resolved;
use crate::key_feed::KeyFeed;
use crate::session::{Client, owned};

/// A blocked command also runs at this interval, in case a hint was lost.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Waiter {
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

/// A client's place in the queues of its keys.
pub(crate) struct BlockedCommand {
    waiter: Arc<Waiter>,
    keys: Vec<(Arc<KeyFeed>, Key)>,
    deadline: Option<Instant>,
    timer: Pin<Box<Sleep>>,
    /// Whether its last run found nothing.
    found_nothing: bool,
}

impl Drop for BlockedCommand {
    fn drop(&mut self) {
        for (feed, key) in &self.keys {
            feed.remove_waiter(key, &self.waiter, !self.found_nothing || self.waiter.is_awake());
        }
    }
}

fn is_nil(reply: &Reply) -> bool {
    match reply {
        Reply::Encoded(bytes) => matches!(&bytes[..], b"$-1\r\n" | b"*-1\r\n" | b"_\r\n"),
        other => matches!(other, Reply::Nil | Reply::NilArray),
    }
}

fn is_wrong_type(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) | Reply::Encoded(text) if text.starts_with(b"WRONGTYPE") || text.starts_with(b"-WRONGTYPE"))
}

impl Client {
    /// Ready unless a command waits for its keys.
    pub(crate) fn poll_unblocked(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(blocked) = &mut self.blocked else { return Poll::Ready(()) };
        *lock(&blocked.waiter.waker) = Some(context.waker().clone());
        if blocked.waiter.is_awake() { Poll::Ready(()) } else { blocked.timer.as_mut().poll(context) }
    }

    /// With `None`, the client is blocked.
    pub(crate) async fn run_blocking(&mut self, command: &'static Command, arguments: &[&[u8]], timeout: Duration) -> Option<Reply> {
        // As in Redis, a waiting pop ignores a key that gets another type. A move fails, because that may be its destination.
        let ignores_wrong_type = self.blocked.is_some() && !matches!(command.name(), "blmove" | "brpoplpush");
        let mut blocked = match self.blocked.take() {
            Some(blocked) if blocked.deadline.is_some_and(|at| at <= Instant::now()) => return Some(Reply::NilArray),
            Some(blocked) => blocked,
            None => BlockedCommand {
                waiter: Arc::default(),
                keys: Vec::new(),
                deadline: Instant::now().checked_add(timeout),
                timer: Box::pin(sleep_until(Instant::now())),
                found_nothing: true,
            },
        };
        // A first call finds out whether its keys are strong before it starts a feed.
        let mut should_queue = self.database.as_ref().is_some_and(|database| {
            command.keys(arguments).all(|key| self.feeds.iter().any(|feed| feed.ns == *database.namespace_of(key) && feed.is_running()))
        });
        loop {
            if should_queue
                && blocked.keys.is_empty()
                && let Err(error) = self.join_queues(&mut blocked, command, arguments).await
            {
                return Some(error);
            }
            blocked.waiter.is_awake.store(false, Ordering::Release);
            let reply = self.run_alone(Resolved::Data(command), owned(arguments)).await;
            blocked.found_nothing = is_nil(&reply) || (ignores_wrong_type && is_wrong_type(&reply));
            if !blocked.found_nothing {
                return Some(reply);
            } else if !blocked.keys.is_empty() {
                break;
            }
            should_queue = true;
        }
        let retry_at = Instant::now() + RETRY_INTERVAL;
        blocked.timer.as_mut().reset(blocked.deadline.map_or(retry_at, |deadline| deadline.min(retry_at)));
        self.blocked = Some(blocked);
        None
    }

    async fn join_queues(&mut self, blocked: &mut BlockedCommand, command: &Command, arguments: &[&[u8]]) -> Result<(), Reply> {
        let database = Arc::clone(self.selected_database()?);
        let keys: Result<Vec<Key>, _> = command.keys(arguments).map(Key::long).collect();
        for key in keys.map_err(|error| Reply::error(&format!("ERR {error}")))? {
            let feed = self.feed(database.namespace_of(key.as_bytes())).await.map_err(|refusal| self.refuse(&refusal))?;
            feed.add_waiter(&key, &blocked.waiter);
            blocked.keys.push((feed, key));
        }
        Ok(())
    }
}
