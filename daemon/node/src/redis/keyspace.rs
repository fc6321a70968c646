//! The keys of one attempt to run a batch.

use std::collections::BTreeMap;

use bytes::Bytes;
use isochrone_command::{RedisDatabase, Refusal};
use isochrone_config::{Mode, NamespaceSpec, Retention};
use isochrone_ident::{Key, NodeId, Slot};
use isochrone_redis::{Entry, Keyspace, NotLoaded, ScanPage, ValueType};
use isochrone_replica::Record;

use super::listing::{Listing, ListingRequest};
use super::local::LoadedKey;
use super::{RedisPath, spec_of};
use crate::cluster::slot_locks::SlotGuard;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// The most that one batch holds in memory. The keys that it names can be much larger than that on disk.
const LOADED_BYTES_MAX: usize = 1 << 30;

/// Where a key is read and written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyPlace {
    /// In this daemon's store.
    Local,
    /// At this home.
    Remote(NodeId),
    /// No replica is reachable. A read copy may serve reads, and plain writes wait in the operation log.
    Unreachable,
    /// At a quorum.
    Strong,
}

/// Finds the places of a database's keys.
#[derive(Clone, Copy)]
pub(super) struct KeyRouter<'a> {
    pub(super) path: &'a RedisPath,
    pub(super) view: &'a ClusterView,
    pub(super) database: &'a RedisDatabase,
    /// Whether another daemon has chosen this one as the home. Every key that it replicates is then local.
    pub(super) is_chosen: bool,
}

impl<'a> KeyRouter<'a> {
    pub(super) fn locate(&self, key: &[u8]) -> Result<(&'a NamespaceSpec, Slot, KeyPlace), Refusal> {
        let spec = spec_of(self.view, self.database.namespace_of(key))?;
        let slot = ClusterView::slot(&spec.name, key);
        let place = match spec.mode {
            Mode::Strong => KeyPlace::Strong,
            Mode::Eventual if self.is_chosen && self.view.reads_here(spec, slot) => KeyPlace::Local,
            Mode::Eventual => match self.path.home_of(self.view, spec, slot) {
                Some(home) if home == self.path.local.id() => KeyPlace::Local,
                Some(home) => KeyPlace::Remote(home),
                None => KeyPlace::Unreachable,
            },
        };
        Ok((spec, slot, place))
    }

    /// Whether a key that is locked at `place` still has its home there. A returning home does not wait long for batches that queue for
    /// locks at its stand-in, so they check this before they commit (C3).
    pub(super) fn is_still_at(&self, key: &Key, place: KeyPlace) -> bool {
        self.path.local.options.has_planted_bug(Mutation::CommitAtStandIn)
            || self.locate(key.as_bytes()).is_ok_and(|(.., now)| now == place)
    }
}

/// What an attempt lacked.
pub(super) enum Missing {
    Key(Key),
    Listing(ListingRequest),
    /// A forwarded script needs a key for which this daemon was not chosen.
    OtherHome,
    /// The key cannot be read.
    Failed(Refusal),
}

/// A loaded key, with what it was before the batch ran.
pub(super) struct BatchKey<'a> {
    pub(super) place: KeyPlace,
    pub(super) loaded: LoadedKey<'a>,
    /// Its type, whether or not it had expired.
    pub(super) initial_type: Option<ValueType>,
    /// Whether it existed when the batch began.
    pub(super) existed: bool,
    bytes: usize,
}

/// The keys that are loaded, and the locks on the local ones. A local key that a script did not declare is loaded on demand.
pub(super) struct BatchKeys<'a> {
    pub(super) router: KeyRouter<'a>,
    pub(super) keys: BTreeMap<Key, BatchKey<'a>>,
    pub(super) guards: BTreeMap<Slot, SlotGuard>,
    pub(super) listings: BTreeMap<ListingRequest, Listing>,
    pub(super) missing: Option<Missing>,
    pub(super) now_ms: i64,
    /// Whether this daemon stands in for a home in another region. It does not know the homes of undeclared keys there.
    pub(super) is_stand_in: bool,
    loaded_bytes: usize,
}

impl<'a> BatchKeys<'a> {
    pub(super) const fn new(router: KeyRouter<'a>) -> Self {
        Self {
            router,
            keys: BTreeMap::new(),
            guards: BTreeMap::new(),
            listings: BTreeMap::new(),
            missing: None,
            now_ms: 0,
            is_stand_in: false,
            loaded_bytes: 0,
        }
    }

    pub(super) fn insert(&mut self, place: KeyPlace, loaded: LoadedKey<'a>) -> Result<(), Refusal> {
        let bytes = loaded.record.as_ref().map_or(0, Record::bytes);
        self.loaded_bytes += bytes;
        if self.loaded_bytes > LOADED_BYTES_MAX {
            let what = "bytes in its keys".into();
            return Err(Refusal::TransactionTooLarge { what, max: LOADED_BYTES_MAX as u64, setting: "fixed".into() });
        }
        let initial_type = loaded.entry.as_ref().map(|entry| entry.value.value_type());
        let existed = loaded.entry.as_ref().is_some_and(|entry| !entry.has_expired(self.router.path.now_ms()));
        self.keys.insert(loaded.key.clone(), BatchKey { place, loaded, initial_type, existed, bytes });
        Ok(())
    }

