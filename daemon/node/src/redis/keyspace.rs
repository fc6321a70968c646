//! The keys of one attempt to run a batch.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::RandomState;
use isochrone_command::Refusal;
use isochrone_command::internal::{MemoryCharge, UNCHARGED_BYTES};
use isochrone_config::NamespaceSpec;
use isochrone_ident::{Hlc, Key, Kind, Slot};
use isochrone_redis::internal::literal_prefix;
use isochrone_redis::{Effect, Entry, Keyspace, NotLoaded, ScanPage, Value, ValueType};
use isochrone_replica::Record;
use isochrone_replica::internal::{oldest_write, string_of};
use isochrone_store::internal::{CollectionSnapshot, Lookup};
use tokio::time::Instant;

use super::RedisPath;
use super::execution::{Executed, Interruption};
use super::listing::{Listing, ListingOptions, ListingRequest};
use super::local::{KeyAccess, LoadedKey};
use super::records;
use super::router::{KeyPlace, KeyRouter};
use super::views::loaded_bytes;
use crate::cluster::slot_locks::SlotGuard;

/// What a batch needs for a key besides its name and its record.
const KEY_OVERHEAD_BYTES: usize = 256;
/// With a key that is on disk, a batch loads the next ones up to these limits. They grow with what it has read, because it starts again
/// each time.
const READ_AHEAD_KEYS_MIN: usize = 128;
const READ_AHEAD_BYTES_MIN: usize = 1 << 20;

/// What a command lacked.
pub(super) enum Missing {
    Key(Key),
    /// The bytes of a string that is loaded without them.
    Bytes(Key),
    /// A local key whose record is on disk.
    OnDisk(Key),
    Listing(ListingRequest),
    /// Something that cannot be fetched.
    Interrupted(Interruption),
}

impl Missing {
    /// For a caller that fetches nothing.
    pub(super) fn into_interruption(self) -> Interruption {
        match self {
            Self::Key(_) | Self::Bytes(_) => Interruption::Collision,
            Self::OnDisk(key) => Interruption::OnDisk(key),
            Self::Listing(request) => Interruption::Listing(request),
            Self::Interrupted(interruption) => interruption,
        }
    }
}

impl<T: Into<Interruption>> From<T> for Missing {
    fn from(interruption: T) -> Self {
        Self::Interrupted(interruption.into())
    }
}

/// A key of the batch, with what it was before the batch ran.
pub(super) struct BatchKey<'a> {
    pub(super) place: KeyPlace,
    pub(super) loaded: LoadedKey<'a>,
    /// A local key is locked early, and read when a command needs it.
    is_read: bool,
    has_sought_bytes: bool,
    /// Whether a command has needed it. Others are not committed.
    pub(super) is_used: bool,
    /// Its type, whether or not it had expired.
    pub(super) initial_type: Option<ValueType>,
    /// Whether it existed when the batch began.
    pub(super) existed: bool,
    /// Filled for the commit.
    pub(super) effects: Vec<Effect>,
    bytes: usize,
}

/// Local keys to load from the disk.
pub(super) struct DiskReads<'a> {
    spec: &'a NamespaceSpec,
    keys: Vec<(Slot, Key)>,
    access: KeyAccess,
    bytes_max: usize,
}

/// The keys of a batch, and the locks on the local ones. A local key that a script did not declare is loaded on demand.
pub(super) struct BatchKeys<'a> {
    pub(super) router: KeyRouter<'a>,
    pub(super) keys: Vec<BatchKey<'a>>,
    positions: HashMap<Key, usize, RandomState>,
    /// The same for the first keys, in order. Listings add the others.
    ordered: BTreeMap<Key, usize>,
    /// A command uses its key several times, and scripts often go through keys in the order in which they were loaded.
    last_position: usize,
    pub(super) guards: BTreeMap<Slot, SlotGuard>,
    /// The records that another daemon has read under these locks.
    pub(super) pinned: BTreeMap<Key, Lookup>,
    /// The keys that have been loaded from the disk. Their reads may wait, should they have left memory again.
    warm: HashSet<Key, RandomState>,
    /// The stable time before any of the keys was read.
    pub(super) stable: Hlc,
    listings: BTreeMap<ListingRequest, Listing>,
    /// The listing that a suspended script waits for. It is used once.
    script_listing: Option<(ListingRequest, Listing)>,
    has_listed: bool,
    missing: Option<Missing>,
    pub(super) now_ms: i64,
    /// Whether this daemon stands in for a home in another region. It does not know the homes of undeclared keys there.
    pub(super) is_stand_in: bool,
    pub(super) only_inspects: bool,
    pub(super) ignores_strings: bool,
    /// While it is set, no key is added.
    pub(super) is_closed: bool,
    pub(super) memory: MemoryCharge,
    loaded_bytes: usize,
    /// What it may use without a charge. The connection has been charged for the request, and so for what that writes.
    pub(super) free_bytes: usize,
}

