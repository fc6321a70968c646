//! Cache locks: one request fetches a response, and concurrent requests for the same one wait for it (H2).

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use foldhash::fast::FixedState;
use http::HeaderName;
use isochrone_freshness::selecting_fields;
use isochrone_ident::{WallMicros, lock};
use tokio::sync::watch;
use tokio::time::timeout;

use super::context::FetchContext;
use super::failure::OriginFailure;
use super::fill::Fill;
use crate::cache::{Object, PurgeEpoch, Tag};

/// The most requests that wait on locks at a time. Further ones go upstream themselves.
const WAITERS_MAX: usize = 10_000;
/// The most locks under one key, for requests that differ in the headers that `Vary` names.
const LOCKS_PER_KEY_MAX: usize = 64;

/// What the requests that wait on a lock learn.
#[derive(Clone)]
pub(super) enum LockResult {
    /// Nothing yet. As a final result: the wait timed out.
    Pending,
    /// A shareable response is arriving.
    Filling(Arc<Fill>),
    /// The entry was revalidated, or is a large file.
    Stored(Arc<Object>),
    /// The cache has a response by now.
    LookUpAgain,
    Failed(OriginFailure),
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
}

impl CacheLocks {
    /// Joins a fetch whose response may suit the request, or takes a new lock. `is_purged` says whether a purge rules out a response with
    /// those tags that was requested at that epoch.
    pub(super) fn acquire(
        self: &Arc<Self>,
        context: &FetchContext,
        vary: &[HeaderName],
        epoch: PurgeEpoch,
        now: WallMicros,
        is_purged: impl Fn(&[Tag], PurgeEpoch) -> bool,
    ) -> LockAttempt {
        let headers = context.whole_headers();
        let suits = |state: &&Arc<LockState>| match &*state.result.borrow() {
            LockResult::Pending => !is_purged(&[], state.epoch) && selecting_fields(headers, &state.vary) == state.variant,
            LockResult::Filling(fill) => !is_purged(&fill.head.tags, state.epoch) && fill.may_be_joined(context, now),
            _ => false,
        };
        let mut held = lock(&self.held);
        let states = held.entry(context.key().hash).or_default();
        match states.iter().rev().find(suits) {
            Some(state) => {
                let waiter = LockWaiter { locks: self.clone(), result: state.result.subscribe() };
                if self.waiters.fetch_add(1, Ordering::Relaxed) < WAITERS_MAX { LockAttempt::Held(waiter) } else { LockAttempt::Full }
            }
            None if states.len() >= LOCKS_PER_KEY_MAX => LockAttempt::Full,
            None => LockAttempt::Acquired(self.add(states, context, vary, epoch)),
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
        let state = Arc::new(LockState { vary: vary.to_vec(), variant, epoch, result });
        states.push(state.clone());
        CacheLock { locks: self.clone(), key: context.key().hash, state }
    }
}

impl CacheLock {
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
    pub(super) async fn result(mut self, limit: Duration) -> LockResult {
        match timeout(limit, self.result.wait_for(|result| !matches!(result, LockResult::Pending))).await {
            Ok(Ok(result)) => result.clone(),
            Ok(Err(_)) | Err(_) => LockResult::Pending,
        }
    }
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        self.locks.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}
