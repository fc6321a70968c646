//! Reads the current state of a key for delivery to watchers.

use std::sync::Arc;

use isochrone_command::internal::{KeyListener, StoredChange};
use isochrone_command::{ChangeKind, Refusal, WatchEvent, revision_version};
use isochrone_config::{Mode, Retention};
use isochrone_ident::{Hlc, Key, Kind, Namespace, Version, WallMicros};
use isochrone_quorum::{Content, Effect, Envelope, KeyName, Outcome, Proposal, ProposalKind, Revision};
use isochrone_replica::internal::{evicted_through, lacks_bytes, served_version};
use isochrone_replica::{ChangeRecord, Record, RedisObject, Session};
use isochrone_store::internal::ReplicatedCache;
use tokio::time::Instant;

use super::history::{EarlierWrite, UndeliveredWrites};
use crate::cluster::view::ClusterView;
use crate::eventual::find::KeyLookup;
use crate::options::Mutation;
use crate::watch::WatchService;
use crate::wire::error::ExchangeError;

/// How often a read is retried when it returns a state older than the change.
const STALE_RETRIES_MAX: u32 = 4;

/// The replica that was read has not yet received a change that another replica reported.
pub(super) struct ReplicaBehind;

/// A key's state, as an event reports it.
#[derive(Debug, Clone)]
pub(super) struct ObservedState {
    pub(super) version: Version,
    /// The version under which the state is logged. It is later if an eviction was made later (C2).
    pub(super) logged: Version,
    pub(super) happened: ChangeKind,
    /// Whether a delete is an eviction (C12).
    pub(super) is_eviction: bool,
    /// Whether that is only because a new string has arrived without its bytes (C8).
    pub(super) is_announced: bool,
    /// When the value expires, excluding the allowed clock skew.
    pub(super) expires: Option<WallMicros>,
    /// Whether the replica that was read may lack a later version, which a watcher has seen at another daemon.
    pub(super) is_doubtful: bool,
    /// Strong keys only: the undelivered writes before this one.
    pub(super) earlier: Vec<EarlierWrite>,
}

impl ObservedState {
    fn new(version: Version, happened: ChangeKind) -> Self {
        Self {
            version,
            logged: version,
            happened,
            is_eviction: false,
            is_announced: false,
            expires: None,
            is_doubtful: false,
            earlier: Vec::new(),
        }
    }

    pub(super) fn into_event(self, key: Key, cursor: Arc<str>) -> Arc<WatchEvent> {
        Arc::new(if self.is_eviction {
            WatchEvent::eviction(key, self.version, cursor)
        } else {
            WatchEvent::new(key, self.version, self.happened, cursor)
        })
    }

    /// Reports this state, and a strong key's earlier ones.
    pub(super) fn report_to(&self, key: &Key, listener: &dyn KeyListener) {
        for earlier in &self.earlier {
            match earlier.write.as_ref().map(|write| &write.value) {
                Some(Some(_)) => listener.stored(key, earlier.version.hlc.0, StoredChange::Written),
                Some(None) => listener.stored(key, earlier.version.hlc.0, StoredChange::Deleted),
                None => listener.missed_states(),
            }
        }
        let change = match self.happened {
            ChangeKind::Put(_) => StoredChange::Written,
            ChangeKind::Delete if self.is_announced => StoredChange::Written,
            ChangeKind::Delete if self.is_eviction => StoredChange::Evicted,
            ChangeKind::Delete => StoredChange::Deleted,
            ChangeKind::Expire => StoredChange::Expired,
        };
        listener.stored(key, self.version.hlc.0, change);
    }

    /// Whether this is the state of a strong key.
    pub(super) fn is_strong(&self) -> bool {
        self.version == revision_version(self.version.hlc.0)
    }

    /// The state of an eventual record, or `None` for a counter, set, map or register.
    fn of_record(record: Record, now: WallMicros, skew_ms: u64) -> Option<Self> {
        if record.kind() != Kind::Value {
            return None;
        }
        let version = served_version(&record);
        let logged = record.version;
        let expires = record.expires_at();
        if evicted_through(&record).is_some() || (lacks_bytes(&record) && record.is_visible(now, skew_ms)) {
            return Some(Self { logged, is_eviction: true, ..Self::new(version, ChangeKind::Delete) });
        }
        // What remains of an expired value has only its deadline.
        let expires = record
            .as_object()
            .and_then(RedisObject::deadline)
            .filter(|at| at.plus_millis(skew_ms) <= now && version.hlc.wall() < *at)
            .or(expires);
        let state = match record.into_visible(now, skew_ms) {
            Some(live) => Self { expires, ..Self::new(version, ChangeKind::Put(live.value)) },
            // An object whose last element was removed expires at time zero.
            None if expires.is_some_and(|at| at.0 > 0) => Self::new(version, ChangeKind::Expire),
            None => Self::new(version, ChangeKind::Delete),
        };
        Some(Self { logged, ..state })
    }

