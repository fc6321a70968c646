//! The write path. A write is made durable here, acknowledged, and left in the operation log for the replicas (E5).

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use isochrone_command::{IdempotencyKey, Level, Receipt, Refusal, WriteCommand, WriteOp, Written};
use isochrone_ident::{Key, Kind, Namespace, Version, lock};
use isochrone_replica::internal::{CachedValue, FillOrder, TagHash};
use isochrone_replica::{Live, Record, Sequence, Session};
use isochrone_store::Store;
use isochrone_store::{Committed, Durability, KeptAnswer, OnEnded, Placed, RequestKey, Write, WriteError, WriteSet};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::copies::CopiedKey;
use super::find::KeyLookup;
use crate::cluster::clock::millis;
use crate::cluster::identity::HLC_HIGH;
use crate::cluster::local::LocalNode;
use crate::cluster::sessions::SessionTokens;
use crate::cluster::stable_holds::StableHold;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::actors::OwnActors;
use crate::eventual::log::OperationLog;
use crate::eventual::merge::StateExchange;
use crate::eventual::read::ReadPath;
use crate::eventual::retries::RetriedWrites;
use crate::eventual::write_leases::WriteLeases;
use crate::options::Mutation;

/// Commits clients' writes of eventual keys to the store and the operation log.
pub(crate) struct WritePath {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) sessions: Arc<SessionTokens>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) states: Arc<StateExchange>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) leases: Arc<WriteLeases>,
    pub(crate) actors: OwnActors,
    pub(crate) retries: RetriedWrites,
    pub(crate) store: Store,
}

/// The value stored under an idempotency key. It is enough to recognize a retry and respond to it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IdempotencyRecord {
    /// The request's fingerprint.
    pub(crate) fingerprint: u128,
    /// The version of its write.
    pub(crate) version: Version,
}

/// What a put of a cache client has besides its value.
pub(crate) struct PutOptions {
    pub(crate) tags: Vec<TagHash>,
    pub(crate) stale_window_ms: u64,
    pub(crate) fill: Option<FillOrder>,
    /// It is kept until the write is in the operation log (F3).
    pub(crate) hold: Option<Arc<StableHold>>,
}

/// A write that has been committed locally.
struct AcceptedWrite {
    version: Version,
    /// Whether this is a retry. If so, `version` is that of the first attempt.
    is_repeat: bool,
    /// Its position in the operation log. `None` if it changed nothing, or was committed in memory and has no position yet.
    logged: Option<Sequence>,
    session: Session,
}

