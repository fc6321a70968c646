//! Assembles one page of a namespace from its replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_ident::{Key, Kind, Namespace, NodeId, SLOTS, Slot};
use isochrone_placement::slot_of;
use isochrone_quorum::{KeyName, SlotTables};

use super::cut::quorum_among;
use super::peers::PeerRequest;
use super::register::ImagedRegister;
use super::scan::{self, ReplicaRow, ScannedRows, SlotScan};
use super::{BackupContext, BackupEntry, BackupError, EntryPage, EntryPlace, PageCursor, PageSource, SavedContent};

/// How many keys' transactions are looked up concurrently.
const CONCURRENT_LOOKUPS: usize = 32;

/// A request to read one page.
pub(super) struct PageReader<'a> {
    pub(super) cx: &'a BackupContext<'a>,
    pub(super) ns: Namespace,
    pub(super) source: PageSource,
    pub(super) cursor: PageCursor,
}

impl PageReader<'_> {
    pub(super) async fn read(&self) -> Result<EntryPage, BackupError> {
        let scans = self.scans().await?;
        let through = scans.iter().filter(|scan| scan.is_full).filter_map(|scan| Some(scan.rows.last()?.0.clone())).min();
        let (rows, next) = (merge_scans(scans, through.as_ref()), self.next(through));
        let (mut entries, mut registers) = (Vec::new(), Vec::new());
        for (place, row) in rows {
            match row {
                ReplicaRow::Eventual(record) => {
                    let record = self.cx.flushes.apply(&self.ns, place.key.as_bytes(), record);
                    entries.push(BackupEntry::of_record(place, record, self.source.at));
                }
                ReplicaRow::Strong(register) => registers.push((place, *register)),
            }
        }
        let height = registers.iter().map(|(_, register)| register.height).max().unwrap_or(0);
        let settling = stream::iter(registers).map(|(place, register)| self.resolve_register(place, register));
        let mut settled: Vec<_> = settling.buffer_unordered(CONCURRENT_LOOKUPS).try_collect().await?;
        settled.sort_by(|one, other| one.place.cmp(&other.place));
        entries.append(&mut settled);
        entries.retain(|entry| entry.is_live(self.source.at));
        Ok(EntryPage { entries, height, next })
    }

    fn next(&self, through: Option<EntryPlace>) -> Option<PageCursor> {
        let PageCursor { slot: first, slots, .. } = self.cursor;
        let next = match through.as_ref().map(|last| last.slot.number()) {
            Some(slot) => PageCursor { slot, after: through, slots: slot.saturating_sub(first) + 1 },
            None => PageCursor { slot: first.saturating_add(slots), after: None, slots: slots.saturating_mul(2) },
        };
        (next.slot < SLOTS).then_some(next)
    }

    /// Scans the page's slots. If an eventual replica fails, the others take over its slots. A failed scan of an image fails the page.
    async fn scans(&self) -> Result<Vec<ScannedRows>, BackupError> {
        let (mut nodes, mut failure) = (self.source.nodes.clone(), None);
        loop {
            let assignment = self.assign_slots(&nodes).map_err(|error| failure.take().unwrap_or(error))?;
            let (node_count, mut scans) = (assignment.len(), Vec::new());
            for (node, scan) in join_all(assignment.into_iter().map(|(node, slots)| self.scan_at(node, slots))).await {
                match scan {
                    Ok(scan) => scans.push(scan),
                    Err(error) if self.source.cut.is_some() => return Err(error),
                    Err(error) => {
                        nodes.retain(|other| *other != node);
                        failure = Some(error);
                    }
                }
            }
            if scans.len() == node_count {
                return Ok(scans);
            }
        }
    }

    /// Assigns the page's slots to the nodes that will scan them.
    fn assign_slots(&self, nodes: &[NodeId]) -> Result<BTreeMap<NodeId, Vec<Slot>>, BackupError> {
        let mut assignment: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for slot in Slot::all().skip(self.cursor.slot.into()).take(self.cursor.slots.into()) {
            self.replicas(slot, nodes)?.into_iter().for_each(|node| assignment.entry(node).or_default().push(slot));
        }
        Ok(assignment)
    }

    fn tables(&self, cut: u128, slot: Slot) -> Result<Arc<SlotTables>, BackupError> {
        self.cx.state.images.renew(cut)?.slots.get(slot.index()).cloned().ok_or(BackupError::Moving)
    }

    fn replicas(&self, slot: Slot, nodes: &[NodeId]) -> Result<Vec<NodeId>, BackupError> {
        if let Some(cut) = self.source.cut {
            return quorum_among(self.tables(cut, slot)?.of_namespace(&self.ns), nodes);
        }
        let (view, wanted) = (self.cx.view.load(), if self.source.is_lagging { nodes.len() } else { 1 });
        let replicas: Vec<_> = nodes.iter().copied().filter(|&node| view.is_full(node, &self.ns, slot)).take(wanted).collect();
        if replicas.is_empty() { Err(BackupError::TooFewReplicas(slot)) } else { Ok(replicas) }
    }

    async fn scan_at(&self, node: NodeId, slots: Vec<Slot>) -> (NodeId, Result<ScannedRows, BackupError>) {
        let request = SlotScan { cut: self.source.cut, ns: self.ns.clone(), slots, after: self.cursor.after.clone() };
        (
            node,
            if node == self.cx.me.node {
                scan::scan(self.cx, &request).await
            } else {
                self.cx.call(node, &PeerRequest::Scan(request)).await
            },
        )
    }

    async fn resolve_register(&self, place: EntryPlace, register: ImagedRegister) -> Result<BackupEntry, BackupError> {
        Ok(match register.resolve_intent(|ns, key| self.lookup(ns, key)).await? {
            Some((value, expires)) => BackupEntry { place, content: Some(SavedContent::Value(value)), expires },
            None => BackupEntry::deleted(place),
        })
    }

    async fn lookup(&self, ns: Namespace, key: Key) -> Result<ImagedRegister, BackupError> {
        let slot = slot_of(&ns, key.as_bytes());
        let tables = self.tables(self.source.cut.ok_or(BackupError::ImageGone)?, slot)?;
        let quorum = quorum_among(tables.of_key(&KeyName { namespace: ns.clone(), key: key.clone() }), &self.source.nodes)?;
        let request = PeerRequest::Look(self.source.cut, ns, EntryPlace { slot, kind: Kind::Value, key });
        let calls = quorum.into_iter().map(|node| self.cx.call::<Option<ReplicaRow>>(node, &request));
        match try_join_all(calls).await?.into_iter().flatten().reduce(ReplicaRow::join) {
            Some(ReplicaRow::Strong(register)) => Ok(*register),
            _ => Ok(ImagedRegister::default()),
        }
    }
}

/// Merges the scans into one row per key, up to `through`, the last position that all of them have covered.
fn merge_scans(scans: Vec<ScannedRows>, through: Option<&EntryPlace>) -> Vec<(EntryPlace, ReplicaRow)> {
    let mut rows: Vec<_> =
        scans.into_iter().flat_map(|scan| scan.rows).filter(|(place, _)| through.is_none_or(|last| place <= last)).collect();
    rows.sort_by(|one, other| one.0.cmp(&other.0));
    rows.dedup_by(|later, kept| {
        let is_same = later.0 == kept.0;
        if is_same {
            kept.1 = kept.1.clone().join(later.1.clone());
        }
        is_same
    });
    rows
}
