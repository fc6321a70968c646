//! Cache locks: one request fetches a response, and concurrent requests for the same one wait for it (H2).
//!
//! Two anonymous requests get the same from the origin, so one can stand for the other. If either may name a user, that is a guess until
//! the response arrives. The wait is then short, and a failure is not passed on (I5).

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use foldhash::fast::FixedState;
use http::HeaderName;
use isochrone_freshness::selecting_fields;
use isochrone_ident::{WallMicros, lock};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::context::FetchContext;
use super::failure::OriginFailure;
use super::fill::Fill;
use super::lookup::Miss;
use crate::cache::{Object, PurgeEpoch, Tag};
use crate::planted::PlantedBug;

/// For how long after a fetch has begun other requests wait on the mere chance that they can share its response.
const SHORT_WAIT: Duration = Duration::from_secs(3);

/// The most requests that wait on locks at a time. Further ones go upstream themselves.
const WAITERS_MAX: usize = 10_000;
/// The most locks under one key, for requests that differ in the headers that `Vary` names.
const LOCKS_PER_KEY_MAX: usize = 64;

/// What the requests that wait on a lock learn.
#[derive(Clone)]
pub(super) enum LockResult {
    /// Nothing yet. As a final result: the request has to go upstream itself.
    Pending,
    /// A shareable response is arriving.
    Filling(Arc<Fill>),
    /// The entry was revalidated, or is a large file.
    Stored(Arc<Object>),
    /// The cache has a response by now, or another fetch may bring one.
    LookUpAgain,
    Failed(OriginFailure),
    /// The origin responded with an error that is not stored. The next response may well be.
    ErrorResponse,
    /// The response was for its requester alone, whose request had cookies or not.
    Uncacheable {
        was_personal: bool,
    },
}

/// The locks that are held, by cache key.
#[derive(Default)]
pub(super) struct CacheLocks {
    held: Mutex<HashMap<u128, Vec<Arc<LockState>>, FixedState>>,
    waiters: AtomicUsize,
}

struct LockState {
    /// The headers that distinguish the cached variants, and the holder's values of them.
    vary: Vec<HeaderName>,
    variant: http::HeaderMap,
    /// Whether the holder's request may name a user.
    may_name_user: bool,
    acquired: Instant,
    epoch: PurgeEpoch,
    result: watch::Sender<LockResult>,
}

pub(super) enum LockAttempt {
    Acquired(CacheLock),
    Held(LockWaiter),
    /// A limit is reached, and the request goes upstream without a lock.
    Full,
}

/// A held lock. Dropping it without a result sends the waiters upstream themselves.
pub(super) struct CacheLock {
    locks: Arc<CacheLocks>,
    key: u128,
    state: Arc<LockState>,
}

/// A request that waits on a lock.
pub(super) struct LockWaiter {
    locks: Arc<CacheLocks>,
    result: watch::Receiver<LockResult>,
    deadline: Instant,
    acquired: Instant,
    may_name_user: bool,
    holder_may_name_user: bool,
}

