//! The large sets, maps and registers that were written last, still decoded: the next write to one need not decode it again.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use isochrone_replica::{Record, State, Typed};

use crate::codec::{StoredRecord, StoredState};

/// Smaller states are decoded quickly enough.
const STATE_BYTES_MIN: usize = 1 << 10;
const STATES_MAX: usize = 64;
/// Their encoded bytes take one in so many of the store's memory at most. Decoded they take about eight times as much.
const MEMORY_SHARE: u64 = 256;

/// A state is found by its encoded bytes, so that none is ever out of date, whatever became of its commit.
#[derive(Debug, Clone, Default)]
pub(crate) struct DecodedStates(Arc<Mutex<VecDeque<DecodedState>>>);

#[derive(Debug)]
struct DecodedState {
    encoded: Vec<u8>,
    state: Arc<Typed>,
}

impl DecodedStates {
    /// Keeps the state of a record that is stored as `stored`. The oldest make room.
    pub(super) fn keep(&self, stored: &StoredRecord<'_>, record: &Record, memory_bytes_max: u64) {
        let (StoredState::Typed { state: encoded, .. }, State::Typed(state)) = (&stored.state, &record.state) else { return };
        let bytes_max = usize::try_from(memory_bytes_max / MEMORY_SHARE).unwrap_or(usize::MAX);
        if !(STATE_BYTES_MIN..=bytes_max).contains(&encoded.len()) {
            return;
        }
        let mut kept = lock(&self.0);
        kept.push_front(DecodedState { encoded: encoded.to_vec(), state: Arc::clone(state) });
        while kept.len() > STATES_MAX || kept.iter().map(|one| one.encoded.len()).sum::<usize>() > bytes_max {
            kept.pop_back();
        }
    }

    /// The typed state of a record that is about to be replaced. `None`: it has none, or is corrupt.
    pub(super) fn take(&self, stored: &StoredRecord<'_>) -> Option<Arc<Typed>> {
        let StoredState::Typed { state: encoded, .. } = &stored.state else { return None };
        let mut kept = lock(&self.0);
        match kept.iter().position(|one| one.encoded == **encoded) {
            Some(at) => kept.remove(at).map(|one| one.state),
            None => postcard::from_bytes(encoded).ok().map(Arc::new),
        }
    }
}
