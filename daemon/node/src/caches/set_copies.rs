//! A copy on disk of each set that the proxy reads. A site admits no client without its deny list, and a daemon may start while no replica
//! of that list can be reached.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::lock;
use isochrone_store::{Durability, FactKey, ReadError, Store, WriteSet};
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_128;

use crate::wire;

/// The ids of the copies. An id is the hash of a set's name.
const INDEX: FactKey = FactKey::fixed("set-copies");
/// A copy whose set has not been requested for this long is outdated, and is deleted with the next write of another.
const UNUSED_MAX: Duration = Duration::from_mins(10);
/// For how long a slow disk may delay a change of a list.
const SAVE_WAIT: Duration = Duration::from_millis(500);

fn copy_key(id: u128) -> FactKey {
    FactKey::new(format!("set-copies/{id:x}")).expect("a prefix plus 32 digits is well within the name limit")
}

struct SetCopy {
    /// The hash of the members that were read last, by this process.
    read: Option<u128>,
    is_saved: bool,
    requested: Instant,
}

/// The copies on disk, by id.
pub(super) struct SetCopies(Mutex<BTreeMap<u128, SetCopy>>);

impl SetCopies {
    pub(super) fn open(store: &Store) -> Result<Self, ReadError> {
        let ids: Vec<u128> = store.fact(&INDEX)?.and_then(|bytes| wire::decode(&bytes).ok()).unwrap_or_default();
        Ok(Self(Mutex::new(ids.into_iter().map(|id| (id, SetCopy { read: None, is_saved: true, requested: Instant::now() })).collect())))
    }

    /// The members that were read last, if they were saved.
    pub(super) fn load(&self, store: &Store, name: &str) -> Option<Vec<Bytes>> {
        let id = xxh3_128(name.as_bytes());
        lock(&self.0).get_mut(&id).filter(|copy| copy.is_saved && copy.requested.elapsed() < UNUSED_MAX)?.requested = Instant::now();
        wire::decode(&store.fact(&copy_key(id)).ok()??).ok()
    }

    /// Saves the members, unless they are on disk already. After a failure the next call tries again.
    pub(super) async fn save(&self, store: &Store, name: &str, members: &[Bytes]) {
        let id = xxh3_128(name.as_bytes());
        let Some(facts) = self.facts_to_write(id, wire::encode(&members)) else { return };
        let committed = timeout(SAVE_WAIT, store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() })).await;
        if let Some(copy) = lock(&self.0).get_mut(&id) {
            copy.is_saved = matches!(committed, Ok(Ok(_)));
        }
    }

    fn facts_to_write(&self, id: u128, members: Bytes) -> Option<Vec<(FactKey, Option<Bytes>)>> {
        let read = Some(xxh3_128(&members));
        let mut copies = lock(&self.0);
        let is_saved = copies.get(&id).is_some_and(|copy| copy.is_saved && copy.read == read);
        copies.insert(id, SetCopy { read, is_saved, requested: Instant::now() });
        if is_saved {
            return None;
        }
        let unused = copies.extract_if(.., |_, copy| copy.requested.elapsed() >= UNUSED_MAX);
        let mut facts: Vec<_> = unused.map(|(id, _)| (copy_key(id), None)).collect();
        facts.push((copy_key(id), Some(members)));
        facts.push((INDEX, Some(wire::encode(&copies.keys().collect::<Vec<_>>()))));
        Some(facts)
    }
}
