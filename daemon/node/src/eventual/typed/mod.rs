//! Client writes to counters, sets, maps and multi-value registers (E1, E3, E5, E12).
//!
//! The store's committer applies each change to the stored state, so dots are issued in order and are on disk before they are used.
//!
//! A change that only adds needs no other node. A change that removes, or that replaces what a client has read, acts on the state that it
//! *observes* (E5). That state is first fetched like a read in the same session, and is merged into the store in the same commit. If it
//! cannot be fetched, the change is rejected.
//!
//! In a cache, a daemon that is no replica observes before every change. Otherwise it would begin a second state beside the replicas' one,
//! which an eviction of theirs would leave as a part of the key (C2).

mod convert;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use isochrone_command::{Datum, Level, Receipt, Refusal, SessionToken, Source, TypedWrite, TypedWritten};
use isochrone_ident::{Key, Kind, Namespace, Slot, Version};
use isochrone_replica::{Causes, Change, ChangeRefused, Entry, Record, Session, Stamp, TypedLimits};
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{Committed, Durability, KeptAnswer, Placed, RequestKey, Write, WriteError, WriteSet};
use tokio::time::Instant;

use super::copies::CopiedState;
use super::find::{KeyLookup, join};
use super::write::IdempotencyRecord;
use super::write::refusal_of;
use super::write::request_key;
use crate::cluster::clock::millis;
use crate::cluster::identity::HLC_HIGH;
use crate::cluster::view::ClusterView;
use crate::eventual::write::WritePath;
use crate::options::Mutation;
use crate::wire;

pub(crate) use convert::{etag_of, refusal_of_change, to_datum};

/// How long a change that needs no state waits for its session's writes, so that its response includes them. This is longer than a round
/// trip between any two regions, but short enough for a client to tolerate during a partition.
const SESSION_WAIT_MAX: Duration = Duration::from_millis(500);

/// A change to apply. It may take two attempts, if state has to be fetched first.
struct PendingChange {
    ns: Namespace,
    kind: Kind,
    key: Key,
    slot: Slot,
    change: Change,
    ttl: Option<Duration>,
    evictable: bool,
    limits: TypedLimits,
    request: Option<RequestKey>,
    fingerprint: u128,
    causes: Option<Arc<Causes>>,
}

/// The outcome of a change that was not rejected.
enum ChangeOutcome {
    /// It was applied.
    Made(Committed),
    /// Its request was already counted, here or in another region.
    Counted,
}

/// What is known of the replicas' state of a key that was changed.
enum ReplicaState {
    /// It was merged before the change, so the resulting state is complete.
    Merged,
    Recent(Option<Record>),
    Unknown,
}

impl WritePath {
    /// Changes a counter, set, map or register in an eventual namespace.
    pub(crate) async fn write_typed(self: &Arc<Self>, command: TypedWrite) -> Result<TypedWritten, Refusal> {
        let session = self.sessions.session_of(command.session.as_ref().map(SessionToken::as_str))?;
        let view = self.local.view.load_full();
        self.leases.await_first(&view, &command.ns).await;
        let evictable = self.check_write(&view, &command.ns, &command.key, command.level)?;
        self.follow_session(&session)?;
        let deadline = self.write_deadline(command.deadline);
        let level = command.level;
        // A cache must not build on a state whose eviction may have been collected, any more than a session may read one (C2).
        let has_token = command.session.is_some() || evictable;
        let pending = self.prepare_change(&view, command, evictable, &session)?;
        let Some(spec) = view.namespace(&pending.ns) else { return Err(Refusal::NoSuchNamespace(pending.ns)) };
        let PendingChange { ns, kind, key, slot, .. } = &pending;
        let wanted = KeyLookup { spec, slot: *slot, ns, kind: *kind, key, session: &session, has_token, refuses_large: false, deadline };
        let is_remote_increment = *kind == Kind::Counter
            && level == Level::Local
            && !convert::needs_observed_state(&pending.change)
            && !view.reads_here(spec, *slot);
        let recent = if is_remote_increment { self.reads.recent_counter(&wanted) } else { None };
        let observed = self.observe_for(&view, &wanted, &pending, level, recent.as_ref()).await?;
        // A response that showed more than this daemon stores would hide from its client that the write began the key again (C2).
        let is_whole = observed.is_some() || self.is_remote_cache(&view, &wanted, &pending);
        let ended = self.apply_change(&view, &wanted, &pending, observed).await?;
        if level == Level::Quorum {
            let logged = match &ended {
                ChangeOutcome::Made(committed) => committed.outcomes.last().and_then(|outcome| outcome.logged),
                ChangeOutcome::Counted => None,
            };
            self.confirm(&view, &wanted, logged).await?;
        }
        if is_remote_increment {
            self.reads.refresh_counter(ns, key);
        }
        let replicas = match recent {
            _ if is_whole => ReplicaState::Merged,
            Some(recent) => ReplicaState::Recent(recent.record),
            None => ReplicaState::Unknown,
        };
        self.typed_written(&view, &pending, (ended, replicas), level, session.clone(), deadline).await
    }

