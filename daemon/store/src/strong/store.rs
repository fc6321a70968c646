//! The public handle to the strong store.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Bound;
use std::sync::Arc;
use std::thread;

use isochrone_ident::Slot;
use isochrone_quorum::{KeyName, KeyState, Member, Row, SlotState, View, WriteSequence};
use redb::ReadableTable;

use super::committer::StrongCommitter;
use super::engine::StrongEngine;
use super::gate::TableReadError;
use super::options::{OnSynced, StrongOptions};
use super::rows::{key_row, parse_key_row, prefix, unseal_state};
use super::shared::StrongShared;
use super::stats::{StrongStats, StrongTotals};
use super::tables::TableSnapshot;
use crate::{Driver, Medium, OpenError};

/// The durable storage of one daemon's acceptor (Q3). Clones share it. It closes when the last clone is dropped, or on
/// [`StrongStore::close`].
#[derive(Clone)]
pub struct StrongStore {
    pub(super) shared: Arc<StrongShared>,
    is_new: bool,
    _owner: Arc<StoreOwner>,
}

/// Closes the store when its last clone is dropped.
struct StoreOwner(Arc<StrongShared>);

impl Drop for StoreOwner {
    fn drop(&mut self) {
        self.0.queue.close();
    }
}

impl StrongStore {
    /// Opens the store on `medium`, or creates it for `member`, and starts the committer. With [`Driver::Task`], the committer runs on the
    /// current tokio runtime.
    ///
    /// # Errors
    /// [`OpenError`], including [`OpenError::Foreign`] for another member's store (Q15). No committer is started in that case.
    ///
    /// # Panics
    /// With [`Driver::Task`] outside a tokio runtime.
    pub fn open(medium: Medium, member: Member, options: StrongOptions) -> Result<Self, OpenError> {
        options.check()?;
        let name = medium.to_string();
        let refused = |detail: String| OpenError::Disk { medium: name.clone(), detail };
        let (engine, mut wal) = StrongEngine::open(medium, member, &options)?;
        let (is_new, driver) = (engine.is_new(), options.driver);
        let snapshot = engine.snapshot().map_err(refused)?;
        let shared = Arc::new(StrongShared::new(&engine, snapshot, options));
        let interrupted = engine.replay(&mut wal, &shared.memory, shared.options.seed)?;
        let committer = StrongCommitter::new(engine, wal, interrupted, Arc::clone(&shared));
        match driver {
            Driver::Thread => start_thread(committer).map_err(|error| refused(error.to_string()))?,
            Driver::Task { .. } => drop(tokio::spawn(committer.run())),
        }
        Ok(Self { _owner: Arc::new(StoreOwner(Arc::clone(&shared))), shared, is_new })
    }

    /// Whether the store was created by this open. A daemon that had a strong store and finds a new one has lost its disk, and is a
    /// different member from then on (Q15).
    #[must_use]
    pub const fn is_new(&self) -> bool {
        self.is_new
    }

    /// Registers `callback` for sync reports. Returns false if the store already has one. The next group's report covers batches that were
    /// synced earlier.
    pub fn on_synced(&self, callback: OnSynced) -> bool {
        self.shared.on_synced.set(callback).is_ok()
    }

    /// Queues rows without waiting. `sequence` must be greater than in the previous call. The rows become durable atomically. If the store
    /// has failed, they are dropped and never reported as synced.
    pub fn write(&self, sequence: WriteSequence, rows: Vec<Row>) {
        if !self.shared.is_failed() && !self.shared.queue.push(sequence, rows) {
            self.shared.fail(&format!("rows for sequence number {} were written out of order: this is a bug", sequence.0));
        }
    }

