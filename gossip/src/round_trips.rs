//! Round-trip times (rule M6): per peer from QUIC's path statistics, and per pair of regions by gossip.
//!
//! A path's smoothed RTT includes queueing and retransmission delay. Its minimum over a window approximates the propagation delay. Each
//! publisher publishes a row that holds, for every region, the median of these minimums over that region's members. Rows are versioned and
//! expire. A cell of the matrix is the median over the rows of a region's publishers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use isochrone_ident::{NodeId, Region};
use serde::ser::SerializeSeq;
use serde::{Serialize, Serializer};

use crate::health::clock::median;
use crate::membership::wire::{MessageStamp, MessageVersion, RoundTripRow};

/// A peer's minimum RTT is taken over [`BUCKETS`] buckets of this length, one minute in total.
const BUCKET: Duration = Duration::from_secs(5);
const BUCKETS: usize = 12;

/// Longer RTT samples are clamped to this.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(60);

/// One peer's minimum and maximum RTT in each time bucket.
#[derive(Debug, Default)]
struct RoundTripWindow {
    buckets: VecDeque<(Duration, Duration, Duration)>,
    latest: Duration,
}

impl RoundTripWindow {
    fn push(&mut self, now: Duration, rtt: Duration) {
        self.latest = rtt;
        match self.buckets.back_mut() {
            Some((start, min, max)) if now.saturating_sub(*start) < BUCKET => {
                *min = rtt.min(*min);
                *max = rtt.max(*max);
            }
            _ => self.buckets.push_back((now, rtt, rtt)),
        }
        while self.buckets.len() > BUCKETS {
            self.buckets.pop_front();
        }
    }

    fn min(&self) -> Option<Duration> {
        self.buckets.iter().map(|(_, min, _)| *min).min()
    }

    /// The maximum of the last two buckets, which timeouts must allow for.
    fn recent_max(&self) -> Option<Duration> {
        self.buckets.iter().rev().take(2).map(|(.., max)| *max).max()
    }
}

#[derive(Debug)]
struct ReceivedRow {
    edition: MessageVersion,
    at: Duration,
    region: Region,
    cells: Vec<(Region, u32)>,
}

/// This node's own measurements and the rows that it has received.
#[derive(Debug)]
pub(crate) struct MeasuredRoundTrips {
    windows: BTreeMap<NodeId, RoundTripWindow>,
    rows: BTreeMap<(NodeId, u8), ReceivedRow>,
    rows_max: usize,
    changed: bool,
}

impl MeasuredRoundTrips {
    pub(crate) fn new(rows_max: usize) -> Self {
        Self { windows: BTreeMap::new(), rows: BTreeMap::new(), rows_max, changed: true }
    }

