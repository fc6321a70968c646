//! The request path's view of the cluster: an immutable snapshot that is replaced after each council decision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use isochrone_command::{Mode, NamespaceView, RedisDatabase};
use isochrone_config::Mode as NamespaceMode;
use isochrone_config::{ByteSize, ClusterSpec, NamespaceSpec, Retention};
use isochrone_council::{ClusterFile, ClusterState, Hints, Member, choose};
use isochrone_ident::{Epoch, Namespace, NodeId, Slot};
use isochrone_placement::{Phase, Placement, Replicas, slot_of, strong_width};
use isochrone_replica::{ClusterTag, Session};
use xxhash_rust::xxh3::xxh3_64;

use super::format::CACHE_DATABASES;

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
    /// Where every key lives.
    pub(crate) placement: Arc<Placement>,
    /// What is missing before the cluster survives the loss of as many members as its size allows (C3).
    pub(crate) missing_redundancy: Option<MissingRedundancy>,
    /// The other members in this node's region.
    pub(crate) neighbours: Vec<NodeId>,
    /// The namespaces of the default Redis databases. They exist from the moment that `format` allows them.
    cache_databases: BTreeMap<Namespace, NamespaceSpec>,
    format: Arc<AtomicU32>,
    replica_counts: BTreeSet<usize>,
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