    /// The state of a strong register's value, ignoring its other contents. `None` if it was never written.
    pub(super) fn of_envelope(envelope: &Envelope, now: WallMicros, skew_ms: u64) -> Option<Self> {
        if envelope.revision.0 == 0 {
            return None;
        }
        let version = revision_version(envelope.revision.0);
        let was_expiry = || envelope.ring.last().is_some_and(|last| last.revision == envelope.revision && last.effect == Effect::Expired);
        Some(match (&envelope.content, envelope.live(now, skew_ms.saturating_mul(1000))) {
            (_, Some(value)) => Self { expires: value.expires, ..Self::new(version, ChangeKind::Put(value.bytes.clone())) },
            (Content::Live(_), None) => Self::new(version, ChangeKind::Expire),
            (Content::Tombstone, None) if was_expiry() => Self::new(version, ChangeKind::Expire),
            (_, None) => Self::new(version, ChangeKind::Delete),
        })
    }
}

/// Whether the state includes the logged change. A strong state always counts, even if older, because an accepted write need not be chosen.
fn includes_change(shown: Option<&ObservedState>, noted: &ChangeRecord) -> bool {
    let is_strong = noted.version == revision_version(noted.version.hlc.0);
    is_strong || shown.is_some_and(|shown| shown.logged >= noted.version)
}

impl WatchService {
    fn observed(&self, ns: &Namespace, record: Record, noted: &ChangeRecord) -> Option<ObservedState> {
        // Dropping a string's bytes is logged at a later time than its version's.
        let is_announced = lacks_bytes(&record) && noted.at == noted.version.hlc;
        let state = ObservedState::of_record(
            self.local.flushes.apply(ns, noted.key.as_bytes(), record),
            self.local.now(),
            self.local.options.clock.ahead_ms_max,
        )?;
        Some(ObservedState { is_announced: is_announced && state.is_eviction, ..state })
    }

    /// Reads a key from the local replica. If the record has been collected, the state is derived from the logged change.
    pub(super) fn read_local_state(&self, ns: &Namespace, noted: &ChangeRecord) -> Result<Option<ObservedState>, ExchangeError> {
        let slot = ClusterView::slot(ns, noted.key.as_bytes());
        let record = self.store.get(slot, ns, Kind::Value, noted.key.as_bytes())?;
        Ok(match record {
            Some(record) => self.observed(ns, record, noted),
            None => self.collected_state(ns, noted, true),
        })
    }

    /// The state of a changed key that has no record, because it expired or its tombstone was collected. A lone daemon
    /// keeps no record of an eviction. A cache that is recovering reports the key once it has it back.
    ///
    /// The key's last version is lost too. It is at or after the logged change, and a watcher may have received it. No write at or before
    /// the stable watermark can still arrive, and every locally collected record was written by then, so the event uses that time. Another
    /// replica may have collected a later version, so a remote result is marked as doubtful.
    fn collected_state(&self, ns: &Namespace, noted: &ChangeRecord, is_here: bool) -> Option<ObservedState> {
        let is_durable = self.local.view.load().namespace(ns).is_some_and(|spec| spec.keeping == Retention::Durable);
        let happened = if noted.is_expiry { ChangeKind::Expire } else { ChangeKind::Delete };
        let version = Version { hlc: noted.version.hlc.max(self.watermarks.stable()), ..noted.version };
        let is_eviction = !noted.is_expiry && !is_durable && self.local.view.load().members.len() == 1;
        (noted.is_expiry || is_durable || self.store.unrecovered_loss().is_none()).then(|| ObservedState {
            is_eviction,
            is_doubtful: !is_here,
            ..ObservedState::new(version, happened)
        })
    }

    /// Reads a key's state, no older than the logged change. Retries until a replica responds. Returns `None` if there is nothing to
    /// deliver. `seen_elsewhere` is what watchers have seen elsewhere.
    ///
    /// A remote replica may return a state from before the change. The read is then retried a few times, and finally fails with
    /// [`ReplicaBehind`]. That replica reports the change itself once it receives it.
    pub(super) async fn read_state(
        self: Arc<Self>,
        ns: Namespace,
        noted: ChangeRecord,
        undelivered: UndeliveredWrites,
        seen_elsewhere: Arc<Session>,
    ) -> Result<Option<ObservedState>, ReplicaBehind> {
        let mut backoff = self.local.options.resend_pauses();
        let mut early = 0;
        loop {
            match self.try_read_state(&ns, &noted, &undelivered).await {
                // The clock of the replica that reported the expiry is ahead of this one.
                Ok(Some(ObservedState { expires: Some(at), .. })) if noted.is_expiry && at <= self.local.now() => {}
                Ok(shown) if includes_change(shown.as_ref(), &noted) => {
                    let Some(shown) = shown else { return Ok(None) };
                    return Ok(self.recheck_remote(&ns, &noted, shown, &seen_elsewhere).await);
                }
                Ok(_) if early == STALE_RETRIES_MAX => return Err(ReplicaBehind),
                Ok(_) => early += 1,
                Err(refusal) => tracing::debug!(%ns, key = %noted.key, %refusal, "a watched key cannot be read now; trying again"),
            }
            tokio::time::sleep(backoff.next_pause()).await;
        }
    }

