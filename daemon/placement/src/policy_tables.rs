//! The tables of the namespaces that have a policy of their own (P8).
//!
//! ```text
//!   the default table ──assign──> a group with a copy of it ──begin, complete──> a group with the policy's table
//! ```
//!
//! Assigning a policy changes no key's replicas. Only an epoch does. All tables share the epochs and the moved slots of the default table,
//! so a slot has one phase whatever its namespace.

use std::collections::{BTreeMap, BTreeSet};

use isochrone_ident::{Namespace, Slot};
use serde::{Deserialize, Serialize};

use crate::{BeginError, ClassPlacement, Policy, SlotSet, SlotTable};

/// The most distinct policies in a cluster.
pub const POLICIES_MAX: usize = 16;
/// The most replicas of a slot in the tables of all policies together. An epoch's tables must fit into one message.
pub const POLICY_REPLICAS_MAX: usize = 128;

/// Namespaces that have the same policy and the same replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PolicyGroup {
    /// Its namespaces.
    pub namespaces: BTreeSet<Namespace>,
    /// The policy that they have in the cluster file.
    pub policy: Policy,
    /// Whether the newest table was computed for that policy.
    pub is_up_to_date: bool,
    /// Their tables.
    pub class: ClassPlacement,
}

/// The policies of a new cluster file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PolicyAssignments {
    /// Each namespace that has a table of its own, with its policy.
    pub policies: BTreeMap<Namespace, Policy>,
    /// For those that may have keys on the default table, how many of its replicas they use.
    pub default_replicas: BTreeMap<Namespace, u8>,
    /// The tables on which new namespaces start.
    pub first_tables: BTreeMap<Policy, SlotTable>,
    /// The policies of strong namespaces (P9).
    pub strong: BTreeMap<Namespace, Policy>,
}

/// All groups. A namespace that is in none uses the default table.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Vec<PolicyGroup>", into = "Vec<PolicyGroup>")]
pub struct PolicyTables {
    groups: Vec<PolicyGroup>,
    /// The index of each namespace's group.
    index: BTreeMap<Namespace, usize>,
}

impl PolicyTables {
    /// All groups.
    #[must_use]
    pub fn groups(&self) -> &[PolicyGroup] {
        &self.groups
    }

    /// A namespace's group. Does not allocate.
    #[inline]
    #[must_use]
    pub fn group_of(&self, ns: &Namespace) -> Option<&PolicyGroup> {
        if self.groups.is_empty() { None } else { self.index.get(ns).map(|&index| &self.groups[index]) }
    }

    /// Whether every table has the epoch and the moving slots of `default`. Data from a disk or a peer may not.
    #[must_use]
    pub fn are_in_step_with(&self, default: &ClassPlacement) -> bool {
        self.groups.iter().all(|group| group.class.epoch == default.epoch && group.class.moving_slots().eq(default.moving_slots()))
    }

    /// The groups after a new cluster file. A namespace that has keys keeps its replicas.
    #[must_use]
    pub fn assigned(&self, default: &ClassPlacement, assignments: &PolicyAssignments) -> Self {
        let mut groups: Vec<PolicyGroup> = Vec::new();
        // Most namespaces come from few places, so each place's tables are copied once.
        let mut made = BTreeMap::new();
        for (ns, policy) in &assignments.policies {
            let replicas = assignments.default_replicas.get(ns).copied();
            let index = *made.entry((self.index.get(ns), replicas, policy)).or_insert_with(|| {
                let (class, is_up_to_date) = match (self.group_of(ns), replicas, assignments.first_tables.get(policy)) {
                    (Some(group), ..) => (group.class.clone(), group.is_up_to_date && group.policy == *policy),
                    (None, None, Some(first)) => (default.with_tables(|_| first.clone()), true),
                    (None, replicas, _) => (default.with_tables(|table| table.truncated(replicas.unwrap_or(u8::MAX))), false),
                };
                groups.push(PolicyGroup { namespaces: BTreeSet::new(), policy: policy.clone(), is_up_to_date, class });
                groups.len() - 1
            });
            groups[index].namespaces.insert(ns.clone());
        }
        Self::from(groups)
    }

    /// Begins the next epoch in `default` and in all groups. `tables` must have a table for each of their policies. A slot moves in all of
    /// them if it changes in one.
    ///
    /// # Errors
    /// [`BeginError`]. Nothing has changed.
    pub fn begin(&mut self, default: &mut ClassPlacement, next: SlotTable, tables: &BTreeMap<Policy, SlotTable>) -> Result<(), BeginError> {
        let mut moving = default.changed_slots(&next);
        for group in &self.groups {
            let table = tables.get(&group.policy).filter(|table| !table.members().is_empty()).ok_or(BeginError::NoNodes)?;
            moving.extend(group.class.changed_slots(table).iter());
        }
        default.begin_moving(next, &moving)?;
        let mut groups = std::mem::take(&mut self.groups);
        for group in &mut groups {
            group.class.begin_moving(tables[&group.policy].clone(), &moving)?;
            group.is_up_to_date = true;
        }
        *self = Self::from(groups);
        Ok(())
    }

    /// Marks `slots` as moved in all groups. Do the same in the default table.
    pub fn complete(&mut self, slots: &[Slot]) {
        let slots = SlotSet::from_iter(slots.iter().copied());
        let mut groups = std::mem::take(&mut self.groups);
        for group in &mut groups {
            group.class.complete(slots.iter());
        }
        *self = Self::from(groups);
    }
}

/// Merges the groups that have become equal.
impl From<Vec<PolicyGroup>> for PolicyTables {
    fn from(unmerged: Vec<PolicyGroup>) -> Self {
        let mut groups: Vec<PolicyGroup> = Vec::new();
        for group in unmerged {
            let is_equal = |known: &&mut PolicyGroup| {
                known.policy == group.policy && known.is_up_to_date == group.is_up_to_date && known.class == group.class
            };
            match groups.iter_mut().find(is_equal) {
                Some(known) => known.namespaces.extend(group.namespaces),
                None => groups.push(group),
            }
        }
        let index =
            groups.iter().enumerate().flat_map(|(index, group)| group.namespaces.iter().map(move |ns| (ns.clone(), index))).collect();
        Self { groups, index }
    }
}

impl From<PolicyTables> for Vec<PolicyGroup> {
    fn from(tables: PolicyTables) -> Self {
        tables.groups
    }
}
