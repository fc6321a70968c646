//! The figures of `INFO`. Clients call it when they connect, so it must be quick, and work in a network partition.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_command::RedisDatabase;
use isochrone_command::internal::{KeyCounts, KeyStatistics};
use isochrone_ident::{Namespace, is_cache_database, lock};
use isochrone_store::internal::ReplicaStore;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::listing::ListingOptions;
use super::router::KeyRouter;
use super::{BATCH_TIMEOUT, RedisPath};
use crate::eventual::count::CountedKeys;

/// A count that takes less than this is repeated for every call, and waited for.
const QUICK_COUNT: Duration = Duration::from_millis(50);
/// A slower one is reused for this multiple of the time that it took.
const REUSE_FACTOR: u32 = 20;
/// A default database that was found empty is not counted again for this long, unless this daemon stores one of its keys. Most are
/// never used, and some clients call `INFO` for every page that they serve.
const UNUSED_REUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
struct CountState {
    counts: Option<KeyCounts>,
    is_running: bool,
    /// Set if the last count was slow.
    reuse_until: Option<Instant>,
    /// When the last count found no key.
    found_empty_at: Option<Instant>,
}

/// The latest count of each database.
#[derive(Default)]
pub(super) struct DatabaseCounts(Mutex<BTreeMap<(u32, Namespace), watch::Sender<CountState>>>);

impl RedisPath {
    pub(crate) fn statistics(&self) -> KeyStatistics {
        let mut statistics = KeyStatistics { evictions: self.store.stats().evicted, ..KeyStatistics::default() };
        for (hits, misses) in self.local.lookups.all() {
            statistics.hits += hits;
            statistics.misses += misses;
        }
        statistics
    }

    /// `None` until the first count has finished.
    pub(crate) async fn key_counts(self: &Arc<Self>, database: &Arc<RedisDatabase>) -> Option<KeyCounts> {
        let state = lock(&self.state.database_counts.0).entry((database.number, database.namespace.clone())).or_default().clone();
        let may_be_unused = is_cache_database(database.namespace.as_str()) && !self.store.has_cached_any_key(&database.namespace);
        let starts = state.send_if_modified(|state| {
            let is_unused = may_be_unused && state.found_empty_at.is_some_and(|at| at.elapsed() < UNUSED_REUSE);
            let is_due = !is_unused && !state.is_running && state.reuse_until.is_none_or(|until| until <= Instant::now());
            state.is_running |= is_due;
            is_due
        });
        let mut receiver = state.subscribe();
        if starts {
            let _runtime = self.local.runtime.enter();
            self.local.spawn(Arc::clone(self).count_database(Arc::clone(database), state));
        }
        let is_ready = |state: &CountState| !state.is_running || state.reuse_until.is_some();
        let _ = timeout(QUICK_COUNT, async { receiver.wait_for(is_ready).await.map(drop) }).await;
        receiver.borrow().counts
    }

    async fn count_database(self: Arc<Self>, database: Arc<RedisDatabase>, state: watch::Sender<CountState>) {
        let started = Instant::now();
        let view = self.local.view.load_full();
        let router = KeyRouter { path: &self, view: &view, database: &database, is_chosen: false };
        let options = ListingOptions { catch_up_until: None, deadline: started + BATCH_TIMEOUT };
        let counted = async {
            self.check_ready(&database).await.ok()?;
            let keys = self.count_keys(router, CountedKeys::All, options).await.ok()?;
            let expiring = if keys == 0 { 0 } else { self.count_keys(router, CountedKeys::Expiring, options).await.ok()? };
            Some(KeyCounts { keys, expiring: expiring.min(keys) })
        };
        let counts = Box::pin(counted).await;
        let took = started.elapsed();
        // A large count slows other work down, and a failed one says nothing about the size.
        let pause = if counts.is_some() { took * REUSE_FACTOR } else { BATCH_TIMEOUT };
        let reuse_until = (took >= QUICK_COUNT / 2).then(|| Instant::now() + pause);
        let found_empty_at = counts.is_some_and(|counts| counts.keys == 0).then(Instant::now);
        state.send_modify(|state| *state = CountState { counts: counts.or(state.counts), is_running: false, reuse_until, found_empty_at });
    }
}
