//! The collections at other daemons that are too large for a read copy. Commands on them run at a replica (R16).

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isochrone_ident::lock;
use isochrone_replica::KeyHash;
use tokio::time::Instant;

use super::CopiedKey;

/// Each write would make a reader fetch all of its copy again.
pub(crate) const COPIED_COLLECTION_BYTES_MAX: usize = 256 << 10;
/// After this time a read tries to get a copy again, which costs a round trip if the collection is still large.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
const KEYS_MAX: usize = 16_384;

#[derive(Default)]
pub(crate) struct LargeCollections {
    found_at: Mutex<BTreeMap<KeyHash, Instant>>,
    /// Spares other reads the lock.
    has_any: AtomicBool,
}

impl LargeCollections {
    pub(crate) fn insert(&self, name: &CopiedKey<'_>) {
        let mut found_at = lock(&self.found_at);
        if found_at.len() >= KEYS_MAX {
            found_at.clear();
        }
        found_at.insert(name.hash(), Instant::now());
        self.has_any.store(true, Ordering::Release);
    }

    pub(crate) fn contains(&self, name: &CopiedKey<'_>) -> bool {
        self.has_any.load(Ordering::Acquire) && lock(&self.found_at).get(&name.hash()).is_some_and(|at| at.elapsed() < REMEMBERED_FOR)
    }
}
