//! When tags and key prefixes were last invalidated (F5). These are flush times (R5) that apply to some of a namespace's values.
//!
//! The table merges by keeping the later of two times, so updates may arrive in any order. Each update gets a local sequence number, from
//! which a peer's next [page](InvalidationTable::page_after) follows.

#![expect(clippy::disallowed_types, reason = "nothing depends on the order of the targets")]

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use isochrone_ident::{Hlc, Kind, Namespace};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::object::cached_value::{TagHash, tags_of};
use crate::object::contents::oldest_write;
use crate::{Record, RedisObject};

/// The values that an invalidation applies to. The order of the variants is part of the encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum InvalidationTarget {
    /// Those with this tag.
    Tag(TagHash),
    /// Those whose first `length` key bytes have this hash.
    Prefix {
        /// The prefix's length in bytes.
        length: u32,
        /// Its hash.
        hash: u64,
    },
    /// Those with any tag.
    AnyTag,
    /// All.
    AnyKey,
    /// None. Every member has evicted what the invalidations up to this time apply to, so those are dropped.
    Collected,
}

impl InvalidationTarget {
    /// These targets replace others.
    const WIDE: [Self; 3] = [Self::AnyTag, Self::AnyKey, Self::Collected];

    /// The values whose keys start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        if prefix.is_empty() {
            return Self::AnyKey;
        }
        Self::Prefix { length: u32::try_from(prefix.len()).unwrap_or(u32::MAX), hash: xxh3_64(prefix) }
    }

    /// Whether an invalidation of this target makes an earlier one of `other` redundant.
    const fn covers(self, other: Self) -> bool {
        match self {
            Self::AnyTag => matches!(other, Self::Tag(_)),
            Self::AnyKey => !matches!(other, Self::AnyKey | Self::Collected),
            Self::Collected => !matches!(other, Self::Collected),
            Self::Tag(_) | Self::Prefix { .. } => false,
        }
    }
}

/// Removes the values of a target that were written before `time`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invalidation {
    /// The namespace.
    pub ns: Namespace,
    /// The values.
    pub target: InvalidationTarget,
    /// When it was made.
    pub time: Hlc,
}

/// An invalidation's time, and when the table learned of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidatedAt {
    /// When it was made.
    pub time: Hlc,
    /// Its local sequence number.
    pub sequence: u64,
}

/// The targets whose time has changed, and that time. `None` for a dropped one.
pub type InvalidationChanges = BTreeMap<(Namespace, InvalidationTarget), Option<Hlc>>;

#[derive(Debug, Default)]
struct NamespaceInvalidations {
    targets: HashMap<InvalidationTarget, InvalidatedAt, foldhash::fast::RandomState>,
    /// The number of prefixes of each length.
    prefix_lengths: BTreeMap<u32, usize>,
    /// The time of the latest target that applies to values.
    latest: Hlc,
    /// The sequence number of that target's latest update.
    sequence: u64,
}

impl NamespaceInvalidations {
    fn time_of(&self, target: InvalidationTarget) -> Hlc {
        self.targets.get(&target).map_or(Hlc::ZERO, |at| at.time)
    }
}

/// The invalidations of all namespaces.
#[derive(Debug)]
pub struct InvalidationTable {
    namespaces: BTreeMap<Namespace, NamespaceInvalidations>,
    by_sequence: BTreeMap<u64, (Namespace, InvalidationTarget)>,
    sequence: u64,
    targets_max: usize,
    changes: InvalidationChanges,
}

impl InvalidationTable {
    /// An empty table. Past `targets_max` it invalidates more than was requested, and never less.
    #[must_use]
    pub const fn new(targets_max: usize) -> Self {
        Self { namespaces: BTreeMap::new(), by_sequence: BTreeMap::new(), sequence: 0, targets_max, changes: BTreeMap::new() }
    }

    /// The sequence number of the latest update.
    #[must_use]
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The number of targets that apply to values.
    #[must_use]
    pub fn pending_count(&self) -> usize {
        self.by_sequence.len() - self.namespaces.values().filter(|held| held.targets.contains_key(&InvalidationTarget::Collected)).count()
    }

    /// The namespaces with invalidations that are not collected, each with the latest time and sequence number among those.
    pub fn pending(&self) -> impl Iterator<Item = (&Namespace, InvalidatedAt)> {
        let pending = self.namespaces.iter().filter(|(_, held)| held.latest > Hlc::ZERO);
        pending.map(|(ns, held)| (ns, InvalidatedAt { time: held.latest, sequence: held.sequence }))
    }

    /// Whether a value of the namespace without tags can be affected.
    #[must_use]
    pub fn has_prefixes(&self, ns: &Namespace) -> bool {
        self.namespaces
            .get(ns)
            .is_some_and(|held| !held.prefix_lengths.is_empty() || held.targets.contains_key(&InvalidationTarget::AnyKey))
    }

    /// Merges an invalidation. Returns whether it was new.
    pub fn merge(&mut self, invalidation: &Invalidation) -> bool {
        let is_new = self.insert(invalidation);
        if self.by_sequence.len() > self.targets_max {
            self.widen_oldest();
        }
        is_new
    }