    /// Whether the queue, the disk and the disk budget can accept more rows. Check this before passing a request to the acceptor, because
    /// whatever the acceptor stages must be written. Reads ([`isochrone_quorum::AcceptorRequest::Read`], listings) write nothing and need
    /// no check.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.shared.takes_rows() && !self.shared.is_full() && self.shared.is_within_budget()
    }

    /// Like [`StrongStore::has_room`], for writes that free space or use almost none: erasures, floors, seals, slot promises and phases. It
    /// ignores the budget and uses the disk reserve, because a full store could otherwise never shrink.
    #[must_use]
    pub fn has_room_to_free(&self) -> bool {
        self.shared.takes_rows()
    }

    /// Whether the store has failed because of a failed sync, a disk error or corruption. Failure is permanent.
    ///
    /// A [`View`] reports unreadable data as absent, so its results may be wrong once this is true. The acceptor's caller must check this
    /// after each request, before it sends the response.
    #[must_use]
    pub fn is_failed(&self) -> bool {
        self.shared.is_failed()
    }

    /// Why the store has failed, and what to do.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        self.shared.failure()
    }

    /// Commits the queued rows, closes the file and stops the committer. Returns when the medium can be reopened. It does not wait for a
    /// full disk. Afterwards, readers see the store as failed.
    pub async fn close(self) {
        self.shared.queue.close();
        let mut ended = self.shared.ended.subscribe();
        // An error means that the committer has already exited.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// Returns every slot that has a state, in order.
    #[must_use]
    pub fn slots_held(&self) -> Vec<(Slot, SlotState)> {
        self.shared.memory.slots()
    }

    /// Whether a slot has no keys, counting those that await a checkpoint.
    #[must_use]
    pub fn is_empty(&self, slot: Slot) -> bool {
        self.slot_totals(slot).keys == 0 && !self.shared.memory.has_fresh_keys(slot)
    }

    /// Returns a slot's totals as of the last checkpoint.
    #[must_use]
    pub fn slot_totals(&self, slot: Slot) -> StrongTotals {
        self.shared.slot_totals(slot)
    }

    /// Returns the store's usage and activity statistics.
    #[must_use]
    pub fn stats(&self) -> StrongStats {
        self.shared.stats()
    }

    /// Reads a key from the tables.
    fn key_in_tables(&self, slot: Slot, name: &KeyName) -> Result<Option<KeyState>, TableReadError> {
        self.shared.gate.read(|snapshot| {
            let mut row = Vec::with_capacity(8 + name.namespace.as_str().len() + name.key.as_bytes().len());
            key_row(slot, snapshot.generation(slot), name, &mut row);
            snapshot.keys.get(row.as_slice())?.map(|found| state_in(&row, found.value())).transpose()
        })
    }

    /// Reads the next batch of a slot's keys from the tables, and returns whether it is the last.
    fn keys_in_tables(&self, slot: Slot, after: Option<&KeyName>) -> Result<(Vec<(KeyName, KeyState)>, bool), TableReadError> {
        self.shared.gate.read(|snapshot| {
            let first = prefix(slot, snapshot.generation(slot));
            let (mut keys, mut bytes) = (Vec::new(), 0);
            for row in snapshot.keys.range(rows_after(snapshot, slot, after).as_bounds())? {
                let (row, sealed) = row?;
                if !row.value().starts_with(&first) {
                    break;
                }
                if keys.len() == WALK_KEYS || bytes >= WALK_BYTES {
                    return Ok((keys, false));
                }
                bytes += sealed.value().len();
                let (_, _, name) = parse_key_row(row.value()).map_err(|_| corrupt(row.value()))?;
                keys.push((name, state_in(row.value(), sealed.value())?));
            }
            Ok((keys, true))
        })
    }

    /// Marks the store as failed after a read error.
    pub(super) fn fail_to_read(&self, error: &TableReadError) {
        match error {
            TableReadError::Closed => self.shared.fail("it was read after it was closed"),
            TableReadError::Disk(detail) => self.shared.fail(&format!("the disk can't be read: {detail}")),
            TableReadError::Corrupt(detail) => self.shared.fail(detail),
        }
    }
}

/// The limits on one batch of a slot scan, in keys and in bytes.
const WALK_KEYS: usize = 64;
const WALK_BYTES: usize = 256 << 10;

