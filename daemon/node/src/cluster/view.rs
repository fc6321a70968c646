//! The request path's view of the cluster: an immutable snapshot that is replaced after each council decision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use isochrone_command::{Mode, NamespaceView, RedisDatabase};
use isochrone_config::Mode as NamespaceMode;
use isochrone_config::{ByteSize, ClusterSpec, NamespaceSpec, Retention};
use isochrone_council::{ClusterFile, ClusterState, Hints, Member, choose};
use isochrone_ident::{Epoch, Namespace, NodeId, Slot};
use isochrone_placement::{Placement, PolicyTables, Replicas, StrongTables, slot_of, strong_width};
use isochrone_replica::{ClusterTag, Session};
use xxhash_rust::xxh3::xxh3_64;

use super::format::CACHE_DATABASES;
use super::layout::{ReplicaLayout, TableLayouts, TableNamespaces};
use super::residency::{Residency, restricted_namespaces};

/// The cluster as of one council decision.
#[derive(Debug, Clone)]
pub(crate) struct ClusterView {
    /// The number of council decisions that this view reflects.
    pub(crate) applied: u64,
    /// The members.
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// The nodes that were removed or retired, and have not rejoined.
    pub(crate) removed: BTreeSet<NodeId>,
    /// How many stores were removed or retired. It only grows.
    pub(crate) removals: u64,
    /// The token of a session that depends on nothing.
    pub(crate) empty_token: Arc<str>,
    /// The cluster file.
    pub(crate) file: ClusterFile,
    /// The parsed cluster file, shared by all views with the same text.
    pub(crate) spec: Arc<ClusterSpec>,
    /// The Redis databases in the cluster file.
    pub(crate) redis_databases: Arc<[Arc<RedisDatabase>]>,
    /// The longest `fill_guard` among them.
    pub(crate) fill_guard_max: Option<std::time::Duration>,
    /// The default tables. It is another allocation whenever they or the tables of policies have changed.
    pub(crate) placement: Arc<Placement>,
    /// The tables of the namespaces that have a policy (P8).
    pub(crate) policies: Arc<PolicyTables>,
    /// The same for strong namespaces (P9).
    pub(crate) strong_policies: Arc<StrongTables>,
    /// The namespaces whose values this node may not handle (P10).
    pub(super) restricted: BTreeMap<Namespace, Residency>,
    /// What is missing before the cluster survives the loss of as many members as its size allows (C3).
    pub(crate) missing_redundancy: Option<MissingRedundancy>,
    /// The other members in this node's region.
    pub(crate) neighbours: Vec<NodeId>,
    /// The namespaces of the default Redis databases. They exist from the moment that `format` allows them.
    cache_databases: BTreeMap<Namespace, NamespaceSpec>,
    format: Arc<AtomicU32>,
    /// The numbers of replicas that namespaces use of the default table.
    replica_counts: BTreeSet<usize>,
    /// Whether any namespace has `write_lease`.
    pub(crate) has_write_leases: bool,
    /// The namespaces that have `read_leases`.
    pub(crate) read_lease_namespaces: Vec<Namespace>,
    served_fingerprint: u64,
    members_fingerprint: u64,
    /// The number of members in each region.
    region_sizes: Vec<usize>,
    me: NodeId,
}

/// Why no member may be stopped yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingRedundancy {
    /// This many slots lack replicas.
    Replicas(usize),
    /// The council lacks voters.
    Voters { present: usize, wanted: usize },
}

impl std::fmt::Display for MissingRedundancy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Replicas(slots) => write!(f, "{slots} slots do not have all their replicas in place, so stop no member yet"),
            Self::Voters { present, wanted } => write!(f, "the council has only {present} of its {wanted} voters, so stop no member yet"),
        }
    }
}

/// The number of voters that a council of these members has.
pub(crate) fn voter_count(members: &[&Member]) -> usize {
    choose(members, Hints { current: &BTreeSet::new(), leader: None, down: &BTreeSet::new() }).len()
}

/// A slot's replicas, truncated to a namespace's replica count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyReplicas {
    /// The replicas with complete data. Reads go to them.
    pub(crate) read: Vec<NodeId>,
    /// The new replicas that are still fetching the slot, excluding those in `read`.
    pub(crate) joining: Vec<NodeId>,
}

