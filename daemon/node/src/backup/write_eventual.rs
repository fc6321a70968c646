//! Restores eventual keys as new writes of this daemon, batched into one commit (B5).

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_command::Level;
use isochrone_ident::{Kind, Namespace, NodeId, Version, lock};
use isochrone_replica::internal::as_large_collection;
use isochrone_replica::{Actor, Live, Record, Sequence, Stamp, TypedLimits};
use isochrone_store::{Placed, Write, WriteSet};
use tokio::time::{Instant, timeout_at};

use super::changes::changes;
use super::peers::PeerRequest;
use super::scan::ReplicaRow;
use super::{BackupContext, BackupEntry, BackupError, EntryPlace, SavedContent, SavedValue};
use crate::backup::BackupService;
use crate::cluster::format::INDEXED_COLLECTIONS;
use crate::cluster::identity::HLC_HIGH;
use crate::eventual::find::join;
use crate::eventual::write::refusal_of;
use crate::wire;

/// How many keys' current states are fetched concurrently.
const CONCURRENT_LOOKUPS: usize = 64;
/// How long members have to acknowledge a step's writes, as a multiple of the write deadline.
const DELIVERY_DEADLINES: u32 = 4;
/// Concurrent writes in several regions can merge into a state that exceeds the limits of one write, and it must still be restorable.
const UNLIMITED: TypedLimits = {
    let any = u32::MAX as usize;
    TypedLimits { set_members: any, member_bytes: any, map_fields: any, register_values: any, claims: any, bytes: any }
};

/// Writes the entries. Returns once every replica has them, so that the operation log stays short. The future must not be cancelled.
pub(super) async fn write(context: Arc<BackupService>, ns: Namespace, entries: Vec<BackupEntry>) -> Result<(), BackupError> {
    let (cx, Some(first)) = (super::for_reading(&context), entries.first()) else { return Ok(()) };
    let evictable = context.writes.check_write(&cx.view.load(), &ns, &first.place.key, Level::Local)?;
    let (values, typed): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.place.kind == Kind::Value);
    let turn = if typed.is_empty() { None } else { Some(cx.state.typed_lock.lock().await) };
    let nodes = cx.reachable();
    let typed: Vec<_> =
        stream::iter(typed).map(|entry| observe(&cx, &nodes, &ns, entry)).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
    // While this version is in flight, no watermark can advance past the later ones.
    let oldest = cx.stamps.issue((cx.wall)());
    let may_index = !evictable && context.local.has_format(INDEXED_COLLECTIONS);
    let mut batch = RestoredBatch { cx: &cx, ns, evictable, may_index, actor: context.writes.actors.of(evictable), entries: Vec::new() };
    values.into_iter().for_each(|entry| batch.value(entry));
    typed.into_iter().for_each(|(entry, held)| batch.typed(entry, held));
    let facts = vec![(HLC_HIGH, Some(wire::encode(&cx.stamps.last())))];
    let committed = cx.store.commit(WriteSet { entries: batch.entries, log: true, facts, ..WriteSet::default() }).await;
    let logged = committed.iter().flat_map(|committed| &committed.outcomes).filter_map(|outcome| outcome.logged).max();
    logged.into_iter().for_each(|sequence| context.operations.logged(sequence));
    cx.stamps.settle(oldest);
    drop(turn);
    committed.map_err(|error| refusal_of(&error))?;
    delivered(&context, logged.unwrap_or_default(), Instant::now() + cx.options.write_deadline * DELIVERY_DEADLINES).await
}

async fn delivered(context: &BackupService, through: Sequence, deadline: Instant) -> Result<(), BackupError> {
    let mut acknowledged = context.operations.acknowledged.subscribe();
    while let Some(behind) = context.local.others().into_iter().find(|&peer| !lock(&context.operations.delivery).has(peer, through)) {
        timeout_at(deadline, acknowledged.changed()).await.ok().and_then(Result::ok).ok_or(BackupError::Undelivered(behind))?;
    }
    Ok(())
}

/// Fetches the key's state from its nearest replica, and merges in this daemon's own writes, which may not be delivered yet.
async fn observe(
    cx: &BackupContext<'_>,
    nodes: &[NodeId],
    ns: &Namespace,
    entry: BackupEntry,
) -> Result<(BackupEntry, Option<Record>), BackupError> {
    let EntryPlace { slot, kind, key } = &entry.place;
    let nearest = nodes.iter().copied().find(|&node| cx.view.load().is_full(node, ns, *slot)).ok_or(BackupError::TooFewReplicas(*slot))?;
    let mut held = cx.store.get(*slot, ns, *kind, key.as_bytes())?;
    if nearest != cx.me.node
        && let Some(ReplicaRow::Eventual(theirs)) = cx.call(nearest, &PeerRequest::Look(None, ns.clone(), entry.place.clone())).await?
    {
        held = join(held, Some(theirs));
    }
    Ok((entry, held))
}

/// The writes of one commit.
struct RestoredBatch<'a> {
    cx: &'a BackupContext<'a>,
    ns: Namespace,
    evictable: bool,
    /// Whether a large Redis collection is written as an object, so that it is stored by element (R15).
    may_index: bool,
    actor: Actor,
    entries: Vec<Placed>,
}

impl RestoredBatch<'_> {
    fn version(&self) -> Version {
        self.cx.stamps.issue_untracked((self.cx.wall)())
    }

    fn push(&mut self, EntryPlace { slot, kind, key }: EntryPlace, write: Write) {
        self.entries.push(Placed { slot, ns: self.ns.clone(), kind, key, write, evictable: self.evictable });
    }

    fn value(&mut self, entry: BackupEntry) {
        let record = match entry.content {
            Some(SavedContent::Value(SavedValue { bytes, content_type })) => {
                Record::live(self.version(), Live { value: bytes, content_type, expires_at: entry.expires })
            }
            _ => Record::tombstone(self.version()),
        };
        let object = if self.may_index { as_large_collection(&record) } else { None };
        self.push(entry.place, Write::Merge(object.unwrap_or(record)));
    }

    fn typed(&mut self, entry: BackupEntry, held: Option<Record>) {
        let (now, skew_ms) = ((self.cx.wall)(), self.cx.options.clock.ahead_ms_max);
        let seen = held.as_ref().and_then(|held| held.as_typed()?.view(now, skew_ms));
        // The latest expiry wins (E8), so emptying a key keeps its current expiry in order not to extend its life.
        let (wanted, expires_at) =
            if entry.is_live(now) { (entry.content, entry.expires) } else { (None, held.as_ref().and_then(Record::expires_at)) };
        held.into_iter().for_each(|held| self.push(entry.place.clone(), Write::Merge(held)));
        for change in changes(seen, wanted) {
            let stamp = Stamp { version: self.version(), actor: self.actor, now, skew_ms, expires_at };
            self.push(entry.place.clone(), Write::Change { change, stamp, limits: UNLIMITED, causes: None });
        }
    }
}
