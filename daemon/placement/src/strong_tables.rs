//! The tables of the strong namespaces that have a policy of their own (P9).
//!
//! ```text
//!   the default table ──assign──> unchanged ──begin──> its own table, moving from a copy of the default one ──complete──> its own table
//! ```
//!
//! Only the beginning of an epoch puts a namespace on another table, and that changes the phase of every slot. So two daemons that agree on
//! a slot's phase agree on the replicas of each of its keys. All strong tables share the epochs and the moved slots of the default one.
//!
//! Namespaces with the same policy get the same table, but each has its own join epochs, because they came to it at different times.

use std::collections::BTreeMap;

use isochrone_ident::{Namespace, NodeId, Slot};
use serde::{Deserialize, Serialize};

use crate::{BeginError, ClassPlacement, Joins, Policy, SlotTable};

/// The most strong namespaces with a policy. Each costs every daemon about a megabyte.
pub const STRONG_POLICIES_MAX: usize = 16;

/// The placement of one strong namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StrongTable {
    /// The policy for which its newest table was computed. `None` once the namespace is gone, and its tombstones return to the default
    /// table.
    pub policy: Option<Policy>,
    /// Its tables.
    pub class: ClassPlacement,
    /// The join epochs of `class` (Q4).
    pub joins: Joins,
}

/// The strong namespaces that are not on the default table, or are about to leave it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StrongTables {
    policies: BTreeMap<Namespace, Policy>,
    tables: BTreeMap<Namespace, StrongTable>,
}

impl StrongTables {
    /// The policies of the cluster file. They take effect with the next epoch.
    #[must_use]
    pub const fn policies(&self) -> &BTreeMap<Namespace, Policy> {
        &self.policies
    }

    /// The namespaces that have a table of their own.
    #[must_use]
    pub const fn tables(&self) -> &BTreeMap<Namespace, StrongTable> {
        &self.tables
    }

