//! The fetch phase for a cache miss: request collapsing, and stale responses when the origin fails.
//!
//! ```text
//!   miss ─┬─ the origin failed just now ───────────────────────────> stale entry
//!         ├─ a precondition ───────────────────────────────────────> forwarded as sent
//!         ├─ known to be uncacheable ───────> fetch ───────────────> for this client alone
//!         └─ cache lock ─┬─ acquired ───────> fetch, in a task ────> shared with the waiters
//!                        └─ held by another ─> wait ───────────────> shared, or looked up again
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::{HeaderMap, Response, StatusCode};
use isochrone_freshness::{OriginErrorKind, selecting_fields, stand_in};
use tokio::time::timeout;

use super::cache_lock::{CacheLock, LockAttempt, LockResult, LockWaiter};
use super::cache_status::{CacheStatus, ttl};
use super::context::FetchContext;
use super::failure::{OriginFailure, RefreshPauses, is_failure};
use super::fetch::Fetcher;
use super::fill::Fill;
use super::filters::CopyMaker;
use super::lookup::{Lookup, Miss, candidate};
use super::outcome::CacheResult;
use super::respond::{Found, Source, origin_failed};
use super::slices::Slices;
use super::storage::Storage;
use super::store::{Fetch, FetchOutcome, Reply};
use crate::body::{BodyError, ResponseBody};
use crate::cache::{Object, PurgeEpoch, Tag};
use crate::planted::PlantedBug;
use crate::upstream::UpstreamError;

/// How often a request is looked up, if what it found or waited for turns out not to be for it. The last round takes no cache lock.
pub(super) const ROUNDS_MAX: usize = 3;
/// While a stale entry could be served instead, a client waits this long for the start of the new body before it gets the new headers (I4).
const BODY_WAIT: Duration = Duration::from_millis(500);

/// The state of the fetch and store phases.
pub(super) struct MissHandler {
    pub(super) storage: Arc<Storage>,
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) slices: Arc<Slices>,
    pub(super) copies: Arc<CopyMaker>,
    pub(super) pauses: RefreshPauses,
    /// Background refreshes in flight.
    refreshes: AtomicUsize,
}

impl MissHandler {
    pub(super) fn new(storage: Arc<Storage>, fetcher: Arc<Fetcher>, slices: Arc<Slices>, copies: Arc<CopyMaker>) -> Self {
        Self { storage, fetcher, slices, copies, pauses: RefreshPauses::default(), refreshes: AtomicUsize::new(0) }
    }

    /// Finds a response for a miss. `None` if the request has to be looked up again. Rounds count from 1.
    pub(super) async fn handle(self: &Arc<Self>, context: &Arc<FetchContext>, miss: Miss, round: usize) -> Option<Found> {
        if let Some(found) = self.serve_stale_while_paused(context, &miss, &CacheStatus::of(CacheResult::Stale)) {
            return Some(found);
        }
        let is_uncacheable = self.storage.is_uncacheable(context);
        // A HEAD goes upstream as a GET and fills the cache, unless the body would be of no use.
        let wants_no_body = || is_uncacheable || !miss.is_collapsible || context.range().is_some() || context.request.policy.is_pure_rfc;
        // For one user the two methods may differ, as with a resumable upload.
        let is_for_user = || context.request.may_name_user() && !PlantedBug::PersonalHeadConverted.is_planted();
        if context.has_preconditions() || context.is_head() && (wants_no_body() || is_for_user()) {
            return Some(Box::pin(self.forward(context, &miss)).await);
        }
        if is_uncacheable || round == ROUNDS_MAX || !miss.is_collapsible {
            return self.fetch_alone(context, &miss, is_uncacheable).await;
        }
        Box::pin(self.collapse(context, miss, round > 1)).await
    }

    async fn fetch_alone(self: &Arc<Self>, context: &Arc<FetchContext>, miss: &Miss, is_uncacheable: bool) -> Option<Found> {
        let outcome = Fetch { handler: self, context, miss, is_background: false, lock: None }.run(is_uncacheable).await;
        self.found(context, miss, outcome).await
    }

    /// Takes the cache lock, or waits for the request that has it (H2).
    async fn collapse(self: &Arc<Self>, context: &Arc<FetchContext>, miss: Miss, has_waited: bool) -> Option<Found> {
        let is_purged = |tags: &[Tag], epoch| self.is_purged(context, &miss, tags, epoch);
        let lock = match self.storage.locks.acquire(context, &miss, has_waited, self.storage.cache.epoch(), self.storage.now(), is_purged) {
            LockAttempt::Acquired(lock) => lock,
            LockAttempt::Held(waiter) => return self.wait(context, &miss, waiter).await,
            LockAttempt::Full => return Box::pin(self.fetch_alone(context, &miss, false)).await,
        };
        // The previous fill may have ended since the lookup.
        let miss = match self.storage.lookup_in_memory(context) {
            Lookup::Miss(again) if again.selected.is_some() || miss.selected.is_none() => Miss { reason: miss.reason, ..again },
            Lookup::Miss(_) => miss,
            Lookup::Hit { .. } | Lookup::OnlyIfCached => {
                lock.notify(LockResult::LookUpAgain);
                return None;
            }
        };
        // The task goes on for the waiters if this client leaves.
        let task = tokio::spawn({
            let (handler, context, miss) = (self.clone(), context.clone(), miss.clone());
            async move {
                Box::pin(Fetch { handler: &handler, context: &context, miss: &miss, is_background: false, lock: Some(lock) }.run(false))
                    .await
            }
        });
        let lost = |_| FetchOutcome {
            reply: Reply::Failed(OriginFailure::Status(StatusCode::BAD_GATEWAY)),
            own_headers: HeaderMap::new(),
            tries: Vec::new(),
        };
        self.found(context, &miss, task.await.unwrap_or_else(lost)).await
    }

