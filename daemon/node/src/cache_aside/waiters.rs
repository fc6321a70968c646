//! The clients that wait for a key's token or value. One task per key polls the coordinator for all of them.
//!
//! A poll reads the key again. So it also finds a value from another region, and notices that a token has lost or expired.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_command::internal::{FillOutcome, FillRelease, FillRequest, FillToken};
use isochrone_command::{Refusal, SessionToken};
use isochrone_ident::lock;
use isochrone_replica::Session;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::messages::{FillPoll, FinishedFill, PollResult};
use super::{FillService, KeyName};
use crate::cluster::format::CACHE_ASIDE;

/// The most waiting clients of one daemon.
const WAITERS_MAX: usize = 16_384;
/// A client gets the result of one poll if that takes at most this long, however short its wait is.
const FIRST_POLL_MAX: Duration = Duration::from_secs(1);
/// The pause between two polls is this fraction of the time that the fill has taken so far, within these bounds.
const PAUSE_DIVISOR: u32 = 8;
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

type WaitResult = Result<FillOutcome, Refusal>;

struct Waiter {
    fill_time: Duration,
    until: Instant,
    /// The first token that another client had while this one waited.
    first_token: Option<FillToken>,
    result: oneshot::Sender<WaitResult>,
}

impl Waiter {
    /// Whether it may get the value of a fill that has lost. That fill read the database after this client had begun to wait, so the value
    /// is as good as one that it had read itself. Without this, no client would get a key that changes faster than it is filled.
    fn may_take(&self, finished: &FinishedFill) -> bool {
        self.first_token.is_some_and(|first| first.coordinator == finished.token.coordinator && first.id < finished.token.id)
    }
}

#[derive(Default)]
struct KeyQueue {
    /// The oldest first.
    waiters: VecDeque<Waiter>,
    /// What they have seen.
    session: Session,
}

#[derive(Default)]
struct WaiterTable {
    queues: BTreeMap<KeyName, KeyQueue>,
    count: usize,
}

#[derive(Default)]
pub(crate) struct FillWaiters(Mutex<WaiterTable>);

impl FillWaiters {
    /// The next poll of a key, and the number of waiters that it is for. Removes the queue if it has none.
    fn next_poll(&self, name: &KeyName, deadline: Instant) -> Option<(FillPoll, usize)> {
        let WaiterTable { queues, count } = &mut *lock(&self.0);
        let queue = queues.get_mut(name)?;
        *count -= queue.waiters.len();
        queue.waiters.retain(|waiter| !waiter.result.is_closed());
        *count += queue.waiters.len();
        let Some(first) = queue.waiters.front() else {
            queues.remove(name);
            return None;
        };
        let (ns, key) = name.clone();
        Some((FillPoll { ns, key, session: queue.session.clone(), fill_time: first.fill_time, deadline }, queue.waiters.len()))
    }

    /// Passes a poll's result to the first `polled` waiters. Returns a token that none of them took, and when the first of those that
    /// still wait gives up.
    fn distribute(&self, name: &KeyName, polled: usize, result: &Result<PollResult, Refusal>) -> (Option<FillToken>, Option<Instant>) {
        let WaiterTable { queues, count } = &mut *lock(&self.0);
        let Some(queue) = queues.get_mut(name) else { return (None, None) };
        let mut unused = match result {
            Ok(PollResult::Token { token, .. }) => Some(*token),
            _ => None,
        };
        let fill_time = queue.waiters.front().map(|first| first.fill_time);
        let now = Instant::now();
        let mut waiting = VecDeque::new();
        for mut waiter in queue.waiters.drain(..polled) {
            let outcome = match result {
                Err(refusal) => Err(refusal.clone()),
                Ok(PollResult::Value(served)) => Ok(FillOutcome::Value(served.clone())),
                Ok(PollResult::Token { token: latest, finished } | PollResult::Busy { latest, finished }) => {
                    if let Some(finished) = finished.as_ref().filter(|finished| waiter.may_take(finished)) {
                        Ok(FillOutcome::Value(finished.served.clone()))
                    } else if let Some(token) = unused.take_if(|_| Some(waiter.fill_time) == fill_time && !waiter.result.is_closed()) {
                        Ok(FillOutcome::Token(token))
                    } else if waiter.until <= now {
                        Ok(FillOutcome::Neither)
                    } else {
                        waiter.first_token = waiter.first_token.filter(|first| first.coordinator == latest.coordinator).or(Some(*latest));
                        waiting.push_back(waiter);
                        continue;
                    }
                }
            };
            *count -= 1;
            // The client may have disconnected.
            let _ = waiter.result.send(outcome);
        }
        let first_timeout = waiting.iter().map(|waiter| waiter.until).min();
        waiting.append(&mut queue.waiters);
        queue.waiters = waiting;
        (unused, first_timeout)
    }
}

