//! The watermarks of members whose replication streams are closed (E14).
//!
//! ```text
//!   member ──own──> its region's first gateway <──region's minimum──> the other regions' first gateways
//!   member <──the minimum of all regions──┘
//! ```
//!
//! A heartbeat says what was sent to its receiver. A report here says what every peer has acknowledged, which holds for any receiver, so
//! reports can be combined. They count only among daemons with the same members and placement phase.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_gossip::{Call, PeerBytes};
use isochrone_ident::{NodeId, Region, lock};
use isochrone_replica::{Frontier, ReportedWatermarks};
use tokio::time::{MissedTickBehavior, interval};

use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::log::OperationLog;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{self, WatermarkReport, WatermarkRequest};

/// The interval between reports.
const REPORT_EVERY: Duration = Duration::from_secs(1);
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of checkpoints kept to compute this daemon's report.
const CHECKPOINTS: usize = 64;

/// Exchanges watermarks through the gateways.
pub(crate) struct WatermarkExchange {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) reports: Mutex<CollectedReports>,
}

/// What a gateway has collected.
#[derive(Default)]
pub(crate) struct CollectedReports {
    /// The latest report of each member of its region.
    members: BTreeMap<NodeId, WatermarkReport>,
    /// The latest minimum of each region, including its own.
    regions: BTreeMap<Region, WatermarkReport>,
    /// The minimum of those.
    cluster: Option<WatermarkReport>,
}

/// The minimum of the reports, if there is one from everyone and all are for this view.
fn minimum(view: u64, reports: impl Iterator<Item = Option<WatermarkReport>>) -> Option<WatermarkReport> {
    let lower = |a: ReportedWatermarks, b: ReportedWatermarks| ReportedWatermarks {
        sent_through: a.sent_through.min(b.sent_through),
        stable_through: a.stable_through.min(b.stable_through),
    };
    let watermarks = reports.map(|report| report.filter(|report| report.view == view).map(|report| report.watermarks));
    watermarks.reduce(|a, b| Some(lower(a?, b?)))?.map(|watermarks| WatermarkReport { view, watermarks })
}