    fn prepare_change(
        &self,
        view: &ClusterView,
        command: TypedWrite,
        evictable: bool,
        session: &Session,
    ) -> Result<PendingChange, Refusal> {
        let request = command.idempotency_key.as_ref().map(request_key).transpose()?;
        let claims = !self.local.options.has_planted_bug(Mutation::CountRepeats);
        let claim = command.idempotency_key.as_ref().filter(|_| claims).map(|key| convert::claim_of(&command.ns, key));
        let bounds = self.local.options.typed;
        let limits = TypedLimits {
            set_members: view.namespace(&command.ns).map_or(bounds.set_members, |spec| spec.set_members_max(bounds.set_members)),
            member_bytes: bounds.member_bytes,
            map_fields: bounds.map_fields,
            register_values: bounds.register_values,
            claims: bounds.counter_requests,
            bytes: bounds.bytes,
        };
        Ok(PendingChange {
            kind: command.op.kind(),
            slot: ClusterView::slot(&command.ns, command.key.as_bytes()),
            change: convert::change_of(command.op, claim)?,
            ns: command.ns,
            key: command.key,
            ttl: command.ttl,
            evictable,
            limits,
            request,
            fingerprint: command.fingerprint,
            causes: self.sessions.causes(session),
        })
    }

    /// Whether the key is evictable and this daemon is not one of its replicas.
    fn is_remote_cache(&self, view: &ClusterView, wanted: &KeyLookup<'_>, pending: &PendingChange) -> bool {
        pending.evictable && !view.reads_here(wanted.spec, wanted.slot)
    }

    /// The state to merge before the change, if it needs one.
    async fn observe_for(
        &self,
        view: &ClusterView,
        wanted: &KeyLookup<'_>,
        pending: &PendingChange,
        level: Level,
        recent: Option<&CopiedState>,
    ) -> Result<Option<Record>, Refusal> {
        let is_remote_cache = self.is_remote_cache(view, wanted, pending);
        if convert::needs_observed_state(&pending.change) {
            let observed = self.observe(view, wanted, level).await?;
            if is_remote_cache {
                self.drop_evicted_leftover(wanted, observed.as_ref()).await?;
            }
            return Ok(observed);
        }
        let is_behind = self.sessions.lacks(wanted.session).is_some();
        if !is_behind && !is_remote_cache {
            self.reads.complete(wanted.spec, wanted.kind, wanted.key, false).await;
            return Ok(None);
        }
        let wanted = KeyLookup { deadline: wanted.deadline.min(Instant::now() + SESSION_WAIT_MAX), ..*wanted };
        // A partitioned region still accepts the change (E5), and responds with what it knows.
        let observed = match recent {
            Some(recent) => recent.record.clone(),
            None => self.observe(view, &wanted, level).await.ok().flatten(),
        };
        if is_remote_cache {
            self.drop_evicted_leftover(&wanted, observed.as_ref()).await?;
        }
        if is_behind || !self.store.contains(wanted.slot, wanted.ns, wanted.kind, wanted.key) {
            return Ok(observed);
        }
        // Peers may pull this daemon's record, so it must be whole. A merge in the change's own commit would replicate all of it each time.
        if let Some(record) = observed
            && !self.local.options.has_planted_bug(Mutation::StoreOwnPart)
        {
            let entry = Entry { ns: pending.ns.clone(), kind: pending.kind, key: pending.key.clone(), record };
            let set = self.states.write_set(vec![Placed::merging(pending.slot, entry, true)]);
            self.store.commit(set).await.map_err(|error| refusal_of(&error))?;
        }
        Ok(None)
    }

