//! Which namespaces of a cluster file get a table of their own (P8), and with which policy.

use std::collections::{BTreeMap, BTreeSet};

use isochrone_config::{ClusterSpec, Mode, NamespaceSpec, REPLICAS_MAX};
use isochrone_council::{ClusterState, NextTables};
use isochrone_ident::{CACHE, Namespace, is_cache_database};
use isochrone_placement::{POLICIES_MAX, POLICY_REPLICAS_MAX, Policy, PolicyAssignments, SlotTable, UnmetPolicy};

/// Why the policies of a file are refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyError {
    #[error("namespace {0} cannot be placed: {1}")]
    Unmet(Namespace, UnmetPolicy),
    #[error("the namespaces have {0} different placements, and at most {POLICIES_MAX} are allowed; give some the same settings")]
    TooMany(usize),
    #[error("the different placements have {0} replicas together, and at most {POLICY_REPLICAS_MAX} are allowed")]
    TooWide(usize),
}

/// What a new cluster file means for the placement.
pub(crate) struct FilePlacement {
    /// The width of the default tables.
    pub(crate) width: u8,
    pub(crate) assignments: PolicyAssignments,
    /// The namespaces whose keys move, each with its table now and afterwards.
    pub(crate) moves: Vec<(Namespace, SlotTable, SlotTable)>,
}

/// A namespace's policy as the file has it.
pub(crate) fn policy_of(file: &ClusterSpec, spec: &NamespaceSpec) -> Policy {
    let settings = file.placement(&spec.name).cloned().unwrap_or_default();
    let mut policy = Policy::default();
    policy.replicas = (!settings.is_in_every_region).then_some(spec.replicas);
    policy.per_region = settings.replicas_per_region;
    policy.regions = settings.regions;
    if settings.follows_traffic {
        policy.follows = if is_cache_database(spec.name.as_str()) { Namespace::new(CACHE).ok() } else { Some(spec.name.clone()) };
    }
    policy
}

fn all_namespaces(file: &ClusterSpec) -> BTreeMap<Namespace, NamespaceSpec> {
    file.namespaces().cloned().chain(file.cache_databases()).map(|spec| (spec.name.clone(), spec)).collect()
}

impl FilePlacement {
    /// The default table keeps the namespaces that only use some of its replicas, and always the same number. Any other eventual
    /// namespace gets a policy, and keeps one from then on.
    ///
    /// # Errors
    /// If a new or changed policy cannot be met. One that the cluster met earlier does not block other changes.
    pub(crate) fn of(
        state: &ClusterState,
        tables: &NextTables<'_>,
        current: &ClusterSpec,
        next: &ClusterSpec,
    ) -> Result<Self, PolicyError> {
        let before = all_namespaces(current);
        let mut placement = Self { width: 1, assignments: PolicyAssignments::default(), moves: Vec::new() };
        for (name, spec) in all_namespaces(next) {
            let group = state.policies.group_of(&name);
            let earlier = before.get(&name).map(|earlier| earlier.replicas);
            let fits_default =
                next.placement(&name).is_none() && earlier.map_or(spec.replicas <= state.file.width, |earlier| earlier == spec.replicas);
            if spec.mode == Mode::Strong || (group.is_none() && fits_default && spec.replicas <= REPLICAS_MAX) {
                placement.width = placement.width.max(spec.replicas);
                continue;
            }
            let policy = policy_of(next, &spec);
            if group.is_none_or(|group| group.policy != policy) {
                policy.check(&tables.candidates).map_err(|unmet| PolicyError::Unmet(name.clone(), unmet))?;
            }
            if let Some(replicas) = earlier.filter(|_| group.is_none()) {
                placement.assignments.default_replicas.insert(name.clone(), replicas);
            }
            placement.assignments.policies.insert(name, policy);
        }
        let distinct = BTreeSet::from_iter(placement.assignments.policies.values());
        if distinct.len() > POLICIES_MAX {
            return Err(PolicyError::TooMany(distinct.len()));
        }
        placement.add_tables(state, tables)?;
        Ok(placement)
    }

    fn add_tables(&mut self, state: &ClusterState, tables: &NextTables<'_>) -> Result<(), PolicyError> {
        let mut planned: BTreeMap<&Policy, SlotTable> = BTreeMap::new();
        for (name, policy) in &self.assignments.policies {
            let group = state.policies.group_of(name);
            let on_default =
                || self.assignments.default_replicas.get(name).map(|&count| state.placement.eventual.newest().truncated(count));
            let current = group.map(|group| group.class.newest().clone()).or_else(on_default);
            let table = planned
                .entry(policy)
                .or_insert_with(|| tables.placed_table(policy).cloned().unwrap_or_else(|| tables.policy_table(policy, current.as_ref())));
            match current {
                None => drop(self.assignments.first_tables.insert(policy.clone(), table.clone())),
                Some(current) if group.is_none_or(|group| group.policy != *policy) && !is_cache_database(name.as_str()) => {
                    self.moves.push((name.clone(), current, table.clone()));
                }
                Some(_) => {}
            }
        }
        match planned.values().map(|table| usize::from(table.width())).sum() {
            replicas if replicas > POLICY_REPLICAS_MAX => Err(PolicyError::TooWide(replicas)),
            _ => Ok(()),
        }
    }
}