    /// The newest row of each region, as it was received.
    pub(crate) fn rows(&self) -> impl Iterator<Item = RoundTripRow> {
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|((_, part), row)| (&row.region, *part, std::cmp::Reverse(row.at)));
        rows.dedup_by_key(|((_, part), row)| (row.region.clone(), *part));
        rows.into_iter().map(|(&(author, part), row)| RoundTripRow {
            by: MessageStamp { author, edition: row.edition },
            region: row.region.clone(),
            part,
            cells: row.cells.clone(),
        })
    }

    /// Records an RTT sample. Zero means that nothing was measured, and is ignored.
    pub(crate) fn observe(&mut self, now: Duration, node: NodeId, rtt: Duration) {
        if rtt > Duration::ZERO {
            self.windows.entry(node).or_default().push(now, rtt.min(ROUND_TRIP_MAX));
        }
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.windows.remove(&node);
        self.rows.retain(|(author, _), _| *author != node);
        self.changed = true;
    }

    /// The minimum RTT to `node` over the window.
    pub(crate) fn min(&self, node: NodeId) -> Option<Duration> {
        self.windows.get(&node)?.min()
    }

    /// The latest smoothed RTT.
    pub(crate) fn latest(&self, node: NodeId) -> Option<Duration> {
        self.windows.get(&node).map(|window| window.latest)
    }

    /// The recent maximum RTT, for deriving timeouts.
    pub(crate) fn recent_max(&self, node: NodeId) -> Option<Duration> {
        self.windows.get(&node)?.recent_max()
    }

    /// This node's row: for each region, the median of the minimum RTTs to its members, in microseconds.
    pub(crate) fn own_cells(&self, region_of: impl Fn(NodeId) -> Option<Region>) -> Vec<(Region, u32)> {
        let mut by_region: BTreeMap<Region, Vec<u32>> = BTreeMap::new();
        for (node, window) in &self.windows {
            if let (Some(region), Some(min)) = (region_of(*node), window.min()) {
                by_region.entry(region).or_default().push(u32::try_from(min.as_micros()).unwrap_or(u32::MAX));
            }
        }
        by_region.into_iter().filter_map(|(region, micros)| Some((region, median(micros)?))).collect()
    }

    /// Merges a local or received row. Returns whether it was newer than the author's previous one.
    pub(crate) fn take(&mut self, now: Duration, row: RoundTripRow) -> bool {
        let key = (row.by.author, row.part);
        let newer = match self.rows.get(&key) {
            Some(known) => row.by.edition > known.edition,
            None => self.rows.len() < self.rows_max,
        };
        if newer {
            self.changed |= self.rows.get(&key).is_none_or(|known| differs(&known.cells, &row.cells));
            self.rows.insert(key, ReceivedRow { edition: row.by.edition, at: now, region: row.region, cells: row.cells });
        }
        newer
    }

    pub(crate) fn expire(&mut self, now: Duration, age_max: Duration) {
        let before = self.rows.len();
        self.rows.retain(|_, row| now.saturating_sub(row.at) < age_max);
        self.changed |= self.rows.len() != before;
    }

    /// The matrix, if it has changed by more than noise since the last call.
    pub(crate) fn take_matrix(&mut self) -> Option<RegionMatrix> {
        std::mem::take(&mut self.changed).then(|| self.matrix())
    }

    fn matrix(&self) -> RegionMatrix {
        let mut samples: BTreeMap<(Region, Region), Vec<u32>> = BTreeMap::new();
        for row in self.rows.values() {
            for (to, micros) in &row.cells {
                samples.entry((row.region.clone(), to.clone())).or_default().push(*micros);
            }
        }
        RegionMatrix { micros: samples.into_iter().filter_map(|(pair, micros)| Some((pair, median(micros)?))).collect() }
    }
}

/// Whether two rows differ by more than 5 % in some cell, or in what cells they have.
pub(crate) fn differs(before: &[(Region, u32)], after: &[(Region, u32)]) -> bool {
    differs_by(before, after, 0)
}

/// Like [`differs`], but a difference of up to `noise_micros` does not count either.
pub(crate) fn differs_by(before: &[(Region, u32)], after: &[(Region, u32)], noise_micros: u32) -> bool {
    let close = |a: u32, b: u32| a.abs_diff(b) <= noise_micros || u64::from(a.abs_diff(b)) * 20 <= u64::from(a.max(b));
    before.len() != after.len() || before.iter().zip(after).any(|((to, a), (other, b))| to != other || !close(*a, *b))
}

/// A snapshot of the gossiped RTTs between regions. Regions without measurements are absent. A region's RTT to itself is the RTT between
/// its members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RegionMatrix {
    micros: BTreeMap<(Region, Region), u32>,
}

impl RegionMatrix {
    /// The RTT between two regions: the mean of both directions, or the one direction that was measured.
    #[must_use]
    pub fn get(&self, a: &Region, b: &Region) -> Option<Duration> {
        let there = self.micros.get(&(a.clone(), b.clone()));
        let back = self.micros.get(&(b.clone(), a.clone()));
        let micros = match (there, back) {
            (Some(there), Some(back)) => (u64::from(*there) + u64::from(*back)) / 2,
            (one, other) => u64::from(*one.or(other)?),
        };
        Some(Duration::from_micros(micros))
    }

    /// Every measurement as (from, to, RTT), ordered by region name.
    pub fn cells(&self) -> impl Iterator<Item = (&Region, &Region, Duration)> {
        self.micros.iter().map(|((from, to), micros)| (from, to, Duration::from_micros(u64::from(*micros))))
    }
}

#[derive(Serialize)]
struct MatrixCell<'a> {
    from: &'a Region,
    to: &'a Region,
    round_trip_micros: u32,
}