    /// Whether a purge that may have come before this request matches a response that was requested at that epoch.
    fn is_purged(&self, context: &FetchContext, miss: &Miss, tags: &[Tag], epoch: PurgeEpoch) -> bool {
        let is_older = epoch < miss.since.epoch && !PlantedBug::JoinsOvertakenFill.is_planted();
        is_older && self.storage.cache.is_overtaken(context.key(), context.request.origin.id, tags, epoch)
    }

    async fn wait(self: &Arc<Self>, context: &Arc<FetchContext>, miss: &Miss, waiter: LockWaiter) -> Option<Found> {
        let collapsed = |result| CacheStatus { is_collapsed: true, ..CacheStatus::forwarded(result, miss.reason) };
        // A response that another request fetched passes the checks of a lookup.
        let is_for_us = |object: &Object| {
            !self.is_purged(context, miss, &object.tags, object.epoch)
                && selecting_fields(context.whole_headers(), &object.stored.vary) == object.asked_fields
                && context.may_use(object)
        };
        match waiter.result().await {
            LockResult::Filling(fill) if is_for_us(&fill.head) => {
                let reader = fill.body.reader(0, fill.length);
                self.fill_or_stale(context, miss, fill, reader, collapsed(CacheResult::Miss)).await
            }
            LockResult::Stored(entry) if is_for_us(&entry) => {
                let result = if miss.selected.is_some() { CacheResult::Revalidated } else { CacheResult::Miss };
                Some((Source::Entry(entry, None), collapsed(result)))
            }
            LockResult::Filling(_) | LockResult::Stored(_) | LockResult::LookUpAgain => None,
            LockResult::Failed(failure) => {
                Some(self.fail(context, miss, &failure, CacheStatus::forwarded(CacheResult::Stale, miss.reason)))
            }
            // A response that was uncacheable for a client with cookies may be cacheable for this one.
            LockResult::Uncacheable { was_personal: true } if !context.is_personal() => None,
            LockResult::Uncacheable { .. } | LockResult::ErrorResponse | LockResult::Pending => {
                if let Some(found) = self.serve_stale_while_paused(context, miss, &CacheStatus::forwarded(CacheResult::Stale, miss.reason))
                {
                    return Some(found);
                }
                Box::pin(self.fetch_alone(context, miss, self.storage.is_uncacheable(context))).await
            }
        }
    }

    /// What the client that sent the upstream request gets.
    async fn found(&self, context: &FetchContext, miss: &Miss, outcome: FetchOutcome) -> Option<Found> {
        let FetchOutcome { reply, own_headers, tries } = outcome;
        let status = CacheStatus { own_headers, tries, ..CacheStatus::forwarded(CacheResult::Miss, miss.reason) };
        Some(match reply {
            Reply::Filling(fill, reader) => Box::pin(self.fill_or_stale(context, miss, fill, Some(reader), status)).await?,
            Reply::Sliced(entry, feed, stored) => (Source::Entry(entry, Some(feed)), status.with_store_result(stored)),
            Reply::Revalidated(entry, stored) => {
                let status = self.revalidated(&entry, status).with_store_result(stored);
                (Source::Entry(entry, None), status)
            }
            Reply::RevalidatedForClient(entry, reason) => {
                let status = CacheStatus { not_stored: Some(reason), ..self.revalidated(&entry, status) };
                (Source::Entry(entry, None), status)
            }
            Reply::Private(response, not_stored) => (Source::Uncached(response), CacheStatus { not_stored, ..status }),
            Reply::Failed(failure) => self.fail(context, miss, &failure, status),
        })
    }

    fn revalidated(&self, entry: &Object, status: CacheStatus) -> CacheStatus {
        let ttl = Some(ttl(&entry.stored, self.storage.now()));
        CacheStatus { result: CacheResult::Revalidated, origin_status: Some(StatusCode::NOT_MODIFIED), ttl, ..status }
    }

    /// The fill, or the stale entry if the fill's body fails at its start. `None` if the origin turns out to have a newer version.
    async fn fill_or_stale(
        &self,
        context: &FetchContext,
        miss: &Miss,
        fill: Arc<Fill>,
        reader: Option<super::fill::FillReader>,
        status: CacheStatus,
    ) -> Option<Found> {
        if self.stale_entry(context, miss, OriginErrorKind::ServerError).is_some()
            && let Ok(Err(error)) = timeout(BODY_WAIT, fill.body.started()).await
        {
            if error == BodyError::Changed {
                return None;
            }
            let failure = OriginFailure::NoResponse(UpstreamError::Broken(error.to_string()));
            let status = CacheStatus { own_headers: HeaderMap::new(), is_collapsed: false, ..status };
            return Some(self.fail(context, miss, &failure, status));
        }
        Some((Source::Fill(fill, reader), status))
    }

