//! Memory that counts against the budget until it is freed, wherever its last reference is (rule H5).
//!
//! A [`MemoryCharge`] stands for an allocation and lives as long as it does. While an index entry holds the allocation, the entry's
//! weight covers it. At all other times it counts as outside the index: in a fill, in the disk queue, or with a slow client.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;

use super::weight::{SHARED_BYTES, allocated};

/// Bodies from this length on are counted after eviction. Shorter ones are part of the cost of a connection.
pub(super) const COUNTED_BYTES_MIN: u64 = 64 << 10;
/// The bookkeeping of one counted piece: its charge, its owner and a pointer in the body.
pub(super) const PIECE_OVERHEAD_BYTES: u64 = 128;

/// The bytes that count against the budget and are not in the index.
#[derive(Debug, Default)]
pub(super) struct MemoryLedger {
    /// Signed, because two threads that move one charge in opposite directions may update it in either order.
    outside: AtomicI64,
    tables: [AtomicU64; 2],
}

/// The tables that grow as needed, at the expense of cached responses.
#[derive(Debug, Clone, Copy)]
pub(super) enum CountedTable {
    Purges,
    DiskIndex,
}

impl MemoryLedger {
    /// Bytes of bodies outside the index.
    pub(super) fn outside(&self) -> u64 {
        u64::try_from(self.outside.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Bytes of all [`CountedTable`]s.
    pub(super) fn tables(&self) -> u64 {
        self.tables.iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    pub(super) fn set_table(&self, table: CountedTable, bytes: u64) {
        self.tables[table as usize].store(bytes, Ordering::Relaxed);
    }

    /// Counts bytes that are already allocated.
    pub(super) fn charge(self: &Arc<Self>, bytes: u64) -> MemoryCharge {
        self.add(bytes);
        MemoryCharge { ledger: self.clone(), bytes, index_entries: AtomicU32::new(0) }
    }

    /// Counts `bytes` more, unless the total would exceed `limit`.
    pub(super) fn try_add(&self, bytes: u64, limit: u64) -> bool {
        let add = |outside: i64| outside.checked_add(signed(bytes)).filter(|sum| bytes == 0 || *sum <= signed(limit));
        self.outside.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }

    /// Like [`MemoryLedger::charge`], unless the total would exceed `limit`.
    pub(super) fn try_charge(self: &Arc<Self>, bytes: u64, limit: u64) -> Option<MemoryCharge> {
        self.try_add(bytes, limit).then(|| MemoryCharge { ledger: self.clone(), bytes, index_entries: AtomicU32::new(0) })
    }

    fn add(&self, bytes: u64) {
        self.outside.fetch_add(signed(bytes), Ordering::Relaxed);
    }

    pub(super) fn subtract(&self, bytes: u64) {
        self.outside.fetch_sub(signed(bytes), Ordering::Relaxed);
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Counts an allocation until it is dropped.
#[derive(Debug)]
pub(super) struct MemoryCharge {
    ledger: Arc<MemoryLedger>,
    bytes: u64,
    /// The index entries that hold the allocation. A revalidated response shares its body with the one that it replaces.
    index_entries: AtomicU32,
}

impl MemoryCharge {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The same bytes, which now keep this charge alive. Nothing is copied.
    pub(super) fn attach(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBuffer { bytes, _charge: self.clone() })
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.ledger.subtract(self.bytes);
    }
}

struct ChargedBuffer {
    bytes: Bytes,
    _charge: Arc<MemoryCharge>,
}

impl AsRef<[u8]> for ChargedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The charges of an index entry. They do not count as outside the index until this is dropped.
#[derive(Debug)]
pub(super) struct IndexedCharges(Box<[Arc<MemoryCharge>]>);

impl IndexedCharges {
    pub(super) fn new<'a>(charges: impl Iterator<Item = &'a Arc<MemoryCharge>>) -> Self {
        let charges: Box<[_]> = charges.cloned().collect();
        for charge in &charges {
            if charge.index_entries.fetch_add(1, Ordering::Relaxed) == 0 {
                charge.ledger.subtract(charge.bytes);
            }
        }
        Self(charges)
    }
}

impl Drop for IndexedCharges {
    fn drop(&mut self) {
        for charge in &self.0 {
            if charge.index_entries.fetch_sub(1, Ordering::Relaxed) == 1 {
                charge.ledger.add(charge.bytes);
            }
        }
    }
}

/// A piece of a body that counts against the memory budget until the last clone or slice of its bytes is dropped.
#[derive(Debug, Clone)]
pub(crate) struct CountedBytes {
    bytes: Bytes,
    charge: Arc<MemoryCharge>,
}

impl CountedBytes {
    /// The memory that a piece of this length takes.
    pub(super) const fn weight(length: usize) -> u64 {
        allocated(length) + SHARED_BYTES as u64 + PIECE_OVERHEAD_BYTES
    }

    pub(super) fn new(bytes: Vec<u8>, charge: MemoryCharge) -> Self {
        let charge = Arc::new(charge);
        Self { bytes: charge.attach(bytes.into()), charge }
    }

    /// The bytes. Clones and slices of them keep the whole piece counted.
    pub(crate) const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(super) fn into_parts(self) -> (Bytes, Arc<MemoryCharge>) {
        (self.bytes, self.charge)
    }
}