impl CacheLocks {
    /// Joins a fetch whose response may suit the request, or takes a new lock. `is_purged` says whether a purge rules out a response with
    /// those tags that was requested at that epoch. A request that `has_waited` in vain takes no second chance on a user's fetch.
    pub(super) fn acquire(
        self: &Arc<Self>,
        context: &FetchContext,
        miss: &Miss,
        has_waited: bool,
        epoch: PurgeEpoch,
        now: WallMicros,
        is_purged: impl Fn(&[Tag], PurgeEpoch) -> bool,
    ) -> LockAttempt {
        let headers = context.whole_headers();
        let may_name_user = context.request.may_name_user();
        let started = Instant::now();
        // An expired entry that this request may use shows that the response is shared.
        let is_guess = |state: &LockState| (may_name_user || state.may_name_user) && miss.selected.is_none();
        let deadline = |state: &LockState| match context.request.lock_timeout() {
            _ if has_waited && state.may_name_user && !may_name_user => started,
            Some(configured) => started + configured,
            None if is_guess(state) && !PlantedBug::UserWaitsForAnother.is_planted() => state.acquired + SHORT_WAIT,
            None => started + context.request.fetch_timeout(),
        };
        let suits = |state: &&Arc<LockState>| match &*state.result.borrow() {
            LockResult::Pending => {
                started < deadline(state) && !is_purged(&[], state.epoch) && selecting_fields(headers, &state.vary) == state.variant
            }
            LockResult::Filling(fill) => !is_purged(&fill.head.tags, state.epoch) && fill.may_be_joined(context, now),
            _ => false,
        };
        let mut held = lock(&self.held);
        let states = held.entry(context.key().hash).or_default();
        // The newest that is sure to be of use, or else the newest.
        let is_sure = |state: &&Arc<LockState>| !state.may_name_user || !matches!(*state.result.borrow(), LockResult::Pending);
        match states.iter().filter(suits).max_by_key(is_sure) {
            Some(state) => {
                let waiter = LockWaiter {
                    locks: self.clone(),
                    result: state.result.subscribe(),
                    deadline: deadline(state),
                    acquired: state.acquired,
                    may_name_user,
                    holder_may_name_user: state.may_name_user,
                };
                if self.waiters.fetch_add(1, Ordering::Relaxed) < WAITERS_MAX { LockAttempt::Held(waiter) } else { LockAttempt::Full }
            }
            None if states.len() >= LOCKS_PER_KEY_MAX => LockAttempt::Full,
            None => LockAttempt::Acquired(self.add(states, context, &miss.vary, epoch)),
        }
    }

    /// Takes a lock unless the key has one.
    pub(super) fn try_acquire(self: &Arc<Self>, context: &FetchContext, vary: &[HeaderName], epoch: PurgeEpoch) -> Option<CacheLock> {
        let mut held = lock(&self.held);
        let states = held.entry(context.key().hash).or_default();
        states.is_empty().then(|| self.add(states, context, vary, epoch))
    }

    /// Keeps later requests from joining the fetches under a key.
    pub(super) fn release_all(&self, key: u128) {
        lock(&self.held).remove(&key);
    }

    fn add(
        self: &Arc<Self>,
        states: &mut Vec<Arc<LockState>>,
        context: &FetchContext,
        vary: &[HeaderName],
        epoch: PurgeEpoch,
    ) -> CacheLock {
        let (variant, result) = (selecting_fields(context.whole_headers(), vary), watch::Sender::new(LockResult::Pending));
        let state = Arc::new(LockState {
            vary: vary.to_vec(),
            variant,
            may_name_user: context.request.may_name_user(),
            acquired: Instant::now(),
            epoch,
            result,
        });
        states.push(state.clone());
        CacheLock { locks: self.clone(), key: context.key().hash, state }
    }
}

impl CacheLock {
    pub(super) fn has_waiters(&self) -> bool {
        self.state.result.receiver_count() > 0
    }

    /// Wakes the requests that wait on the lock.
    pub(super) fn notify(&self, result: LockResult) {
        self.state.result.send_replace(result);
    }
}

impl Drop for CacheLock {
    fn drop(&mut self) {
        let mut held = lock(&self.locks.held);
        if let Some(states) = held.get_mut(&self.key) {
            states.retain(|state| !Arc::ptr_eq(state, &self.state));
            if states.is_empty() {
                held.remove(&self.key);
            }
        }
    }
}

impl LockWaiter {
    /// Waits for the holder's result, and returns what it means for this request.
    pub(super) async fn result(mut self) -> LockResult {
        let result = match timeout_at(self.deadline, self.result.wait_for(|result| !matches!(result, LockResult::Pending))).await {
            Ok(Ok(result)) => result.clone(),
            Ok(Err(_)) | Err(_) => LockResult::Pending,
        };
        match result {
            LockResult::Failed(_) if PlantedBug::FailureInherited.is_planted() => result,
            LockResult::Failed(_) | LockResult::ErrorResponse | LockResult::Pending if self.may_name_user => LockResult::Pending,
            // The anonymous requests can still share one fetch among themselves.
            LockResult::Failed(_) | LockResult::ErrorResponse | LockResult::Pending if self.holder_may_name_user => LockResult::LookUpAgain,
            LockResult::ErrorResponse if self.acquired.elapsed() < SHORT_WAIT => LockResult::LookUpAgain,
            _ => result,
        }
    }
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        self.locks.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}