    /// Forwards a HEAD or a request with preconditions. A response to HEAD also updates the entry (RFC 9111 section 4.3.5).
    async fn forward(&self, context: &FetchContext, miss: &Miss) -> Found {
        let status = CacheStatus::forwarded(CacheResult::Miss, miss.reason);
        match self.fetcher.send_as_sent(context).await {
            Ok(response) => {
                if context.is_head()
                    && let Some(entry) = &miss.selected
                {
                    if is_failure(response.head.status)
                        && let Some(stale) = self.serve_stale(context, miss, &OriginFailure::Status(response.head.status), &status)
                    {
                        return stale;
                    }
                    self.apply_head_response(context, entry, &response, miss.since);
                }
                (
                    Source::Uncached(Box::new(Response::from_parts(response.head, response.body))),
                    CacheStatus { tries: response.tries, ..status },
                )
            }
            Err(failure) => {
                self.fail(context, miss, &OriginFailure::NoResponse(failure.error), CacheStatus { tries: failure.tries, ..status })
            }
        }
    }

    /// Forwards a request without any help from the cache.
    pub(super) async fn forward_uncached(&self, context: &FetchContext, status: CacheStatus) -> (Response<ResponseBody>, CacheStatus) {
        match self.fetcher.send_as_sent(context).await {
            Ok(response) => (Response::from_parts(response.head, response.body), CacheStatus { tries: response.tries, ..status }),
            Err(failure) => {
                origin_failed(&context.request, &OriginFailure::NoResponse(failure.error), CacheStatus { tries: failure.tries, ..status })
            }
        }
    }

    /// The origin failed: the stale entry if that is allowed, or else an error.
    fn fail(&self, context: &FetchContext, miss: &Miss, failure: &OriginFailure, status: CacheStatus) -> Found {
        self.serve_stale(context, miss, failure, &status).unwrap_or_else(|| {
            let (response, status) = origin_failed(&context.request, failure, status);
            (Source::Uncached(Box::new(response)), status)
        })
    }

    /// The stale entry, if its refresh has just failed.
    fn serve_stale_while_paused(&self, context: &FetchContext, miss: &Miss, status: &CacheStatus) -> Option<Found> {
        miss.selected.as_ref()?;
        self.serve_stale(context, miss, &self.pauses.failure(context.key().hash)?, status)
    }

    fn serve_stale(&self, context: &FetchContext, miss: &Miss, failure: &OriginFailure, status: &CacheStatus) -> Option<Found> {
        let entry = self.stale_entry(context, miss, failure.kind())?;
        let (ttl, detail) = (Some(ttl(&entry.stored, self.storage.now())), Some(failure.detail()));
        Some((Source::Entry(entry.clone(), None), CacheStatus { result: CacheResult::Stale, ttl, detail, ..status.clone() }))
    }

    /// The entry that may be served while the origin fails. Another daemon decides that by its own entries.
    pub(super) fn stale_entry<'a>(&self, context: &FetchContext, miss: &'a Miss, failure_kind: OriginErrorKind) -> Option<&'a Arc<Object>> {
        let entry = miss.selected.as_ref().filter(|_| !context.role.is_for_peer)?;
        if PlantedBug::StaleWindowIsLifetime.is_planted() && !entry.stored.never_stale {
            return Some(entry);
        }
        stand_in(&context.request_view(), &[candidate(entry)], failure_kind, self.storage.now(), context.options()).map(|_| entry)
    }

    /// Refreshes an entry that was just served, unless it is being fetched, its last refresh failed just now, or too many are in flight.
    pub(super) fn refresh_in_background(self: &Arc<Self>, context: &Arc<FetchContext>, miss: Miss) {
        if self.pauses.failure(context.key().hash).is_some() {
            return;
        }
        let limit = self.storage.cluster.get().map_or(usize::MAX, |cluster| cluster.options.refreshes);
        let permit = RefreshPermit(self.clone());
        if self.refreshes.fetch_add(1, Ordering::Relaxed) >= limit {
            return;
        }
        let Some(lock): Option<CacheLock> = self.storage.locks.try_acquire(context, &miss.vary, miss.since.epoch) else { return };
        let context = context.clone();
        tokio::spawn(async move {
            let fetch = Fetch { handler: &permit.0, context: &context, miss: &miss, is_background: true, lock: Some(lock) };
            if let Reply::Filling(_, reader) = Box::pin(fetch.run(false)).await.reply {
                reader.drain_while_kept().await;
            }
        });
    }
}

/// Counts as a refresh in flight until it is dropped.
struct RefreshPermit(Arc<MissHandler>);

impl Drop for RefreshPermit {
    fn drop(&mut self) {
        self.0.refreshes.fetch_sub(1, Ordering::Relaxed);
    }
}
