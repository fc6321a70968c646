//! A publisher's duties: it publishes its region's members, relays updates from other regions, and reports which regions it reaches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::NodeId;

use super::SwimMembership;
use super::directory::MemberRecord;
use super::pool::is_active;
use super::reachability::{REPORT_EXPIRES, RegionReachability};
use super::wire::{GossipMessage, ReachReport, pages};
use crate::peers::Liveness;

/// How often a publisher sends its reachability report if nothing changes.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// A report from another region expires soon after the next is due, because its author may have stopped being a publisher.
const REMOTE_REPORT_EXPIRES: Duration = Duration::from_secs(6);

/// A report that has changed is repeated at this interval, in case it was lost. With 2 % loss and a single repetition, some daemon among a
/// thousand usually misses both.
const REPORT_AGAIN: Duration = Duration::from_millis(500);
const REPORT_REPETITIONS: u8 = 3;

/// For this long after its start, a daemon assumes that the members of its region are alive, and leaves publishing to them.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

impl SwimMembership {
    /// The publishers of this region: the lowest active node ids in the local pool, which may include this node.
    pub(crate) fn publishers(&self) -> BTreeSet<NodeId> {
        let active = self.local.members().filter(|member| is_active(member)).map(|member| member.id().node);
        let mut nodes: Vec<NodeId> = active.filter(|node| !self.forgotten.contains(node)).chain([self.me()]).collect();
        nodes.sort_unstable();
        nodes.truncate(self.options.publishers.max(1));
        nodes.into_iter().collect()
    }

    /// Decides whether this node is a publisher.
    pub(super) fn elect(&mut self, now: Duration) {
        let lower = self.local.members().filter(|member| is_active(member)).map(|member| member.id().node);
        let lower = lower.filter(|node| *node < self.me() && !self.forgotten.contains(node)).take(self.options.publishers.max(1)).count();
        let is_publisher = !self.has_left && lower < self.options.publishers.max(1) && !self.expects_other_publishers(now);
        if is_publisher == self.is_publisher {
            return;
        }
        if is_publisher {
            self.elected_at = now;
            self.published.clear();
            self.due.maintenance = self.due.maintenance.min(now);
        }
        self.is_publisher = is_publisher;
        self.changed = true;
    }

    /// Whether this daemon has just started, and expects others to be its region's publishers.
    fn expects_other_publishers(&self, now: Duration) -> bool {
        let lower = self.contacts.range(..self.me()).filter(|(_, contact)| contact.region == *self.own_region());
        now < self.started + STARTUP_GRACE && lower.count() >= self.options.publishers.max(1)
    }

    pub(super) fn local_actives(&self) -> Vec<NodeId> {
        let active = self.local.members().filter(|member| is_active(member));
        sorted(active.map(|member| member.id().node))
    }

    /// The other regions' publishers to which there is a link.
    pub(super) fn linked_publishers(&self) -> Vec<NodeId> {
        let publishers = self.directory.publishers_elsewhere(self.own_region(), self.options.publishers);
        publishers.into_iter().map(|identity| identity.node).filter(|node| self.links.contains(node)).collect()
    }

    /// The recipients of this publisher's updates: the other regions' publishers, and all active members of this region.
    pub(crate) fn recipients(&self) -> Vec<NodeId> {
        let mut nodes = self.linked_publishers();
        nodes.extend(self.local_actives());
        nodes
    }

    /// The records of this region's members, including this node, as published to other regions.
    fn local_records(&self) -> BTreeMap<NodeId, MemberRecord> {
        let mut records = self.records_where(|record| record.identity.region == *self.own_region());
        records.insert(self.me(), self.own_record(Liveness::Alive));
        // Most suspicions are refuted. If every daemon heard of each, its traffic would grow with the number of slow daemons anywhere.
        for record in records.values_mut().filter(|record| record.liveness == Liveness::Suspect) {
            record.liveness = Liveness::Alive;
        }
        records
    }

    /// Sends all recipients the records of this region that have changed.
    pub(super) fn publish(&mut self) {
        if !self.is_publisher {
            return;
        }
        let records = self.local_records();
        let is_same = |old: &MemberRecord, new: &MemberRecord| (&old.identity, old.liveness) == (&new.identity, new.liveness);
        let is_changed = |record: &&MemberRecord| self.published.get(&record.identity.node).is_none_or(|old| !is_same(old, record));
        let changed: Vec<MemberRecord> = records.values().filter(is_changed).cloned().collect();
        if !changed.is_empty() {
            self.send_records(&self.recipients(), changed);
        }
        self.published = records;
    }

    pub(super) fn send_records(&mut self, to: &[NodeId], records: Vec<MemberRecord>) {
        if to.is_empty() {
            return;
        }
        for page in pages(records, self.options.datagram_bytes_max) {
            self.send(to.iter().copied(), &GossipMessage::Summary(page));
        }
    }

    /// If this node is a publisher, forwards a datagram from another region unchanged to its own region's members.
    pub(crate) fn relay(&mut self, from: NodeId, datagram: &[u8]) {
        let from_own_region = self.contacts.get(&from).is_none_or(|contact| contact.region == *self.own_region());
        if !self.is_publisher || from_own_region {
            return;
        }
        let datagram = Bytes::copy_from_slice(datagram);
        let actives = self.local_actives();
        self.sends.extend(actives.into_iter().map(|node| (node, datagram.clone())));
    }

    /// Reports which other regions are reachable: immediately after a change, and periodically otherwise.
    pub(super) fn report(&mut self, now: Duration) {
        if !self.is_publisher {
            return;
        }
        let regions: Vec<_> = self.own_verdicts().into_iter().collect();
        // A new member would otherwise take an unreachable region for alive until the next report, and may report so as a publisher.
        let members = self.local.active_count();
        let has_grown = std::mem::replace(&mut self.reported_members, members) < members;
        if has_grown && regions.iter().any(|(_, reach)| *reach != RegionReachability::Reachable) {
            self.reported.clear();
        }
        if regions == self.reported && now < self.due.report {
            return;
        }
        self.changed |= regions != self.reported;
        self.report_repetitions = if regions == self.reported { self.report_repetitions.saturating_sub(1) } else { REPORT_REPETITIONS };
        self.due.report = now + if self.report_repetitions == 0 { REPORT_EVERY } else { REPORT_AGAIN };
        let actives = self.local_actives();
        // Sort the least reachable first. If the report is truncated, it omits the reachable regions, which is harmless.
        let mut worst_first = regions.clone();
        worst_first.sort_by_key(|(_, reach)| *reach);
        let worst_first = pages(worst_first, self.options.datagram_bytes_max).into_iter().next().unwrap_or_default();
        let report = ReachReport { by: self.next_stamp(), regions: worst_first };
        self.send(actives, &GossipMessage::Reach(report));
        self.reported = regions;
        // Other regions get only what this node observes itself, so that a verdict cannot circulate.
        let linked = pages(self.linked_verdicts(), self.options.datagram_bytes_max).into_iter().next().unwrap_or_default();
        let report = ReachReport { by: self.next_stamp(), regions: linked };
        self.send(self.linked_publishers(), &GossipMessage::Reach(report));
    }

    pub(super) fn expire_reports(&mut self, now: Duration) {
        let publishers = self.publishers();
        self.changed |= self.reports.retain(now, REPORT_EXPIRES, |node| publishers.contains(&node));
        self.changed |= self.remote_reports.retain(now, REMOTE_REPORT_EXPIRES, |node| self.links.contains(&node));
    }
}

fn sorted(nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_unstable();
    nodes
}