impl<'a> BatchKeys<'a> {
    pub(super) fn new(router: KeyRouter<'a>, request_bytes: usize) -> Self {
        Self {
            router,
            keys: Vec::new(),
            positions: HashMap::default(),
            ordered: BTreeMap::new(),
            last_position: 0,
            guards: BTreeMap::new(),
            pinned: BTreeMap::new(),
            warm: HashSet::default(),
            stable: router.path.watermarks.stable(),
            listings: BTreeMap::new(),
            script_listing: None,
            has_listed: false,
            missing: None,
            now_ms: 0,
            is_stand_in: false,
            only_inspects: false,
            ignores_strings: false,
            is_closed: false,
            memory: MemoryCharge::new(&router.path.state.memory),
            loaded_bytes: 0,
            free_bytes: UNCHARGED_BYTES + request_bytes,
        }
    }

    fn position(&self, key: &[u8]) -> Option<usize> {
        let is_at = |position: &usize| self.keys.get(*position).is_some_and(|held| held.loaded.key.as_bytes() == key);
        [self.last_position, self.last_position + 1].into_iter().find(is_at).or_else(|| self.positions.get(key).copied())
    }

    pub(super) fn get(&self, key: &Key) -> Option<&BatchKey<'a>> {
        Some(&self.keys[self.position(key.as_bytes())?])
    }

    pub(super) fn add_effect(&mut self, key: &[u8], effect: Effect) {
        if let Some(position) = self.position(key) {
            self.last_position = position;
            // Only another home repeats the addition. Elsewhere its result is stored.
            if matches!(effect, Effect::ExactOperand(_)) && !matches!(self.keys[position].place, KeyPlace::Remote(_)) {
                return;
            }
            let effects = &mut self.keys[position].effects;
            if effects.is_empty() {
                effects.reserve_exact(1);
            }
            effects.push(effect);
        }
    }

    /// Charges the budget for the keys, or for `other_bytes` if that is more. Replies share their bytes with the keys.
    pub(super) fn charge(&mut self, other_bytes: usize) -> Result<(), Interruption> {
        let bytes = self.loaded_bytes.max(other_bytes).saturating_sub(self.free_bytes);
        if self.memory.try_grow(bytes) { Ok(()) } else { Err(Interruption::Memory(bytes)) }
    }

    /// Adds a local key whose slot is locked, without reading it.
    pub(super) fn insert_unread(&mut self, loaded: LoadedKey<'a>) -> usize {
        let position = *self.positions.entry(loaded.key.clone()).or_insert(self.keys.len());
        let key = BatchKey {
            place: KeyPlace::Local,
            loaded,
            is_read: false,
            has_sought_bytes: false,
            is_used: false,
            initial_type: None,
            existed: false,
            effects: Vec::new(),
            bytes: 0,
        };
        match self.keys.get_mut(position) {
            Some(held) => self.loaded_bytes -= std::mem::replace(held, key).bytes,
            None => self.keys.push(key),
        }
        position
    }

    pub(super) fn insert(&mut self, place: KeyPlace, loaded: LoadedKey<'a>) -> Result<(), Interruption> {
        let position = self.insert_unread(loaded);
        self.keys[position].place = place;
        self.mark_read(position)
    }

    fn mark_read(&mut self, position: usize) -> Result<(), Interruption> {
        let key = &mut self.keys[position];
        let LoadedKey { record, entry, .. } = &key.loaded;
        self.loaded_bytes -= key.bytes;
        key.bytes = KEY_OVERHEAD_BYTES + key.loaded.key.as_bytes().len() + record.as_ref().map_or(0, loaded_bytes);
        self.loaded_bytes += key.bytes;
        key.is_read = true;
        key.initial_type = entry.as_ref().map(|entry| entry.value.value_type());
        key.existed = entry.as_ref().is_some_and(|entry| entry.expires_at_ms.is_none() || !entry.has_expired(self.router.path.now_ms()));
        self.charge(0)
    }

    /// Unloads the local keys and releases their locks. Their entries must match their records.
    pub(super) fn release_local(&mut self) {
        self.unload(|key| key.place == KeyPlace::Local);
        self.guards.clear();
        self.pinned.clear();
    }

    pub(super) fn unload(&mut self, is_selected: impl Fn(&BatchKey<'a>) -> bool) {
        for key in self.keys.extract_if(.., |key| is_selected(key)) {
            self.loaded_bytes -= key.bytes;
            self.router.path.unload(key.loaded);
        }
        self.ordered.clear();
        self.positions = self.keys.iter().enumerate().map(|(position, key)| (key.loaded.key.clone(), position)).collect();
    }

    /// Drops all keys, whose entries need not match their records.
    pub(super) fn clear(&mut self) {
        self.keys.clear();
        self.positions.clear();
        self.ordered.clear();
        self.listings.clear();
        self.loaded_bytes = 0;
    }

    /// Plans to load a key that is on disk, and others that are still unread. A pipeline or a command will probably need them next.
    pub(super) fn disk_reads(&self, key: &Key) -> Option<DiskReads<'a>> {
        let first = self.get(key)?;
        let is_wanted = |other: &&BatchKey<'a>| !other.is_read && other.loaded.key != *key && !self.warm.contains(&other.loaded.key);
        let others = self.keys.iter().filter(is_wanted).take(READ_AHEAD_KEYS_MIN.max(self.warm.len()));
        let keys = std::iter::once(first).chain(others).map(|held| (held.loaded.slot, held.loaded.key.clone())).collect();
        Some(DiskReads {
            spec: first.loaded.spec,
            keys,
            access: first.loaded.access,
            bytes_max: READ_AHEAD_BYTES_MIN.max(self.loaded_bytes),
        })
    }

    pub(super) async fn load_from_disk(&mut self, reads: Option<DiskReads<'a>>) {
        let Some(DiskReads { spec, keys, access, bytes_max }) = reads else { return };
        let names = Vec::from_iter(keys.iter().map(|(slot, key)| (*slot, key)));
        let count = self.router.path.store.load(&spec.name, Kind::Value, &names, access.of_store(spec), bytes_max).await;
        self.warm.extend(keys.into_iter().take(count).map(|(_, key)| key));
    }

    /// Gives a string the bytes in another replica's record, if they are from the same write.
    pub(super) fn set_bytes(&mut self, key: &Key, found: Option<&Record>) {
        let Some(position) = self.position(key.as_bytes()) else { return };
        let BatchKey { loaded, has_sought_bytes, .. } = &mut self.keys[position];
        *has_sought_bytes = true;
        if let (Some(entry), Some((written, bytes))) = (&mut loaded.entry, found.and_then(string_of))
            && loaded.record.as_ref().and_then(oldest_write) == Some(written.hlc)
        {
            entry.value = Value::String(bytes.clone());
        }
    }

    pub(super) fn take_missing(&mut self) -> Missing {
        self.missing.take().unwrap_or_else(|| Refusal::Internal { detail: "a command did not say what it lacks".into() }.into())
    }

    /// Adds a key that a script has found, if it is local and its slot is free.
    fn lock_now(&mut self, key: &[u8]) -> Result<usize, Missing> {
        let key = Key::long(key).map_err(|error| Refusal::Internal { detail: error.to_string().into() })?;
        let (spec, slot, place) = KeyRouter { is_chosen: false, ..self.router }.locate(key.as_bytes())?;
        if self.router.is_chosen && place != KeyPlace::Strong && (self.is_stand_in || place != KeyPlace::Local) {
            return Err(Interruption::Ended(Executed::Declined).into());
        } else if self.is_closed || place != KeyPlace::Local || !self.router.path.is_serving(self.router.view, spec, slot) {
            return Err(Missing::Key(key));
        }
        if !self.router.path.reads.states.is_complete(spec, None) {
            return Err(Missing::Key(key));
        }
        if !self.guards.contains_key(&slot) {
            let Some(guard) = self.router.path.state.locks.try_lock(slot) else { return Err(Missing::Key(key)) };
            self.guards.insert(slot, guard);
        }
        Ok(self.insert_unread(LoadedKey::in_slot(spec, slot, key)))
    }

    fn read_now(&mut self, position: usize, is_for_delete: bool) -> Result<(), Missing> {
        let path = self.router.path;
        let BatchKey { loaded, place, .. } = &mut self.keys[position];
        if *place != KeyPlace::Local {
            return Err(Missing::Key(loaded.key.clone()));
        }
        loaded.access = match (is_for_delete, self.only_inspects) {
            (true, _) => KeyAccess::Delete,
            (false, true) => KeyAccess::Inspect,
            (false, false) => KeyAccess::Use,
        };
        let found = match self.pinned.get(&loaded.key) {
            // The store merges the result with whatever has arrived since.
            Some(pinned) => pinned.clone(),
            None => path.read_local(loaded, self.warm.contains(&loaded.key))?,
        };
        let mut record = match found {
            Lookup::Hit(record) => Some(record),
            Lookup::Miss => None,
            Lookup::OnDisk => return Err(Missing::OnDisk(loaded.key.clone())),
            Lookup::Indexed(_) => {
                path.load_found(loaded, found, self.stable)?;
                return Ok(self.mark_read(position)?);
            }
        };
        if is_for_delete || (self.ignores_strings && record.as_ref().is_some_and(|record| record.as_object().is_none())) {
            record = record.map(|record| path.without_value(loaded, record));
        }
        let has_omitted_members = is_for_delete && records::omit_members(&mut record);
        path.load_found(loaded, record.into(), self.stable)?;
        if has_omitted_members && let Some(entry) = &mut loaded.entry {
            entry.value = Value::String(Bytes::new());
        }
        if is_for_delete {
            records::mark_omitted_value(&mut loaded.entry);
        }
        Ok(self.mark_read(position)?)
    }

    fn load_now(&mut self, key: &[u8], is_for_delete: bool) -> Result<usize, Missing> {
        let position = match self.position(key) {
            Some(position) => position,
            None => self.lock_now(key)?,
        };
        let held = &self.keys[position];
        if !held.is_read || (!is_for_delete && records::lacks_value(held.loaded.entry.as_ref())) {
            self.read_now(position, is_for_delete)?;
        }
        Ok(position)
    }

    fn use_entry(&mut self, key: &[u8], is_for_delete: bool) -> Result<&mut Option<Entry>, NotLoaded> {
        match self.load_now(key, is_for_delete) {
            Ok(position) => {
                self.last_position = position;
                let key = &mut self.keys[position];
                key.is_used = true;
                Ok(&mut key.loaded.entry)
            }
            Err(missing) => {
                self.missing = Some(missing);
                Err(NotLoaded)
            }
        }
    }

    /// Fetches a listing that lasts for the attempt.
    pub(super) async fn list(&mut self, path: &Arc<RedisPath>, request: ListingRequest, deadline: Instant) -> Result<(), Interruption> {
        let router = self.router;
        let options = ListingOptions { catch_up_until: Some(deadline), deadline };
        let listing = path.list(router, &request, options, |bytes| self.charge(self.loaded_bytes + bytes)).await?;
        self.loaded_bytes += listing.bytes;
        self.listings.insert(request, listing);
        Ok(())
    }

    /// Fetches a listing while the script keeps its locks. Only the first waits for earlier writes, and briefly, because those locks can
    /// hold up their replication.
    pub(super) async fn list_for_script(
        &mut self,
        path: &Arc<RedisPath>,
        request: ListingRequest,
        deadline: Instant,
    ) -> Result<(), Interruption> {
        let router = self.router;
        let is_first = !std::mem::replace(&mut self.has_listed, true);
        let options = ListingOptions { catch_up_until: is_first.then(|| Instant::now() + path.local.options.read_deadline), deadline };
        let listing = path.list(router, &request, options, |bytes| self.charge(self.loaded_bytes + bytes)).await?;
        self.script_listing = Some((request, listing));
        Ok(())
    }

    fn listing(&mut self, request: ListingRequest) -> Result<Listing, NotLoaded> {
        let once = self.script_listing.take_if(|(wanted, _)| *wanted == request).map(|(_, listing)| listing);
        once.or_else(|| self.listings.get(&request).cloned()).ok_or_else(|| {
            self.missing = Some(Missing::Listing(request));
            NotLoaded
        })
    }

    /// A page with the changes that the batch has made so far.
    fn page(&mut self, prefix: &[u8], pattern: Option<&[u8]>, cursor: u64, count: usize, with_types: bool) -> Result<ScanPage, NotLoaded> {
        let pattern = pattern.map(Bytes::copy_from_slice);
        let mut listing =
            self.listing(ListingRequest::Page { prefix: Bytes::copy_from_slice(prefix), pattern, cursor, count, with_types })?;
        for (position, held) in self.keys.iter().enumerate().skip(self.ordered.len()) {
            self.ordered.insert(held.loaded.key.clone(), position);
        }
        let start = listing.after.as_ref().map_or(Bound::Included(prefix), |after| Bound::Excluded(after.as_bytes()));
        for (key, position) in self.ordered.range::<[u8], _>((start, Bound::Unbounded)) {
            let held = &self.keys[*position];
            if listing.through.as_ref().is_some_and(|through| key > through) {
                break;
            } else if held.is_used && key.as_bytes().starts_with(prefix) {
                match held.loaded.entry.as_ref().filter(|entry| !entry.has_expired(self.now_ms)) {
                    Some(entry) => listing.keys.insert(key.clone(), entry.value.value_type()),
                    None => listing.keys.remove(key),
                };
            }
        }
        Ok(ScanPage { keys: listing.keys.into_iter().map(|(key, value_type)| (key.into(), value_type)).collect(), cursor: listing.cursor })
    }
}