/// Serializes as a list of `{from, to, round_trip_micros}`.
impl Serialize for RegionMatrix {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut cells = serializer.serialize_seq(Some(self.micros.len()))?;
        for ((from, to), micros) in &self.micros {
            cells.serialize_element(&MatrixCell { from, to, round_trip_micros: *micros })?;
        }
        cells.end()
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Incarnation;

    use super::*;
    use crate::membership::wire::MessageStamp;

    fn region(name: &str) -> Region {
        Region::new(name).expect("a name")
    }

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn row(author: u128, number: u64, from: &str, cells: &[(&str, u32)]) -> RoundTripRow {
        let by = MessageStamp { author: NodeId(author), edition: MessageVersion { incarnation: Incarnation(1), number } };
        RoundTripRow { by, region: region(from), part: 0, cells: cells.iter().map(|(to, micros)| (region(to), *micros)).collect() }
    }

    #[test]
    fn m6_a_peers_round_trip_is_the_minimum_over_a_window_that_moves_on() {
        let mut trips = MeasuredRoundTrips::new(10);
        trips.observe(ms(0), NodeId(1), ms(80));
        trips.observe(ms(1000), NodeId(1), ms(75));
        trips.observe(ms(2000), NodeId(1), ms(400));
        trips.observe(ms(3000), NodeId(1), Duration::ZERO);
        assert_eq!((trips.min(NodeId(1)), trips.recent_max(NodeId(1))), (Some(ms(75)), Some(ms(400))));
        (1..=12).for_each(|i| trips.observe(ms(i * 5000), NodeId(1), ms(120)));
        assert_eq!((trips.min(NodeId(1)), trips.recent_max(NodeId(1))), (Some(ms(120)), Some(ms(120))));
    }

    #[test]
    fn our_row_holds_the_median_of_each_regions_members() {
        let mut trips = MeasuredRoundTrips::new(10);
        for (node, millis) in [(1, 70), (2, 80), (3, 500), (4, 160)] {
            trips.observe(ms(0), NodeId(node), ms(millis));
        }
        let region_of = |node: NodeId| Some(region(if node.0 < 4 { "eu-west" } else { "asia" }));
        assert_eq!(trips.own_cells(region_of), vec![(region("asia"), 160_000), (region("eu-west"), 80_000)]);
    }

    #[test]
    fn an_older_row_of_the_same_author_is_ignored_and_an_old_one_expires() {
        let mut trips = MeasuredRoundTrips::new(10);
        assert!(trips.take(ms(0), row(1, 2, "us-east", &[("eu-west", 75_000)])));
        assert!(!trips.take(ms(0), row(1, 1, "us-east", &[("eu-west", 9)])));
        let matrix = trips.take_matrix().expect("it changed");
        assert_eq!(matrix.get(&region("eu-west"), &region("us-east")), Some(ms(75)));
        trips.expire(ms(29_999), ms(30_000));
        assert_eq!(trips.take_matrix(), None);
        trips.expire(ms(30_000), ms(30_000));
        assert_eq!(trips.take_matrix(), Some(RegionMatrix::default()));
    }

    #[test]
    fn a_cell_is_the_median_over_the_publishers_and_the_mean_of_both_ways() {
        let mut trips = MeasuredRoundTrips::new(10);
        trips.take(ms(0), row(1, 1, "us-east", &[("eu-west", 75_000)]));
        trips.take(ms(0), row(2, 1, "us-east", &[("eu-west", 79_000)]));
        trips.take(ms(0), row(3, 1, "eu-west", &[("us-east", 77_000)]));
        let matrix = trips.take_matrix().expect("it changed");
        assert_eq!(matrix.get(&region("us-east"), &region("eu-west")), Some(ms(76)));
        assert_eq!(matrix.cells().count(), 2);
    }

    #[test]
    fn a_change_within_noise_is_not_reported_and_rows_beyond_the_limit_are_ignored() {
        let mut trips = MeasuredRoundTrips::new(1);
        trips.take(ms(0), row(1, 1, "us-east", &[("eu-west", 100_000)]));
        trips.take_matrix();
        assert!(trips.take(ms(0), row(1, 2, "us-east", &[("eu-west", 104_000)])));
        assert_eq!(trips.take_matrix(), None);
        assert!(!trips.take(ms(0), row(2, 1, "us-east", &[("eu-west", 1)])));
    }
}
