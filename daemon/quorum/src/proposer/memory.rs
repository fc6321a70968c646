//! The state that a proposer keeps between rounds: configurations, promises for the next write, and the random generator for back-offs.

use std::collections::VecDeque;
use std::sync::Arc;

use foldhash::fast::FixedState;

use crate::{Accepted, Ballot, KeyName, Phase, SlotTables};

/// A map that is too large for a B-tree, whose every level would be a cache miss. Its order comes from the proposer's seed, and must not
/// influence any output.
pub(super) type LookupMap<K, V> = hashbrown::HashMap<K, V, FixedState>;

/// The proposer's knowledge of a slot.
#[derive(Debug, Clone)]
pub(super) struct KnownSlot {
    pub(super) tables: Arc<SlotTables>,
    /// The highest floor seen.
    pub(super) floor: u64,
    /// The maximum of all floors and slot promises seen and all slot ballots used. A new slot ballot must exceed it (Q18c).
    pub(super) slot_seen: u64,
}

impl KnownSlot {
    pub(super) fn new(tables: Arc<SlotTables>) -> Self {
        Self { tables, floor: 0, slot_seen: 0 }
    }
}

/// A promise that a quorum gave in advance (Q8).
#[derive(Debug, Clone)]
pub(super) struct WarmPromise {
    pub(super) phase: Phase,
    pub(super) ballot: Ballot,
    /// The chosen record, or `None` if the quorum held nothing.
    pub(super) accepted: Option<Accepted>,
}

impl WarmPromise {
    fn bytes(&self) -> usize {
        self.accepted.as_ref().map_or(0, |accepted| accepted.envelope.bytes())
    }
}

/// The approximate memory overhead of an entry in both collections, excluding its key name and record: table slots, ballots and counters.
const KEY_BYTES: usize = 256;

/// An entry of [`WarmKeys`]. Its promise is `None` while a write is using it.
#[derive(Debug, Clone, Default)]
struct WarmKey {
    warm: Option<WarmPromise>,
    /// The reference bit: whether the key was written since the eviction scan last passed it. If so, it survives one more pass.
    is_used: bool,
}

/// A cache of the promises for each key's next write, bounded in keys and in bytes. It evicts by the clock algorithm (Corbató 1968). An
/// eviction costs the key's next write a round trip.
#[derive(Debug, Clone)]
pub(super) struct WarmKeys {
    keys_max: usize,
    bytes_max: usize,
    bytes: usize,
    keys: LookupMap<KeyName, WarmKey>,
    /// Each key of `keys` once.
    order: VecDeque<KeyName>,
}

impl WarmKeys {
    pub(super) fn new(keys_max: usize, bytes_max: usize, hasher: FixedState) -> Self {
        Self { keys_max, bytes_max, bytes: 0, keys: LookupMap::with_hasher(hasher), order: VecDeque::new() }
    }

    pub(super) fn insert(&mut self, key: KeyName, warm: WarmPromise) {
        self.bytes += warm.bytes();
        if let Some(entry) = self.keys.get_mut(&key) {
            self.bytes -= entry.warm.replace(warm).map_or(0, |before| before.bytes());
            entry.is_used = true;
        } else {
            self.bytes += KEY_BYTES + key.key.as_bytes().len();
            self.order.push_back(key.clone());
            self.keys.insert(key, WarmKey { warm: Some(warm), is_used: false });
        }
        while self.keys.len() > self.keys_max || self.bytes > self.bytes_max {
            let Some(oldest) = self.order.pop_front() else { return };
            self.drop_unless_used(oldest);
        }
    }

    fn drop_unless_used(&mut self, key: KeyName) {
        match self.keys.get_mut(&key) {
            Some(entry) if entry.is_used => {
                entry.is_used = false;
                self.order.push_back(key);
            }
            _ => {
                let warm = self.keys.remove(&key).and_then(|entry| entry.warm);
                self.bytes -= KEY_BYTES + key.key.as_bytes().len() + warm.map_or(0, |warm| warm.bytes());
            }
        }
    }

    /// Removes and returns a key's promise. A ballot is used only once.
    pub(super) fn take(&mut self, key: &KeyName) -> Option<WarmPromise> {
        let warm = self.keys.get_mut(key)?.warm.take()?;
        self.bytes -= warm.bytes();
        Some(warm)
    }

    /// Returns the ballot promised for a key's next write.
    pub(super) fn ballot(&self, key: &KeyName) -> Option<Ballot> {
        self.keys.get(key)?.warm.as_ref().map(|warm| warm.ballot)
    }

    /// Returns the phase in which a key's promise was made.
    pub(super) fn phase(&self, key: &KeyName) -> Option<Phase> {
        self.keys.get(key)?.warm.as_ref().map(|warm| warm.phase)
    }
}

/// SplitMix64 (Steele, Lea, Flood 2014). Back-offs only need to differ between daemons.
#[derive(Debug, Clone)]
pub(super) struct SplitMix(pub(super) u64);

impl SplitMix {
    /// Returns a uniform number in `0..=max`, with a bias of at most max / 2^64.
    pub(super) fn up_to(&mut self, max: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^= z >> 31;
        if max == u64::MAX { z } else { z % (max + 1) }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use isochrone_ident::{Key, Namespace};

    use super::*;
    use crate::{Content, Value};

    fn key(number: u64) -> KeyName {
        let key = Key::new(number.to_be_bytes().to_vec()).expect("a key");
        KeyName { namespace: Namespace::new("warm").expect("a name"), key }
    }

    fn warm(bytes: usize) -> WarmPromise {
        let value =
            Value { bytes: Bytes::from(vec![0; bytes]), content_type: None, expires: None, written: isochrone_ident::WallMicros(0) };
        let envelope = Arc::new(crate::Envelope { content: Content::Live(value), ..crate::change::empty_register(0) });
        WarmPromise { phase: Phase(0), ballot: Ballot::NONE, accepted: Some(Accepted { ballot: Ballot::NONE, envelope }) }
    }

    #[test]
    fn q8_frequently_written_keys_stay_warm() {
        let mut keys = WarmKeys::new(16, 1 << 20, FixedState::default());
        for number in 0..1_000 {
            let hot = key(number % 4);
            assert_eq!(keys.take(&hot).is_some(), number >= 4, "write {number}");
            keys.insert(hot, warm(10));
            keys.insert(key(10_000 + number), warm(10));
            assert!(keys.keys.len() <= 16 && keys.order.len() == keys.keys.len());
        }
    }

    #[test]
    fn q8_warm_keys_stay_within_their_memory_limit() {
        let mut keys = WarmKeys::new(1_000, 100_000, FixedState::default());
        for number in 0..500 {
            keys.insert(key(number % 200), warm(usize::try_from(number * 37 % 5_000).expect("small")));
            let counted: usize = keys.keys.values().map(|entry| KEY_BYTES + 8 + entry.warm.as_ref().map_or(0, WarmPromise::bytes)).sum();
            assert!(keys.bytes == counted && counted <= 100_000);
            keys.take(&key(number * 7 % 200));
        }
        keys.insert(key(1), warm(200_000));
        assert!(keys.keys.is_empty() && keys.bytes == 0, "an entry larger than the limit is not kept");
    }
}