impl WritePath {
    /// Accepts a write to an eventual namespace. Every write allocates the returned future, so level `quorum` has a separate one to keep
    /// the common case small.
    pub(crate) fn write(self: &Arc<Self>, command: WriteCommand) -> BoxFuture<'_, Result<Written, Refusal>> {
        self.write_with(command, None)
    }

    /// Like [`Self::write`], for a put that may have options.
    pub(crate) fn write_with(
        self: &Arc<Self>,
        command: WriteCommand,
        options: Option<Box<PutOptions>>,
    ) -> BoxFuture<'_, Result<Written, Refusal>> {
        match command.level {
            Level::Quorum => Box::pin(self.write_at_quorum(command, options)),
            _ => Box::pin(async move {
                let (view, level) = (self.local.view.load_full(), command.level);
                let taken = self.commit_locally(&view, command, options).await?;
                Ok(self.written(taken, level))
            }),
        }
    }

    /// Level `quorum`: returns once a majority of the replicas have it.
    async fn write_at_quorum(self: &Arc<Self>, command: WriteCommand, options: Option<Box<PutOptions>>) -> Result<Written, Refusal> {
        let (view, level) = (self.local.view.load_full(), command.level);
        let (ns, key, deadline) = (command.ns.clone(), command.key.clone(), self.write_deadline(command.deadline));
        let taken = self.commit_locally(&view, command, options).await?;
        let Some(spec) = view.namespace(&ns) else { return Err(Refusal::NoSuchNamespace(ns)) };
        let slot = ClusterView::slot(&ns, key.as_bytes());
        let wanted = KeyLookup {
            spec,
            slot,
            ns: &ns,
            kind: Kind::Value,
            key: &key,
            session: &taken.session,
            has_token: true,
            refuses_large: false,
            deadline,
        };
        self.confirm(&view, &wanted, taken.logged).await?;
        Ok(self.written(taken, level))
    }

    async fn commit_locally(
        self: &Arc<Self>,
        view: &ClusterView,
        command: WriteCommand,
        options: Option<Box<PutOptions>>,
    ) -> Result<AcceptedWrite, Refusal> {
        let session = self.sessions.session_of(command.session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        self.leases.await_first(view, &command.ns).await;
        let evictable = self.check_write(view, &command.ns, &command.key, command.level)?;
        self.follow_session(&session)?;
        let (fingerprint, deadline) = (command.fingerprint, self.write_deadline(command.deadline));
        let (level, ns, key) = (command.level, command.ns.clone(), command.key.clone());
        let hold = options.as_ref().and_then(|options| options.hold.clone());
        let (mut set, version) = self.write_set(command, options, evictable, &session)?;
        if let Some(Placed { slot, write: Write::Merge(record), .. }) = set.entries.first() {
            self.reads.expect_own_write(view, &ns, *slot, &key, record);
        }
        // A quorum write waits on its log position, which an in-memory commit does not get immediately.
        if evictable && level != Level::Quorum {
            match self.store.commit_in_memory(set, || self.commit_callback_with(version, hold.clone())) {
                Ok(()) => {
                    self.reads.copies.stored_here(&CopiedKey { ns: &ns, kind: Kind::Value, key: key.as_bytes() }, version);
                    return Ok(AcceptedWrite { version, is_repeat: false, logged: None, session });
                }
                Err(declined) => set = declined,
            }
        }
        let copy = match set.entries.first().map(|placed| &placed.write) {
            Some(Write::Merge(record)) if view.members.len() > 1 => self.retries.copy_of(&ns, &key, record),
            _ => None,
        };
        let committed =
            self.commit_then(set, self.commit_callback_with(version, hold), deadline).await?.map_err(|error| refusal_of(&error))?;
        let first = committed.earlier.as_deref().map(|earlier| stored_result(earlier, fingerprint)).transpose()?;
        copy.into_iter().filter(|_| first.is_none()).for_each(|copy| self.retries.remember(copy));
        let logged = committed.outcomes.first().and_then(|outcome| outcome.logged);
        Ok(AcceptedWrite { version: first.unwrap_or(version), is_repeat: first.is_some(), logged, session })
    }

    /// The deadline for the commit.
    pub(crate) fn write_deadline(&self, of_client: Instant) -> Instant {
        of_client.min(Instant::now() + self.local.options.write_deadline)
    }

    /// Advances the clock so that the write is later than everything its session has seen (E9). The session may be ahead by at most the
    /// allowed clock skew.
    pub(crate) fn follow_session(&self, session: &Session) -> Result<(), Refusal> {
        if session.is_empty() {
            return Ok(());
        }
        let followed = self.local.stamps.observe(session.latest(), self.local.now());
        followed.map(drop).map_err(|ahead| Refusal::SessionTokenInvalid { detail: ahead.to_string().into() })
    }

    /// Commits a local write. The commit runs to completion even if the client stops waiting. The inner result is the store's.
    ///
    /// # Errors
    /// [`Refusal::OutcomeUnknown`] if the deadline passes first.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        set: WriteSet,
        version: Version,
        deadline: Instant,
    ) -> Result<Result<Committed, WriteError>, Refusal> {
        self.commit_then(set, self.commit_callback(version), deadline).await
    }

    async fn commit_then(&self, set: WriteSet, ended: OnEnded, deadline: Instant) -> Result<Result<Committed, WriteError>, Refusal> {
        let committed = self.store.commit_then(set, ended);
        let late = |_| Refusal::OutcomeUnknown { detail: "the disk write timed out".into() };
        tokio::time::timeout_at(deadline, committed).await.map_err(late)
    }

    /// Level `quorum`: returns once a majority of the replicas have the write, or one that supersedes it.
    pub(crate) async fn confirm(&self, view: &ClusterView, wanted: &KeyLookup<'_>, logged: Option<Sequence>) -> Result<(), Refusal> {
        if let Some(through) = logged {
            return self.reads.await_majority(wanted.ns, wanted.slot, through, wanted.deadline).await;
        }
        // This is a retry, or was already superseded when it was committed. The current state may come from another daemon, so do a quorum
        // read, which repairs the replicas.
        let wanted = KeyLookup { session: &Session::default(), ..*wanted };
        let unknown = |refusal: Refusal| Refusal::OutcomeUnknown { detail: Cow::Owned(refusal.to_string()) };
        self.reads.find_at_majority(view, &wanted).await.map(drop).map_err(unknown)
    }

    fn written(&self, taken: AcceptedWrite, consistency: Level) -> Written {
        let AcceptedWrite { version, is_repeat: repeated, mut session, .. } = taken;
        session.note(version.node, version.hlc);
        let session = Some(self.sessions.token(session));
        let receipt = Receipt { consistency, region: self.local.me.region.clone(), age_ms: None, session, path: None };
        Written { version, created: None, receipt, repeated }
    }

    /// Checks that the write may be accepted. Returns whether its namespace is evictable.
    pub(crate) fn check_write(&self, view: &ClusterView, ns: &Namespace, key: &Key, level: Level) -> Result<bool, Refusal> {
        let Some(spec) = view.namespace(ns) else { return Err(Refusal::NoSuchNamespace(ns.clone())) };
        super::read::check_level(spec, level)?;
        self.check_writable(view, ns, self.local.now())?;
        if level == Level::Quorum {
            self.reads.check_majority(view, ns, ClusterView::slot(ns, key.as_bytes()))?;
        }
        Ok(spec.keeping == isochrone_config::Retention::Evictable)
    }

    /// Checks that this daemon accepts writes to an eventual namespace.
    pub(crate) fn check_writable(&self, view: &ClusterView, ns: &Namespace, now: isochrone_ident::WallMicros) -> Result<(), Refusal> {
        if *self.local.stop.borrow() {
            return Err(Refusal::NotReady { detail: "it is stopping".into() });
        }
        if !view.members.contains_key(&self.local.id()) {
            return Err(Refusal::NotReady { detail: "it has not joined its cluster yet".into() });
        }
        if self.local.is_leaving() || self.local.is_removed.load(Ordering::Acquire) {
            return Err(Refusal::NotReady { detail: crate::cluster::local::LEAVING_REASON.into() });
        }
        self.leases.check(view, ns, now)?;
        self.local.check_stamps(now).inspect_err(crate::cluster::clock::count_refusal)?;
        if self.store.log_bytes() >= self.local.options.log_bytes_max {
            metrics::counter!("isochrone_node_refused_total", "reason" => "log").increment(1);
            return Err(Refusal::StoreFull { detail: Cow::Owned(self.log_full()) });
        }
        Ok(())
    }

    /// The error text for a full operation log. It names the members that are behind.
    fn log_full(&self) -> String {
        let head = self.operations.head.borrow().0;
        let behind: Vec<String> =
            lock(&self.operations.delivery).peers().filter(|(_, at)| at.0 < head).map(|(peer, _)| peer.to_string()).collect();
        format!(
            "the operation log has reached {} bytes (`store.log_bytes_max`) because {} did not acknowledge its writes; bring that member back, or remove it with `isochrone members remove`",
            self.local.options.log_bytes_max,
            behind.join(", ")
        )
    }

    /// Builds the commit for a write, and issues its version.
    fn write_set(
        &self,
        command: WriteCommand,
        options: Option<Box<PutOptions>>,
        evictable: bool,
        session: &Session,
    ) -> Result<(WriteSet, Version), Refusal> {
        let key = command.idempotency_key.as_ref().map(request_key).transpose()?;
        let now = self.local.now();
        let issued = self.local.stamps.issue(now);
        let record = match command.op {
            WriteOp::Delete => Record::tombstone(issued),
            WriteOp::Put { value, content_type, ttl } => {
                let live = Live { value, content_type, expires_at: ttl.map(|ttl| now.plus_millis(millis(ttl))) };
                match options {
                    None => Record::live(issued, live),
                    Some(options) => {
                        let PutOptions { tags, stale_window_ms, fill, .. } = *options;
                        CachedValue { live, tags, stale_window_ms, fill }.into_record(issued, self.local.options.clock.ahead_ms_max)
                    }
                }
            }
        };
        let version = record.version;
        let first = IdempotencyRecord { fingerprint: command.fingerprint, version };
        let until = now.plus_millis(millis(self.local.options.idempotency_ttl));
        let unsynced = evictable || self.local.options.has_planted_bug(Mutation::AcknowledgeUnsynced);
        let set = WriteSet {
            answers: key.into_iter().map(|key| KeptAnswer { key, until, body: crate::wire::encode(&first), counted: false }).collect(),
            entries: vec![Placed {
                slot: ClusterView::slot(&command.ns, command.key.as_bytes()),
                ns: command.ns,
                kind: Kind::Value,
                key: command.key,
                write: Write::Merge(record.caused_by(self.sessions.causes(session))),
                evictable,
            }],
            log: true,
            facts: vec![(HLC_HIGH, Some(crate::wire::encode(&version.hlc)))],
            durability: if unsynced { Durability::Relaxed } else { Durability::AtOnce },
            ..WriteSet::default()
        };
        Ok((set, version))
    }

    /// The callback to run when a local write's commit ends.
    pub(crate) fn commit_callback(self: &Arc<Self>, version: Version) -> OnEnded {
        let context = Arc::clone(self);
        Box::new(move |committed| context.operations.finish_commit(version, committed))
    }

    fn commit_callback_with(self: &Arc<Self>, version: Version, hold: Option<Arc<StableHold>>) -> OnEnded {
        let callback = self.commit_callback(version);
        let Some(hold) = hold else { return callback };
        Box::new(move |committed| {
            callback(committed);
            drop(hold);
        })
    }
}

