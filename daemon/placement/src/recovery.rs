//! Recovery of a quorum-replicated class of slots after nodes are permanently lost.
//!
//! ```text
//!   {a b c}, c lost:     a majority survives: the set is kept, and later moved like any other
//!   {a b},   b lost:     {a}      no data is lost: each of two replicas has every committed write
//!   {a b c}, b, c lost:  {a}      writes that only b and c had are lost, and those that only a had take effect
//!   {b c d}, all lost:   a new set, which starts empty
//! ```
//!
//! All slots advance to a later epoch together, and stay stable or moving as they were. So a node that knows only the old sets learns of
//! the new ones before it decides anything. The surviving replicas keep their data.
//!
//! Every survivor takes part in the next round. Sets have at most five replicas, so one that lost its majority has at most two survivors,
//! and a majority of two is both. The first round after the recovery therefore sees the highest record that any survivor has.

use isochrone_ident::{Epoch, NodeId, Slot};

use crate::{ClassPlacement, Replicas, SlotTable};

/// A replica set that lost its majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    /// The set's slot.
    pub slot: Slot,
    /// How many replicas it had.
    pub had: usize,
    /// How many survive, which is at most half.
    pub left: usize,
}

impl Cut {
    /// Whether every old majority intersects every majority of the survivors, so that no committed write is lost.
    #[must_use]
    pub const fn loses_nothing(self) -> bool {
        self.left > 0 && self.had / 2 + 1 + self.left / 2 + 1 > self.had
    }
}

impl ClassPlacement {
    /// The active sets that lose their majority without the lost nodes. A moving slot has two active sets.
    pub fn cuts(&self, is_lost: impl Fn(NodeId) -> bool) -> impl Iterator<Item = Cut> {
        let active_sets = |slot| {
            let (current, next) = self.write_sets(slot);
            [Some(current), next].into_iter().flatten().map(move |set| (slot, set))
        };
        let cut = move |(slot, set): (Slot, Replicas<'_>)| {
            let left = set.filter(|&node| !is_lost(node)).count();
            (left * 2 <= set.len()).then_some(Cut { slot, had: set.len(), left })
        };
        Slot::all().flat_map(active_sets).filter_map(cut)
    }

    /// The placement without the lost nodes, one epoch later.
    ///
    /// A set that keeps its majority is unchanged. Any other is reduced to its survivors. If one of a moving slot's sets has no survivors,
    /// the other set replaces it. A slot with no survivors at all starts empty on its replicas in `fallback`, which must be a table of
    /// surviving nodes.
    #[must_use]
    pub fn without(&self, is_lost: impl Fn(NodeId) -> bool, fallback: &SlotTable) -> Self {
        let left = |set: Replicas<'_>| -> Vec<NodeId> {
            let left: Vec<NodeId> = set.filter(|&node| !is_lost(node)).collect();
            if left.len() * 2 > set.len() { set.collect() } else { left }
        };
        let or_fallback = |set: Vec<NodeId>, slot| if set.is_empty() { fallback.replicas(slot).collect() } else { set };
        let (mut current, mut next) = (Vec::new(), Vec::new());
        for slot in Slot::all() {
            match self.write_sets(slot) {
                (from, Some(to)) => {
                    let (from, to) = (left(from), left(to));
                    let (new_from, new_to) = (if from.is_empty() { &to } else { &from }, if to.is_empty() { &from } else { &to });
                    current.push(or_fallback(new_from.clone(), slot));
                    next.push(or_fallback(new_to.clone(), slot));
                }
                (set, None) => {
                    let set = or_fallback(left(set), slot);
                    current.push(set.clone());
                    next.push(set);
                }
            }
        }
        let next = self.is_moving().then(|| SlotTable::of_rows(&next));
        self.replaced(Epoch(self.epoch.0.saturating_add(1)), SlotTable::of_rows(&current), next)
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::SLOTS;

    use super::*;
    use crate::{Joins, Phase};

    fn table(row: &[u128]) -> SlotTable {
        let row: Vec<NodeId> = row.iter().copied().map(NodeId).collect();
        SlotTable::of_rows(&vec![row; usize::from(SLOTS)])
    }

    fn ids(replicas: Replicas<'_>) -> Vec<u128> {
        replicas.map(|node| node.0).collect()
    }

    fn sets(class: &ClassPlacement, slot: Slot) -> (Vec<u128>, Option<Vec<u128>>) {
        let (current, next) = class.write_sets(slot);
        (ids(current), next.map(ids))
    }

    fn moving(from: &[u128], to: &[u128]) -> ClassPlacement {
        let mut class = ClassPlacement::stable(Epoch(4), table(from));
        class.begin(table(to)).expect("all were stable");
        class
    }

