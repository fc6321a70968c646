//! What a daemon keeps of its own writes to keys with remote replicas, so that it can read them back without a round trip.
//!
//! ```text
//!   write ──> a recent state, served for a round trip ──the nearest replica reports it as stored──> a read copy
//!   increment ──> responds from the counter's recent state, and refreshes that in the background
//! ```
//!
//! A recent state has no ticket, so no heartbeat advances its watermark. That of a plain write is its own version: it replaces all earlier
//! writes. No invalidation may come for it either, because a later write can reach the replica before the subscription does.

use std::sync::Arc;
use std::time::Duration;

use foldhash::SharedSeed;
use foldhash::quality::SeedableRandomState;
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Slot, Version, lock};
use isochrone_replica::internal::replaces_through;
use isochrone_replica::{CopyTicket, KeyHash, Record, Session, copy_age_ms, may_serve};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::CopyMeters;
use super::cache::{CopiedKey, ENTRY_OVERHEAD_BYTES, NewCopy};
use super::serve::{CopiedState, CopyNeeds};
use crate::cluster::view::ClusterView;
use crate::eventual::find::KeyLookup;
use crate::eventual::read::ReadPath;

/// How long increments build on a counter's state.
const COUNTER_RECENT_FOR: Duration = Duration::from_secs(2);
/// How much longer than a read the confirmation of a write may take, because both daemons commit it.
const COMMITS_TIME: Duration = Duration::from_millis(100);
/// How many counters are refreshed at a time. Further increments wait for a replica once their state is too old.
const REFRESHES_MAX: usize = 1024;

struct RecentState {
    ns: Namespace,
    kind: Kind,
    key: Key,
    record: Option<Record>,
    watermark: Hlc,
    served_until: Instant,
}

impl RecentState {
    fn bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.key.as_bytes().len() + self.record.as_ref().map_or(0, Record::bytes)
    }

    fn version(&self) -> Option<Version> {
        self.record.as_ref().map(|record| record.version)
    }
}

/// The recent states. They are kept apart from the copies, whose cache admits only keys that are read often.
pub(super) struct RecentStates {
    states: Cache<KeyHash, Arc<RecentState>, SeedableRandomState>,
    bytes_max: usize,
    refreshes: Arc<Semaphore>,
}

impl RecentStates {
    pub(super) fn new(bytes_max: u64, seed: u64) -> Self {
        let states = Cache::builder()
            .max_capacity(bytes_max)
            .eviction_policy(EvictionPolicy::lru())
            .weigher(|_: &KeyHash, state: &Arc<RecentState>| u32::try_from(state.bytes()).unwrap_or(u32::MAX))
            .build_with_hasher(SeedableRandomState::with_seed(seed, SharedSeed::global_fixed()));
        Self { states, bytes_max: usize::try_from(bytes_max).unwrap_or(usize::MAX), refreshes: Arc::new(Semaphore::new(REFRESHES_MAX)) }
    }

    pub(super) fn insert_counter(&self, name: &CopiedKey<'_>, key: &Key, record: Option<Record>, watermark: Hlc) {
        self.insert(name, key, record, watermark, Instant::now() + COUNTER_RECENT_FOR);
    }

    fn insert(&self, name: &CopiedKey<'_>, key: &Key, record: Option<Record>, watermark: Hlc, served_until: Instant) {
        let state = RecentState { ns: name.ns.clone(), kind: name.kind, key: key.clone(), record, watermark, served_until };
        if state.bytes() <= self.bytes_max / 2 {
            self.states.insert(name.hash(), Arc::new(state));
        } else {
            self.states.invalidate(&name.hash());
        }
    }

    /// Drops a key's own write, unless it has the version `kept`. A counter's state stays, because it is known to be behind.
    pub(super) fn drop_write(&self, key: KeyHash, kept: impl FnOnce(Version) -> bool) {
        if self.states.contains_key(&key)
            && self.states.get(&key).is_some_and(|state| state.kind == Kind::Value && !state.version().is_some_and(kept))
        {
            self.states.invalidate(&key);
        }
    }

    fn get(&self, name: &CopiedKey<'_>) -> Option<Arc<RecentState>> {
        let state = self.states.get(&name.hash())?;
        let is_same_key = state.key.as_bytes() == name.key && state.kind == name.kind && state.ns == *name.ns;
        (is_same_key && Instant::now() < state.served_until).then_some(state)
    }

    pub(super) fn drop_namespace(&self, ns: &Namespace) {
        for (key, _) in self.states.iter().filter(|(_, state)| state.ns == *ns) {
            self.states.invalidate(&*key);
        }
    }
}