/// Hashes the node's rank in each slot's replica list. The rank matters because a namespace with fewer replicas uses the first ones.
fn served_fingerprint(placement: &Placement, me: NodeId) -> u64 {
    let place = |slot| placement.eventual.read_set(slot).position(|node| node == me).map_or(u8::MAX, |place| place as u8);
    xxh3_64(&Slot::all().map(place).collect::<Vec<u8>>())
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
        let replica_counts = spec.namespaces().map(|ns| usize::from(ns.replicas)).collect();
        let removals = state.removed.values().map(|stores| stores.len() as u64).sum();
        let mut region_sizes = BTreeMap::new();
        state.members.values().for_each(|member| *region_sizes.entry(&member.region).or_default() += 1);
        let region = state.members.get(&me).map(|member| &member.region);
        let neighbours = state.members.values().filter(|member| member.node != me && Some(&member.region) == region);
        Self {
            removals,
            neighbours: neighbours.map(|member| member.node).collect(),
            missing_redundancy: missing_redundancy(state),
            redis_databases: spec.redis_databases().into_iter().map(redis_database).collect(),
            empty_token: Session::default().with_removals(removals).encode(ClusterTag::of(&state.cluster)).into(),
            served_fingerprint: served_fingerprint(&state.placement, me),
            members_fingerprint: xxh3_64(&state.members.values().flat_map(|member| member.store.0.to_le_bytes()).collect::<Vec<u8>>()),
            region_sizes: region_sizes.into_values().collect(),
            cache_databases: spec.cache_databases().map(|database| (database.name.clone(), database)).collect(),
            format,
            replica_counts,
            applied: state.applied,
            members: state.members.clone(),
            removed: state.removed.keys().copied().filter(|node| !state.members.contains_key(node)).collect(),
            file: state.file.clone(),
            spec,
            placement: Arc::clone(&state.placement),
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

    /// The replicas of a namespace's keys in a slot.
    pub(crate) fn replicas(&self, ns: &Namespace, slot: Slot) -> KeyReplicas {
        let count = self.namespace(ns).map_or(usize::MAX, |spec| usize::from(spec.replicas));
        let class = &self.placement.eventual;
        let read: Vec<NodeId> = class.read_set(slot).take(count).collect();
        let joining = match class.write_sets(slot) {
            (_, Some(next)) => next.take(count).filter(|n| !read.contains(n)).collect(),
            (_, None) => Vec::new(),
        };
        KeyReplicas { read, joining }
    }

    /// The replica sets in which a quorum write needs a majority: one set, or two while the slot moves.
    pub(crate) fn write_sets(&self, ns: &Namespace, slot: Slot) -> Vec<Vec<NodeId>> {
        let count = self.namespace(ns).map_or(usize::MAX, |spec| usize::from(spec.replicas));
        let (current, next) = self.placement.eventual.write_sets(slot);
        let next = next.map(|next| next.take(count).collect());
        std::iter::once(current.take(count).collect()).chain(next).collect()
    }

    /// Whether `node` needs the writes to `ns` in `slot`, because it is a replica or is becoming one.
    pub(crate) fn needs_writes(&self, node: NodeId, ns: &Namespace, slot: Slot) -> bool {
        let count = self.namespace(ns).map_or(usize::MAX, |spec| usize::from(spec.replicas));
        let (current, next) = self.placement.eventual.write_sets(slot);
        current.take(count).any(|n| n == node) || next.is_some_and(|next| next.take(count).any(|n| n == node))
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
        let count = self.namespace(ns).map_or(usize::MAX, |spec| usize::from(spec.replicas));
        let class = &self.placement.eventual;
        std::iter::once(class.current()).chain(class.next()).flat_map(move |table| table.replicas(slot).take(count))
    }

    /// Whether `node` has complete data for `ns` in `slot`: it is a replica, and not one that is still joining.
    pub(crate) fn is_full(&self, node: NodeId, ns: &Namespace, slot: Slot) -> bool {
        let count = self.namespace(ns).map_or(usize::MAX, |spec| usize::from(spec.replicas));
        self.placement.eventual.read_set(slot).take(count).any(|n| n == node)
    }

    /// Whether this node serves reads of the namespace in `slot` from its own store. Does not allocate (P4).
    pub(crate) fn reads_here(&self, spec: &NamespaceSpec, slot: Slot) -> bool {
        self.placement.eventual.read_set(slot).take(usize::from(spec.replicas)).any(|n| n == self.me)
    }

    /// A fingerprint of the data for which this node serves reads. It changes when that set changes.
    pub(crate) fn served_fingerprint(&self) -> u64 {
        self.served_fingerprint
    }

    /// The slot of a key.
    pub(crate) fn slot(ns: &Namespace, key: &[u8]) -> Slot {
        slot_of(ns, key)
    }

    /// The distinct replica counts of all namespaces.
    pub(crate) fn replica_counts(&self) -> impl Iterator<Item = usize> + '_ {
        self.replica_counts.iter().copied()
    }

    /// The nodes that need a slot's writes in namespaces with `count` replicas.
    pub(crate) fn holders(&self, slot: Slot, count: usize) -> impl Iterator<Item = NodeId> + '_ {
        let (current, next) = self.placement.eventual.write_sets(slot);
        current.take(count).chain(next.into_iter().flat_map(move |next| next.take(count)))
    }

    /// The moving slots that this node must fetch.
    pub(crate) fn slots_to_fetch(&self) -> Vec<Slot> {
        self.placement.eventual.moving_slots().filter(|&slot| self.joiners(slot).contains(&self.me)).collect()
    }

    /// The nodes that become replicas of a moving slot in at least one namespace. A namespace with fewer replicas than the table has
    /// columns uses the first ones, so a node can also become a replica by moving up in rank.
    pub(crate) fn joiners(&self, slot: Slot) -> Vec<NodeId> {
        let class = &self.placement.eventual;
        let (Phase::Joint { .. }, (current, Some(next))) = (class.phase(slot), class.write_sets(slot)) else { return Vec::new() };
        let mut joiners = Vec::new();
        for &count in &self.replica_counts {
            joiners.extend(next.take(count).filter(|n| !current.take(count).any(|c| c == *n)));
        }
        joiners.sort_unstable();
        joiners.dedup();
        joiners
    }

    /// The other members from which a slot can be fetched: those that hold it for every namespace. If none of them remains, those that hold
    /// part of it.
    pub(crate) fn sources(&self, slot: Slot) -> Vec<NodeId> {
        let fewest = self.replica_counts.iter().copied().min().unwrap_or(1);
        let left =
            |count| self.placement.eventual.read_set(slot).take(count).filter(|n| *n != self.me && self.members.contains_key(n)).collect();
        let whole: Vec<NodeId> = left(fewest);
        if whole.is_empty() { left(usize::MAX) } else { whole }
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
