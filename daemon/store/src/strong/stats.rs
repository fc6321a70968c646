//! The strong store's usage and activity statistics.

/// A slot's key counts and size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StrongTotals {
    /// All keys, including those without a value.
    pub keys: u64,
    /// Their size as counted against the budget.
    pub bytes: u64,
    /// Keys without a value: tombstones, and keys with only a promise.
    pub dead: u64,
}

/// A strong store's usage and activity statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StrongStats {
    /// All keys, including those without a value.
    pub keys: u64,
    /// Keys without a value.
    pub dead: u64,
    /// The size of all keys as counted against the budget.
    pub bytes: u64,
    /// Keys of wiped slots that are not deleted from disk yet.
    pub stale_keys: u64,
    /// The size of those keys.
    pub stale_bytes: u64,
    /// Rows waiting to be synced.
    pub queue_rows: u64,
    /// Bytes waiting to be synced.
    pub queue_bytes: u64,
    /// The size of the states that await a checkpoint. The counts above do not include them.
    pub fresh_bytes: u64,
    /// Bytes of states in memory.
    pub memory_bytes: u64,
    /// Disk syncs since the start.
    pub syncs: u64,
    /// Groups synced since the start.
    pub groups: u64,
    /// Rows synced since the start.
    pub rows: u64,
    /// Whether the disk has no space for new values.
    pub is_full: bool,
}
