//! The writes of cached values, and a model of what a cache of the same size would hold.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Writes that are closer than this may be ordered either way by the daemons' clocks.
const SKEW: Duration = Duration::from_millis(100);
/// What the store counts for a key beyond its value.
pub(super) const KEY_BYTES: u64 = 100;

/// A write of a page, or of a hash's optional field. Times count from the start of the run.
#[derive(Debug, Clone)]
pub(super) struct Write {
    /// The number that it wrote, or `None` if it removed the value.
    pub(super) serial: Option<u64>,
    ended: Duration,
    /// It replaces the writes that ended before this time. Zero if it failed or may be lost.
    replaces_before: Duration,
}

impl Write {
    pub(super) const fn new(serial: Option<u64>, ended: Duration, is_acknowledged: bool, replaces_before: Duration) -> Self {
        Self { serial, ended, replaces_before: if is_acknowledged { replaces_before } else { Duration::ZERO } }
    }
}

pub(super) struct History {
    writes: BTreeMap<String, Vec<Write>>,
    /// The keys of a cache that evicts the least recently used, in that order, with their sizes.
    model: VecDeque<(String, u64)>,
    model_bytes_max: u64,
}

impl History {
    pub(super) const fn new(model_bytes_max: u64) -> Self {
        Self { writes: BTreeMap::new(), model: VecDeque::new(), model_bytes_max }
    }

    pub(super) fn record(&mut self, key: &str, write: Write, bytes: usize) {
        self.model.retain(|(held, _)| held != key);
        if write.serial.is_some() || !key.starts_with("page") {
            self.model.push_back((key.to_owned(), KEY_BYTES + bytes as u64));
        }
        self.make_space(0);
        self.writes.entry(key.to_owned()).or_default().push(write);
    }

    /// Evicts from the model until `free_bytes` of it are unused.
    pub(super) fn make_space(&mut self, free_bytes: u64) {
        while self.model.iter().map(|(_, bytes)| bytes).sum::<u64>() > self.model_bytes_max.saturating_sub(free_bytes) {
            self.model.pop_front();
        }
    }

    /// Records a use that does not create the key.
    pub(super) fn touch(&mut self, key: &str) {
        let used = self.model.iter().position(|(held, _)| held == key).and_then(|index| self.model.remove(index));
        self.model.extend(used);
    }

    /// Accepts that the writes which ended in this time are lost.
    pub(super) fn allow_loss(&mut self, time: &std::ops::Range<Duration>) {
        for write in self.writes.values_mut().flatten().filter(|write| time.contains(&write.ended)) {
            write.replaces_before = Duration::ZERO;
        }
    }

    /// Drops the writes that others have replaced. No region may serve those any more.
    pub(super) fn settle(&mut self) {
        for writes in self.writes.values_mut() {
            let replaced_before = writes.iter().map(|write| write.replaces_before).max().unwrap_or_default();
            writes.retain(|write| write.ended + SKEW >= replaced_before);
        }
    }

    pub(super) fn keys(&self) -> Vec<String> {
        self.writes.keys().cloned().collect()
    }

    /// The writes that may be the latest.
    pub(super) fn latest(&self, key: &str) -> &[Write] {
        &self.writes[key]
    }

    pub(super) fn is_in_model(&self, key: &str) -> bool {
        self.model.iter().any(|(held, _)| held == key)
    }
}