impl WatermarkExchange {
    /// Reports this daemon's watermarks unless all streams stay open. Runs forever.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut tick, mut frontier) = (interval(REPORT_EVERY), (0, Frontier::new(CHECKPOINTS)));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let view = self.local.view.load_full();
            if self.local.mesh.tuning().keeps_idle_streams {
                *lock(&self.reports) = CollectedReports::default();
                continue;
            }
            // A peer that has gained slots needs the log again, so what was acknowledged before does not count.
            if frontier.0 != view.fingerprint() {
                frontier = (view.fingerprint(), Frontier::new(CHECKPOINTS));
            }
            if let Some(own) = self.own_report(&view, &mut frontier.1) {
                self.send(&view, own);
            }
        }
    }

    fn own_report(&self, view: &ClusterView, frontier: &mut Frontier) -> Option<WatermarkReport> {
        // Read the floor first, so that a write that settles in between is at or before the head.
        let floor = self.local.stamp_floor();
        let head = *self.operations.head.borrow();
        frontier.checkpoint(floor, head);
        let acknowledged = {
            let delivery = lock(&self.operations.delivery);
            (delivery.epoch() == view.phase_number()).then(|| delivery.peers().map(|(_, has)| has).min().unwrap_or(head))?
        };
        let sent_through =
            frontier.passed(if self.local.options.has_planted_bug(Mutation::ReportUndelivered) { head } else { acknowledged });
        let stable_through = lock(&self.watermarks.horizon).heard(self.local.id()).stable_through;
        // The promise may belong to a later view.
        let is_current = self.local.view.load().fingerprint() == view.fingerprint();
        is_current.then_some(WatermarkReport { view: view.fingerprint(), watermarks: ReportedWatermarks { sent_through, stable_through } })
    }

    /// The first gateway of each region.
    fn collectors(&self) -> BTreeMap<Region, NodeId> {
        let peers = self.local.mesh.peers();
        let others = peers.peers.values().filter(|peer| peer.gateway).map(|peer| (&peer.identity.region, peer.identity.node));
        let mut collectors = BTreeMap::new();
        for (region, node) in others.chain(peers.gateway.then_some((&self.local.me.region, self.local.id()))) {
            collectors.entry(region.clone()).and_modify(|first| *first = node.min(*first)).or_insert(node);
        }
        collectors
    }

    fn send(self: &Arc<Self>, view: &ClusterView, own: WatermarkReport) {
        let (collectors, me) = (self.collectors(), self.local.id());
        match collectors.get(&self.local.me.region) {
            Some(&collector) if collector == me => {
                let region = self.collect(view, own);
                // One call carries the reports of both regions.
                for (name, collector) in collectors.into_iter().filter(|(_, collector)| *collector > me) {
                    self.call(collector, &WatermarkRequest::Region(region), move |exchange, report| {
                        lock(&exchange.reports).regions.insert(name, report);
                    });
                }
            }
            Some(&collector) => self.call(collector, &WatermarkRequest::Member(own), Self::adopt),
            None => {}
        }
    }

    /// Computes the minimums of this region and of the cluster. Returns the first.
    fn collect(&self, view: &ClusterView, own: WatermarkReport) -> Option<WatermarkReport> {
        let (mut reports, here) = (lock(&self.reports), &self.local.me.region);
        reports.members.retain(|node, _| view.members.contains_key(node));
        reports.members.insert(self.local.id(), own);
        let members = view.members.values().filter(|member| member.region == *here);
        let region = minimum(own.view, members.map(|member| reports.members.get(&member.node).copied()));
        reports.regions.extend(region.map(|report| (here.clone(), report)));
        let cluster = minimum(own.view, view.members.values().map(|member| reports.regions.get(&member.region).copied()));
        reports.cluster = cluster;
        drop(reports);
        cluster.into_iter().for_each(|report| self.adopt(report));
        region
    }

    fn call(self: &Arc<Self>, to: NodeId, request: &WatermarkRequest, then: impl FnOnce(&Self, WatermarkReport) + Send + 'static) {
        let (exchange, call) = (Arc::clone(self), Call::new(wire::WATERMARKS, wire::encode(request), REPORT_TIMEOUT));
        // The next report makes up for a lost one.
        self.local.spawn(async move {
            if let Ok(Ok(Some(report))) = exchange.local.mesh.ask(to, call).await.map(|response| wire::read(&response)) {
                then(&exchange, report);
            }
        });
    }

    /// Raises every member's watermarks to the cluster's minimum.
    fn adopt(&self, report: WatermarkReport) {
        self.watermarks.with_horizon(|horizon| {
            // Under the lock, because a new view resets the watermarks under it after it has been published.
            if self.local.view.load().fingerprint() == report.view {
                self.local.others().into_iter().for_each(|member| horizon.hear(member, report.watermarks));
            }
        });
    }

    /// Serves [`wire::WATERMARKS`].
    pub(crate) fn serve(&self, from: NodeId, request: &PeerBytes) -> Result<Bytes, ExchangeError> {
        let view = self.local.view.load();
        let region = &view.members.get(&from).ok_or(ExchangeError::Unavailable("the sender is not known as a member yet"))?.region;
        let response = match wire::read(request)? {
            WatermarkRequest::Member(report) => {
                let mut reports = lock(&self.reports);
                reports.members.insert(from, report);
                reports.cluster
            }
            WatermarkRequest::Region(report) => {
                let mut reports = lock(&self.reports);
                reports.regions.extend(report.map(|report| (region.clone(), report)));
                reports.regions.get(&self.local.me.region).copied()
            }
            WatermarkRequest::Heartbeats => {
                self.operations.idle.request(from);
                None
            }
        };
        Ok(wire::encode(&response))
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Hlc;

    use super::*;

    const fn report(view: u64, sent: u64, stable: u64) -> WatermarkReport {
        WatermarkReport { view, watermarks: ReportedWatermarks { sent_through: Hlc(sent), stable_through: Hlc(stable) } }
    }

    #[test]
    fn e14_a_minimum_needs_a_report_for_the_same_view_from_everyone() {
        let of = |reports: &[Option<WatermarkReport>]| minimum(1, reports.iter().copied());
        assert_eq!(of(&[Some(report(1, 9, 3)), Some(report(1, 7, 5))]), Some(report(1, 7, 3)));
        assert_eq!([of(&[Some(report(1, 9, 3)), None]), of(&[Some(report(2, 9, 3)), Some(report(1, 9, 3))]), of(&[])], [None; 3]);
    }

    #[test]
    fn m3_the_bytes_of_the_reports_are_pinned() {
        assert_eq!(wire::encode(&WatermarkRequest::Member(report(1, 2, 3)))[..], [0, 1, 2, 3]);
        assert_eq!(wire::encode(&WatermarkRequest::Region(Some(report(1, 2, 3))))[..], [1, 1, 1, 2, 3]);
        assert_eq!(wire::encode(&WatermarkRequest::Heartbeats)[..], [2]);
    }
}