    fn insert(&mut self, Invalidation { ns, target, time }: &Invalidation) -> bool {
        let held = self.namespaces.entry(ns.clone()).or_default();
        let wider = InvalidationTarget::WIDE.into_iter().filter(|wide| wide.covers(*target));
        if wider.chain([*target]).any(|other| held.time_of(other) >= *time) {
            return false;
        }
        self.sequence += 1;
        match held.targets.insert(*target, InvalidatedAt { time: *time, sequence: self.sequence }) {
            Some(earlier) => drop(self.by_sequence.remove(&earlier.sequence)),
            None if let InvalidationTarget::Prefix { length, .. } = target => *held.prefix_lengths.entry(*length).or_default() += 1,
            None => {}
        }
        if *target != InvalidationTarget::Collected {
            held.latest = held.latest.max(*time);
            held.sequence = self.sequence;
        } else if *time >= held.latest {
            held.latest = Hlc::ZERO;
        }
        self.by_sequence.insert(self.sequence, (ns.clone(), *target));
        self.changes.insert((ns.clone(), *target), Some(*time));
        if InvalidationTarget::WIDE.contains(target) {
            self.drop_covered(ns, *target, *time);
        }
        true
    }

    fn drop_covered(&mut self, ns: &Namespace, wide: InvalidationTarget, time: Hlc) {
        let Some(held) = self.namespaces.get_mut(ns) else { return };
        for (target, at) in held.targets.extract_if(|target, at| wide.covers(*target) && at.time <= time) {
            self.by_sequence.remove(&at.sequence);
            self.changes.insert((ns.clone(), target), None);
            if let InvalidationTarget::Prefix { length, .. } = target
                && let Entry::Occupied(mut count) = held.prefix_lengths.entry(length)
            {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        held.targets.shrink_to(2 * held.targets.len());
    }

    /// Replaces the oldest quarter of the fullest namespace's tags, or of its prefixes if it has more of those, with one wide target.
    fn widen_oldest(&mut self) {
        let Some((ns, held)) = self.namespaces.iter().max_by_key(|(_, held)| held.targets.len()) else { return };
        let has_more_prefixes = 2 * held.prefix_lengths.values().sum::<usize>() > held.targets.len();
        let wide = if has_more_prefixes { InvalidationTarget::AnyKey } else { InvalidationTarget::AnyTag };
        let mut times = Vec::from_iter(held.targets.iter().filter(|(target, _)| wide.covers(**target)).map(|(_, at)| at.time));
        if times.is_empty() {
            return;
        }
        let quarter = times.len() / 4;
        let time = *times.select_nth_unstable(quarter).1;
        self.insert(&Invalidation { ns: ns.clone(), target: wide, time });
    }

    /// Returns what has changed since the last call, for the disk.
    pub fn take_changes(&mut self) -> InvalidationChanges {
        std::mem::take(&mut self.changes)
    }

    /// Takes back the changes that could not be stored.
    pub fn restore_changes(&mut self, mut earlier: InvalidationChanges) {
        earlier.append(&mut self.changes);
        self.changes = earlier;
    }

    /// Up to `count_max` of the updates after `sequence`, and the sequence number at which the next page begins.
    ///
    /// An update may have been replaced by one on a later page. So a peer has it only once a page has ended at [`Self::sequence`].
    #[must_use]
    pub fn page_after(&self, sequence: u64, count_max: usize) -> (Vec<Invalidation>, u64) {
        let mut updates = self.by_sequence.range(sequence.saturating_add(1)..);
        let with_time = |(_, (ns, target)): (_, &(Namespace, _))| Invalidation {
            ns: ns.clone(),
            target: *target,
            time: self.namespaces[ns].time_of(*target),
        };
        let page = updates.by_ref().take(count_max).map(with_time).collect();
        (page, updates.next().map_or(self.sequence, |(next, _)| next - 1))
    }

    /// Visits the invalidations that apply to a key with these tags, whenever it was written.
    pub fn for_each_match(&self, ns: &Namespace, key: &[u8], tags: &[TagHash], visit: impl FnMut(InvalidatedAt)) {
        if let Some(held) = self.namespaces.get(ns) {
            held.for_each_match(key, tags, visit);
        }
    }

    /// The time that an eviction must name to apply the invalidations of a value's record. `None` if none applies.
    #[must_use]
    pub fn eviction_time(&self, ns: &Namespace, key: &[u8], record: &Record) -> Option<Hlc> {
        if record.kind() != Kind::Value {
            return None;
        }
        self.eviction_time_of(ns, key, tags_of(record), oldest_write(record)?)
    }

    /// The same for a value whose oldest contents were written at this time.
    #[must_use]
    pub fn eviction_time_of(&self, ns: &Namespace, key: &[u8], tags: &[TagHash], written: Hlc) -> Option<Hlc> {
        let held = self.namespaces.get(ns).filter(|held| held.latest > written)?;
        let mut latest = Hlc::ZERO;
        held.for_each_match(key, tags, |at| latest = latest.max(at.time));
        (latest > written).then(|| latest.previous())
    }
}

impl NamespaceInvalidations {
    fn for_each_match(&self, key: &[u8], tags: &[TagHash], mut visit: impl FnMut(InvalidatedAt)) {
        let mut look_up = |target| {
            if let Some(at) = self.targets.get(&target) {
                visit(*at);
            }
        };
        look_up(InvalidationTarget::AnyKey);
        if !tags.is_empty() {
            look_up(InvalidationTarget::AnyTag);
        }
        for tag in tags {
            look_up(InvalidationTarget::Tag(*tag));
        }
        for prefix in self.prefix_lengths.keys().map_while(|length| key.get(..*length as usize)) {
            look_up(InvalidationTarget::prefix(prefix));
        }
    }
}

/// What is left of a value's record once an eviction that names this time has arrived.
#[must_use]
pub fn invalidated(record: Record, named: Hlc) -> Record {
    record.clone().merge(Record::of_object(RedisObject::invalidation(named))).unwrap_or(record)
}