/// Finishes the direct writes to the cache that a commit has registered.
pub(crate) struct WriteRegistrar(pub(crate) std::sync::Weak<WritePath>);

impl isochrone_store::Registrar for WriteRegistrar {
    /// The only member has no peer to send them to. One that joins later fetches them with its slots.
    fn needs_log(&self) -> bool {
        self.0.upgrade().is_none_or(|writes| writes.local.view.load().members.len() > 1)
    }

    fn facts(&self) -> Vec<(isochrone_store::FactKey, Option<bytes::Bytes>)> {
        self.0.upgrade().map(|writes| (HLC_HIGH, Some(crate::wire::encode(&writes.local.stamps.last())))).into_iter().collect()
    }

    fn registered(&self, last: Option<Sequence>, issued: &mut dyn Iterator<Item = isochrone_ident::Hlc>) {
        if let Some(writes) = self.0.upgrade() {
            last.into_iter().for_each(|sequence| writes.operations.logged(sequence));
            writes.local.stamps.settle_all(issued);
        }
    }
}

/// The version that a retried request got on its first attempt.
fn stored_result(earlier: &[u8], fingerprint: u128) -> Result<Version, Refusal> {
    let first: IdempotencyRecord = crate::wire::decode(earlier).map_err(|reason| {
        tracing::error!(%reason, "cannot decode the response stored under an idempotency key");
        Refusal::Internal { detail: "cannot decode the response stored under this idempotency key".into() }
    })?;
    if first.fingerprint == fingerprint { Ok(first.version) } else { Err(Refusal::IdempotencyKeyReused) }
}

/// The store key for a request's stored response.
pub(crate) fn request_key(key: &IdempotencyKey) -> Result<RequestKey, Refusal> {
    RequestKey::new(key.as_str().to_owned()).map_err(|e| Refusal::Internal { detail: Cow::Owned(e.to_string()) })
}

/// Converts a failed commit into the error for the client.
pub(crate) fn refusal_of(error: &WriteError) -> Refusal {
    match error {
        WriteError::Refused(refused) => super::typed::refusal_of_change(refused),
        WriteError::Full(detail) => Refusal::StoreFull { detail: Cow::Owned(detail.clone()) },
        WriteError::Busy => Refusal::Overloaded { queue: "store.queue_max".into(), retry_after: std::time::Duration::from_millis(100) },
        other => Refusal::OutcomeUnknown { detail: Cow::Owned(other.to_string()) },
    }
}
