//! The read path for eventual keys.

use std::sync::Arc;

use isochrone_command::{
    Datum, FastRead, Level, Object, ReadCommand, Receipt, Refusal, Served, SessionToken, Source, TypedRead, TypedServed,
};
use isochrone_config::{Mode as NamespaceMode, NamespaceSpec};
use isochrone_ident::{Kind, Namespace, WallMicros};
use isochrone_replica::internal::{served_version, stale_window_ms};
use isochrone_replica::{Record, Session};
use isochrone_store::Store;
use isochrone_store::internal::{Access, Lookup, StoredKey};

use super::find::{FoundState, KeyLookup};
use super::typed::etag_of;
use super::typed::to_datum;
use crate::cluster::local::LocalNode;
use crate::cluster::sessions::SessionTokens;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::copies::{CopiedKey, CopyNeeds, ReadCopies};
use crate::eventual::log::OperationLog;
use crate::eventual::merge::StateExchange;

/// Reads and lists eventual keys. Updates the read copies, but writes to the store only for read repair and to complete an evictable key.
pub(crate) struct ReadPath {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) sessions: Arc<SessionTokens>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) states: Arc<StateExchange>,
    pub(crate) copies: ReadCopies,
    pub(crate) store: Store,
}

/// Checks that the namespace is eventual and supports `level`.
pub(crate) fn check_level(spec: &NamespaceSpec, level: Level) -> Result<(), Refusal> {
    match (spec.mode, level) {
        (NamespaceMode::Strong, _) => Err(Refusal::WrongMode {
            ns: spec.name.clone(),
            asked: "a counter, set, map or register".into(),
            allowed_by: "mode = \"eventual\"".into(),
        }),
        (NamespaceMode::Eventual, Level::Local | Level::Quorum) => Ok(()),
        (NamespaceMode::Eventual, Level::Strong) => {
            Err(Refusal::WrongMode { ns: spec.name.clone(), asked: "level `strong`".into(), allowed_by: "mode = \"strong\"".into() })
        }
    }
}

impl ReadPath {
    /// The fast path for reads. Responds synchronously from the local replica or a read copy, if that is fresh enough and has every write
    /// that the session has seen.
    pub(crate) fn try_read_fast(&self, ns: &Namespace, key: &[u8], level: Level, session: Option<&str>) -> FastRead {
        let view = self.local.view.load();
        let Some(spec) = view.namespace(ns) else { return FastRead::Ask };
        if level != Level::Local || spec.mode != NamespaceMode::Eventual {
            return FastRead::Ask;
        }
        let slot = ClusterView::slot(ns, key);
        let has_token = session.is_some();
        let Ok(session) = self.sessions.session_of(session) else { return FastRead::Ask };
        let respond = |record, age_ms, session, now| {
            let read = self.fast_read_of(ns, key, record, age_ms, session, now);
            if matches!(read, FastRead::Answer(Served { object: Some(_), .. })) {
                self.operations.uses.record(&view, spec, slot, key);
            }
            read
        };
        if !view.reads_here(spec, slot) {
            let name = CopiedKey { ns, kind: Kind::Value, key };
            let needs = CopyNeeds { spec, session: &session, has_token };
            let copied = self.fresh_copy(&name, needs).or_else(|| self.own_write(&name, needs));
            return copied.map_or(FastRead::Ask, |copied| respond(copied.record, copied.age_ms, session, self.local.now()));
        }
        let now = self.local.now();
        let age_ms = self.watermarks.age_ms_at(&view, ns, now);
        let is_fresh = spec.max_staleness.is_none_or(|max| age_ms.is_some_and(|age| age <= max.as_millis()));
        if !is_fresh || self.sessions.lacks(&session).is_some() || !self.local.home.is_serving() {
            return FastRead::Ask;
        }
        match self.store.try_read(StoredKey { slot, ns, kind: Kind::Value, key }, Access::Use).map(Lookup::in_memory) {
            Ok(Some(record)) if self.states.is_complete(spec, record.as_ref()) => respond(record, age_ms, session, now),
            _ => FastRead::Ask,
        }
    }

    fn fast_read_of(
        &self,
        ns: &Namespace,
        key: &[u8],
        record: Option<Record>,
        age_ms: Option<u64>,
        session: Session,
        now: WallMicros,
    ) -> FastRead {
        let token = self.sessions.token_of(session, record.as_ref());
        let receipt = Receipt { consistency: Level::Local, region: self.local.me.region.clone(), age_ms, session: Some(token), path: None };
        FastRead::Answer(Served { object: self.object(ns, key, record, now), receipt, source: Source::Hit })
    }

