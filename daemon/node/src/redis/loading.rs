//! Locks and reads the keys of a batch, wherever they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_command::Refusal;
use isochrone_ident::{Key, Kind, NodeId, Slot};
use isochrone_replica::Session;
use tokio::time::{Instant, sleep};

use super::execution::{Executed, Execution};
use super::home_locks::{HomeLocks, LockOptions, LockedKeys};
use super::keyspace::{KeyPlace, KeyRouter};
use super::local::LoadedKey;
use super::{RedisPath, strong};
use crate::eventual::find::KeyLookup;
use crate::options::Mutation;

/// How many keys are fetched from other daemons at a time.
const CONCURRENT_LOADS: usize = 64;
/// The pause before a read is retried, while only a stalled home has this daemon's last write (R3).
const SESSION_RETRY: Duration = Duration::from_millis(100);

impl<'a> KeyRouter<'a> {
    /// Reads a key without locking it.
    pub(super) async fn read(&self, path: &Arc<RedisPath>, key: &Key, deadline: Instant) -> Result<LoadedKey<'a>, Refusal> {
        let (spec, _, place) = self.locate(key.as_bytes())?;
        self.read_at(path, LoadedKey::missing(spec, key.clone()), place, false, deadline).await
    }

    /// With `is_exact`, a read copy does not replace a home in another region.
    pub(super) async fn read_at(
        &self,
        path: &Arc<RedisPath>,
        mut loaded: LoadedKey<'a>,
        place: KeyPlace,
        is_exact: bool,
        deadline: Instant,
    ) -> Result<LoadedKey<'a>, Refusal> {
        let LoadedKey { spec, slot, .. } = loaded;
        let key = loaded.key.clone();
        let session = Session::default();
        let wanted = KeyLookup { spec, slot, ns: &spec.name, kind: Kind::Value, key: &key, session: &session, deadline };
        match place {
            KeyPlace::Local => return path.load_local(&mut loaded).map(|()| loaded),
            KeyPlace::Strong => return path.load_strong(&mut loaded, deadline).await.map(|()| loaded),
            // Only the home is certain to have what the region's other daemons have written.
            KeyPlace::Remote(home) if is_exact || path.reads_at_home(self.view, spec, slot) => {
                let request = wanted.request(None);
                let response = path.reads.read_from_replica(home, request, deadline.min(Instant::now() + path.local.options.read_deadline));
                if let Some(response) = response.await.ok().filter(|response| wanted.is_fresh_enough(response.age_ms)) {
                    path.load_record(&mut loaded, response.record);
                    return Ok(loaded);
                }
            }
            KeyPlace::Remote(_) | KeyPlace::Unreachable => {}
        }
        let found = loop {
            let session = path.session_for(slot);
            match path.reads.find(self.view, &KeyLookup { session: &session, ..wanted }).await {
                Err(Refusal::SessionNotCaughtUp { .. }) if Instant::now() + SESSION_RETRY < deadline => sleep(SESSION_RETRY).await,
                found => break found?,
            }
        };
        path.load_record(&mut loaded, found.record);
        Ok(loaded)
    }
}

