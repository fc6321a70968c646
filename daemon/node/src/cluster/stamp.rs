//! Issues timestamps for this daemon's writes, and tracks those that have not reached the operation log yet.

use std::collections::VecDeque;
use std::sync::Mutex;

use isochrone_ident::{Hlc, Incarnation, NodeId, Version, WallMicros, lock};
use isochrone_replica::{Clock, ClockAhead, ClockLimits, Observed};

struct StampsInner {
    clock: Clock,
    last_write: Hlc,
    /// In ascending order, each with whether it has settled. The first has not.
    in_flight: VecDeque<(Hlc, bool)>,
}

/// Assigns every write its version (E3, E4), and tracks it until the write is in the operation log.
pub(crate) struct WriteStamps {
    node: NodeId,
    incarnation: Incarnation,
    inner: Mutex<StampsInner>,
}

impl WriteStamps {
    /// Continues after `last`, the highest timestamp that an earlier run persisted.
    pub(crate) fn new(node: NodeId, incarnation: Incarnation, last: Hlc, limits: ClockLimits) -> Self {
        Self {
            node,
            incarnation,
            inner: Mutex::new(StampsInner { clock: Clock::new(last, limits), last_write: last, in_flight: VecDeque::new() }),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, StampsInner> {
        lock(&self.inner)
    }

    /// Issues a version for a write that is about to be committed. Call [`Self::settle`] when the commit ends, even if it fails.
    pub(crate) fn issue(&self, now: WallMicros) -> Version {
        let mut inner = self.lock();
        let hlc = inner.clock.tick(now);
        inner.in_flight.push_back((hlc, false));
        inner.last_write = hlc;
        Version { hlc, node: self.node, incarnation: self.incarnation }
    }

    /// Like [`Self::issue`], for a write that no client makes. It does not read the wall clock, which may not have been checked yet (E4).
    pub(crate) fn issue_after(&self, earlier: Hlc) -> Version {
        let _ = self.observe(earlier, earlier.wall());
        self.issue(WallMicros(0))
    }

    /// Issues a version that needs no [`Self::settle`]: its write is not logged, or is committed together with an earlier one.
    pub(crate) fn issue_untracked(&self, now: WallMicros) -> Version {
        Version { hlc: self.lock().clock.tick(now), node: self.node, incarnation: self.incarnation }
    }

    /// Records that the write with `version` is in the log, or never will be.
    pub(crate) fn settle(&self, version: Version) {
        self.settle_all([version.hlc]);
    }

    /// The same for the writes with these timestamps.
    pub(crate) fn settle_all(&self, timestamps: impl IntoIterator<Item = Hlc>) {
        let in_flight = &mut self.lock().in_flight;
        for hlc in timestamps {
            // Writes usually settle in order.
            if in_flight.pop_front_if(|(oldest, _)| *oldest == hlc).is_some() {
                while in_flight.pop_front_if(|(_, has_settled)| *has_settled).is_some() {}
            } else if let Ok(index) = in_flight.binary_search_by_key(&hlc, |(issued, _)| *issued) {
                in_flight[index].1 = true;
            }
        }
    }

    /// A timestamp such that every local write at or below it is already in the log, and no new write will be at or below it.
    pub(crate) fn floor(&self, now: WallMicros) -> Hlc {
        let mut inner = self.lock();
        match inner.in_flight.front() {
            Some((oldest, _)) => oldest.previous(),
            None => inner.clock.tick(now),
        }
    }

    /// Advances the clock past a peer's timestamp (E4).
    ///
    /// # Errors
    /// [`ClockAhead`]. The clock is unchanged.
    pub(crate) fn observe(&self, theirs: Hlc, now: WallMicros) -> Result<Observed, ClockAhead> {
        self.lock().clock.observe(theirs, now)
    }

    /// A peer whose watermark has reached this has all writes so far.
    pub(crate) fn last_write(&self) -> Hlc {
        self.lock().last_write
    }

    /// The highest timestamp issued or observed.
    pub(crate) fn last(&self) -> Hlc {
        self.lock().clock.last()
    }

    /// How far the hybrid logical clock is ahead of wall time, in milliseconds. This is large after the wall clock was set back.
    pub(crate) fn ahead_ms(&self, now: WallMicros) -> u64 {
        self.lock().clock.ahead_ms(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamps() -> WriteStamps {
        WriteStamps::new(NodeId(1), Incarnation(1), Hlc::ZERO, ClockLimits::default())
    }

    #[test]
    fn the_floor_stays_below_a_write_in_flight_and_follows_the_clock_without_one() {
        let stamps = stamps();
        let version = stamps.issue(WallMicros(10));
        assert!(stamps.floor(WallMicros(99)) < version.hlc);
        stamps.settle(version);
        let floor = stamps.floor(WallMicros(99));
        assert!(floor >= Hlc::at(WallMicros(99)));
        assert!(stamps.issue(WallMicros(99)).hlc > floor, "no version is issued at or below an earlier floor");
    }
}