/// Hashes the node's rank in each slot's replica lists. The rank matters because a namespace with fewer replicas uses the first ones.
fn served_fingerprint(state: &ClusterState, me: NodeId) -> u64 {
    let mut places = Vec::new();
    for class in state.eventual_classes() {
        places.extend(Slot::all().map(|slot| class.read_set(slot).position(|node| node == me).map_or(u8::MAX, |place| place as u8)));
    }
    xxh3_64(&places)
}

/// A cluster of one or two tolerates no failure anyway.
fn missing_redundancy(state: &ClusterState) -> Option<MissingRedundancy> {
    let members: Vec<&Member> = state.members.values().collect();
    let drained = state.moved_away();
    let staying = Vec::from_iter(members.iter().filter(|member| !drained.contains(&member.node)));
    if staying.len() < 3 {
        return None;
    }
    let Placement { eventual, strong, .. } = &*state.placement;
    let eventual_replicas = usize::from(state.file.width).min(staying.len());
    let strong_replicas = usize::from(strong_width(state.file.width, staying.len()));
    let regions = BTreeSet::from_iter(staying.iter().map(|member| &member.region)).len();
    // Three replicas in two of three regions do not survive the loss of a region.
    let mut spread = Vec::new();
    let mut lacks = |replicas: Replicas<'_>, wanted: usize| {
        if replicas.count() < wanted {
            return true;
        }
        spread.clear();
        for member in replicas.filter_map(|node| state.members.get(&node)) {
            if !spread.contains(&&member.region) {
                spread.push(&member.region);
            }
        }
        spread.len() < wanted.min(regions)
    };
    let is_short = |slot: &Slot| lacks(eventual.read_set(*slot), eventual_replicas) || lacks(strong.read_set(*slot), strong_replicas);
    let wanted = voter_count(&members);
    match Slot::all().filter(is_short).count() {
        0 if state.voters.len() >= wanted => None,
        0 => Some(MissingRedundancy::Voters { present: state.voters.len(), wanted }),
        slots => Some(MissingRedundancy::Replicas(slots)),
    }
}

fn redis_database(spec: isochrone_config::RedisDatabaseSpec) -> Arc<RedisDatabase> {
    let mut database = RedisDatabase::new(spec.number, spec.namespace);
    database.shared_channels = spec.channels.filter(|channels| *channels != database.namespace);
    database.strong_keys = spec.strong_keys.map(|(ns, patterns)| (ns, patterns.into_iter().map(Into::into).collect()));
    database.fill_guard = spec.fill_guard;
    Arc::new(database)
}

/// Parses the council's cluster file, which was validated before it was proposed. Unchanged sites are shared with `previous`.
pub(crate) fn parse_file(file: &ClusterFile, previous: &ClusterSpec) -> Arc<ClusterSpec> {
    Arc::new(previous.parse_next(&file.text, "the active cluster file").unwrap_or_else(|problems| {
        tracing::error!(%problems, "this version cannot parse the active cluster file; serving only the built-in namespaces");
        ClusterSpec::default()
    }))
}

impl ClusterView {
    /// The view of a council state, whose cluster file parses to `spec`.
    pub(crate) fn of(state: &ClusterState, spec: Arc<ClusterSpec>, me: NodeId, format: Arc<AtomicU32>) -> Self {
        let replica_counts =
            spec.namespaces().filter(|ns| state.policies.group_of(&ns.name).is_none()).map(|ns| usize::from(ns.replicas)).collect();
        let has_write_leases = spec.namespaces().any(|ns| spec.replication(&ns.name).needs_write_lease);
        let removals = state.removed.values().map(|stores| stores.len() as u64).sum();
        let mut region_sizes = BTreeMap::new();
        state.members.values().for_each(|member| *region_sizes.entry(&member.region).or_default() += 1);
        let region = state.members.get(&me).map(|member| &member.region);
        let neighbours = state.members.values().filter(|member| member.node != me && Some(&member.region) == region);
        Self {
            removals,
            restricted: restricted_namespaces(state, &spec, me),
            neighbours: neighbours.map(|member| member.node).collect(),
            missing_redundancy: missing_redundancy(state),
            redis_databases: spec.redis_databases().into_iter().map(redis_database).collect(),
            fill_guard_max: spec.redis_databases().into_iter().filter_map(|database| database.fill_guard).max(),
            empty_token: Session::default().with_removals(removals).encode(ClusterTag::of(&state.cluster)).into(),
            served_fingerprint: served_fingerprint(state, me),
            members_fingerprint: xxh3_64(&state.members.values().flat_map(|member| member.store.0.to_le_bytes()).collect::<Vec<u8>>()),
            region_sizes: region_sizes.into_values().collect(),
            cache_databases: spec.cache_databases().map(|database| (database.name.clone(), database)).collect(),
            format,
            replica_counts,
            has_write_leases,
            read_lease_namespaces: spec
                .namespaces()
                .map(|ns| &ns.name)
                .filter(|ns| spec.replication(ns).has_read_leases)
                .cloned()
                .collect(),
            applied: state.applied,
            members: state.members.clone(),
            removed: state.removed.keys().copied().filter(|node| !state.members.contains_key(node)).collect(),
            file: state.file.clone(),
            spec,
            placement: Arc::clone(&state.placement),
            policies: Arc::clone(&state.policies),
            strong_policies: Arc::clone(&state.strong_policies),
            me,
        }
    }

