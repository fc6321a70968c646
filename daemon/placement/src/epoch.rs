//! Placement epochs, and how a class of slots moves from one epoch to the next, slot by slot.
//!
//! ```text
//!                begin(next)                    complete(slots) ... the last one
//!   all STABLE(e) ---------> JOINT(e, e+1) ---> moved = STABLE(e+1) ---------> all STABLE(e+1)
//!                              |  a slot whose set is the same, or was empty, ^
//!                              +----------------------------------------------+  counts as moved at once
//! ```

use isochrone_ident::{Epoch, Slot};
use serde::{Deserialize, Serialize};

use crate::{Replicas, SlotSet, SlotTable};

/// A slot's phase in a placement change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The slot has only this epoch's replica set.
    Stable(Epoch),
    /// The slot is moving. Reads go to the set of `from`, and writes to both sets.
    Joint {
        /// The epoch whose set still serves reads.
        from: Epoch,
        /// The epoch whose set is being filled. It is always the next one.
        to: Epoch,
    },
}

/// Why an epoch did not begin. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BeginError {
    /// Slots are still moving to the previous new epoch. A slot can have at most two active sets.
    #[error("slots are still moving to epoch {0}")]
    Moving(Epoch),
    /// The next table has no nodes but the current one does, so the change would drop all data.
    #[error("the next table has no nodes")]
    NoNodes,
}

/// A class placement decoded from a peer or a disk is inconsistent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("inconsistent placement: slots are marked as moved without a next table, or all have moved but the epoch has not changed")]
pub struct InvalidClass;

/// The placement of one class of slots (eventual or strong): the current epoch's table, plus the next one while slots move. Only the
/// council's commands change it, in log order, so it is the same on every node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "EncodedClass", into = "EncodedClass")]
pub struct ClassPlacement {
    /// The current epoch: e in STABLE(e) and JOINT(e, e+1). It increases by one whenever all slots have moved.
    pub epoch: Epoch,
    current: SlotTable,
    next: Option<SlotTable>,
    moved: SlotSet,
}

#[derive(Serialize, Deserialize)]
struct EncodedClass {
    epoch: Epoch,
    current: SlotTable,
    next: Option<SlotTable>,
    moved: SlotSet,
}

impl ClassPlacement {
    /// Creates a placement with all slots STABLE in `epoch`.
    #[must_use]
    pub fn stable(epoch: Epoch, table: SlotTable) -> Self {
        Self { epoch, current: table, next: None, moved: SlotSet::default() }
    }

    /// The table of the current epoch.
    #[must_use]
    pub const fn current(&self) -> &SlotTable {
        &self.current
    }

    /// The table of the next epoch, while slots move to it.
    #[must_use]
    pub const fn next(&self) -> Option<&SlotTable> {
        self.next.as_ref()
    }

    /// The slot's phase.
    #[must_use]
    pub fn phase(&self, slot: Slot) -> Phase {
        let to = Epoch(self.epoch.0.saturating_add(1));
        match (self.is_moving(), self.moved.contains(slot)) {
            (false, _) => Phase::Stable(self.epoch),
            (true, true) => Phase::Stable(to),
            (true, false) => Phase::Joint { from: self.epoch, to },
        }
    }