impl FillService {
    /// Gets a key's token, or waits for the client that has it.
    pub(crate) async fn request(self: &Arc<Self>, request: FillRequest) -> WaitResult {
        let has_stale_value = request.has_stale_value;
        let result = match self.wait(request).await {
            // Without the client's session, the coordinator's value may be the older one.
            Ok(FillOutcome::Value(_)) | Err(Refusal::Overloaded { .. }) if has_stale_value => Ok(FillOutcome::Neither),
            result @ (Ok(_) | Err(Refusal::Overloaded { .. })) => result,
            // The client has its miss, and can go to its database.
            Err(_) => Ok(FillOutcome::Neither),
        };
        let outcome = match &result {
            Ok(FillOutcome::Token(_)) => "token",
            Ok(FillOutcome::Value(_)) => "value",
            Ok(FillOutcome::Neither) if has_stale_value => "stale",
            Ok(FillOutcome::Neither) => "timeout",
            Err(_) => "refused",
        };
        metrics::counter!("isochrone_fill_requests_total", "outcome" => outcome).increment(1);
        result
    }

    async fn wait(self: &Arc<Self>, FillRequest { ns, key, session, fill_time, wait, has_stale_value }: FillRequest) -> WaitResult {
        if !self.local.has_format(CACHE_ASIDE) {
            return Ok(FillOutcome::Neither);
        }
        // A session can make the coordinator's read leave the region.
        let (session, wait) = if has_stale_value { (None, Duration::ZERO) } else { (session, wait) };
        let session = self.sessions.session_of(session.as_ref().map(SessionToken::as_str))?;
        let name = (ns, key);
        let (result, received) = oneshot::channel();
        {
            let WaiterTable { queues, count } = &mut *lock(&self.waiters.0);
            let is_polled = queues.contains_key(&name);
            if is_polled && has_stale_value {
                return Ok(FillOutcome::Neither);
            } else if *count >= WAITERS_MAX {
                let queue = format!("{WAITERS_MAX} clients that wait for fills").into();
                return Err(Refusal::Overloaded { queue, retry_after: Duration::from_secs(1) });
            }
            *count += 1;
            let queue = queues.entry(name.clone()).or_default();
            queue.session.join(&session);
            queue.waiters.push_back(Waiter { fill_time, until: Instant::now() + wait, first_token: None, result });
            if !is_polled {
                // A listener's runtime may end before the queue is empty.
                let _runtime = self.local.runtime.enter();
                self.local.spawn(Arc::clone(self).poll_for_waiters(name));
            }
        }
        timeout(wait.max(FIRST_POLL_MAX), received).await.ok().and_then(Result::ok).unwrap_or(Ok(FillOutcome::Neither))
    }

    /// Runs until the key has no waiters.
    async fn poll_for_waiters(self: Arc<Self>, name: KeyName) {
        let mut fill_began = Instant::now();
        while let Some((poll, polled)) = self.waiters.next_poll(&name, Instant::now() + self.local.options.read_deadline) {
            let result = self.poll(poll).await;
            if !matches!(result, Ok(PollResult::Busy { .. })) {
                fill_began = Instant::now();
            }
            let (unused, first_timeout) = self.waiters.distribute(&name, polled, &result);
            if let Some(token) = unused {
                let (ns, key) = name.clone();
                self.release(FillRelease { ns, key, token, deadline: Instant::now() + FIRST_POLL_MAX }).await;
            } else if let Some(first_timeout) = first_timeout {
                let pause = (fill_began.elapsed() / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX);
                sleep(first_timeout.saturating_duration_since(Instant::now()).clamp(PAUSE_MIN, pause)).await;
            }
        }
    }
}
