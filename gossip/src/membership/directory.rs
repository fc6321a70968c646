//! The directory of members in all regions. It holds one record per node, and merging is independent of the order of updates.
//!
//! Records form a lattice, and merging keeps the greater one. A later incarnation wins over any record of an earlier one. Within an
//! incarnation, "left" is final. Next a later rejoin wins, then "down", and then SWIM's own order applies (section 4.2): more refutations
//! win, and at the same number suspect wins over alive. Stale gossip therefore never resurrects a node, whatever its route or order. Only
//! the node itself can come back, by restarting or rejoining.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isochrone_ident::{Incarnation, NodeId, Region};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::identity::PoolIdentity;
use super::pool::REMEMBER_DOWN;
use crate::peers::Liveness;

/// The gossiped state of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    pub(crate) identity: PoolIdentity,
    /// SWIM's incarnation number: how often this identity has refuted a suspicion in its region's pool.
    pub(crate) swim: u16,
    pub(crate) liveness: Liveness,
}

impl MemberRecord {
    fn rank(&self) -> (Incarnation, bool, u32, bool, u16, bool) {
        let (left, down) = (self.liveness == Liveness::Left, self.liveness == Liveness::Down);
        let (incarnation, rejoins) = self.identity.version();
        (incarnation, left, rejoins, down, self.swim, self.liveness == Liveness::Suspect)
    }

    /// Whether this record is newer than `other`, which describes the same node.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.rank() > other.rank()
    }

    /// Whether the node is alive or suspect.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.liveness, Liveness::Alive | Liveness::Suspect)
    }

    /// This record's part in its region's digest. It is 0 unless the node is active, because daemons forget dead nodes at different times.
    pub(crate) fn digest(&self) -> u32 {
        let (incarnation, rejoins) = self.identity.version();
        let version = incarnation.0.rotate_left(33) ^ u64::from(rejoins) << 1 ^ u64::from(self.liveness == Liveness::Suspect);
        if self.is_active() { xxh3_64_with_seed(&self.identity.node.0.to_le_bytes(), version) as u32 } else { 0 }
    }
}

#[derive(Debug)]
struct DirectoryEntry {
    record: MemberRecord,
    since: Duration,
}

/// The latest record of each node.
#[derive(Debug)]
pub(crate) struct NodeDirectory {
    entries: BTreeMap<NodeId, DirectoryEntry>,
    /// For each region with a record, the exclusive or of the records' digests.
    digests: BTreeMap<Region, u32>,
    /// The nodes that are suspect or down.
    doubted: BTreeSet<NodeId>,
    members_max: usize,
}

impl NodeDirectory {
    pub(crate) fn new(members_max: usize) -> Self {
        Self { entries: BTreeMap::new(), digests: BTreeMap::new(), doubted: BTreeSet::new(), members_max }
    }

    /// Merges a record, and returns whether the directory changed. A new node is ignored if there are already `members_max`.
    pub(crate) fn merge(&mut self, now: Duration, record: MemberRecord) -> bool {
        let node = record.identity.node;
        let changed = match self.entries.get(&node) {
            Some(entry) => record.supersedes(&entry.record),
            None => self.entries.len() < self.members_max,
        };
        if changed {
            self.remove(node);
            *self.digests.entry(record.identity.region.clone()).or_default() ^= record.digest();
            if matches!(record.liveness, Liveness::Suspect | Liveness::Down) {
                self.doubted.insert(node);
            }
            self.entries.insert(node, DirectoryEntry { record, since: now });
        }
        changed
    }

    pub(crate) fn record(&self, node: NodeId) -> Option<&MemberRecord> {
        self.entries.get(&node).map(|entry| &entry.record)
    }

    /// All records, ordered by node id.
    pub(crate) fn records(&self) -> impl Iterator<Item = &MemberRecord> {
        self.entries.values().map(|entry| &entry.record)
    }

    /// The records of the nodes that are suspect or down.
    pub(crate) fn doubted(&self) -> impl Iterator<Item = &MemberRecord> {
        self.doubted.iter().filter_map(|node| self.record(*node))
    }