    /// Whether no namespace has a policy or a table.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.tables.is_empty()
    }

    /// Whether each namespace's newest table was computed for its policy.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        let placed = self.tables.iter().filter_map(|(ns, table)| Some((ns, table.policy.as_ref()?)));
        placed.eq(&self.policies)
    }

    /// The newest table that was computed for a policy.
    #[must_use]
    pub fn placed_table(&self, policy: &Policy) -> Option<&SlotTable> {
        self.tables.values().find(|table| table.policy.as_ref() == Some(policy)).map(|table| table.class.newest())
    }

    /// Whether every table has the epoch and the moving slots of `default`, and valid join epochs. Data from a disk or a peer may not.
    #[must_use]
    pub fn are_in_step_with(&self, default: &ClassPlacement) -> bool {
        self.tables.values().all(|StrongTable { class, joins, .. }| {
            class.epoch == default.epoch && class.moving_slots().eq(default.moving_slots()) && joins.fit(class)
        })
    }

    /// Replaces the policies.
    pub fn assign(&mut self, policies: BTreeMap<Namespace, Policy>) {
        self.policies = policies;
    }

    /// Begins the next epoch in `default` and in all tables. `tables` must have a table for each policy. A slot moves in all of them if it
    /// changes in one.
    ///
    /// # Errors
    /// [`BeginError`]. Nothing has changed.
    pub fn begin(
        &mut self,
        default: &mut ClassPlacement,
        default_joins: &Joins,
        next: SlotTable,
        tables: &BTreeMap<Policy, SlotTable>,
    ) -> Result<(), BeginError> {
        let mut own = self.tables.clone();
        own.retain(|ns, table| self.policies.contains_key(ns) || table.policy.is_some() || table.class != *default);
        for ns in self.policies.keys() {
            own.entry(ns.clone()).or_insert_with(|| StrongTable { policy: None, class: default.clone(), joins: default_joins.clone() });
        }

        let mut moving = default.changed_slots(&next);
        let mut targets = Vec::new();
        for (ns, table) in &mut own {
            table.policy = self.policies.get(ns).cloned();
            let target = match &table.policy {
                Some(policy) => tables.get(policy).filter(|table| !table.members().is_empty()).ok_or(BeginError::NoNodes)?,
                None => &next,
            };
            moving.extend(table.class.changed_slots(target).iter());
            targets.push(target.clone());
        }
        for (table, target) in own.values_mut().zip(targets) {
            let before = table.class.clone();
            table.class.begin_moving(target, &moving)?;
            table.joins = table.joins.followed(&before, &table.class);
        }
        default.begin_moving(next, &moving)?;
        self.tables = own;
        Ok(())
    }

    /// Marks `slots` as moved in all tables. Do the same in the default table.
    pub fn complete(&mut self, slots: &[Slot]) {
        for table in self.tables.values_mut() {
            let before = table.class.clone();
            table.class.complete(slots.iter().copied());
            table.joins = table.joins.followed(&before, &table.class);
        }
    }

    /// Applies [`ClassPlacement::without`] to all tables. Do the same in the default table.
    pub fn drop_lost(&mut self, is_lost: impl Fn(NodeId) -> bool, fallback: &SlotTable) {
        for table in self.tables.values_mut() {
            let remains = table.class.without(&is_lost, fallback);
            table.joins = table.joins.of_remains(&table.class, &remains);
            table.class = remains;
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Epoch, SLOTS};

    use super::*;

    fn table(row: &[u128]) -> SlotTable {
        SlotTable::of_rows(&vec![row.iter().copied().map(NodeId).collect(); usize::from(SLOTS)])
    }

    struct Cluster {
        default: ClassPlacement,
        own: StrongTables,
    }

    impl Cluster {
        fn begin(&mut self, tables: &BTreeMap<Policy, SlotTable>) -> Result<(), BeginError> {
            let joins = Joins::together(&self.default);
            self.own.begin(&mut self.default, &joins, table(&[1, 2, 3]), tables)
        }

        fn complete(&mut self) {
            assert!(self.own.are_in_step_with(&self.default));
            self.default.complete(Slot::all());
            self.own.complete(&Vec::from_iter(Slot::all()));
            assert!(self.own.are_in_step_with(&self.default));
        }
    }

    #[test]
    fn p9_a_namespace_leaves_the_default_table_and_returns_to_it_only_by_moves() {
        let ns = Namespace::new("eu").expect("a name");
        let slot = Slot::of_hash(5);
        let mut cluster = Cluster { default: ClassPlacement::stable(Epoch(1), table(&[1, 2, 3])), own: StrongTables::default() };
        cluster.own.assign(BTreeMap::from([(ns.clone(), Policy::default())]));
        assert!(cluster.own.tables().is_empty() && !cluster.own.is_up_to_date());
        assert_eq!(cluster.begin(&BTreeMap::new()), Err(BeginError::NoNodes), "tables that were computed before the policy");
        assert!(!cluster.default.is_moving());

        cluster.begin(&BTreeMap::from([(Policy::default(), table(&[3, 4, 5]))])).expect("begins");
        let own = &cluster.own.tables()[&ns];
        let joined = [1, 3, 4].map(|node| own.joins.of(&own.class, slot, NodeId(node)));
        assert_eq!(joined, [Some(Epoch(1)), Some(Epoch(1)), Some(Epoch(2))]);
        assert!(cluster.own.is_up_to_date() && cluster.default.is_moving());
        cluster.complete();

        cluster.own.assign(BTreeMap::new());
        assert!(!cluster.own.is_up_to_date());
        cluster.begin(&BTreeMap::new()).expect("begins");
        assert_eq!(cluster.own.tables()[&ns].class.next(), Some(&table(&[1, 2, 3])));
        cluster.complete();
        assert!(cluster.own.is_up_to_date() && !cluster.own.is_empty());
        cluster.begin(&BTreeMap::new()).expect("begins");
        assert!(cluster.own.is_empty());
    }
}