    /// The replicas that serve reads: R_e, or R_{e+1} once this slot has moved. Does not allocate.
    #[must_use]
    pub fn read_set(&self, slot: Slot) -> Replicas<'_> {
        match &self.next {
            Some(next) if self.moved.contains(slot) => next.replicas(slot),
            _ => self.current.replicas(slot),
        }
    }

    /// The replicas that receive writes: the read set, plus R_{e+1} while the slot is JOINT. A node may be in both. Does not allocate.
    #[must_use]
    pub fn write_sets(&self, slot: Slot) -> (Replicas<'_>, Option<Replicas<'_>>) {
        let filling = self.next.as_ref().filter(|_| !self.moved.contains(slot));
        (self.read_set(slot), filling.map(|next| next.replicas(slot)))
    }

    /// Whether any slot is JOINT.
    #[must_use]
    pub const fn is_moving(&self) -> bool {
        self.next.is_some()
    }

    /// The slots that are JOINT, in order.
    pub fn moving_slots(&self) -> impl Iterator<Item = Slot> + '_ {
        Slot::all().filter(|&slot| self.is_moving() && !self.moved.contains(slot))
    }

    /// Begins the next epoch. A slot counts as moved immediately if its set was empty or is unchanged. Order matters here, because a
    /// namespace with fewer replicas uses the first ones. If no slot has to move, the class is in the next epoch when this returns.
    ///
    /// # Errors
    /// [`BeginError`]. Nothing has changed.
    pub fn begin(&mut self, next: SlotTable) -> Result<(), BeginError> {
        let moving = self.changed_slots(&next);
        self.begin_moving(next, &moving)
    }

    /// The slots that have replicas, and get others in `next`.
    pub(crate) fn changed_slots(&self, next: &SlotTable) -> SlotSet {
        let is_changed = |slot: &Slot| {
            let old = self.current.replicas(*slot);
            !old.is_empty() && !old.eq(next.replicas(*slot))
        };
        Slot::all().filter(is_changed).collect()
    }

    /// Like [`Self::begin`], where `moving` includes the changed slots.
    pub(crate) fn begin_moving(&mut self, next: SlotTable, moving: &SlotSet) -> Result<(), BeginError> {
        if self.is_moving() {
            return Err(BeginError::Moving(Epoch(self.epoch.0.saturating_add(1))));
        }
        if next.members().is_empty() && !self.current.members().is_empty() {
            return Err(BeginError::NoNodes);
        }
        self.moved = Slot::all().filter(|slot| !moving.contains(*slot)).collect();
        self.next = Some(next);
        self.finish();
        Ok(())
    }

    /// Marks `slots` as moved. This is idempotent. Returns `true` if they were the last ones, so that the class is STABLE in the next
    /// epoch. Does nothing and returns `false` if no move is in progress.
    pub fn complete(&mut self, slots: impl IntoIterator<Item = Slot>) -> bool {
        if !self.is_moving() {
            return false;
        }
        self.moved.extend(slots);
        self.finish()
    }

    /// A copy with another epoch and other tables, but the same moved slots. `next` must be `Some` while any slot is moving.
    pub(crate) fn replaced(&self, epoch: Epoch, current: SlotTable, next: Option<SlotTable>) -> Self {
        Self { epoch, current, next, moved: self.moved.clone() }
    }

    /// A copy in the same phases, with each table replaced.
    pub(crate) fn with_tables(&self, replace: impl Fn(&SlotTable) -> SlotTable) -> Self {
        self.replaced(self.epoch, replace(&self.current), self.next.as_ref().map(replace))
    }

    /// The table that slots are moving to, or else the current one.
    #[must_use]
    pub fn newest(&self) -> &SlotTable {
        self.next.as_ref().unwrap_or(&self.current)
    }

    fn finish(&mut self) -> bool {
        match self.next.take_if(|_| self.moved.is_full()) {
            Some(next) => {
                *self = Self::stable(Epoch(self.epoch.0.saturating_add(1)), next);
                true
            }
            None => false,
        }
    }
}

impl TryFrom<EncodedClass> for ClassPlacement {
    type Error = InvalidClass;

    fn try_from(EncodedClass { epoch, current, next, moved }: EncodedClass) -> Result<Self, InvalidClass> {
        let sound = if next.is_some() { !moved.is_full() } else { moved.is_empty() };
        if sound { Ok(Self { epoch, current, next, moved }) } else { Err(InvalidClass) }
    }
}

impl From<ClassPlacement> for EncodedClass {
    fn from(ClassPlacement { epoch, current, next, moved }: ClassPlacement) -> Self {
        Self { epoch, current, next, moved }
    }
}