impl Keyspace for BatchKeys<'_> {
    fn entry(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded> {
        self.use_entry(key, false)
    }

    fn entry_to_delete(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded> {
        self.use_entry(key, true)
    }

    fn is_strong(&self, key: &[u8]) -> bool {
        self.router.view.is_strong(self.router.database.namespace_of(key))
    }

    fn list_refusal(&self, key: &[u8]) -> Option<&'static str> {
        if self.is_strong(key) {
            return None;
        }
        Some(
            "lists and blocking pops need a strong key. Select a strong database, or add a pattern for the key to `strong_keys` of its \
             [[redis_database]] in the cluster file",
        )
    }

    fn stored_bytes(&self, key: &[u8]) -> usize {
        let Some(LoadedKey { record, collection, .. }) = self.position(key).map(|position| &self.keys[position].loaded) else { return 0 };
        record.as_ref().map(Record::bytes).or(collection.as_ref().map(CollectionSnapshot::bytes)).unwrap_or(0)
    }

    fn report_unsupported(&self, command: &'static str, error: &str) {
        self.router.path.state.refused.unsupported(command, error);
    }

    fn report_refusal(&self, command: &'static str, error: &str) {
        self.router.path.state.refused.refuse(command, error);
    }

    fn report_change(&mut self, key: &[u8]) {
        if let Some(position) = self.position(key) {
            self.keys[position].loaded.has_changed = true;
        }
    }

    fn report_claim(&self, key: &[u8]) {
        self.router.path.record_claim(self.router.database.namespace_of(key), key, self.now_ms);
    }

    fn report_removal(&self, key: &[u8]) {
        self.router.path.state.lock_keys.record_removal(&self.router.database.namespace, key, self.now_ms);
    }

    fn report_unknown(&self, name: &[u8]) {
        self.router.path.state.refused.unknown(name);
    }

    fn load_bytes(&mut self, key: &[u8]) -> Result<(), NotLoaded> {
        let Some(held) = self.position(key).map(|position| &self.keys[position]).filter(|held| !held.has_sought_bytes) else {
            return Ok(());
        };
        self.missing = Some(Missing::Bytes(held.loaded.key.clone()));
        Err(NotLoaded)
    }

    fn scan(&mut self, prefix: &[u8], cursor: u64, count: usize, _: i64) -> Result<ScanPage, NotLoaded> {
        self.page(prefix, None, cursor, count, true)
    }

    fn scan_matching(&mut self, pattern: &[u8], cursor: u64, count: usize, _: i64) -> Result<ScanPage, NotLoaded> {
        self.page(literal_prefix(pattern), Some(pattern), cursor, count, false)
    }

    fn key_count(&mut self, now_ms: i64) -> Result<u64, NotLoaded> {
        let listed = self.listing(ListingRequest::Count)?.count;
        let change = |key: &BatchKey<'_>| i64::from(key.loaded.exists(now_ms)) - i64::from(key.existed);
        Ok(listed.saturating_add_signed(self.keys.iter().filter(|key| key.is_used).map(change).sum()))
    }

    /// Selects among the first keys only, because a listing cannot start at a random position.
    fn random_key(&mut self, random: u64, _: i64) -> Result<Option<Bytes>, NotLoaded> {
        const CANDIDATES: usize = 1000;
        let keys = self.page(b"", None, 0, CANDIDATES, false)?.keys;
        Ok(random.checked_rem(keys.len() as u64).map(|index| keys[index as usize].0.clone()))
    }

    fn subscriber_count(&self, channel: &[u8]) -> usize {
        self.router.path.receiver_count(self.router.database.channel_namespace(), channel)
    }
}
