//! The reachability of other regions.
//!
//! A region's own records are authoritative for its members, as long as it can publish them. A publisher that has no working link to a
//! region marks it as doubtful and then as silent, and its members appear suspect and then down. A region that a third region still
//! reaches stays doubtful. The verdict does not modify the members' records, so the region returns in its previous state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isochrone_ident::{NodeId, Region};
use serde::{Deserialize, Serialize};

use super::SwimMembership;
use super::wire::{MessageVersion, ReachReport};
use crate::peers::Liveness;

/// A report expires if it is not refreshed for this long.
pub(crate) const REPORT_EXPIRES: Duration = Duration::from_secs(20);

/// A region is doubtful after this long without a link to it. That is enough time to dial another of its members.
const UNLINKED_DOUBTFUL: Duration = Duration::from_secs(2);
/// A region is silent after this long without a link to it.
const UNLINKED_SILENT: Duration = Duration::from_secs(4);

/// For this long, a new publisher adopts the other publishers' verdicts on the regions to which it has no link. Its own clock for them
/// has only just started, and a region appears reachable if any publisher says so.
const INHERIT_FOR: Duration = Duration::from_secs(8);

/// A region's reachability. Greater is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum RegionReachability {
    /// No publisher has had a link to it for a while.
    Silent,
    /// The last link to it broke recently, or only other regions have one.
    Doubtful,
    /// There is a working link to it.
    Reachable,
}

impl RegionReachability {
    /// The reachability of a region that has been without a link for this long.
    fn without_link(unlinked: Duration) -> Self {
        match unlinked {
            _ if unlinked >= UNLINKED_SILENT => Self::Silent,
            _ if unlinked >= UNLINKED_DOUBTFUL => Self::Doubtful,
            _ => Self::Reachable,
        }
    }

    /// The effective liveness of a member in a region with this reachability.
    pub(crate) fn effective_liveness(self, liveness: Liveness) -> Liveness {
        match (self, liveness) {
            (Self::Silent, Liveness::Alive | Liveness::Suspect) => Liveness::Down,
            (Self::Doubtful, Liveness::Alive) => Liveness::Suspect,
            (_, liveness) => liveness,
        }
    }
}

#[derive(Debug)]
struct ReceivedReport {
    edition: MessageVersion,
    at: Duration,
    regions: BTreeMap<Region, RegionReachability>,
}

/// The newest report of each publisher.
#[derive(Debug, Default)]
pub(crate) struct PublisherReports {
    by_author: BTreeMap<NodeId, ReceivedReport>,
}

impl PublisherReports {
    /// Stores a publisher's report, unless a newer one from it is stored. Returns whether the reported regions changed.
    pub(crate) fn take(&mut self, now: Duration, report: ReachReport) -> bool {
        let edition = report.by.edition;
        if self.by_author.get(&report.by.author).is_some_and(|received| edition < received.edition) {
            return false;
        }
        let regions: BTreeMap<_, _> = report.regions.into_iter().collect();
        let before = self.by_author.insert(report.by.author, ReceivedReport { edition, at: now, regions });
        let after = self.by_author.get(&report.by.author).map(|received| &received.regions);
        before.as_ref().map(|received| &received.regions) != after
    }

    /// The best reachability that any publisher reports for each region.
    pub(crate) fn regions(&self) -> BTreeMap<Region, RegionReachability> {
        let mut best: BTreeMap<Region, RegionReachability> = BTreeMap::new();
        for (region, reach) in self.by_author.values().flat_map(|received| &received.regions) {
            let known = best.entry(region.clone()).or_insert(*reach);
            *known = (*known).max(*reach);
        }
        best
    }

    /// The publishers that report `region` as reachable.
    fn witnesses(&self, region: &Region) -> impl Iterator<Item = NodeId> {
        let reaching = self.by_author.iter().filter(|(_, received)| received.regions.get(region) == Some(&RegionReachability::Reachable));
        reaching.map(|(author, _)| *author)
    }

    /// Drops reports that have expired or whose author is not a publisher. Returns whether there were any.
    pub(crate) fn retain(&mut self, now: Duration, age_max: Duration, is_publisher: impl Fn(NodeId) -> bool) -> bool {
        let before = self.by_author.len();
        self.by_author.retain(|author, received| is_publisher(*author) && now.saturating_sub(received.at) < age_max);
        self.by_author.len() != before
    }
}

impl SwimMembership {
    pub(crate) fn set_silent_links(&mut self, links: BTreeSet<NodeId>) {
        for node in links.iter().filter(|node| self.local.is_active(**node)) {
            self.health.link_went_silent(*node);
        }
        self.silent_links = links;
    }