    /// Evictions reach only replicas. So what this daemon has delivered, and a replica does not have, must not be changed further (C2).
    async fn drop_evicted_leftover(&self, wanted: &KeyLookup<'_>, observed: Option<&Record>) -> Result<(), Refusal> {
        if let Some(own) = self.reads.own_record(wanted)?
            && self.reads.is_leftover(wanted, &own)
            && observed.is_none_or(|observed| observed.is_older_than(&own))
        {
            let record = (wanted.slot, wanted.ns.clone(), wanted.kind, wanted.key.clone(), own.version);
            self.store.forget(vec![record]).await.map_err(|error| refusal_of(&error))?;
        }
        Ok(())
    }

    /// Fetches the state that a change acts on. Returns `None` if the local store already has it.
    async fn observe(&self, view: &ClusterView, wanted: &KeyLookup<'_>, level: Level) -> Result<Option<Record>, Refusal> {
        match self.reads.find_at(level, view, wanted).await {
            // A read copy also counts as a hit, but it is not in the store.
            Ok(found) if found.source == Source::Hit && view.reads_here(wanted.spec, wanted.slot) => Ok(None),
            Ok(found) => Ok(found.record),
            Err(Refusal::NoReplica { detail }) => Err(Refusal::NothingToObserve { detail }),
            Err(other) => Err(other),
        }
    }

    /// Applies a change. If it depends on writes that have not arrived here, retries with the merged state of all replicas.
    async fn apply_change(
        self: &Arc<Self>,
        view: &ClusterView,
        wanted: &KeyLookup<'_>,
        pending: &PendingChange,
        observed: Option<Record>,
    ) -> Result<ChangeOutcome, Refusal> {
        match self.try_change(pending, observed, wanted.deadline).await? {
            Err(ChangeRefused::UnknownContext) => {}
            ended => return change_outcome(ended),
        }
        let (all, failures) = self.query_all_replicas(view, wanted).await;
        match self.try_change(pending, all, wanted.deadline).await? {
            Err(ChangeRefused::UnknownContext) if !failures.is_empty() => {
                Err(Refusal::NothingToObserve { detail: Cow::Owned(failures.join("; ")) })
            }
            ended => change_outcome(ended),
        }
    }

    /// Returns the merged state of all replicas that respond, and the errors of the others.
    async fn query_all_replicas(&self, view: &ClusterView, wanted: &KeyLookup<'_>) -> (Option<Record>, Vec<String>) {
        let deadline = wanted.deadline.min(Instant::now() + self.local.options.session_wait);
        let request = wanted.request(None);
        let others = view.replicas(wanted.ns, wanted.slot).read.into_iter().filter(|&node| node != self.local.id());
        let responses =
            futures_util::future::join_all(others.map(|node| self.reads.read_from_replica(node, request.clone(), deadline))).await;
        let (mut all, mut failures) = (None, Vec::new());
        for response in responses {
            match response {
                Ok(response) => all = join(all, response.record),
                Err(failure) => failures.push(failure.to_string()),
            }
        }
        (all, failures)
    }

    /// Merges the observed state and applies the change, in one commit.
    async fn try_change(
        self: &Arc<Self>,
        pending: &PendingChange,
        observed: Option<Record>,
        deadline: Instant,
    ) -> Result<Result<Committed, ChangeRefused>, Refusal> {
        // The daemon may have handed over its last writes while this change waited for a state (M11).
        if self.local.is_leaving() {
            return Err(Refusal::NotReady { detail: crate::cluster::local::LEAVING_REASON.into() });
        }
        let (set, version) = self.change_set(pending, observed);
        match self.commit(set, version, deadline).await? {
            Ok(committed) => Ok(Ok(committed)),
            Err(WriteError::Refused(refused)) => Ok(Err(refused)),
            Err(error) => Err(refusal_of(&error)),
        }
    }

