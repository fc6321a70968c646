//! Which namespaces of a cluster file get a table of their own (P8, P9), and with which policy.

use std::collections::{BTreeMap, BTreeSet};

use isochrone_config::{ClusterSpec, Mode, NamespaceSpec, REPLICAS_MAX};
use isochrone_council::{ClusterState, NextTables};
use isochrone_ident::{CACHE, Namespace, Region, is_cache_database};
use isochrone_placement::{
    POLICIES_MAX, POLICY_REPLICAS_MAX, Policy, PolicyAssignments, STRONG_POLICIES_MAX, SlotTable, UnmetPolicy, strong_width,
};

/// The least width of the default table once a strong namespace has left it.
const INTERNAL_REPLICAS: u8 = 3;

/// Why the policies of a file are refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyError {
    #[error("namespace {0} cannot be placed: {1}")]
    Unmet(Namespace, UnmetPolicy),
    #[error("the namespaces have {0} different placements, and at most {POLICIES_MAX} are allowed; give some the same settings")]
    TooMany(usize),
    #[error("the different placements have {0} replicas together, and at most {POLICY_REPLICAS_MAX} are allowed")]
    TooWide(usize),
    #[error("{0} strong namespaces have a placement of their own, and at most {STRONG_POLICIES_MAX} are allowed")]
    TooManyStrong(usize),
    #[error("namespace {0} stays in its regions, so {1} must be among them until it has no members: its daemons have the values")]
    RegionDropped(Namespace, Region),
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
    if spec.mode == Mode::Strong && settings.replicas_per_region.is_none() {
        // An even set tolerates no more failures than the odd one below it.
        policy.replicas = Some(spec.replicas | 1);
    }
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
            check_regions_are_kept(state, current, next, &name)?;
            if spec.mode == Mode::Strong {
                continue;
            }
            let group = state.policies.group_of(&name);
            let earlier = before.get(&name).map(|earlier| earlier.replicas);
            let has_same_replicas = earlier.map_or(spec.replicas <= state.file.width, |earlier| earlier == spec.replicas);
            if group.is_none() && next.placement(&name).is_none() && has_same_replicas && spec.replicas <= REPLICAS_MAX {
                placement.width = placement.width.max(spec.replicas);
                continue;
            }
            let policy = policy_of(next, &spec);
            if group.is_none_or(|group| group.policy != policy) {
                policy.check(&tables.candidates).map_err(|unmet| PolicyError::Unmet(name.clone(), unmet))?;
            }
            if let (None, Some(replicas)) = (group, earlier) {
                placement.assignments.default_replicas.insert(name.clone(), replicas);
            }
            placement.assignments.policies.insert(name, policy);
        }
        let distinct = BTreeSet::from_iter(placement.assignments.policies.values());
        if distinct.len() > POLICIES_MAX {
            return Err(PolicyError::TooMany(distinct.len()));
        }
        let replicas = placement.add_tables(state, tables) + placement.add_strong(state, tables, current, next)?;
        if replicas > POLICY_REPLICAS_MAX {
            return Err(PolicyError::TooWide(replicas));
        }
        Ok(placement)
    }

    /// Gives a strong namespace a policy if it has placement settings, or asks for a new number of replicas that the default table does
    /// not have. One whose settings stay as they are keeps its replicas, even if it has more than it asks for. Returns the number of
    /// replicas in the distinct tables.
    fn add_strong(
        &mut self,
        state: &ClusterState,
        tables: &NextTables<'_>,
        current: &ClusterSpec,
        next: &ClusterSpec,
    ) -> Result<usize, PolicyError> {
        let assigned = state.strong_policies.policies();
        // The keys of a removed namespace are erased where they are.
        let is_removed = |(name, _): &(&Namespace, &Policy)| next.removed_namespaces().contains(*name);
        let mut policies = BTreeMap::from_iter(assigned.iter().filter(is_removed).map(|(name, policy)| (name.clone(), policy.clone())));
        let mut specs = Vec::from_iter(next.namespaces().filter(|spec| spec.mode == Mode::Strong));
        let needs_table = |spec: &NamespaceSpec| {
            assigned.contains_key(&spec.name) || next.placement(&spec.name).is_some() || spec.replicas > REPLICAS_MAX
        };
        specs.sort_by_key(|spec| !needs_table(spec));

        for spec in specs {
            let earlier = current.namespace(&spec.name);
            let is_unchanged = earlier.is_some_and(|earlier| earlier.replicas == spec.replicas);
            let fits_default = is_unchanged || spec.replicas | 1 == strong_width(state.file.width, usize::MAX);
            // Release 0.5.0 accepts any number of namespaces that only set `replicas`.
            if !needs_table(spec) && (fits_default || policies.len() >= STRONG_POLICIES_MAX) {
                self.width = self.width.max(spec.replicas);
                continue;
            }
            // The default table still has the locks and sagas.
            self.width = self.width.max(INTERNAL_REPLICAS);
            let policy = policy_of(next, spec);
            if assigned.get(&spec.name) != Some(&policy) {
                policy.check(&tables.candidates).map_err(|unmet| PolicyError::Unmet(spec.name.clone(), unmet))?;
                if earlier.is_some() {
                    let class = state.strong_policies.tables().get(&spec.name).map_or(&state.placement.strong, |table| &table.class);
                    self.moves.push((spec.name.clone(), class.newest().clone(), tables.strong_policy_table(&spec.name, &policy)));
                }
            }
            policies.insert(spec.name.clone(), policy);
        }
        if policies.len() > STRONG_POLICIES_MAX {
            return Err(PolicyError::TooManyStrong(policies.len()));
        }
        let replicas = BTreeSet::from_iter(policies.values()).into_iter().map(|policy| policy.replica_count(&tables.candidates)).sum();
        self.assignments.strong = policies;
        Ok(replicas)
    }

    /// Plans the eventual tables. Returns the number of their replicas.
    fn add_tables(&mut self, state: &ClusterState, tables: &NextTables<'_>) -> usize {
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
        planned.values().map(|table| usize::from(table.width())).sum()
    }
}

/// A namespace that stays in its regions may gain some, but loses only those without members (P10).
fn check_regions_are_kept(state: &ClusterState, current: &ClusterSpec, next: &ClusterSpec, name: &Namespace) -> Result<(), PolicyError> {
    let (Some(before), Some(after)) = (current.placement(name), next.placement(name)) else { return Ok(()) };
    let mut dropped = before.regions.difference(&after.regions);
    match dropped.find(|region| state.members.values().any(|member| member.region == **region)) {
        Some(region) if before.stays_in_regions => Err(PolicyError::RegionDropped(name.clone(), region.clone())),
        _ => Ok(()),
    }
}
