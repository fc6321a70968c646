//! Locks and reads the keys of a batch, wherever they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_command::Refusal;
use isochrone_ident::{Key, Kind, NodeId, SLOTS, Slot};
use isochrone_redis::internal::BatchProgress;
use isochrone_replica::Session;
use tokio::time::{Instant, sleep};

use super::execution::{Executed, Execution, Interruption, Role, StrongRead};
use super::home_locks::{HomeLocks, LockOptions, LockedKeys, OUT_OF_ORDER_WAIT, WantedRecords};
use super::local::LoadedKey;
use super::router::{KeyPlace, KeyRouter};
use super::{RedisPath, records, strong};
use crate::cluster::format::INDEXED_COLLECTIONS;
use crate::cluster::view::ClusterView;
use crate::eventual::find::KeyLookup;
use crate::options::Mutation;

/// How many keys are fetched from other daemons at a time.
const CONCURRENT_LOADS: usize = 64;
/// The pause before a read is retried, while only a stalled home has this daemon's last write (R3).
const SESSION_RETRY: Duration = Duration::from_millis(100);

/// How a key is read without a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    Plain,
    /// A read copy does not replace a home in another region, and a missing strong key has a version.
    Exact,
    /// A large collection in another region is not fetched. The read fails, and the batch is then routed to its home (R16).
    UnlessLarge,
}

impl<'a> KeyRouter<'a> {
    /// Reads a key without locking it.
    pub(super) async fn read(&self, path: &Arc<RedisPath>, key: &Key, deadline: Instant) -> Result<LoadedKey<'a>, Refusal> {
        let (spec, _, place) = self.locate(key.as_bytes())?;
        self.read_at(path, LoadedKey::missing(spec, key.clone()), place, ReadMode::Plain, deadline).await
    }

    pub(super) async fn read_at(
        &self,
        path: &Arc<RedisPath>,
        mut loaded: LoadedKey<'a>,
        place: KeyPlace,
        mode: ReadMode,
        deadline: Instant,
    ) -> Result<LoadedKey<'a>, Refusal> {
        let is_exact = mode == ReadMode::Exact;
        let LoadedKey { spec, slot, .. } = loaded;
        let key = loaded.key.clone();
        let session = Session::default();
        let wanted = KeyLookup {
            spec,
            slot,
            ns: &spec.name,
            kind: Kind::Value,
            key: &key,
            session: &session,
            has_token: false,
            refuses_large: false,
            deadline,
        };
        match place {
            KeyPlace::Local => {
                path.reads.complete(spec, Kind::Value, &key, false).await;
                return path.load_local(&mut loaded).map(|()| loaded);
            }
            KeyPlace::Strong => return path.load_strong(&mut loaded, is_exact, deadline).await.map(|()| loaded),
            // Only the home is certain to have what the region's other daemons have written.
            KeyPlace::Remote(home) if is_exact || path.reads_at_home(self.view, spec, slot, home) => {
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
            match path.reads.find(self.view, &KeyLookup { session: &session, refuses_large: mode == ReadMode::UnlessLarge, ..wanted }).await
            {
                Err(Refusal::SessionNotCaughtUp { .. }) if Instant::now() + SESSION_RETRY < deadline => sleep(SESSION_RETRY).await,
                found => break found?,
            }
        };
        path.load_record(&mut loaded, found.record);
        Ok(loaded)
    }
}

/// Keys to load, by the way to load them.
#[derive(Default)]
struct LoadPlan<'a> {
    by_home: BTreeMap<NodeId, Vec<LoadedKey<'a>>>,
    unlocked: Vec<(KeyPlace, LoadedKey<'a>)>,
    /// Keys that only stand for the lock of their slot.
    placeholders: BTreeSet<Key>,
    wanted: WantedRecords,
}

impl<'a> Execution<'a> {
    /// Loads the keys that are known before the commands run. Locks are taken in order, so it can wait for them.
    pub(super) async fn load_named_keys(&mut self) -> Result<(), Interruption> {
        let mut plan = LoadPlan::default();
        if self.shape.overwrites {
            plan.wanted = WantedRecords::None;
        } else if self.shape.needs_no_state {
            plan.wanted = WantedRecords::ForDelete;
        }
        for key in self.shape.keys.iter().filter(|key| self.keys.get(key).is_none()) {
            self.add_to_plan(&mut plan, key.clone())?;
        }
        if self.locks_all_slots {
            self.add_all_slots(&mut plan)?;
        }
        self.load(plan).await?;
        self.check_homes()
    }