impl ReadPath {
    /// Call this before a plain write is committed. The subscription must reach the replica before the write does.
    pub(crate) fn expect_own_write(&self, view: &ClusterView, ns: &Namespace, slot: Slot, key: &Key, record: &Record) {
        if !self.copies.is_on || view.is_full(self.local.id(), ns, slot) {
            return;
        }
        let Some(&nearest) = self.local.mesh.rank(&view.replicas(ns, slot).read).first() else { return };
        self.subscribe_at(nearest, slot);
        self.copies.cache.begin_use();
        let name = CopiedKey { ns, kind: Kind::Value, key: key.as_bytes() };
        let confirmation_due = Instant::now() + self.local.mesh.hedge_after(nearest) + COMMITS_TIME;
        self.copies.recent.insert(&name, key, Some(record.clone()), replaces_through(record), confirmation_due);
    }

    /// This daemon's latest write of a key, until a replica's confirmation has arrived or is overdue.
    pub(crate) fn own_write(&self, name: &CopiedKey<'_>, needs: CopyNeeds<'_>) -> Option<CopiedState> {
        if name.kind != Kind::Value {
            return None;
        }
        let state = self.copies.recent.get(name)?;
        // The commit may be in progress or may have failed, and a later write may have been committed or announced before it.
        let stored = self.store.get(ClusterView::slot(name.ns, name.key), name.ns, name.kind, name.key).ok()??;
        if Some(stored.version) != state.version() || lock(&self.copies.holder).has_heard_of_later(name.hash(), &stored) {
            return None;
        }
        // A delivered write may have been deleted since (E7).
        let served = self.serve_recent(&state, CopyNeeds { has_token: true, ..needs })?;
        CopyMeters::add(&self.copies.meters.hits);
        Some(served)
    }

    fn serve_recent(&self, state: &RecentState, needs: CopyNeeds<'_>) -> Option<CopiedState> {
        let watermark = state.watermark;
        let age_ms = copy_age_ms(watermark, self.local.now());
        let is_shown = watermark >= self.required_watermark(needs.has_token) && needs.session.is_shown_by(watermark, self.local.id());
        (is_shown && may_serve(age_ms, needs.age_ms_max())).then(|| CopiedState { record: state.record.clone(), age_ms, watermark })
    }

    /// Makes a read copy of an own write that `replica` has reported as its state of the key.
    pub(super) fn confirm_own_write(&self, replica: NodeId, hash: KeyHash, version: Version, ticket: CopyTicket) {
        let own_ticket = self.copies.cache.own_ticket(hash);
        let Some(state) = self.copies.recent.states.get(&hash).filter(|state| state.version() == Some(version)) else { return };
        let name = CopiedKey { ns: &state.ns, kind: state.kind, key: state.key.as_bytes() };
        let stored = self.store.get(ClusterView::slot(name.ns, name.key), name.ns, name.kind, name.key);
        if stored.is_ok_and(|stored| stored.is_none_or(|stored| stored.version <= version)) {
            let new_copy = NewCopy {
                name,
                key: &state.key,
                record: state.record.clone(),
                from: replica,
                ticket,
                written_at: None,
                has_local_state: false,
            };
            lock(&self.copies.holder).insert(&self.copies.cache, own_ticket, new_copy, true);
        }
    }

    /// A state of a remote counter that an increment can build on without waiting for a replica.
    pub(crate) fn recent_counter(&self, wanted: &KeyLookup<'_>) -> Option<CopiedState> {
        let name = wanted.name();
        let Some(copied) = self.fresh_copy(&name, wanted.needs()) else {
            return self.serve_recent(&*self.copies.recent.get(&name)?, wanted.needs());
        };
        // The increment will invalidate the copy.
        self.copies.recent.insert_counter(&name, wanted.key, copied.record.clone(), copied.watermark);
        Some(copied)
    }

    /// Fetches a remote counter in the background, once a replica has this daemon's increments so far.
    pub(crate) fn refresh_counter(self: &Arc<Self>, ns: &Namespace, key: &Key) {
        let Ok(permit) = Arc::clone(&self.copies.recent.refreshes).try_acquire_owned() else { return };
        if !self.copies.is_on {
            return;
        }
        let mut session = Session::default();
        session.note(self.local.id(), self.local.stamps.last_write());
        let reads = Arc::clone(self);
        let ns = ns.clone();
        let key = key.clone();
        self.local.spawn(async move {
            let _permit = permit;
            let view = reads.local.view.load_full();
            let Some(spec) = view.namespace(&ns) else { return };
            let slot = ClusterView::slot(&ns, key.as_bytes());
            let deadline = Instant::now() + COUNTER_RECENT_FOR;
            let wanted = KeyLookup {
                spec,
                slot,
                ns: &ns,
                kind: Kind::Counter,
                key: &key,
                session: &session,
                has_token: true,
                refuses_large: false,
                deadline,
            };
            // A failure only makes a later increment wait.
            let _ = reads.fetch(&view, &wanted).await;
        });
    }
}