/// The placement of all slots: the flat table that the request path reads (P4).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Placement {
    /// For eventual namespaces.
    pub eventual: ClassPlacement,
    /// For strong namespaces.
    pub strong: ClassPlacement,
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{NodeId, SLOTS};

    use super::*;

    fn table(row: &[u16]) -> SlotTable {
        let nodes = (0..4).map(NodeId).collect();
        SlotTable::from_parts(row.len() as u8, nodes, row.repeat(usize::from(SLOTS))).expect("a sound table")
    }

    fn changed_at(slot: usize, row: &[u16], other: &[u16]) -> SlotTable {
        let mut cells = row.repeat(usize::from(SLOTS));
        cells[slot * row.len()..][..row.len()].copy_from_slice(other);
        SlotTable::from_parts(row.len() as u8, (0..4).map(NodeId).collect(), cells).expect("a sound table")
    }

    fn ids(replicas: Replicas<'_>) -> Vec<u128> {
        replicas.map(|node| node.0).collect()
    }

    #[test]
    fn a_moving_slot_is_read_from_the_old_set_and_written_to_both() {
        let (still, moving) = (Slot::of_hash(1), Slot::of_hash(2));
        let mut class = ClassPlacement::stable(Epoch(7), table(&[0, 1]));
        assert_eq!(class.phase(moving), Phase::Stable(Epoch(7)));
        class.begin(changed_at(2, &[0, 1], &[1, 3])).expect("all were stable");
        assert_eq!(class.moving_slots().collect::<Vec<_>>(), [moving]);
        assert_eq!(class.phase(still), Phase::Stable(Epoch(8)));
        assert!(class.write_sets(still).1.is_none());
        assert_eq!(class.phase(moving), Phase::Joint { from: Epoch(7), to: Epoch(8) });
        assert_eq!(ids(class.read_set(moving)), [0, 1]);
        assert_eq!(class.write_sets(moving).1.map(ids), Some(vec![1, 3]));
        assert!(!class.complete([still]));
        assert!(class.complete([moving]));
        assert_eq!((class.phase(moving), class.epoch), (Phase::Stable(Epoch(8)), Epoch(8)));
        assert_eq!(ids(class.read_set(moving)), [1, 3]);
        assert!(!class.is_moving() && !class.complete([moving]));
    }

    #[test]
    fn a_moved_slot_is_read_and_written_at_its_new_set_while_others_still_move() {
        let mut class = ClassPlacement::stable(Epoch(1), table(&[0, 1]));
        class.begin(table(&[2, 3])).expect("all were stable");
        assert_eq!(class.moving_slots().count(), usize::from(SLOTS));
        assert!(!class.complete(Slot::all().take(100)));
        let slot = Slot::of_hash(99);
        assert_eq!(class.phase(slot), Phase::Stable(Epoch(2)));
        assert_eq!((ids(class.read_set(slot)), class.write_sets(slot).1.is_none()), (vec![2, 3], true));
        assert_eq!(class.begin(table(&[0, 1])), Err(BeginError::Moving(Epoch(2))));
    }

    #[test]
    fn an_epoch_that_moves_nothing_is_done_at_once() {
        let mut class = ClassPlacement::default();
        class.begin(table(&[0, 1])).expect("nothing was placed");
        assert_eq!((class.epoch, class.is_moving()), (Epoch(1), false));
        class.begin(table(&[0, 1])).expect("all are stable");
        assert_eq!((class.epoch, class.is_moving()), (Epoch(2), false));
        assert_eq!(ids(class.read_set(Slot::of_hash(0))), [0, 1]);
        assert_eq!(class.begin(SlotTable::empty()), Err(BeginError::NoNodes));
        assert_eq!(class.epoch, Epoch(2));
    }

    #[test]
    fn a_set_in_another_order_moves_because_a_namespace_may_use_its_first_replicas_only() {
        let mut class = ClassPlacement::stable(Epoch(1), table(&[0, 1]));
        class.begin(table(&[1, 0])).expect("all are stable");
        assert_eq!(class.moving_slots().count(), usize::from(SLOTS));
        assert_eq!(ids(class.read_set(Slot::of_hash(0))), [0, 1]);
    }

    #[test]
    fn a_class_round_trips_and_an_inconsistent_one_does_not_decode() {
        let mut class = ClassPlacement::stable(Epoch(3), table(&[0, 1]));
        class.begin(table(&[2, 1])).expect("all were stable");
        class.complete(Slot::all().skip(9));
        let placement = Placement { eventual: class.clone(), strong: ClassPlacement::default() };
        let bytes = postcard::to_vec(&placement).expect("encodes");
        assert_eq!(postcard::from_bytes::<Placement>(&bytes), Ok(placement));
        let moved_without_next = EncodedClass { next: None, ..class.clone().into() };
        let all_moved = EncodedClass { moved: Slot::all().collect(), ..class.into() };
        for bad in [moved_without_next, all_moved] {
            let bytes = postcard::to_vec(&bad).expect("encodes");
            assert!(postcard::from_bytes::<ClassPlacement>(&bytes).is_err());
        }
    }
}