    /// Each region that has a record, with the digest of its active members.
    pub(crate) fn digests(&self) -> impl Iterator<Item = (&Region, u32)> {
        self.digests.iter().map(|(region, digest)| (region, *digest))
    }

    pub(crate) fn digest(&self, region: &Region) -> u32 {
        self.digests.get(region).copied().unwrap_or(0)
    }

    /// The publishers of every region except `own_region`: the `count` lowest active node ids of each.
    pub(crate) fn publishers_elsewhere(&self, own_region: &Region, count: usize) -> Vec<&PoolIdentity> {
        let mut taken: BTreeMap<&Region, usize> = BTreeMap::new();
        let remote = self.records().filter(|record| record.is_active() && record.identity.region != *own_region);
        remote
            .filter(|record| {
                let taken = taken.entry(&record.identity.region).or_default();
                *taken += 1;
                *taken <= count
            })
            .map(|record| &record.identity)
            .collect()
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.remove(node);
        self.drop_empty_regions();
    }

    fn remove(&mut self, node: NodeId) {
        let Some(DirectoryEntry { record, .. }) = self.entries.remove(&node) else { return };
        self.doubted.remove(&node);
        self.digests.entry(record.identity.region.clone()).and_modify(|digest| *digest ^= record.digest());
    }

    fn drop_empty_regions(&mut self) {
        self.digests.retain(|region, _| self.entries.values().any(|entry| entry.record.identity.region == *region));
    }

    /// Removes nodes that have been down or left for a day. Returns whether there were any.
    pub(crate) fn expire(&mut self, now: Duration) -> bool {
        let expired =
            self.entries.iter().filter(|(_, entry)| !entry.record.is_active() && now.saturating_sub(entry.since) >= REMEMBER_DOWN);
        let expired: Vec<NodeId> = expired.map(|(node, _)| *node).collect();
        expired.iter().for_each(|node| self.forget(*node));
        !expired.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::membership::identity::Address;

    fn record(incarnation: u64, rejoins: u32, swim: u16, liveness: Liveness) -> MemberRecord {
        let (region, address) = (Region::new("eu-west").expect("a name"), Address::new("a:1").expect("an address"));
        let identity =
            PoolIdentity { incarnation: Incarnation(incarnation), rejoins, ..PoolIdentity::unconfirmed(NodeId(7), region, address) };
        MemberRecord { identity, swim, liveness }
    }

    fn any_record() -> impl Strategy<Value = MemberRecord> {
        let liveness = prop_oneof![Just(Liveness::Alive), Just(Liveness::Suspect), Just(Liveness::Down), Just(Liveness::Left)];
        (0..3u64, 0..3u32, 0..3u16, liveness)
            .prop_map(|(incarnation, rejoins, swim, liveness)| record(incarnation, rejoins, swim, liveness))
    }

    #[test]
    fn a_member_that_left_is_not_resurrected_by_stale_gossip_of_the_same_incarnation() {
        let mut directory = NodeDirectory::new(10);
        assert!(directory.merge(Duration::ZERO, record(4, 0, 0, Liveness::Left)));
        assert!(!directory.merge(Duration::ZERO, record(4, 9, 9, Liveness::Alive)));
        assert!(!directory.merge(Duration::ZERO, record(4, 0, 0, Liveness::Down)));
        assert!(directory.merge(Duration::ZERO, record(5, 0, 0, Liveness::Alive)));
    }

    #[test]
    fn members_beyond_the_limit_are_ignored() {
        let mut directory = NodeDirectory::new(0);
        assert!(!directory.merge(Duration::ZERO, record(1, 0, 0, Liveness::Alive)));
    }

    proptest! {
        #[test]
        fn the_order_of_updates_does_not_matter(records in proptest::collection::vec(any_record(), 0..12), turn in 0usize..12) {
            let collect = |records: &[MemberRecord]| {
                let mut directory = NodeDirectory::new(10);
                records.iter().for_each(|record| { directory.merge(Duration::ZERO, record.clone()); });
                directory.record(NodeId(7)).map(MemberRecord::rank)
            };
            let mut turned = records.clone();
            turned.rotate_left(turn.min(records.len()));
            turned.reverse();
            prop_assert_eq!(collect(&records), collect(&turned));
        }
    }
}