impl<'a> Execution<'a> {
    /// Loads the keys that are named and not loaded yet. Returns how the execution ends, if it cannot continue.
    pub(super) async fn load(&mut self) -> Result<Option<Executed>, Refusal> {
        'again: loop {
            let mut by_home: BTreeMap<NodeId, Vec<LoadedKey<'a>>> = BTreeMap::new();
            let mut unlocked = Vec::new();
            for key in self.shape.keys.iter().filter(|key| !self.keys.keys.contains_key(*key)) {
                let (spec, slot, place) = self.keys.router.locate(key.as_bytes())?;
                if place != KeyPlace::Strong && self.path.is_home_moving(self.keys.router.view, spec, slot) {
                    return Ok(Some(Executed::Moved));
                }
                let loaded = LoadedKey::missing(spec, key.clone());
                match place {
                    KeyPlace::Local => by_home.entry(self.path.local.id()).or_default().push(loaded),
                    KeyPlace::Remote(_) | KeyPlace::Unreachable if self.role.is_forwarded() => return Ok(Some(Executed::Declined)),
                    KeyPlace::Remote(home) if self.locks_at(home) => by_home.entry(home).or_default().push(loaded),
                    place => unlocked.push((place, loaded)),
                }
            }
            // A script has named another key. Waiting for it could deadlock, or hold the locks for a round trip between regions.
            let holds_locks = !self.keys.guards.is_empty() || !self.home_locks.homes.is_empty();
            if !unlocked.is_empty() {
                if holds_locks {
                    self.release_locks();
                    continue;
                }
                Box::pin(self.load_from_peers(unlocked, false)).await?;
            }
            for (home, keys) in by_home {
                let is_loaded = if home == self.path.local.id() {
                    self.load_local(keys, !holds_locks).await?
                } else {
                    Box::pin(self.load_from_home(home, keys, !holds_locks)).await?
                };
                if !is_loaded {
                    self.release_locks();
                    if holds_locks {
                        continue 'again;
                    }
                    return Ok(Some(Executed::Moved));
                }
            }
            if !self.home_locks.homes.is_empty() && !self.keys.keys.iter().all(|(key, held)| self.keys.router.is_still_at(key, held.place))
            {
                self.release_locks();
                return Ok(Some(Executed::Moved));
            }
            return Ok(None);
        }
    }

    /// A batch that only reads takes no locks in other regions, where they would be held for a long round trip.
    fn locks_at(&self, home: NodeId) -> bool {
        self.path.local.has_cache_rule(Mutation::NoHomeLocks)
            && (self.shape.may_write || self.path.is_in_region(self.keys.router.view, home))
    }

    /// Releases the locks on eventual keys, and unloads those keys. Their entries must match their records.
    pub(super) fn release_locks(&mut self) {
        self.keys.release_local();
        for home in &std::mem::replace(&mut self.home_locks, HomeLocks::new(self.path)).homes {
            self.keys.unload(KeyPlace::Remote(*home));
        }
    }

    /// Loads the keys under the locks that this daemon has granted earlier.
    pub(super) fn adopt(&mut self, mut locked: LockedKeys) -> Result<(), Refusal> {
        self.keys.guards = locked.guards;
        for key in &self.shape.keys {
            let (spec, slot, place) = self.keys.router.locate(key.as_bytes())?;
            if place != KeyPlace::Local || !self.keys.guards.contains_key(&slot) {
                continue;
            }
            let mut loaded = LoadedKey::missing(spec, key.clone());
            self.path.load_local(&mut loaded)?;
            if let Some(pinned) = locked.records.remove(key)
                && loaded.stored != Some(pinned.version)
            {
                // The store merges the result with whatever has arrived since.
                self.path.load_record(&mut loaded, Some(pinned));
            }
            self.keys.insert(place, loaded)?;
        }
        Ok(())
    }

    /// Returns `false` if a lock is held, or a hand-over is in progress.
    async fn load_local(&mut self, keys: Vec<LoadedKey<'a>>, may_wait: bool) -> Result<bool, Refusal> {
        let locks = &self.path.state.locks;
        let slots: BTreeSet<Slot> = keys.iter().map(|loaded| loaded.slot).filter(|slot| !self.keys.guards.contains_key(slot)).collect();
        for slot in slots {
            let guard = if may_wait { Some(locks.lock(slot, self.deadline).await?) } else { locks.try_lock(slot) };
            let Some(guard) = guard else { return Ok(false) };
            self.keys.guards.insert(slot, guard);
        }
        if !self.path.local.home.is_serving() {
            return Ok(false);
        }
        for mut loaded in keys {
            if !self.shape.overwrites {
                loaded.is_only_inspected = self.shape.only_inspects;
                self.path.load_local(&mut loaded)?;
            }
            self.keys.insert(KeyPlace::Local, loaded)?;
        }
        Ok(true)
    }

    /// The same, at another home.
    async fn load_from_home(&mut self, home: NodeId, keys: Vec<LoadedKey<'a>>, may_wait: bool) -> Result<bool, Refusal> {
        let names = keys.iter().map(|loaded| loaded.key.clone()).collect();
        let options = LockOptions { may_wait, wants_records: !self.shape.overwrites, deadline: self.deadline };
        let ns = &self.keys.router.database.namespace;
        let Some(mut records) = self.home_locks.lock(home, ns, names, options).await else { return Ok(false) };
        let mut large = Vec::new();
        for mut loaded in keys {
            if let Some(record) = records.remove(&loaded.key) {
                self.path.load_record(&mut loaded, record);
                self.keys.insert(KeyPlace::Remote(home), loaded)?;
            } else {
                large.push((KeyPlace::Remote(home), loaded));
            }
        }
        self.load_from_peers(large, true).await?;
        Ok(true)
    }

    async fn load_from_peers(&mut self, keys: Vec<(KeyPlace, LoadedKey<'a>)>, is_exact: bool) -> Result<(), Refusal> {
        let Self { path, deadline, ref shape, .. } = *self;
        let router = self.keys.router;
        let strong: Vec<Slot> = keys.iter().filter(|(place, _)| *place == KeyPlace::Strong).map(|(_, loaded)| loaded.slot).collect();
        strong::check_key_count(strong.len() + self.keys.keys.values().filter(|key| key.place == KeyPlace::Strong).count())?;
        if shape.may_write && !shape.overwrites && self.strong_guards.is_empty() {
            for slot in strong.into_iter().collect::<BTreeSet<Slot>>() {
                self.strong_guards.push(path.state.strong_locks.lock(slot, deadline).await?);
            }
        }
        let read = |(place, missing): (KeyPlace, LoadedKey<'a>)| async move {
            if shape.overwrites {
                return Ok((place, missing));
            }
            match router.read_at(path, LoadedKey::missing(missing.spec, missing.key.clone()), place, is_exact, deadline).await {
                // A partitioned region can still delete a key that it knows nothing about.
                Err(_) if shape.needs_no_state && place == KeyPlace::Unreachable => Ok((place, missing)),
                loaded => loaded.map(|loaded| (place, loaded)),
            }
        };
        let reads: Vec<_> = keys.into_iter().map(read).collect();
        let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_LOADS);
        while let Some((place, loaded)) = reads.try_next().await? {
            self.keys.insert(place, loaded)?;
        }
        Ok(())
    }
}