    /// Loads a key that a script has found, and those at other homes that it will probably use next.
    pub(super) async fn load_found_keys(&mut self, key: Key, progress: &mut BatchProgress) -> Result<(), Interruption> {
        let (likely, deletes) = progress.wanted_keys(key.as_bytes());
        let mut plan = LoadPlan { wanted: if deletes { WantedRecords::ForDelete } else { WantedRecords::Whole }, ..LoadPlan::default() };
        self.add_to_plan(&mut plan, key.clone())?;
        let mut planned = BTreeSet::from([key.clone()]);
        if plan.unlocked.is_empty() && !self.role.is_forwarded() {
            for key in likely.iter().filter_map(|key| Key::long(key).ok()) {
                let place = self.keys.router.locate(key.as_bytes())?.2;
                let is_lockable = matches!(place, KeyPlace::Remote(home) if self.locks_at(home));
                let must_fetch = place == KeyPlace::Local && self.path.operations.recovery.is_fetching();
                if (is_lockable || must_fetch) && self.keys.get(&key).is_none() && planned.insert(key.clone()) {
                    self.add_to_plan(&mut plan, key)?;
                }
            }
        }
        let loaded = self.load(plan).await;
        if loaded.is_err() {
            // The next attempt locks them in order.
            self.shape.keys.extend(self.keys.keys.iter().filter(|held| held.is_used).map(|held| held.loaded.key.clone()).chain([key]));
        }
        loaded
    }

    /// Fetches the bytes of a loaded string from another replica (C8).
    pub(super) async fn load_bytes(&mut self, key: Key) {
        let ns = self.keys.router.database.namespace_of(key.as_bytes());
        let found = self.path.reads.states.find_bytes((ns.clone(), Kind::Value, key.clone())).await;
        self.keys.set_bytes(&key, found.as_ref().map(|entry| &entry.record));
    }

    fn add_to_plan(&self, plan: &mut LoadPlan<'a>, key: Key) -> Result<(), Interruption> {
        let (spec, slot, place) = self.keys.router.locate(key.as_bytes())?;
        if place != KeyPlace::Strong && self.path.is_home_moving(self.keys.router.view, spec, slot) {
            return Err(Interruption::Ended(Executed::Moved));
        }
        let loaded = LoadedKey::in_slot(spec, slot, key);
        match place {
            KeyPlace::Local => plan.by_home.entry(self.path.local.id()).or_default().push(loaded),
            KeyPlace::Remote(_) | KeyPlace::Unreachable if self.role.is_forwarded() => return Err(Interruption::Ended(Executed::Declined)),
            KeyPlace::Remote(home) if self.locks_at(home) => plan.by_home.entry(home).or_default().push(loaded),
            place => plan.unlocked.push((place, loaded)),
        }
        Ok(())
    }

    /// Homes lock slots by the names of keys, so it makes up a name for each.
    fn add_all_slots(&self, plan: &mut LoadPlan<'a>) -> Result<(), Interruption> {
        let database = self.keys.router.database;
        let mut names = vec![None; SLOTS.into()];
        let mut unnamed = names.len();
        for name in (0..32 * u32::from(SLOTS)).map(u32::to_be_bytes) {
            let of_slot = &mut names[ClusterView::slot(&database.namespace, &name).index()];
            if of_slot.is_none() && *database.namespace_of(&name) == database.namespace {
                *of_slot = Key::from_slice(&name).ok();
                unnamed -= 1;
            }
            if unnamed == 0 {
                break;
            }
        }
        for key in names.into_iter().flatten().filter(|key| !self.shape.keys.contains(key)) {
            let place = self.keys.router.locate(key.as_bytes())?.2;
            if place == KeyPlace::Local || matches!(place, KeyPlace::Remote(home) if self.locks_at(home)) {
                self.add_to_plan(plan, key.clone())?;
                plan.placeholders.insert(key);
            }
        }
        Ok(())
    }

    async fn load(&mut self, mut plan: LoadPlan<'a>) -> Result<(), Interruption> {
        let may_wait = self.keys.guards.is_empty() && self.home_locks.homes.is_empty();
        if !plan.unlocked.is_empty() {
            Box::pin(self.lock_strong_keys(&plan.unlocked, may_wait)).await?;
            if self.strong_read == StrongRead::MayGuess
                && self.keys.keys.is_empty()
                && let Some((place, loaded)) =
                    plan.unlocked.pop_if(|(place, loaded)| *place == KeyPlace::Strong && self.path.guess_strong(loaded))
            {
                self.strong_read = StrongRead::Guessed;
                self.keys.insert(place, loaded)?;
            }
            Box::pin(self.load_from_peers(plan.unlocked, false)).await?;
        }
        for (home, keys) in plan.by_home {
            let is_loaded = if home == self.path.local.id() {
                self.lock_local(keys, &plan.placeholders, may_wait).await?
            } else {
                let options = LockOptions { may_wait, wanted: plan.wanted, deadline: self.deadline };
                Box::pin(self.load_from_home(home, keys, &plan.placeholders, options)).await?
            };
            if !is_loaded {
                return Err(if may_wait { Interruption::Ended(Executed::Moved) } else { Interruption::Collision });
            }
        }
        Ok(())
    }

