//! A journal of the recent strong writes of this daemon's clients. A register keeps only its newest value, so watches fetch earlier values
//! from here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use bytes::Bytes;
use isochrone_gossip::PeerBytes;
use isochrone_ident::{WallMicros, lock};
use isochrone_quorum::{KeyName, Revision};
use serde::{Deserialize, Serialize};

use crate::wire;
use crate::wire::error::ExchangeError;

/// The approximate overhead of an entry beyond its key and value, in bytes.
const ENTRY_BYTES: usize = 256;

/// The values that a key had between Redis commands which share one write, in order (R7). `None` stands for a delete.
pub(crate) type WriteSteps = Vec<Option<Bytes>>;

/// A request's fingerprint is this plus the number of its steps. So the register's ring shows which writes have steps.
const STEPS_PRINT: u64 = 0x7374_6570_7300_0000;
const STEPS_MAX: u64 = 255;

pub(super) const fn print_of_steps(count: usize) -> u64 {
    STEPS_PRINT + count as u64
}

/// The numbers of the steps of a request with this fingerprint.
pub(crate) fn steps_of_print(print: u64) -> std::ops::RangeInclusive<u64> {
    1..=print.checked_sub(STEPS_PRINT).filter(|count| *count <= STEPS_MAX).unwrap_or(0)
}

/// The revision under which journals and cursors list a step. No real revision is that far from another.
pub(crate) const fn revision_of_step(revision: Revision, step: u64) -> Revision {
    Revision(revision.0 ^ (step << 56))
}

/// A write that was chosen.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ChosenWrite {
    /// `None` for a delete.
    pub(crate) value: Option<Bytes>,
    /// When its request arrived. No watcher can have seen the write earlier.
    pub(crate) began: WallMicros,
}

/// A request for some revisions of a key. The response lists those that are in the journal.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JournalRequest {
    pub(crate) key: KeyName,
    pub(crate) revisions: Vec<Revision>,
}

/// The journal, bounded by `watch.recent_bytes`. The oldest entries are evicted first.
pub(crate) struct WriteJournal {
    entries: Mutex<JournalEntries>,
    bytes_max: usize,
}

#[derive(Default)]
struct JournalEntries {
    writes: BTreeMap<(Revision, KeyName), ChosenWrite>,
    order: VecDeque<((Revision, KeyName), usize)>,
    bytes: usize,
}

impl WriteJournal {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { entries: Mutex::default(), bytes_max }
    }

    /// Records a chosen write. `value` is `None` for a delete.
    pub(crate) fn record(&self, key: &KeyName, revision: Revision, value: Option<Bytes>, began: WallMicros) {
        let (name, bytes) = ((revision, key.clone()), ENTRY_BYTES + key.key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len));
        let mut entries = lock(&self.entries);
        entries.writes.entry(name.clone()).or_insert(ChosenWrite { value, began });
        entries.order.push_back((name, bytes));
        entries.bytes += bytes;
        while entries.bytes > self.bytes_max
            && let Some((oldest, bytes)) = entries.order.pop_front()
        {
            entries.writes.remove(&oldest);
            entries.bytes -= bytes;
        }
    }

    pub(crate) fn find(&self, ask: &JournalRequest) -> Vec<(Revision, ChosenWrite)> {
        let entries = lock(&self.entries);
        ask.revisions.iter().filter_map(|&revision| Some((revision, entries.writes.get(&(revision, ask.key.clone()))?.clone()))).collect()
    }

    /// Handles a request from another daemon's watch hub.
    pub(crate) fn serve(&self, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        Ok(wire::encode(&self.find(&wire::read(body)?)))
    }
}
