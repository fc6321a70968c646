//! Scans this daemon's own part of a namespace, either in an image or in the eventual store.

use isochrone_ident::{Key, Kind, Namespace, Slot};
use isochrone_quorum::KeyName;
use isochrone_replica::Record;
use isochrone_store::Store;
use serde::{Deserialize, Serialize};

use super::images::LeasedImage;
use super::register::ImagedRegister;
use super::throttle::ScanThrottle;
use super::{BackupContext, BackupError, EntryPlace};

/// Bytes that are read in one step. This bounds how long commits and other tasks wait.
const STEP_BYTES: usize = 16 << 10;
/// How many pages of an image are read at once, because each read costs a round trip to a quorum.
const IMAGE_PAGES: usize = 4;

/// A request for a namespace's keys in these slots, which must be in ascending order.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SlotScan {
    pub(super) cut: Option<u128>,
    pub(super) ns: Namespace,
    pub(super) slots: Vec<Slot>,
    pub(super) after: Option<EntryPlace>,
}

/// One replica's state of a key, which may be a delete.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum ReplicaRow {
    Eventual(Record),
    Strong(Box<ImagedRegister>),
}

impl ReplicaRow {
    /// Combines two replicas' rows: merges eventual records (E4), and keeps the strong value with the higher ballot (Q7).
    pub(super) fn join(self, other: Self) -> Self {
        match (self, other) {
            (Self::Eventual(own), Self::Eventual(other)) => Self::Eventual(own.clone().merge(other).unwrap_or(own)),
            (Self::Strong(own), Self::Strong(other)) if other.ballot > own.ballot => Self::Strong(other),
            (own, _) => own,
        }
    }
}

/// The sorted result of a scan.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ScannedRows {
    pub(super) rows: Vec<(EntryPlace, ReplicaRow)>,
    /// Whether the size limit was reached, so more rows may follow.
    pub(super) is_full: bool,
    #[serde(skip)]
    remaining_bytes: usize,
}

impl ScannedRows {
    /// Appends a row and returns `true` if it fits. The first row always fits.
    fn push(&mut self, place: EntryPlace, row: ReplicaRow) -> bool {
        let bytes = postcard::serialized_size(&(&place, &row)).unwrap_or(usize::MAX);
        self.is_full |= bytes > self.remaining_bytes && !self.rows.is_empty();
        if !self.is_full {
            self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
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
    let mut found =
        ScannedRows { remaining_bytes: (pages * cx.options.page_bytes).min(cx.options.frame_bytes / 2), ..ScannedRows::default() };
    let image = asked.cut.map(|cut| cx.state.images.renew(cut)).transpose()?;
    let (corrupt, mut throttle) = (cx.store.stats().corrupt, ScanThrottle::new(cx.traffic, 2 * cx.options.read_deadline));
    for &slot in &asked.slots {
        let after = asked.after.as_ref().filter(|after| after.slot == slot);
        if let Some(image) = &image {
            scan_image(image, &asked.ns, slot, after, &mut found)?;
            tokio::task::coop::consume_budget().await;
        } else {
            check_replica(cx, &asked.ns, slot)?;
            scan_store(cx.store, &asked.ns, slot, after, &mut found, &mut throttle).await?;
            // If the slot has moved away during the scan, its keys may have been swept.
            check_replica(cx, &asked.ns, slot)?;
        }
        if found.is_full {
            break;
        }
    }
    // The store skips corrupt records, but a backup must not.
    if image.is_none() && cx.store.stats().corrupt != corrupt { Err(BackupError::Corrupt) } else { Ok(found) }
}

fn check_replica(cx: &BackupContext<'_>, ns: &Namespace, slot: Slot) -> Result<(), BackupError> {
    cx.view.load().is_full(cx.me.node, ns, slot).ok_or(BackupError::Moving)
}

fn scan_image(
    image: &LeasedImage,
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
    throttle: &mut ScanThrottle<'_>,
) -> Result<(), BackupError> {
    if store.slot_totals(slot).keys == 0 {
        return Ok(());
    }
    let first = after.cloned().unwrap_or_else(|| EntryPlace { slot, kind: Kind::Value, key: least_key() });
    // The store's scan starts after the given key, so read the first possible key separately.
    if after.is_none()
        && isochrone_placement::slot_of(ns, first.key.as_bytes()) == slot
        && let Some(record) = store.get(slot, ns, first.kind, first.key.as_bytes())?
    {
        found.push(first.clone(), ReplicaRow::Eventual(record));
    }
    // The first step reads one record, which shows whether the namespace has any in this slot.
    let (mut next, mut step_bytes) = (Some((ns.clone(), first.kind, first.key)), 1);
    while let Some(after) = next {
        let page = store.scan_slot(slot, Some(&after), step_bytes)?;
        for entry in page.entries {
            if entry.ns != *ns || !found.push(EntryPlace { slot, kind: entry.kind, key: entry.key }, ReplicaRow::Eventual(entry.record)) {
                return Ok(());
            }
        }
        (next, step_bytes) = (page.next, STEP_BYTES);
        throttle.end_step().await;
    }
    Ok(())
}

/// Reads one key from the cut's image, or from the eventual store if there is no cut.
pub(super) fn lookup(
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