    fn survivors(class: &ClassPlacement, lost: &[u128]) -> ClassPlacement {
        class.without(|node| lost.contains(&node.0), &table(&[8, 9]))
    }

    #[test]
    fn a_cut_loses_nothing_exactly_if_all_majorities_of_both_sets_meet() {
        for had in 1..=5_usize {
            for left in 0..=had / 2 {
                let majorities = |of: usize| (0_u32..1 << of).filter(move |set| set.count_ones() as usize > of / 2);
                let meet = left > 0 && majorities(had).all(|old| majorities(left).all(|new| old & new != 0));
                assert_eq!(Cut { slot: Slot::of_hash(0), had, left }.loses_nothing(), meet, "{left} of {had}");
                assert!(left <= 2, "a majority of two is both");
            }
        }
    }

    #[test]
    fn sets_with_a_majority_are_kept_and_others_shrink_to_the_survivors() {
        let slot = Slot::of_hash(3);
        let class = ClassPlacement::stable(Epoch(4), table(&[1, 2, 3]));
        assert_eq!(class.cuts(|node| node == NodeId(3)).count(), 0);
        assert_eq!(sets(&survivors(&class, &[3]), slot), (vec![1, 2, 3], None));
        let lost = |node| node != NodeId(2);
        assert_eq!(class.cuts(lost).next(), Some(Cut { slot: Slot::of_hash(0), had: 3, left: 1 }));
        let left = survivors(&class, &[1, 3]);
        assert_eq!((sets(&left, slot), left.phase(slot)), ((vec![2], None), Phase::Stable(Epoch(5))));
        assert_eq!(sets(&survivors(&class, &[1, 2, 3]), slot), (vec![8, 9], None), "no survivors");
    }

    #[test]
    fn a_moving_slot_keeps_moving_between_the_survivors() {
        let slot = Slot::of_hash(3);
        let class = moving(&[1, 2, 3], &[3, 4, 5]);
        let left = survivors(&class, &[1, 2]);
        assert_eq!((sets(&left, slot), left.phase(slot)), ((vec![3], Some(vec![3, 4, 5])), Phase::Joint { from: Epoch(5), to: Epoch(6) }));
        assert_eq!(
            sets(&survivors(&class, &[1, 2, 3]), slot),
            (vec![3, 4, 5], Some(vec![3, 4, 5])),
            "the new set replaces the lost old one"
        );
        assert_eq!(sets(&survivors(&class, &[3, 4, 5]), slot), (vec![1, 2, 3], Some(vec![1, 2, 3])));
        assert_eq!(sets(&survivors(&class, &[1, 2, 3, 4, 5]), slot), (vec![8, 9], Some(vec![8, 9])));
    }

    #[test]
    fn a_slot_that_has_moved_stays_so_and_its_new_replicas_keep_what_they_have() {
        let (moved, still) = (Slot::of_hash(3), Slot::of_hash(4));
        let stable = ClassPlacement::stable(Epoch(4), table(&[1, 2, 3]));
        let mut class = stable.clone();
        class.begin(table(&[4, 5, 6])).expect("all were stable");
        let joins = Joins::together(&stable).followed(&stable, &class);
        class.complete([moved]);
        let left = survivors(&class, &[2, 3, 5, 6]);
        assert_eq!((sets(&left, moved), left.phase(moved)), ((vec![4], None), Phase::Stable(Epoch(6))));
        assert_eq!(sets(&left, still), (vec![1], Some(vec![4])));
        let joins = joins.of_remains(&class, &left);
        assert!(joins.fit(&left));
        let joined = |slot, node| joins.of(&left, slot, NodeId(node));
        assert_eq!((joined(moved, 4), joined(still, 4), joined(still, 1)), (Some(Epoch(5)), Some(Epoch(5)), Some(Epoch(4))), "Q4");
        assert_eq!((joined(moved, 1), joined(moved, 6)), (None, None));
        let fallback = class.without(|_| true, &table(&[8, 9]));
        assert_eq!(
            Joins::together(&stable).of_remains(&class, &fallback).of(&fallback, still, NodeId(8)),
            Some(Epoch(5)),
            "it starts empty"
        );
    }

    #[test]
    fn sets_of_different_sizes_round_trip() {
        let mut rows = vec![vec![NodeId(1), NodeId(2)]; usize::from(SLOTS)];
        rows[7] = vec![NodeId(2)];
        let table = SlotTable::of_rows(&rows);
        assert_eq!((ids(table.replicas(Slot::of_hash(7))), table.loads()), (vec![2], vec![4095, 4096]));
        let bytes = postcard::to_vec(&table).expect("encodes");
        assert_eq!(postcard::from_bytes::<SlotTable>(&bytes), Ok(table.clone()));
        assert!(!table.slots_of(NodeId(1)).any(|slot| slot == Slot::of_hash(7)));
    }
}
