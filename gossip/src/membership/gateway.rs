//! A gateway's duties: it represents its region in the wide pool, publishes the region's members, and relays updates from other regions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{NodeId, Region};
use rand::RngExt;

use super::SwimMembership;
use super::directory::MemberRecord;
use super::identity::PoolIdentity;
use super::pool::{SwimPool, is_active};
use super::reachability::RegionReachability;
use super::timing::PoolScope;
use super::wire::{GossipMessage, ReachReport, pages};
use crate::peers::Liveness;

/// How often a region's full summary is sent to the other regions' gateways. This repairs lost updates.
const REFRESH_EVERY: Duration = Duration::from_secs(10);

/// How often a gateway sends its reachability report to its region if nothing changes.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// A region with no gateway in the wide pool counts as unreachable after this long without a link to it.
const UNLINKED_MAX: Duration = Duration::from_secs(10);

/// A report that has changed is repeated at this interval, in case it was lost. With 2 % loss and a single repetition, some daemon among a
/// thousand usually misses both.
const REPORT_AGAIN: Duration = Duration::from_millis(500);
const REPORT_REPETITIONS: u8 = 3;

impl SwimMembership {
    /// The gateways of this region: the lowest active node ids in the local pool, which may include this node.
    pub(crate) fn gateways(&self) -> BTreeSet<NodeId> {
        let active = self.local.members().filter(|member| is_active(member)).map(|member| member.id().node);
        let mut nodes: Vec<NodeId> = active.filter(|node| !self.forgotten.contains(node)).chain([self.me()]).collect();
        nodes.sort_unstable();
        nodes.truncate(self.options.gateways.max(1));
        nodes.into_iter().collect()
    }

    /// Decides whether this node is a gateway, and joins or leaves the wide pool accordingly. Returns whether its role changed.
    pub(super) fn elect(&mut self, now: Duration) -> bool {
        let lower = self.local.members().filter(|member| is_active(member)).map(|member| member.id().node);
        let lower = lower.filter(|node| *node < self.me() && !self.forgotten.contains(node)).take(self.options.gateways.max(1)).count();
        let is_gateway = !self.has_left && lower < self.options.gateways.max(1) && !self.expects_other_gateways(now);
        let is_in_wide_pool = is_gateway && !self.is_sparse;
        if (is_gateway, is_in_wide_pool) == (self.is_gateway, self.wide.is_some()) {
            return false;
        }
        match self.wide.take() {
            Some(wide) => self.exit_wide(now, wide),
            None if is_in_wide_pool => self.enter_wide(),
            None => {}
        }
        if is_gateway {
            self.elected_at = now;
            self.published.clear();
            self.due.refresh = now;
            self.due.maintenance = self.due.maintenance.min(now);
        }
        (self.is_gateway, self.changed) = (is_gateway, true);
        true
    }

    fn enter_wide(&mut self) {
        let me = PoolIdentity { rejoins: self.wide_rejoins, ..self.options.me.clone() };
        self.wide = Some(SwimPool::new(PoolScope::Wide, me, self.options.datagram_bytes_max.saturating_sub(1), self.rng.random()));
    }

    fn exit_wide(&mut self, now: Duration, mut wide: SwimPool) {
        wide.leave(now, &mut self.health);
        self.wide_rejoins = wide.identity().rejoins.saturating_add(1);
        while let Some((to, data)) = wide.poll_send() {
            self.sends.push_back((to, super::pool_datagram(PoolScope::Wide, &data)));
        }
    }

    /// Tracks regions that have no gateway in the wide pool and no link to this node. There is no member to probe, so their reachability is
    /// derived from the time without a link.
    pub(super) fn watch_unlinked(&mut self, now: Duration) {
        if self.is_sparse && !self.is_gateway {
            return self.unlinked.clear();
        }
        let linked = self.linked_regions();
        let known = self.wide.iter().flat_map(SwimPool::members).map(|member| &member.id().region);
        let watched: BTreeSet<&Region> = known.chain(linked).chain([self.own_region()]).collect();
        let alone = self.directory.digests().map(|(region, _)| region).filter(|region| !watched.contains(region));
        let (mut unlinked, inherited) = (BTreeMap::new(), self.inherited_verdicts(now));
        for region in alone {
            let (since, before) = self.unlinked.get(region).copied().unwrap_or((now, RegionReachability::Reachable));
            let reach = match now.saturating_sub(since) {
                unlinked if self.is_sparse => {
                    Self::reachability_without_link(unlinked).min(inherited.get(region).map_or(before, |reach| before.min(*reach)))
                }
                unlinked if unlinked < UNLINKED_MAX => RegionReachability::Doubtful,
                _ => RegionReachability::Silent,
            };
            unlinked.insert(region.clone(), (since, reach));
        }
        self.changed |= unlinked != self.unlinked;
        self.unlinked = unlinked;
    }