    /// A namespace's settings.
    pub(crate) fn namespace(&self, ns: &Namespace) -> Option<&NamespaceSpec> {
        self.spec.namespace(ns).or_else(|| self.cache_databases()?.get(ns))
    }

    /// The settings of all namespaces.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &NamespaceSpec> {
        self.spec.namespaces().chain(self.cache_databases().into_iter().flat_map(BTreeMap::values))
    }

    /// `None` while a member may run a release that would reject their writes.
    fn cache_databases(&self) -> Option<&BTreeMap<Namespace, NamespaceSpec>> {
        (self.format.load(Ordering::Acquire) >= CACHE_DATABASES).then_some(&self.cache_databases)
    }

    /// Whether the cluster file lists the namespace as removed.
    pub(crate) fn is_removed(&self, ns: &Namespace) -> bool {
        self.spec.removed_namespaces().contains(ns)
    }

    /// Whether the namespace exists and is evictable.
    pub(crate) fn is_evictable(&self, ns: &Namespace) -> bool {
        self.namespace(ns).is_some_and(|spec| spec.keeping == Retention::Evictable)
    }

    /// Whether writes to the namespace need a lease (E15).
    pub(crate) fn needs_write_lease(&self, ns: &Namespace) -> bool {
        self.has_write_leases && self.spec.replication(ns).needs_write_lease
    }

    /// Whether the namespace exists and is strong.
    pub(crate) fn is_strong(&self, ns: &Namespace) -> bool {
        self.namespace(ns).is_some_and(|spec| spec.mode == NamespaceMode::Strong)
    }

    /// The namespace's settings as the API needs them. `value_bytes_max` is this node's own limit on value size.
    pub(crate) fn namespace_view(&self, ns: &Namespace, value_bytes_max: u64) -> Option<NamespaceView> {
        let spec = self.namespace(ns)?;
        Some(NamespaceView {
            mode: if spec.mode == NamespaceMode::Strong { Mode::Strong } else { Mode::Eventual },
            evictable: spec.keeping == Retention::Evictable,
            ttl_default: spec.ttl_default.map(isochrone_config::Span::duration),
            ttl_max: spec.ttl_max.map(isochrone_config::Span::duration),
            value_bytes: spec.value_bytes_max(ByteSize::bytes(value_bytes_max)).as_u64(),
        })
    }

    /// The placement epoch of the eventual slots.
    pub(crate) fn epoch(&self) -> Epoch {
        self.placement.eventual.epoch
    }

    /// The placement phase: 2e in epoch e, and 2e + 1 while slots move. It increases with every decision that changes which nodes
    /// [receive](Self::receives_writes) a write.
    pub(crate) fn phase_number(&self) -> Epoch {
        Epoch(self.epoch().0 * 2 + u64::from(self.placement.eventual.is_moving()))
    }

    /// Identifies the members and the placement phase.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.members_fingerprint ^ self.phase_number().0
    }

    /// The number of gateways if all members are alive.
    pub(crate) fn gateway_count(&self, per_region: usize) -> usize {
        self.region_sizes.iter().map(|size| per_region.min(*size)).sum()
    }

    /// Where a namespace's keys are. Does not allocate (P4).
    #[inline]
    pub(crate) fn layout_of(&self, spec: &NamespaceSpec) -> ReplicaLayout<'_> {
        match self.policies.group_of(&spec.name) {
            Some(group) => ReplicaLayout { class: &group.class, count: usize::MAX },
            None => ReplicaLayout { class: &self.placement.eventual, count: spec.replicas.into() },
        }
    }

    /// The same by name. An unknown namespace counts as one with all replicas of the default table.
    pub(crate) fn layout(&self, ns: &Namespace) -> ReplicaLayout<'_> {
        self.namespace(ns).map_or(ReplicaLayout { class: &self.placement.eventual, count: usize::MAX }, |spec| self.layout_of(spec))
    }

    /// The distinct layouts of all namespaces.
    pub(crate) fn layouts(&self) -> impl Iterator<Item = ReplicaLayout<'_>> {
        let of_policies = self.policies.groups().iter().map(|group| ReplicaLayout { class: &group.class, count: usize::MAX });
        self.default_layouts().chain(of_policies)
    }

    fn default_layouts(&self) -> impl Iterator<Item = ReplicaLayout<'_>> {
        self.replica_counts.iter().map(|&count| ReplicaLayout { class: &self.placement.eventual, count })
    }

    /// The same, by table.
    pub(crate) fn tables(&self) -> Vec<TableLayouts<'_>> {
        let groups = self.policies.groups();
        let mut others = Vec::from_iter(groups.iter().flat_map(|group| &group.namespaces).cloned());
        others.sort_unstable();
        let mut tables = vec![TableLayouts { namespaces: TableNamespaces::Except(others), layouts: self.default_layouts().collect() }];
        tables.extend(groups.iter().map(|group| TableLayouts {
            namespaces: TableNamespaces::Only(group.namespaces.iter().cloned().collect()),
            layouts: vec![ReplicaLayout { class: &group.class, count: usize::MAX }],
        }));
        tables
    }

    /// The distinct pairs of an eventual namespace's layout in `earlier` and here. A namespace with a policy starts on its own table, so one
    /// that is new here is left out.
    pub(crate) fn layout_changes<'a>(&'a self, earlier: &'a Self) -> Vec<(ReplicaLayout<'a>, ReplicaLayout<'a>)> {
        let mut changes = Vec::new();
        let mut seen = BTreeSet::new();
        for spec in self.namespaces().filter(|spec| spec.mode == NamespaceMode::Eventual) {
            let Some(before) = self.earlier_layout(earlier, spec) else { continue };
            if seen.insert((before.id(), self.layout_of(spec).id())) {
                changes.push((before, self.layout_of(spec)));
            }
        }
        changes
    }

    /// A namespace's layout in `earlier`. `None` if it has started on a table of its own since.
    pub(crate) fn earlier_layout<'a>(&self, earlier: &'a Self, spec: &NamespaceSpec) -> Option<ReplicaLayout<'a>> {
        match earlier.namespace(&spec.name) {
            Some(before) => Some(earlier.layout_of(before)),
            None => self.policies.group_of(&spec.name).is_none().then(|| earlier.layout_of(spec)),
        }
    }

    /// The replicas of a namespace's keys in a slot.
    pub(crate) fn replicas(&self, ns: &Namespace, slot: Slot) -> KeyReplicas {
        let layout = self.layout(ns);
        KeyReplicas { read: layout.readers(slot).collect(), joining: layout.joiners(slot).collect() }
    }

    /// The replica sets in which a quorum write needs a majority: one set, or two while the slot moves.
    pub(crate) fn write_sets(&self, ns: &Namespace, slot: Slot) -> Vec<Vec<NodeId>> {
        let layout = self.layout(ns);
        std::iter::once(layout.readers(slot).collect()).chain(layout.next(slot).map(Iterator::collect)).collect()
    }

    /// Whether `node` needs the writes to `ns` in `slot`, because it is a replica or is becoming one.
    pub(crate) fn needs_writes(&self, node: NodeId, ns: &Namespace, slot: Slot) -> bool {
        self.layout(ns).holders(slot).any(|holder| holder == node)
    }

    /// Whether the replication stream to `node` carries the writes to `ns` in `slot`.
    ///
    /// A former replica keeps receiving them until all slots have moved. It may not know of the move yet, and it treats a heartbeat of its
    /// own phase as proof that it has every write for the slots that it serves (E9).
    pub(crate) fn receives_writes(&self, node: NodeId, ns: &Namespace, slot: Slot) -> bool {
        self.write_receivers(ns, slot).any(|receiver| receiver == node)
    }

    /// The nodes that [receive](Self::receives_writes) the writes to `ns` in `slot`. A node may appear twice.
    pub(crate) fn write_receivers(&self, ns: &Namespace, slot: Slot) -> impl Iterator<Item = NodeId> + '_ {
        self.layout(ns).receivers(slot)
    }

    /// Whether `node` has complete data for `ns` in `slot`: it is a replica, and not one that is still joining.
    pub(crate) fn is_full(&self, node: NodeId, ns: &Namespace, slot: Slot) -> bool {
        self.layout(ns).readers(slot).any(|reader| reader == node)
    }

    /// Whether this node serves reads of the namespace in `slot` from its own store. Does not allocate (P4).
    pub(crate) fn reads_here(&self, spec: &NamespaceSpec, slot: Slot) -> bool {
        self.layout_of(spec).readers(slot).any(|reader| reader == self.me)
    }

    /// A fingerprint of the data for which this node serves reads. It changes when that set changes.
    pub(crate) fn served_fingerprint(&self) -> u64 {
        self.served_fingerprint
    }

    /// The slot of a key.
    pub(crate) fn slot(ns: &Namespace, key: &[u8]) -> Slot {
        slot_of(ns, key)
    }

    /// The moving slots that this node must fetch.
    pub(crate) fn slots_to_fetch(&self) -> Vec<Slot> {
        self.placement.eventual.moving_slots().filter(|&slot| self.joiners(slot).contains(&self.me)).collect()
    }

    /// The nodes that become replicas of a moving slot in at least one namespace.
    pub(crate) fn joiners(&self, slot: Slot) -> Vec<NodeId> {
        let mut joiners = Vec::from_iter(self.layouts().flat_map(|layout| layout.joiners(slot)));
        joiners.sort_unstable();
        joiners.dedup();
        joiners
    }

    /// The other members from which a table's part of a slot can be fetched.
    pub(crate) fn sources(&self, table: &TableLayouts<'_>, slot: Slot) -> Vec<NodeId> {
        table.sources(slot, |node| *node != self.me && self.members.contains_key(node))
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{ClusterName, SLOTS};
    use isochrone_placement::{ClassPlacement, SlotTable};

    use super::*;

    fn all_at(node: u16) -> SlotTable {
        SlotTable::from_parts(1, (0..3).map(NodeId).collect(), vec![node; usize::from(SLOTS)]).expect("a sound table")
    }

    fn view(eventual: &ClassPlacement) -> ClusterView {
        let mut state = ClusterState::new(ClusterName::new("test").expect("a name"));
        state.placement = Arc::new(Placement { eventual: eventual.clone(), ..Placement::default() });
        ClusterView::of(&state, Arc::default(), NodeId(2), Arc::default())
    }

    #[test]
    fn r10_the_default_databases_appear_when_the_upgrade_is_finished() {
        let view = view(&ClassPlacement::stable(Epoch(1), all_at(0)));
        let ns = Namespace::new("isochrone-db3").expect("a name");
        view.format.store(CACHE_DATABASES - 1, Ordering::Release);
        assert_eq!((view.namespace(&ns), view.namespaces().count()), (None, 3));
        view.format.store(CACHE_DATABASES, Ordering::Release);
        assert_eq!((view.is_evictable(&ns), view.namespaces().count()), (true, 18));
    }

    #[test]
    fn e9_a_former_replica_receives_writes_until_the_phase_ends() {
        let (ns, slot) = (Namespace::new("data").expect("a name"), Slot::of_hash(7));
        let mut class = ClassPlacement::stable(Epoch(1), all_at(0));
        class.begin(all_at(1)).expect("begins");
        let lagging = view(&class);
        class.complete([slot]);
        let ahead = view(&class);
        class.complete(Slot::all());
        let settled = view(&class);
        let fed = |view: &ClusterView| [0, 1, 2].map(|node| view.receives_writes(NodeId(node), &ns, slot));

        assert!(lagging.is_full(NodeId(0), &ns, slot) && !ahead.needs_writes(NodeId(0), &ns, slot));
        assert_eq!((ahead.phase_number(), fed(&ahead)), (lagging.phase_number(), [true, true, false]));
        assert!(settled.phase_number() > ahead.phase_number());
        assert_eq!(fed(&settled), [false, true, false]);
    }
}
