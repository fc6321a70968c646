//! The strong store as it was at one moment, readable while writes go on.

use std::collections::BTreeMap;
use std::ops::Bound;

use isochrone_ident::Slot;
use isochrone_quorum::{KeyName, KeyState, SlotState};
use redb::ReadableTable;

use super::gate::{PinnedTables, TablesUnread};
use super::rows::{key_row, parse_key_row, prefix, unseal_state};
use super::store::corrupt;
use crate::{ReadError, StrongStore};

/// What was durable when it was taken. The tables reuse no page while it lives, so the file grows by what is written meanwhile.
/// It is lost when the disk has to be opened again, as a full one has.
pub struct StrongImage {
    slots: Vec<SlotImage>,
    tables: PinnedTables,
}

/// What the tables did not have yet of a slot.
struct SlotImage {
    state: Option<SlotState>,
    fresh: BTreeMap<KeyName, Option<KeyState>>,
    is_wiped: bool,
}

impl StrongStore {
    /// An image of all that was told to be synced. Rows that are synced during the call may be in it, each or not.
    #[must_use]
    pub fn image(&self) -> StrongImage {
        let of_slot = |slot| {
            let state = self.shared.memory.slot(slot);
            let (fresh, is_wiped) = self.shared.memory.keys(slot, None);
            SlotImage { state, fresh, is_wiped }
        };
        // Before the tables: what leaves memory in between is in the tables by then.
        let slots = Slot::all().map(of_slot).collect();
        StrongImage { slots, tables: self.shared.gate.pin() }
    }
}

impl StrongImage {
    /// The state of a slot; `None` when the store had never seen it.
    #[must_use]
    pub fn slot(&self, slot: Slot) -> Option<SlotState> {
        self.slots[slot.index()].state
    }

    /// Visits a slot's keys in the namespace of `from`, in order and from that one on, until `visit` says false.
    ///
    /// # Errors
    /// [`ReadError`]; `Closed` when the image is lost.
    pub fn walk(&self, slot: Slot, from: &KeyName, visit: &mut dyn FnMut(&KeyName, &KeyState) -> bool) -> Result<(), ReadError> {
        self.walk_layers(slot, from, visit).map_err(|unread| match unread {
            TablesUnread::Closed => ReadError::Closed,
            TablesUnread::Disk(detail) => ReadError::Disk(detail),
            TablesUnread::Corrupt(detail) => ReadError::CorruptValue(detail),
        })
    }

    fn walk_layers(&self, slot: Slot, from: &KeyName, visit: &mut dyn FnMut(&KeyName, &KeyState) -> bool) -> Result<(), TablesUnread> {
        let (tables, image) = (self.tables.load_full().ok_or(TablesUnread::Closed)?, &self.slots[slot.index()]);
        let mut fresh = image.fresh.range(from..).take_while(|(name, _)| name.namespace == from.namespace).peekable();
        let (of_slot, mut first) = (prefix(slot, tables.generation(slot)), Vec::new());
        key_row(slot, tables.generation(slot), from, &mut first);
        for row in tables.keys.range((Bound::Included(first.as_slice()), Bound::Unbounded))? {
            let (row, sealed) = row?;
            let (_, _, name) = parse_key_row(row.value()).map_err(|_| corrupt(row.value()))?;
            if image.is_wiped || !row.value().starts_with(&of_slot) || name.namespace != from.namespace {
                break;
            }
            while let Some((newer, state)) = fresh.next_if(|(newer, _)| **newer <= name) {
                if state.as_ref().is_some_and(|state| !visit(newer, state)) {
                    return Ok(());
                }
            }
            let state = unseal_state(row.value(), sealed.value()).map_err(|_| corrupt(row.value()))?;
            if !image.fresh.contains_key(&name) && !visit(&name, &state) {
                return Ok(());
            }
        }
        fresh.all(|(name, state)| state.as_ref().is_none_or(|state| visit(name, state)));
        Ok(())
    }
}
