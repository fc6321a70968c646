//! Turns the operation log into the batches of one replication stream (E5).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::RandomState;
use isochrone_ident::{Hlc, Kind, NodeId, Slot, Version};
use isochrone_replica::internal::{ObjectChanges, Selection, has_several_lives, is_large_collection, require_whole};
use isochrone_replica::{Causes, Record, RedisObject, Sequence};
use isochrone_store::internal::{Access, ReplicatedCache, StoredKey};
use isochrone_store::{Logged, RequestKey};

use super::log::OperationLog;
use super::pull::RecordName;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{AnsweredRequest, ItemBody, ReplicationItem};

/// Operations read from the log at a time.
const LOG_PAGE: usize = 512;
/// The number of large Redis objects for which a stream remembers what it has sent.
const SENT_OBJECTS_MAX: usize = 1024;
/// A larger Redis object is sent as its changes.
pub(super) const WHOLE_BYTES_MAX: usize = 256;
/// A batch ends once the records that were read for it reach this size, even if their changes are small.
const READ_BYTES_MAX: usize = 2 << 20;
/// A write of this age was held up by an outage.
const LATE_MS: u64 = 3_000;

/// The next batch for a peer.
pub(super) struct GatheredBatch {
    /// The last operation that it covers.
    pub(super) through: Sequence,
    pub(super) items: Vec<ReplicationItem>,
    pub(super) answers: Vec<AnsweredRequest>,
}

/// What a peer lacks of a record.
struct UnsentState {
    body: ItemBody,
    /// This node's last write of a large Redis object.
    latest_sent: Option<Hlc>,
    /// The size of the record, if all of it was read.
    bytes: usize,
    /// Whether it is in a cache and has a deadline.
    expires: bool,
}

pub(super) struct BatchBuilder<'a> {
    log: &'a OperationLog,
    peer: NodeId,
    /// The last write of this node that was sent for each large Redis object.
    sent_objects: BTreeMap<RecordName, Hlc>,
    read_bytes: usize,
}

fn name_of(logged: &Logged) -> RecordName {
    (logged.ns.clone(), logged.kind, logged.key.clone())
}

/// The logged edits of a value are only for recovery (C10).
fn is_sent_as_delta(logged: &Logged) -> bool {
    logged.delta.is_some() && logged.kind != Kind::Value
}

impl<'a> BatchBuilder<'a> {
    pub(super) const fn new(log: &'a OperationLog, peer: NodeId) -> Self {
        Self { log, peer, sent_objects: BTreeMap::new(), read_bytes: 0 }
    }

    /// Builds the batch after `sent`, in log order. A value or counter appears once, with its current state. A set, map or register
    /// appears once per write, because replicas apply those in order (E2). A read error ends the stream, so no write is skipped.
    pub(super) fn next(&mut self, sent: Sequence) -> Result<GatheredBatch, ExchangeError> {
        let local = &self.log.local;
        let page = self.log.store.log_after(sent, LOG_PAGE)?;
        // After the page, so that the view is no older than any write in it (N2).
        let view = local.view.load_full();
        let is_needed = |logged: &Logged, peer| !view.is_removed(&logged.ns) && view.receives_writes(peer, &logged.ns, logged.slot);
        // The first and the last version of each key.
        let mut unsent = HashMap::with_capacity_and_hasher(page.operations.len(), RandomState::default());
        for logged in page.operations.iter().filter(|logged| !is_sent_as_delta(logged) && is_needed(logged, self.peer)) {
            unsent.entry(name_of(logged)).or_insert([logged.version; 2])[1] = logged.version;
        }
        let mut gathered = GatheredBatch { through: sent, items: Vec::with_capacity(unsent.len()), answers: Vec::new() };
        let mut causes = BTreeMap::new();
        let mut bytes = 0;
        self.read_bytes = 0;
        let mut operations = page.operations.into_iter();
        let mut prefetched: usize = 0;
        while let Some(logged) = operations.next() {
            prefetched = prefetched.saturating_sub(1);
            if prefetched == 0 && !operations.as_slice().is_empty() {
                prefetched = self.log.store.prefetch_logged(operations.as_slice());
            }
            let name = name_of(&logged);
            let adds_item = || is_sent_as_delta(&logged) || unsent.contains_key(&name);
            if bytes >= local.options.batch_bytes || (self.read_bytes >= READ_BYTES_MAX && adds_item()) {
                return Ok(gathered);
            }
            gathered.through = logged.sequence;
            if !is_needed(&logged, self.peer) {
                continue;
            }
            if let Some(request) = &logged.request {
                gathered.answers.extend(self.stored_response(request)?);
            }
            let is_cache = view.is_evictable(&logged.ns);
            let bodies = if is_sent_as_delta(&logged) {
                [None, self.delta_item(logged, &mut causes)?]
            } else if let Some(versions) = unsent.remove(&name) {
                self.state_items(logged.slot, &name, versions, is_cache)?
            } else {
                continue;
            };
            for what in bodies.into_iter().flatten() {
                let item = ReplicationItem { ns: name.0.clone(), kind: name.1, key: name.2.clone(), what };
                bytes += item.bytes();
                gathered.items.push(item);
            }
        }
        gathered.through = gathered.through.max(page.through);
        Ok(gathered)
    }

