//! The eventual store's usage statistics.

use isochrone_replica::Sequence;

/// A slot's key count and size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SlotTotals {
    /// Records, tombstones included.
    pub keys: u64,
    /// Their size as counted against the budget: keys, encoded records and index entries.
    pub bytes: u64,
}

/// A store's usage statistics. Sizes are as counted against its budgets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Records, tombstones included.
    pub keys: u64,
    /// Bytes of all records.
    pub bytes: u64,
    /// Of `keys`, those that may be evicted.
    pub evictable_keys: u64,
    /// Of `bytes`, those that may be evicted.
    pub evictable_bytes: u64,
    /// Entries in the operation log.
    pub log_entries: u64,
    /// Bytes of the operation log.
    pub log_bytes: u64,
    /// The newest position in the operation log.
    pub last_sequence: Sequence,
    /// Responses stored for retried requests.
    pub answers: u64,
    /// Bytes of the stored responses.
    pub answers_bytes: u64,
    /// Bytes in the memory tier, including the keys and dirty values of evictable namespaces.
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that is evictable values not yet on disk.
    pub unwritten_bytes: u64,
    /// Records found corrupt since the start.
    pub corrupt: u64,
    /// Records evicted since the start.
    pub evicted: u64,
    /// Disk syncs since the start.
    pub syncs: u64,
    /// Write sets rejected since the start because the disk or its budget was full.
    pub refused_full: u64,
}