    pub(super) fn local_actives(&self) -> Vec<NodeId> {
        let active = self.local.members().filter(|member| is_active(member));
        sorted(active.map(|member| member.id().node))
    }

    fn wide_actives_elsewhere(&self) -> Vec<NodeId> {
        let members = self.wide.iter().flat_map(SwimPool::members);
        let remote = members.filter(|member| member.id().region != *self.own_region() && is_active(member));
        sorted(remote.map(|member| member.id().node))
    }

    /// The recipients of this gateway's updates: the other regions' gateways, and all active members of this region.
    pub(crate) fn recipients(&self) -> Vec<NodeId> {
        let mut nodes = if self.is_sparse { self.linked_gateways() } else { self.wide_actives_elsewhere() };
        nodes.extend(self.local_actives());
        nodes
    }

    /// The records of this region's members, including this node, as published to other regions.
    fn local_records(&self) -> BTreeMap<NodeId, MemberRecord> {
        let mut records = self.records_where(|record| record.identity.region == *self.own_region());
        records.insert(self.me(), self.own_record(Liveness::Alive));
        // Most suspicions are refuted. If every daemon heard of each, its traffic would grow with the number of slow daemons anywhere.
        for record in records.values_mut().filter(|record| self.is_sparse && record.liveness == Liveness::Suspect) {
            record.liveness = Liveness::Alive;
        }
        records
    }

    /// Publishes this region's records. Changes go to all recipients, and the full set goes periodically to the other regions.
    pub(super) fn publish(&mut self, now: Duration) {
        if !self.is_gateway {
            return;
        }
        let records = self.local_records();
        let is_same = |old: &MemberRecord, new: &MemberRecord| {
            (&old.identity, old.liveness) == (&new.identity, new.liveness) && (self.is_sparse || old.swim == new.swim)
        };
        let is_changed = |record: &&MemberRecord| self.published.get(&record.identity.node).is_none_or(|old| !is_same(old, record));
        let changed: Vec<MemberRecord> = records.values().filter(is_changed).cloned().collect();
        if !changed.is_empty() {
            self.send_records(&self.recipients(), changed);
        }
        if self.due.refresh <= now {
            self.due.refresh = now + REFRESH_EVERY;
            let remote = self.wide_actives_elsewhere();
            self.send_records(&remote, records.values().cloned().collect());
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

    /// If this node is a gateway, forwards a datagram from another region unchanged to its own region's members.
    pub(crate) fn relay(&mut self, from: NodeId, datagram: &[u8]) {
        let from_own_region = self.contacts.get(&from).is_none_or(|contact| contact.region == *self.own_region());
        if !self.is_gateway || from_own_region {
            return;
        }
        let datagram = Bytes::copy_from_slice(datagram);
        let actives = self.local_actives();
        self.sends.extend(actives.into_iter().map(|node| (node, datagram.clone())));
    }

    /// Reports to this region which other regions are reachable: immediately after a change, and periodically otherwise.
    pub(super) fn report(&mut self, now: Duration) {
        if !self.is_gateway {
            return;
        }
        let regions: Vec<_> = self.reachabilities().into_iter().collect();
        // A new member would otherwise take an unreachable region for alive until the next report, and may report so as a gateway.
        let members = self.local.active_count();
        let has_grown = std::mem::replace(&mut self.reported_members, members) < members;
        if self.is_sparse && has_grown && regions.iter().any(|(_, reach)| *reach != RegionReachability::Reachable) {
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
    }

    pub(super) fn expire_reports(&mut self, now: Duration) {
        let gateways = self.gateways();
        self.changed |= self.reports.retain(now, |node| gateways.contains(&node));
    }
}

fn sorted(nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_unstable();
    nodes
}