/// The durable state as of the last commit. Unreadable data is reported as absent *and* fails the store (see [`StrongStore::is_failed`]).
impl View for StrongStore {
    fn slot(&self, slot: Slot) -> Option<SlotState> {
        self.shared.memory.slot(slot)
    }

    fn key(&self, slot: Slot, key: &KeyName) -> Option<KeyState> {
        let ticket = match self.shared.memory.key(slot, key) {
            Ok(layered) => {
                self.shared.meters.hits.increment(1);
                return layered;
            }
            Err(ticket) => ticket,
        };
        self.shared.meters.misses.increment(1);
        let found = self.key_in_tables(slot, key).unwrap_or_else(|error| {
            self.fail_to_read(&error);
            None
        });
        match &found {
            Some(state) => self.shared.memory.fill(ticket, slot, key, state),
            None => self.shared.memory.fill_absent(ticket, slot, key),
        }
        found
    }

    fn walk(&self, slot: Slot, after: Option<&KeyName>, visit: &mut dyn FnMut(KeyName, KeyState) -> bool) {
        let (mut over, is_wiped) = self.shared.memory.keys(slot, after);
        let mut after = after.cloned();
        loop {
            let found = if is_wiped { Ok((Vec::new(), true)) } else { self.keys_in_tables(slot, after.as_ref()) };
            let (keys, is_all) = match found {
                Ok(found) => found,
                Err(error) => return self.fail_to_read(&error),
            };
            after = keys.last().map(|(key, _)| key.clone());
            let here = if is_all { mem::take(&mut over) } else { through(&mut over, after.as_ref()) };
            let mut keys: BTreeMap<KeyName, Option<KeyState>> = keys.into_iter().map(|(key, state)| (key, Some(state))).collect();
            keys.extend(here);
            let mut shown = keys.into_iter().filter_map(|(key, state)| Some((key, state?)));
            if !shown.all(|(key, state)| visit(key, state)) || is_all {
                return;
            }
        }
    }
}

/// Removes and returns the entries up to and including `last`.
fn through(over: &mut BTreeMap<KeyName, Option<KeyState>>, last: Option<&KeyName>) -> BTreeMap<KeyName, Option<KeyState>> {
    let Some(last) = last else { return BTreeMap::new() };
    let mut later = over.split_off(last);
    let at = later.remove_entry(last);
    let mut taken = mem::replace(over, later);
    taken.extend(at);
    taken
}

/// Where a range of rows begins.
pub(super) struct RowsAfter {
    row: Vec<u8>,
    is_excluded: bool,
}

impl RowsAfter {
    pub(super) fn as_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let from = self.row.as_slice();
        (if self.is_excluded { Bound::Excluded(from) } else { Bound::Included(from) }, Bound::Unbounded)
    }
}

/// Returns the range that starts after `after` in the slot's current generation.
pub(super) fn rows_after(snapshot: &TableSnapshot, slot: Slot, after: Option<&KeyName>) -> RowsAfter {
    let generation = snapshot.generation(slot);
    let mut row = prefix(slot, generation).to_vec();
    if let Some(name) = after {
        key_row(slot, generation, name, &mut row);
    }
    RowsAfter { row, is_excluded: after.is_some() }
}

fn state_in(row: &[u8], sealed: &[u8]) -> Result<KeyState, TableReadError> {
    unseal_state(row, sealed).map_err(|_| corrupt(row))
}

pub(super) fn corrupt(row: &[u8]) -> TableReadError {
    let name = parse_key_row(row).map_or_else(|_| row.escape_ascii().to_string(), |(slot, _, name)| format!("{name:?} in slot {slot}"));
    TableReadError::Corrupt(format!("the stored state of {name} fails its checksum"))
}

fn start_thread(committer: StrongCommitter) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    thread::Builder::new().name("strong-store".to_owned()).spawn(move || runtime.block_on(committer.run()))?;
    Ok(())
}
