//! Holds back the stable time (E7) for changes that are ordered at a time before they reach their replicas (F3, F5).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex};

use isochrone_ident::{Hlc, lock};

/// The number of holds at each time.
#[derive(Clone, Default)]
pub(crate) struct StableHolds(Arc<Mutex<BTreeMap<Hlc, usize>>>);

/// While it exists, no member's stable time passes its time. Afterwards, none does until the writes that this daemon has logged by then
/// are at all their replicas.
pub(crate) struct StableHold {
    holds: StableHolds,
    time: Hlc,
}

impl StableHolds {
    /// It has no effect on what this daemon has promised already.
    pub(crate) fn hold(&self, time: Hlc) -> StableHold {
        *lock(&self.0).entry(time).or_default() += 1;
        StableHold { holds: self.clone(), time }
    }

    pub(crate) fn oldest(&self) -> Option<Hlc> {
        lock(&self.0).keys().next().copied()
    }
}

impl StableHold {
    pub(crate) const fn time(&self) -> Hlc {
        self.time
    }

    /// Moves the hold forward, if `time` is later.
    pub(crate) fn advance(&mut self, time: Hlc) {
        if time > self.time {
            *self = self.holds.hold(time);
        }
    }

    /// Makes this hold stand for another one too.
    pub(crate) fn keep_earlier(&mut self, other: Self) {
        if other.time < self.time {
            *self = other;
        }
    }
}

impl Drop for StableHold {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = lock(&self.holds.0).entry(self.time) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