    /// Rereads a remote key if a watcher may have seen a later version elsewhere, from a replica that has all of `seen_elsewhere`. There
    /// may be no such replica, if those writes were lost with a daemon. The state is then marked as doubtful.
    async fn recheck_remote(
        &self,
        ns: &Namespace,
        noted: &ChangeRecord,
        shown: ObservedState,
        seen_elsewhere: &Session,
    ) -> Option<ObservedState> {
        let (view, slot) = (self.local.view.load_full(), ClusterView::slot(ns, noted.key.as_bytes()));
        let spec = view.namespace(ns)?;
        if spec.mode == Mode::Strong || view.reads_here(spec, slot) || shown.version.hlc > seen_elsewhere.latest() {
            return Some(ObservedState { is_doubtful: false, ..shown });
        }
        let deadline = Instant::now() + self.local.options.read_deadline;
        match self
            .reads
            .find(
                &view,
                &KeyLookup {
                    spec,
                    slot,
                    ns,
                    kind: Kind::Value,
                    key: &noted.key,
                    session: seen_elsewhere,
                    has_token: true,
                    refuses_large: false,
                    deadline,
                },
            )
            .await
        {
            Ok(found) => match found.record {
                Some(record) => self.observed(ns, record, noted),
                None => Some(shown).filter(|shown| !matches!(shown.happened, ChangeKind::Put(_))),
            },
            Err(_) => Some(ObservedState { is_doubtful: true, ..shown }),
        }
    }

    async fn try_read_state(
        &self,
        ns: &Namespace,
        noted: &ChangeRecord,
        undelivered: &UndeliveredWrites,
    ) -> Result<Option<ObservedState>, Refusal> {
        let view = self.local.view.load_full();
        let Some(spec) = view.namespace(ns) else { return Ok(None) };
        let slot = ClusterView::slot(ns, noted.key.as_bytes());
        if spec.mode == Mode::Strong {
            return self.read_chosen(ns, &noted.key, undelivered).await;
        }
        if view.reads_here(spec, slot) {
            return self.read_local_state(ns, noted).map_err(|detail| Refusal::Internal { detail: detail.to_string().into() });
        }
        let deadline = Instant::now() + self.local.options.read_deadline;
        let wanted = KeyLookup {
            spec,
            slot,
            ns,
            kind: Kind::Value,
            key: &noted.key,
            session: &Session::default(),
            has_token: true,
            refuses_large: false,
            deadline,
        };
        let found = self.reads.find(&view, &wanted).await?;
        Ok(match found.record {
            Some(record) => self.observed(ns, record, noted),
            // Every replica has had this write, so the record must have been collected.
            None if noted.is_expiry || noted.version.hlc <= self.watermarks.stable() => self.collected_state(ns, noted, false),
            None => None,
        })
    }

    /// Reads a strong key from a quorum.
    async fn read_chosen(&self, ns: &Namespace, key: &Key, undelivered: &UndeliveredWrites) -> Result<Option<ObservedState>, Refusal> {
        let name = KeyName { namespace: ns.clone(), key: key.clone() };
        let deadline = Instant::now() + self.strong_path.strong.deadline_for(&name, 0);
        let finished = self.strong_path.operate(name.clone(), Proposal::from(ProposalKind::Read), deadline).await;
        match finished.result {
            Ok(Outcome::Read(envelope)) => {
                let Some(envelope) = envelope.or_else(|| undelivered.forgotten(Hlc::at(self.local.now())).map(Arc::new)) else {
                    return Ok(None);
                };
                let mut shown = ObservedState::of_envelope(&envelope, self.local.now(), self.local.options.clock.ahead_ms_max);
                if let Some(shown) = shown.as_mut().filter(|_| !self.local.options.has_planted_bug(Mutation::TellOnlyNewest)) {
                    shown.earlier = self.earlier_writes(name, &envelope, Revision(shown.version.hlc.0), undelivered).await;
                }
                Ok(shown)
            }
            other => Err(Refusal::NoQuorum { detail: format!("{other:?}").into() }),
        }
    }
}