    /// Unloads the local keys and releases their locks. Their entries must match their records.
    pub(super) fn release_local(&mut self) {
        self.unload(KeyPlace::Local);
        self.guards.clear();
    }

    pub(super) fn unload(&mut self, place: KeyPlace) {
        for (_, key) in self.keys.extract_if(.., |_, key| key.place == place) {
            self.loaded_bytes -= key.bytes;
            self.router.path.unload(key.loaded);
        }
    }

    fn load_now(&mut self, key: &[u8]) -> Result<(), Missing> {
        let key = Key::from_slice(key).map_err(|error| Missing::Failed(Refusal::Internal { detail: error.to_string().into() }))?;
        let (spec, slot, place) = KeyRouter { is_chosen: false, ..self.router }.locate(key.as_bytes()).map_err(Missing::Failed)?;
        if self.router.is_chosen && place != KeyPlace::Strong && (self.is_stand_in || place != KeyPlace::Local) {
            return Err(Missing::OtherHome);
        } else if place != KeyPlace::Local || !self.router.path.is_serving(self.router.view, spec, slot) {
            return Err(Missing::Key(key));
        }
        if !self.guards.contains_key(&slot) {
            let Some(guard) = self.router.path.state.locks.try_lock(slot) else { return Err(Missing::Key(key)) };
            self.guards.insert(slot, guard);
        }
        let mut loaded = LoadedKey::missing(spec, key);
        self.router.path.load_local(&mut loaded).map_err(Missing::Failed)?;
        self.insert(place, loaded).map_err(Missing::Failed)
    }

    fn listing(&mut self, request: ListingRequest) -> Result<Listing, NotLoaded> {
        self.listings.get(&request).cloned().ok_or_else(|| {
            self.missing = Some(Missing::Listing(request));
            NotLoaded
        })
    }

    /// A page with the changes that the batch has made so far.
    fn page(&mut self, prefix: &[u8], cursor: u64, count: usize, with_types: bool) -> Result<ScanPage, NotLoaded> {
        let mut listing = self.listing(ListingRequest::Page { prefix: Bytes::copy_from_slice(prefix), cursor, count, with_types })?;
        for (key, BatchKey { loaded, .. }) in &self.keys {
            let is_covered = Some(key) > listing.after.as_ref() && listing.through.as_ref().is_none_or(|through| key <= through);
            if is_covered && key.as_bytes().starts_with(prefix) {
                match loaded.entry.as_ref().filter(|entry| !entry.has_expired(self.now_ms)) {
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
        if !self.keys.contains_key(key)
            && let Err(missing) = self.load_now(key)
        {
            self.missing = Some(missing);
        }
        self.keys.get_mut(key).map(|key| &mut key.loaded.entry).ok_or(NotLoaded)
    }

    fn may_have_lost(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some_and(|key| match key.place {
            // Its home decides.
            KeyPlace::Remote(_) => key.loaded.spec.keeping == Retention::Evictable && self.router.path.local.has_cache_rules(),
            _ => key.loaded.may_have_lost(),
        })
    }

    fn scan(&mut self, prefix: &[u8], cursor: u64, count: usize, _: i64) -> Result<ScanPage, NotLoaded> {
        self.page(prefix, cursor, count, true)
    }

    fn scan_names(&mut self, prefix: &[u8], cursor: u64, count: usize, _: i64) -> Result<ScanPage, NotLoaded> {
        self.page(prefix, cursor, count, false)
    }

    fn key_count(&mut self, now_ms: i64) -> Result<u64, NotLoaded> {
        let listed = self.listing(ListingRequest::Count)?.count;
        let exists = |key: &BatchKey<'_>| key.loaded.entry.as_ref().is_some_and(|entry| !entry.has_expired(now_ms));
        Ok(listed.saturating_add_signed(self.keys.values().map(|key| i64::from(exists(key)) - i64::from(key.existed)).sum()))
    }

    /// Selects among the first keys only, because a listing cannot start at a random position.
    fn random_key(&mut self, random: u64, _: i64) -> Result<Option<Bytes>, NotLoaded> {
        const CANDIDATES: usize = 1000;
        let keys = self.page(b"", 0, CANDIDATES, false)?.keys;
        Ok(random.checked_rem(keys.len() as u64).map(|index| keys[index as usize].0.clone()))
    }

    fn subscriber_count(&self, channel: &[u8]) -> usize {
        self.router.path.state.channels.receiver_count(&self.router.database.namespace, channel)
    }
}