    /// A returning home does not wait long for batches that queue for locks at its stand-in (C3).
    pub(super) fn check_homes(&self) -> Result<(), Interruption> {
        let has_moved = || !self.keys.keys.iter().all(|held| self.keys.router.is_still_at(&held.loaded.key, held.place));
        if !self.home_locks.homes.is_empty() && has_moved() {
            return Err(Interruption::Ended(Executed::Moved));
        }
        Ok(())
    }

    /// A batch that only reads takes no locks in other regions, where they would be held for a long round trip.
    fn locks_at(&self, home: NodeId) -> bool {
        !self.path.local.options.has_planted_bug(Mutation::NoHomeLocks)
            && (self.shape.may_write || self.path.is_in_region(self.keys.router.view, home))
    }

    /// Releases the locks on eventual keys, and unloads those keys. Their entries must match their records.
    pub(super) fn release_locks(&mut self) {
        self.keys.release_local();
        let locks = std::mem::replace(&mut self.home_locks, HomeLocks::new(self.path));
        self.keys.unload(|key| matches!(key.place, KeyPlace::Remote(home) if locks.homes.contains(&home)));
    }

    /// Takes over the locks that this daemon has granted earlier.
    pub(super) fn adopt(&mut self, locked: LockedKeys) -> Result<(), Refusal> {
        self.keys.guards = locked.guards;
        self.keys.pinned = locked.records;
        self.keys.stable = locked.stable;
        // Waiting for memory would release the locks, and other homes may have committed already.
        self.keys.free_bytes += self.path.state.memory.bytes_max();
        for key in self.shape.keys.iter() {
            let (spec, slot, place) = self.keys.router.locate(key.as_bytes())?;
            if place == KeyPlace::Local && self.keys.guards.contains_key(&slot) {
                self.keys.insert_unread(LoadedKey::in_slot(spec, slot, key.clone()));
            }
        }
        Ok(())
    }

    /// Returns `false` if a lock is held, or a hand-over is in progress.
    async fn lock_local(&mut self, keys: Vec<LoadedKey<'a>>, placeholders: &BTreeSet<Key>, may_wait: bool) -> Result<bool, Interruption> {
        let states = &self.path.reads.states;
        if let Some(LoadedKey { spec, .. }) = keys.first()
            && !self.shape.overwrites
            && states.may_be_incomplete(spec)
        {
            let with_bytes =
                !self.shape.needs_no_state && !self.shape.only_inspects && states.fetches_bytes(&spec.name, self.keys.is_stand_in);
            let names = keys.iter().map(|loaded| &loaded.key).filter(|key| !placeholders.contains(*key)).cloned().collect();
            Box::pin(states.complete(&spec.name, Kind::Value, names, with_bytes)).await;
        }
        let slots: BTreeSet<Slot> = keys.iter().map(|loaded| loaded.slot).filter(|slot| !self.keys.guards.contains_key(slot)).collect();
        let wait_until = if may_wait { self.deadline } else { Instant::now() + OUT_OF_ORDER_WAIT };
        for slot in slots {
            match self.path.state.locks.lock(slot, wait_until).await {
                Ok(guard) => self.keys.guards.insert(slot, guard),
                Err(refusal) if may_wait => return Err(refusal.into()),
                Err(_) => return Ok(false),
            };
        }
        if !self.path.local.home.is_serving() {
            return Ok(false);
        }
        for loaded in keys.into_iter().filter(|loaded| !placeholders.contains(&loaded.key)) {
            if self.shape.overwrites {
                self.keys.insert(KeyPlace::Local, loaded)?;
            } else {
                self.keys.insert_unread(loaded);
            }
        }
        Ok(true)
    }

