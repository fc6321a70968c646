//! Repairs the directory. A publisher sends a digest every second, and a receiver that computes another one requests the records of the
//! regions that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isochrone_ident::{NodeId, Region};
use xxhash_rust::xxh3::xxh3_64;

use super::SwimMembership;
use super::directory::MemberRecord;
use super::wire::{GossipMessage, pages};

/// How often the same two digests are repaired at once, and the interval after that. A repair that changes nothing must not become a load.
const QUICK_REPAIRS: u32 = 3;
const SLOW_REPAIR_EVERY: Duration = Duration::from_secs(30);

/// The repairs for one publisher's digest.
#[derive(Debug, Default)]
pub(super) struct DigestRepair {
    /// Its digest and ours.
    digests: (u32, u32),
    attempts: u32,
    at: Duration,
}

fn region_hash(region: &Region) -> u32 {
    xxh3_64(region.as_str().as_bytes()) as u32
}

impl SwimMembership {
    fn digest_of_other_regions(&self) -> u32 {
        self.directory.digests().filter(|(region, _)| *region != self.own_region()).fold(0, |all, (_, digest)| all ^ digest)
    }

    /// If this node is a publisher, sends its region the digest of all other regions, and the other publishers the digest of its region.
    pub(crate) fn send_digests(&mut self) {
        if !self.is_publisher || self.has_left {
            return;
        }
        let own = self.published.values().fold(0, |all, record| all ^ record.digest());
        self.send(self.linked_publishers(), &GossipMessage::Digest(own));
        self.send(self.local_actives(), &GossipMessage::Digest(self.digest_of_other_regions()));
    }

    /// Handles a publisher's digest, and starts a repair if it differs from this node's.
    pub(crate) fn digest(&mut self, now: Duration, from: NodeId, theirs: u32) {
        if self.has_left {
            return;
        }
        let Some(contact) = self.contacts.get(&from) else { return };
        let region = contact.region.clone();
        let is_local = region == *self.own_region();
        let ours = if is_local { self.digest_of_other_regions() } else { self.directory.digest(&region) };
        if ours == theirs {
            self.repairs.remove(&from);
            return;
        }
        let repair = self.repairs.entry(from).or_default();
        if repair.digests != (theirs, ours) {
            *repair = DigestRepair { digests: (theirs, ours), attempts: 0, at: now };
        } else if repair.attempts >= QUICK_REPAIRS && now < repair.at + SLOW_REPAIR_EVERY {
            return;
        }
        repair.attempts = repair.attempts.saturating_add(1);
        repair.at = now;
        let is_repeated = repair.attempts > 1;
        let known = self.directory.digests().filter(|(known, _)| if is_local { **known != region } else { **known == region });
        let known = known.map(|(region, digest)| (region_hash(region), digest));
        // The regions that do not fit count as unknown, so their records are sent too.
        let known = pages(known, self.options.datagram_bytes_max).into_iter().next().unwrap_or_default();
        self.send([from], &GossipMessage::Repair(known));
        // This node may have the newer records, for example a verdict that only it has heard.
        if is_repeated && !is_local {
            let records = self.directory.records().filter(|record| record.identity.region == region).cloned().collect();
            self.send_records(&[from], records);
        }
    }

    /// Handles a repair request: sends the records that this node's digest covers, for the regions whose digest is not among the `known`.
    pub(crate) fn repair(&mut self, from: NodeId, known: Vec<(u32, u32)>) {
        if !self.is_publisher || self.has_left {
            return;
        }
        let Some(contact) = self.contacts.get(&from) else { return };
        let records: Vec<MemberRecord> = if contact.region == *self.own_region() {
            let known: BTreeMap<u32, u32> = known.into_iter().collect();
            let differing = self.directory.digests().filter(|(region, digest)| known.get(&region_hash(region)).unwrap_or(&0) != digest);
            let differing: BTreeSet<&Region> = differing.map(|(region, _)| region).filter(|region| *region != self.own_region()).collect();
            self.directory.records().filter(|record| differing.contains(&record.identity.region)).cloned().collect()
        } else {
            self.published.values().cloned().collect()
        };
        self.send_records(&[from], records);
    }
}
