//! Reads this daemon's own share of a namespace: from an image, or from the eventual store.

use isochrone_ident::{Key, Kind, Namespace, Slot};
use isochrone_quorum::KeyName;
use isochrone_replica::Record;
use isochrone_store::Store;
use serde::{Deserialize, Serialize};

use super::images::HeldImage;
use super::register::ImagedRegister;
use super::{BackupContext, BackupError, EntryPlace};

/// Bytes that are read at a time: commits and other tasks wait for no more.
const STEP_BYTES: usize = 16 << 10;
/// Images are read so many pages at once, since each read costs a round trip to a quorum.
const IMAGE_PAGES: usize = 4;

/// Asks for a namespace's keys in these slots, which ascend.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SlotScan {
    pub(super) cut: Option<u128>,
    pub(super) ns: Namespace,
    pub(super) slots: Vec<Slot>,
    pub(super) after: Option<EntryPlace>,
}

/// What one replica has of a key, deletes included.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum ReplicaRow {
    Eventual(Record),
    Strong(Box<ImagedRegister>),
}

impl ReplicaRow {
    /// What two replicas have together: the merge (E4), or the higher ballot (Q7).
    pub(super) fn join(self, other: Self) -> Self {
        match (self, other) {
            (Self::Eventual(own), Self::Eventual(other)) => Self::Eventual(own.clone().merge(other).unwrap_or(own)),
            (Self::Strong(own), Self::Strong(other)) if other.ballot > own.ballot => Self::Strong(other),
            (own, _) => own,
        }
    }
}

/// Rows in order.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ScannedRows {
    pub(super) rows: Vec<(EntryPlace, ReplicaRow)>,
    /// Whether others may follow the last.
    pub(super) is_full: bool,
    #[serde(skip)]
    room_bytes: usize,
}

impl ScannedRows {
    /// Takes a row if it fits; the first always does.
    fn push(&mut self, place: EntryPlace, row: ReplicaRow) -> bool {
        let bytes = postcard::experimental::serialized_size(&(&place, &row)).unwrap_or(usize::MAX);
        self.is_full |= bytes > self.room_bytes && !self.rows.is_empty();
        if !self.is_full {
            self.room_bytes = self.room_bytes.saturating_sub(bytes);
            self.rows.push((place, row));
        }
        !self.is_full
    }
}

fn least_key() -> Key {
    Key::new(&[0_u8][..]).expect("one byte is a key")
}

pub(super) async fn scan(cx: &BackupContext<'_>, asked: &SlotScan) -> Result<ScannedRows, BackupError> {
    let pages = if asked.cut.is_some() { IMAGE_PAGES } else { 1 };
    let mut found = ScannedRows { room_bytes: (pages * cx.options.page_bytes).min(cx.options.frame_bytes / 2), ..ScannedRows::default() };
    let image = asked.cut.map(|cut| cx.state.images.renew(cut)).transpose()?;
    let corrupt = cx.store.stats().corrupt;
    for &slot in &asked.slots {
        let after = asked.after.as_ref().filter(|after| after.slot == slot);
        if let Some(image) = &image {
            scan_image(image, &asked.ns, slot, after, &mut found)?;
            tokio::task::coop::consume_budget().await;
        } else {
            check_replica(cx, &asked.ns, slot)?;
            scan_store(cx.store, &asked.ns, slot, after, &mut found).await?;
            // A slot that has moved away meanwhile may have been swept.
            check_replica(cx, &asked.ns, slot)?;
        }
        if found.is_full {
            break;
        }
    }
    // The store passes over what it cannot read, and a backup must not.
    if image.is_none() && cx.store.stats().corrupt != corrupt { Err(BackupError::Corrupt) } else { Ok(found) }
}

fn check_replica(cx: &BackupContext<'_>, ns: &Namespace, slot: Slot) -> Result<(), BackupError> {
    cx.view.load().is_full(cx.me.node, ns, slot).then_some(()).ok_or(BackupError::Moving)
}

fn scan_image(
    image: &HeldImage,
    ns: &Namespace,
    slot: Slot,
    after: Option<&EntryPlace>,
    found: &mut ScannedRows,
) -> Result<(), BackupError> {
    let from = KeyName { namespace: ns.clone(), key: after.map_or_else(least_key, |after| after.key.clone()) };
    image.walk(slot, &from, |name, register| {
        let place = EntryPlace { slot, kind: Kind::Value, key: name.key.clone() };
        after == Some(&place) || found.push(place, ReplicaRow::Strong(Box::new(register)))
    })
}

async fn scan_store(
    store: &Store,
    ns: &Namespace,
    slot: Slot,
    after: Option<&EntryPlace>,
    found: &mut ScannedRows,
) -> Result<(), BackupError> {
    if store.slot_totals(slot).keys == 0 {
        return Ok(());
    }
    let first = after.cloned().unwrap_or_else(|| EntryPlace { slot, kind: Kind::Value, key: least_key() });
    // The store scans only what comes after a key.
    if after.is_none()
        && isochrone_placement::slot_of(ns, first.key.as_bytes()) == slot
        && let Some(record) = store.get(slot, ns, first.kind, first.key.as_bytes())?
    {
        found.push(first.clone(), ReplicaRow::Eventual(record));
    }
    // One record tells whether the namespace has any here.
    let (mut next, mut step_bytes) = (Some((ns.clone(), first.kind, first.key)), 1);
    while let Some(after) = next {
        let page = store.scan_slot(slot, Some(&after), step_bytes)?;
        for entry in page.entries {
            if entry.ns != *ns || !found.push(EntryPlace { slot, kind: entry.kind, key: entry.key }, ReplicaRow::Eventual(entry.record)) {
                return Ok(());
            }
        }
        (next, step_bytes) = (page.next, STEP_BYTES);
        // Threads that serve clients may be waiting for this processor, too.
        std::thread::yield_now();
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// One key.
pub(super) fn look(
    cx: &BackupContext<'_>,
    cut: Option<u128>,
    ns: &Namespace,
    place: &EntryPlace,
) -> Result<Option<ReplicaRow>, BackupError> {
    let Some(cut) = cut else {
        check_replica(cx, ns, place.slot)?;
        return Ok(cx.store.get(place.slot, ns, place.kind, place.key.as_bytes())?.map(ReplicaRow::Eventual));
    };
    let (wanted, mut found) = (KeyName { namespace: ns.clone(), key: place.key.clone() }, None);
    cx.state.images.renew(cut)?.walk(place.slot, &wanted, |name, register| {
        found = (*name == wanted).then(|| ReplicaRow::Strong(Box::new(register)));
        false
    })?;
    Ok(found)
}
