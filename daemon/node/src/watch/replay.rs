//! Delivers a strong key's writes to one watcher exactly once and in order, even after a resume. If that is impossible, the watcher gets a
//! gap.

use std::sync::Arc;

use isochrone_command::{ChangeKind, WatchEvent, WatchSender};
use isochrone_ident::{Hlc, Key, WallMicros};
use isochrone_replica::Cursor;

use super::delivered::DeliveredVersions;
use super::history::EarlierWrite;
use super::key_state::ObservedState;

const PASSED_OVER: &str = "some writes of a key were overwritten before they could be delivered; reread the keys";

/// The events of one read of a strong key.
pub(super) struct KeyEvents {
    shown: ObservedState,
    /// One per entry of `shown.earlier`, or `None` if the write's value is lost.
    earlier: Vec<Option<Arc<WatchEvent>>>,
    pub(super) last: Arc<WatchEvent>,
}

/// The cursor that a watcher resumed from, and what it has received while catching up.
pub(super) struct ReplayState {
    from: Arc<Cursor>,
    skew_ms: u64,
    delivered: DeliveredVersions,
    /// New events, which are held until the watcher has caught up.
    pub(super) held: Vec<Arc<KeyEvents>>,
    pub(super) held_max: usize,
}

impl KeyEvents {
    /// Builds the events. `cursor_after` is called with the revision of each one, in order, to get its cursor.
    pub(super) fn new(key: &Key, shown: ObservedState, mut cursor_after: impl FnMut(u64) -> Arc<str>) -> Self {
        let mut event = |revision, version, happened| Arc::new(WatchEvent::new(key.clone(), version, happened, cursor_after(revision)));
        let of_earlier = |earlier: &EarlierWrite| {
            let happened = earlier.write.as_ref()?.value.clone().map_or(ChangeKind::Delete, ChangeKind::Put);
            Some(event(earlier.revision.0, earlier.version, happened))
        };
        let earlier = shown.earlier.iter().map(of_earlier).collect();
        Self { last: event(shown.version.hlc.0, shown.version, shown.happened.clone()), earlier, shown }
    }

    /// Calls `send` for the events that a watcher lacks. If some cannot be delivered, the watcher gets a gap and only the last event.
    pub(super) fn deliver(&self, out: &WatchSender, replay: Option<&ReplayState>, mut send: impl FnMut(&Arc<WatchEvent>)) {
        let key = self.last.key();
        if replay.is_some_and(|replay| !replay.delivered.is_new(key, &self.shown)) {
            return;
        }
        let first = replay.map_or(0, |replay| replay.first_undelivered(key, &self.shown));
        let is_tellable = |earlier: &EarlierWrite| {
            earlier.write.as_ref().is_some_and(|write| replay.is_none_or(|replay| replay.would_know_of(key, write.began)))
        };
        if self.shown.earlier[first..].iter().all(is_tellable) {
            self.earlier[first..].iter().flatten().for_each(&mut send);
        } else {
            passed_over(out, self.last.cursor());
        }
        send(&self.last);
    }
}

/// Sends a watcher a gap for skipped writes.
pub(super) fn passed_over(out: &WatchSender, cursor: &Arc<str>) {
    metrics::counter!("isochrone_watch_gaps_total", "reason" => "passed_over").increment(1);
    out.gap(PASSED_OVER.into(), Arc::clone(cursor));
}

/// Whether a write accepted at `accepted` had been delivered when the cursor was issued, allowing for clock skew.
pub(super) fn is_covered(cursor: &Cursor, accepted: Hlc, skew_ms: u64) -> bool {
    accepted.wall().plus_millis(skew_ms) <= cursor.since.coverage.of_all().wall()
}

impl ReplayState {
    pub(super) fn new(from: Arc<Cursor>, skew_ms: u64, keys_max: usize, held_max: usize) -> Self {
        Self { from, skew_ms, delivered: DeliveredVersions::new(keys_max), held: Vec::new(), held_max }
    }

    /// Records delivered events. Broadcast events are recorded only for keys that were in the watcher's backlog.
    pub(super) fn record(&mut self, events: &KeyEvents, is_catching_up: bool) {
        if is_catching_up || self.delivered.version(events.last.key()).is_some() {
            self.delivered.record(events.last.key(), &events.shown);
        }
    }

    /// How many of the earlier writes the watcher is known to have.
    fn first_undelivered(&self, key: &Key, shown: &ObservedState) -> usize {
        let has = |revision: u64, version| self.from.lone.has_revision(key, revision) || self.delivered.has(key, version);
        let is_delivered =
            |earlier: &EarlierWrite| has(earlier.revision.0, earlier.version) || is_covered(&self.from, earlier.at, self.skew_ms);
        if has(shown.version.hlc.0, shown.version) {
            shown.earlier.len()
        } else {
            shown.earlier.iter().rposition(is_delivered).map_or(0, |last| last + 1)
        }
    }

    /// Whether this daemon would know if the watcher had already received a write that began at `began`.
    fn would_know_of(&self, key: &Key, began: WallMicros) -> bool {
        let earliest = WallMicros(began.0.saturating_sub(self.skew_ms.saturating_mul(1000)));
        self.delivered.version(key).is_some() || self.from.lone.is_whole_after(Hlc::at(earliest))
    }
}
