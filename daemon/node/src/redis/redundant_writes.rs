//! Lets `WATCH` ignore the writes that Redis would not have made.
//!
//! `DEL` of a missing eventual key, and `SADD` or `ZADD` of an unchanged member, are stored because another region may have a different
//! value. That changes the key's version. So its home remembers such steps, and a transaction that has failed follows them and tries again.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;

use foldhash::fast::RandomState;
use isochrone_command::{KeyVersion, RedisBatch};
use isochrone_ident::{Key, Namespace, lock};
use tokio::time::Instant;

use super::RedisPath;
use super::messages::RedisRequest;
use super::router::{KeyPlace, KeyRouter};
use crate::cluster::format::REDIS_NOTICES;
use crate::wire;

/// At least this many recent steps are remembered, and at most twice as many.
const STEPS_MAX: usize = 3500;

/// The hash of a key and one of its versions.
pub(super) fn step_from(ns: &Namespace, key: &Key, version: KeyVersion) -> u128 {
    wire::with_encoded(&(ns, key, version.0), xxhash_rust::xxh3::xxh3_128)
}

/// The newer and the older steps, each with the version that it leads to.
#[derive(Default)]
pub(super) struct RedundantWrites(Mutex<[HashMap<u128, KeyVersion, RandomState>; 2]>);

impl RedundantWrites {
    pub(super) fn record(&self, step: u128, to: KeyVersion) {
        let mut steps = lock(&self.0);
        if steps[0].len() >= STEPS_MAX {
            steps.swap(0, 1);
            steps[0].clear();
        }
        steps[0].insert(step, to);
    }

    /// The latest versions that only redundant writes separate from these. The work is bounded for all keys together.
    pub(super) fn follow(&self, ns: &Namespace, watched: &[(Key, u128)]) -> Vec<u128> {
        let mut budget = 0..2 * STEPS_MAX;
        let next = |step| lock(&self.0).iter().find_map(|steps| steps.get(&step).copied());
        let latest = |(key, version): &(Key, u128)| {
            let mut version = KeyVersion(*version);
            while let Some(later) = next(step_from(ns, key, version))
                && budget.next().is_some()
            {
                version = later;
            }
            version.0
        };
        watched.iter().map(latest).collect()
    }
}

impl RedisPath {
    /// Moves the batch's watched versions past redundant writes. Returns whether there were any.
    pub(super) async fn skip_redundant_writes(&self, batch: &mut RedisBatch) -> bool {
        let view = self.local.view.load_full();
        let router = KeyRouter { path: self, view: &view, database: &batch.database, is_chosen: false };
        let ns = &batch.database.namespace;
        let mut by_place = BTreeMap::<_, Vec<_>>::new();
        for watched in &mut batch.watched {
            let Ok((.., place)) = router.locate(watched.0.as_bytes()) else { return false };
            by_place.entry(place).or_default().push(watched);
        }
        let deadline = Instant::now() + self.local.options.read_deadline;
        let mut has_skipped = false;
        for (place, watched) in by_place {
            let versions = Vec::from_iter(watched.iter().map(|(key, version)| (key.clone(), version.0)));
            let latest = match place {
                KeyPlace::Local => self.state.redundant_writes.follow(ns, &versions),
                KeyPlace::Remote(home) if self.local.has_format(REDIS_NOTICES) => {
                    self.call_while_reachable(home, &RedisRequest::SkipRedundant(ns.clone(), versions), deadline).await.unwrap_or_default()
                }
                KeyPlace::Remote(_) | KeyPlace::Unreachable | KeyPlace::Strong => continue,
            };
            for ((_, version), latest) in watched.into_iter().zip(latest) {
                has_skipped |= version.0 != latest;
                version.0 = latest;
            }
        }
        has_skipped
    }
}