    /// Reads a key in an eventual namespace.
    pub(crate) async fn read(&self, view: &ClusterView, spec: &NamespaceSpec, command: ReadCommand) -> Result<Served, Refusal> {
        check_level(spec, command.level)?;
        let session = self.sessions.session_of(command.session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        let wanted = KeyLookup {
            spec,
            slot: ClusterView::slot(&command.ns, command.key.as_bytes()),
            ns: &command.ns,
            kind: Kind::Value,
            key: &command.key,
            session: &session,
            has_token: command.session.is_some(),
            refuses_large: false,
            deadline: command.deadline,
        };
        let found = self.find_for_client(command.level, view, &wanted).await?;
        let slot = wanted.slot;
        let receipt = self.receipt(&found, session);
        let object = self.object(&command.ns, command.key.as_bytes(), found.record, self.local.now());
        if object.is_some() {
            self.operations.uses.record(view, spec, slot, command.key.as_bytes());
        }
        Ok(Served { object, receipt, source: found.source })
    }

    /// Like [`Self::find_at`], for a client that only reads.
    pub(crate) async fn find_for_client(&self, level: Level, view: &ClusterView, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        if level == Level::Quorum || view.reads_here(wanted.spec, wanted.slot) {
            return self.find_at(level, view, wanted).await;
        }
        if let Some(own) = self.own_write(&wanted.name(), wanted.needs()) {
            return Ok(self.found_here(own.record, own.age_ms));
        }
        match self.find(view, wanted).await {
            Err(refusal) if self.counts_as_miss(view, wanted.spec, wanted.slot, &refusal) => Ok(self.found_here(None, None)),
            found => found,
        }
    }

    /// Looks up a key's state at `level`.
    pub(crate) async fn find_at(&self, level: Level, view: &ClusterView, wanted: &KeyLookup<'_>) -> Result<FoundState, Refusal> {
        match level {
            Level::Quorum => self.find_at_majority(view, wanted).await,
            Level::Local | Level::Strong => self.find(view, wanted).await,
        }
    }

    /// The receipt of a read, with a session token that covers it.
    pub(crate) fn receipt(&self, found: &FoundState, session: Session) -> Receipt {
        let token = self.sessions.token_of(session, found.record.as_ref());
        Receipt { consistency: found.level, region: found.region.clone(), age_ms: found.age_ms, session: Some(token), path: None }
    }

    /// The value that a client gets of a record.
    #[inline]
    pub(crate) fn object(&self, ns: &Namespace, key: &[u8], record: Option<Record>, now: WallMicros) -> Option<Object> {
        let record = self.local.flushes.apply(ns, key, record?);
        let version = served_version(&record);
        let stale_micros = stale_window_ms(&record).saturating_mul(1000);
        let live = record.into_visible(now, self.local.options.clock.ahead_ms_max)?;
        let expires_at = live.expires_at.map(|deadline| WallMicros(deadline.0.saturating_sub(stale_micros)));
        Some(Object { value: live.value, content_type: live.content_type, version, expires_at })
    }
}

impl ReadPath {
    /// Reads a counter, set, map or register.
    pub(crate) async fn read_typed(&self, command: TypedRead) -> Result<TypedServed, Refusal> {
        let view = self.local.view.load_full();
        let Some(spec) = view.namespace(&command.ns) else { return Err(Refusal::NoSuchNamespace(command.ns)) };
        check_level(spec, command.level)?;
        let session = self.sessions.session_of(command.session.as_ref().map(SessionToken::as_str))?;
        let slot = ClusterView::slot(&command.ns, command.key.as_bytes());
        let (ns, kind, key) = (&command.ns, command.kind, &command.key);
        let wanted = KeyLookup {
            spec,
            slot,
            ns,
            kind,
            key,
            session: &session,
            has_token: command.session.is_some(),
            refuses_large: false,
            deadline: command.deadline,
        };
        let found = self.find_for_client(command.level, &view, &wanted).await?;
        let receipt = self.receipt(&found, session);
        let expires_at = found.record.as_ref().and_then(Record::expires_at);
        let datum = self.visible_datum(found.record.as_ref());
        self.local.lookups.count(ns, datum.is_some());
        if datum.is_some() {
            self.operations.uses.record(&view, spec, slot, key.as_bytes());
        }
        let etag = datum.as_ref().map_or(0, etag_of);
        Ok(TypedServed { datum, etag, expires_at, receipt, source: found.source })
    }

    /// The currently visible value of a typed record, if any.
    pub(crate) fn visible_datum(&self, record: Option<&Record>) -> Option<Datum> {
        to_datum(record?.as_typed()?.view(self.local.now(), self.local.options.clock.ahead_ms_max)?)
    }
}