    /// The regions in which this node has a working link to some member.
    pub(crate) fn linked_regions(&self) -> BTreeSet<&Region> {
        self.links.difference(&self.silent_links).filter_map(|node| self.contacts.get(node)).map(|contact| &contact.region).collect()
    }

    /// If this node is a publisher, judges the regions without a link by the time since they had one.
    pub(super) fn watch_unlinked(&mut self, now: Duration) {
        if !self.is_publisher {
            return self.unlinked.clear();
        }
        let linked = self.linked_regions();
        let inherited = if now < self.elected_at + INHERIT_FOR { self.reports.regions() } else { BTreeMap::new() };
        let mut unlinked = BTreeMap::new();
        for (region, _) in self.directory.digests() {
            if region == self.own_region() || linked.contains(region) {
                continue;
            }
            let (since, before) = self.unlinked.get(region).copied().unwrap_or((now, RegionReachability::Reachable));
            let own = RegionReachability::without_link(now.saturating_sub(since)).min(before);
            let reach = inherited.get(region).map_or(own, |inherited| own.min(*inherited));
            unlinked.insert(region.clone(), (since, reach));
        }
        self.changed |= unlinked != self.unlinked;
        self.unlinked = unlinked;
    }

    /// Whether one of the reports says that the region is reachable, and this node has a working link to its author.
    fn has_witness(&self, reports: &PublisherReports, region: &Region) -> bool {
        reports.witnesses(region).any(|node| self.links.contains(&node) && !self.silent_links.contains(&node))
    }

    pub(super) fn linked_verdicts(&self) -> impl Iterator<Item = (Region, RegionReachability)> {
        let linked = self.linked_regions().into_iter().filter(|region| *region != self.own_region());
        linked.map(|region| (region.clone(), RegionReachability::Reachable))
    }

    /// What a publisher reports to its region.
    pub(super) fn own_verdicts(&self) -> BTreeMap<Region, RegionReachability> {
        let mut regions = BTreeMap::new();
        for (region, &(_, reach)) in &self.unlinked {
            let is_disputed = reach == RegionReachability::Silent && self.has_witness(&self.remote_reports, region);
            regions.insert(region.clone(), if is_disputed { RegionReachability::Doubtful } else { reach });
        }
        regions.extend(self.linked_verdicts());
        regions
    }

    /// The reachability of each other region. It is enough that one publisher of this region reaches it, which relays its records.
    pub(super) fn reachabilities(&self) -> BTreeMap<Region, RegionReachability> {
        if self.is_publisher {
            let mut regions = self.own_verdicts();
            for (_, reach) in regions.iter_mut().filter(|(region, _)| self.has_witness(&self.reports, region)) {
                *reach = RegionReachability::Reachable;
            }
            return regions;
        }
        let mut regions = self.reports.regions();
        // Other daemons send no heartbeats, so their links may be dead without notice.
        if self.is_gateway() {
            regions.extend(self.linked_verdicts());
        }
        regions
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Incarnation;

    use super::*;
    use crate::membership::wire::MessageStamp;

    fn report(author: u128, number: u64, reach: RegionReachability) -> ReachReport {
        let by = MessageStamp { author: NodeId(author), edition: MessageVersion { incarnation: Incarnation(1), number } };
        ReachReport { by, regions: vec![(Region::new("eu-west").expect("a name"), reach)] }
    }

    #[test]
    fn the_best_report_of_any_publisher_counts_and_stale_reports_do_not() {
        let region = Region::new("eu-west").expect("a name");
        let mut reports = PublisherReports::default();
        assert!(reports.take(Duration::ZERO, report(1, 2, RegionReachability::Silent)));
        assert!(!reports.take(Duration::ZERO, report(1, 1, RegionReachability::Reachable)), "older than its previous report");
        assert_eq!(reports.regions()[&region], RegionReachability::Silent);
        assert!(reports.take(Duration::ZERO, report(2, 1, RegionReachability::Doubtful)));
        assert_eq!(reports.regions()[&region], RegionReachability::Doubtful);
        assert!(reports.retain(REPORT_EXPIRES, REPORT_EXPIRES, |_| true));
        assert!(reports.regions().is_empty());
    }

    #[test]
    fn a_silent_regions_live_members_appear_down_and_departed_ones_are_unchanged() {
        assert_eq!(RegionReachability::Silent.effective_liveness(Liveness::Alive), Liveness::Down);
        assert_eq!(RegionReachability::Silent.effective_liveness(Liveness::Left), Liveness::Left);
        assert_eq!(RegionReachability::Doubtful.effective_liveness(Liveness::Alive), Liveness::Suspect);
        assert_eq!(RegionReachability::Reachable.effective_liveness(Liveness::Suspect), Liveness::Suspect);
    }
}