    fn change_set(&self, pending: &PendingChange, observed: Option<Record>) -> (WriteSet, Version) {
        let now = self.local.now();
        let version = self.local.stamps.issue(now);
        let stamp = Stamp {
            version,
            actor: self.actors.of(pending.evictable),
            now,
            skew_ms: self.local.options.clock.ahead_ms_max,
            expires_at: pending.ttl.map(|ttl| now.plus_millis(millis(ttl))),
        };
        let place = |write| Placed {
            slot: pending.slot,
            ns: pending.ns.clone(),
            kind: pending.kind,
            key: pending.key.clone(),
            write,
            evictable: pending.evictable,
        };

        let mut entries = Vec::from_iter(observed.map(|record| place(Write::Merge(record))));
        entries.push(place(Write::Change {
            change: pending.change.clone(),
            stamp,
            limits: pending.limits,
            causes: pending.causes.clone(),
        }));
        let first = IdempotencyRecord { fingerprint: pending.fingerprint, version };
        let until = now.plus_millis(millis(self.local.options.idempotency_ttl));
        let kept = |key| KeptAnswer { key, until, body: wire::encode(&first), counted: pending.kind == Kind::Counter };
        let set = WriteSet {
            entries,
            log: true,
            answers: pending.request.clone().map(kept).into_iter().collect(),
            facts: vec![(HLC_HIGH, Some(wire::encode(&version.hlc)))],
            durability: if pending.evictable { Durability::Relaxed } else { Durability::AtOnce },
            ..WriteSet::default()
        };
        (set, version)
    }

    async fn typed_written(
        &self,
        view: &ClusterView,
        pending: &PendingChange,
        (ended, replicas): (ChangeOutcome, ReplicaState),
        level: Level,
        mut session: Session,
        deadline: Instant,
    ) -> Result<TypedWritten, Refusal> {
        let (state, first, repeated) = match ended {
            ChangeOutcome::Counted => (None, None, true),
            ChangeOutcome::Made(Committed { earlier: Some(earlier), .. }) => {
                (None, Some(convert::stored_result(&earlier, pending.fingerprint)?), true)
            }
            ChangeOutcome::Made(committed) => (committed.outcomes.into_iter().next_back().and_then(|outcome| outcome.state), None, false),
        };
        let record = match (state, replicas) {
            (Some(state), ReplicaState::Merged) => Some(state),
            (Some(state), ReplicaState::Recent(recent)) => join(Some(state), recent),
            (state, _) => self.state_after_change(view, pending, state, deadline).await?,
        };
        if let Some((version, _)) = first {
            session.note(version.node, version.hlc);
        }
        let counted = first.and_then(|(_, counted)| counted).map(Datum::Counter);
        let datum = counted.or_else(|| self.reads.visible_datum(record.as_ref())).unwrap_or_else(|| convert::empty(pending.kind));
        let session = Some(self.sessions.token_of(session, record.as_ref()));
        let receipt = Receipt { consistency: level, region: self.local.me.region.clone(), age_ms: None, session, path: None };
        Ok(TypedWritten { etag: etag_of(&datum), datum, receipt, repeated })
    }

    /// The key's state after a change. On a non-replica, the result of the change is merged with the nearest replica's state.
    async fn state_after_change(
        &self,
        view: &ClusterView,
        pending: &PendingChange,
        state: Option<Record>,
        deadline: Instant,
    ) -> Result<Option<Record>, Refusal> {
        let Some(spec) = view.namespace(&pending.ns) else { return Ok(state) };
        let PendingChange { ns, kind, key, slot, .. } = pending;
        let wanted = KeyLookup {
            spec,
            slot: *slot,
            ns,
            kind: *kind,
            key,
            session: &Session::default(),
            has_token: true,
            refuses_large: false,
            deadline,
        };
        if view.reads_here(spec, *slot) {
            return if state.is_some() { Ok(state) } else { self.reads.own_record(&wanted) };
        }
        let found = self.reads.find(view, &wanted).await.ok().and_then(|found| found.record);
        Ok(join(state, found))
    }
}

fn change_outcome(ended: Result<Committed, ChangeRefused>) -> Result<ChangeOutcome, Refusal> {
    match ended {
        Ok(committed) => Ok(ChangeOutcome::Made(committed)),
        Err(ChangeRefused::AlreadyCounted) => Ok(ChangeOutcome::Counted),
        Err(refused) => Err(refusal_of_change(&refused)),
    }
}