    fn delta_item(
        &self,
        logged: Logged,
        causes: &mut BTreeMap<RecordName, Option<Arc<Causes>>>,
    ) -> Result<Option<ItemBody>, ExchangeError> {
        let name = name_of(&logged);
        let Logged { slot, ns, kind, key, version, delta: Some(delta), .. } = logged else { return Ok(None) };
        let store = &self.log.store;
        if !causes.contains_key(&name) {
            causes.insert(name.clone(), store.causes(slot, &ns, kind, key.as_bytes())?);
        }
        Ok(Some(ItemBody::Delta { version, delta, causes: causes[&name].clone() }))
    }

    /// The current state of a key, for its logged writes. An invalidation precedes it if a cache has forgotten one of them (C11).
    fn state_items(
        &mut self,
        slot: Slot,
        name: &RecordName,
        [first, last]: [Version; 2],
        is_cache: bool,
    ) -> Result<[Option<ItemBody>; 2], ExchangeError> {
        let (ns, kind, key) = name;
        let local = &self.log.local;

        let was_sent = self.sent_objects.get(name).is_some_and(|sent| last.hlc <= *sent);
        if was_sent && !is_cache {
            return Ok([None, None]);
        }
        let me = local.id();
        let sent = self.sent_objects.get(name).copied().unwrap_or_default();
        let since = sent.max(self.log.watermarks.delivered_through());
        let mut selection = Selection::default();
        selection.changed_from = Some(since.next());
        selection.has_oldest = true;
        // Sending a key must not protect it from eviction.
        let access = if is_cache { Access::Peek } else { Access::Use };
        let unsent = |record: &Record| {
            // The state of an evictable counter may include an eviction.
            let own_part = record.as_typed().filter(|typed| !is_cache && !has_several_lives(typed)).and_then(|typed| typed.part_of(me));
            let large = record.as_object().filter(|object| Self::is_sent_as_changes(object));
            let body = match (own_part, large) {
                (Some(delta), _) => ItemBody::Delta { version: last, delta, causes: record.causes.clone() },
                (None, Some(object)) if let Some(changes) = self.unsent_changes(record, object, [sent, since], last) => changes,
                (None, _) => {
                    require_whole(record);
                    ItemBody::State(record.clone())
                }
            };
            let latest_sent = large.map(|object| object.latest_of(me).unwrap_or_default());
            let bytes = if is_cache || !is_large_collection(record) { record.bytes() } else { 0 };
            UnsentState { body, latest_sent, bytes, expires: is_cache && record.expires_at().is_some() }
        };
        let found = self.log.store.with_record(StoredKey { slot, ns, kind: *kind, key: key.as_bytes() }, access, selection, unsent)?;
        let invalidate = |version: Version| ItemBody::Invalidate { node: version.node, at: version.hlc };
        let Some(UnsentState { body, latest_sent, bytes, expires }) = found else {
            let is_forgotten =
                is_cache && self.log.needs_record(ns, *kind, last) && !local.options.has_planted_bug(Mutation::SkipLostWrites);
            return Ok([is_forgotten.then(|| invalidate(last)), None]);
        };
        self.read_bytes += bytes;
        if let Some(latest) = latest_sent {
            if self.sent_objects.len() >= SENT_OBJECTS_MAX {
                self.sent_objects.clear();
            }
            self.sent_objects.insert(name.clone(), latest);
        }
        let invalidation = (is_cache && self.log.may_have_forgotten(name, first.hlc, expires)).then(|| invalidate(first));
        let body = match body {
            ItemBody::State(record) if is_cache => ItemBody::State(self.log.announcements.for_peer(local, self.peer, slot, name, record)),
            body => body,
        };
        Ok([invalidation, Some(body)])
    }

    fn is_sent_as_changes(object: &RedisObject) -> bool {
        !object.is_small() || object.bytes() > WHOLE_BYTES_MAX
    }

    /// What has changed in a large Redis object since this stream last `sent` it, or since the peer certainly had it, whichever is later
    /// (R1). `None` if the peer needs all of it.
    fn unsent_changes(&self, record: &Record, object: &RedisObject, [sent, since]: [Hlc; 2], logged: Version) -> Option<ItemBody> {
        let me = self.log.local.id();
        if self.log.local.options.has_planted_bug(Mutation::ChangesWithoutBase) {
            return Some(ItemBody::State(Record::of_object(object.changes_since(me, since)).caused_by(record.causes.clone())));
        }
        // If the write extends the deadline, the peer may have dropped the key by now. Sending it whole saves the pull.
        if sent == Hlc::ZERO && object.deadline().is_some() && logged.hlc.wall().plus_millis(LATE_MS) < self.log.local.now() {
            return None;
        }
        let delta = ObjectChanges::since(object, me, since)?;
        Some(ItemBody::Delta { version: record.version, delta, causes: record.causes.clone() })
    }

    fn stored_response(&self, request: &RequestKey) -> Result<Option<AnsweredRequest>, ExchangeError> {
        let kept = self.log.store.kept_answer(request)?;
        Ok(kept.map(|(answer, until)| AnsweredRequest { request: Bytes::copy_from_slice(request.as_bytes()), answer, until }))
    }
}