    /// The same at another home, which also sends the records.
    async fn load_from_home(
        &mut self,
        home: NodeId,
        keys: Vec<LoadedKey<'a>>,
        placeholders: &BTreeSet<Key>,
        options: LockOptions,
    ) -> Result<bool, Interruption> {
        let ns = &self.keys.router.database.namespace;
        let mut keys = keys;
        keys.sort_by_key(|loaded| loaded.slot);
        let mut large = Vec::new();
        while !keys.is_empty() {
            let names: Vec<Key> = HomeLocks::next_request(keys.iter().map(|loaded| &loaded.key));
            let requested: Vec<_> = keys.drain(..names.len()).collect();
            let Some(records) = self.home_locks.lock_some(home, ns, names, options).await else { return Ok(false) };
            let mut records = records.into_iter();
            for mut loaded in requested {
                match records.next() {
                    _ if placeholders.contains(&loaded.key) => {}
                    Some(record) => {
                        self.path.load_record(&mut loaded, record);
                        if options.wanted == WantedRecords::ForDelete {
                            records::mark_omitted_value(&mut loaded.entry);
                        }
                        self.keys.insert(KeyPlace::Remote(home), loaded)?;
                    }
                    None => large.push((KeyPlace::Remote(home), loaded)),
                }
            }
        }
        self.load_from_peers(large, true).await?;
        Ok(true)
    }

    /// These locks only save conflicts. So a batch that already holds a lock does without them, where waiting could deadlock.
    async fn lock_strong_keys(&mut self, keys: &[(KeyPlace, LoadedKey<'a>)], may_wait: bool) -> Result<(), Refusal> {
        let slots: Vec<Slot> = keys.iter().filter(|(place, _)| *place == KeyPlace::Strong).map(|(_, loaded)| loaded.slot).collect();
        if slots.is_empty() {
            return Ok(());
        }
        let mut names: Vec<&Key> = keys.iter().filter(|(place, _)| *place == KeyPlace::Strong).map(|(_, loaded)| &loaded.key).collect();
        names.extend(self.keys.keys.iter().filter(|held| held.place == KeyPlace::Strong).map(|held| &held.loaded.key));
        strong::check_key_limits(&names)?;
        if may_wait && self.shape.may_write && !self.shape.overwrites && self.strong_guards.is_empty() {
            for slot in BTreeSet::from_iter(slots) {
                self.strong_guards.push(self.path.state.strong_locks.lock(slot, self.deadline).await?);
            }
        }
        if may_wait
            && self.shape.may_write
            && let [(_, loaded)] = keys
        {
            self.path.pace_writes(loaded, self.deadline).await;
        }
        Ok(())
    }

    async fn load_from_peers(&mut self, keys: Vec<(KeyPlace, LoadedKey<'a>)>, is_exact: bool) -> Result<(), Interruption> {
        let Self { path, deadline, ref shape, .. } = *self;
        let router = self.keys.router;
        let has_watches = !self.batch.watched.is_empty();
        let may_reroute = self.role == Role::Coordinator && !shape.may_write && path.local.has_format(INDEXED_COLLECTIONS);
        let read = |(place, mut missing): (KeyPlace, LoadedKey<'a>)| async move {
            if shape.overwrites {
                return Ok::<_, Interruption>((place, missing));
            }
            let is_exact = is_exact || (has_watches && place == KeyPlace::Strong);
            // A batch that comes back here, for example because its keys have several homes, needs the whole collection.
            let mode = match place {
                _ if is_exact => ReadMode::Exact,
                KeyPlace::Remote(_) if may_reroute && !path.is_known_as_large(missing.spec, &missing.key) => ReadMode::UnlessLarge,
                _ => ReadMode::Plain,
            };
            let read = router.read_at(path, LoadedKey::missing(missing.spec, missing.key.clone()), place, mode, deadline).await;
            let mut loaded = match read {
                Err(Refusal::ValueTooLarge { .. }) if mode == ReadMode::UnlessLarge => return Err(Interruption::Ended(Executed::Moved)),
                // A partitioned region can still delete a key that it knows nothing about.
                Err(_) if shape.needs_no_state && place == KeyPlace::Unreachable => {
                    path.load_unread(router.view, &mut missing);
                    missing
                }
                Err(refusal)
                    if !shape.may_write && !is_exact && path.reads.counts_as_miss(router.view, missing.spec, missing.slot, &refusal) =>
                {
                    missing
                }
                read => read?,
            };
            loaded.lacks_replica = place == KeyPlace::Unreachable;
            Ok((place, loaded))
        };
        let reads: Vec<_> = keys.into_iter().map(read).collect();
        let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_LOADS);
        while let Some((place, loaded)) = reads.try_next().await? {
            self.keys.insert(place, loaded)?;
        }
        Ok(())
    }
}
