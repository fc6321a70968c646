//! The cache's status report.

use super::stats::Evictions;

/// How full the cache is, and what left it. Memory is counted as the allocator takes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheReport {
    /// The budget.
    pub memory_bytes_max: u64,
    /// Bytes that count against it: the sum of those below.
    pub memory_bytes: u64,
    /// Entries below 64 KiB, with their keys, headers and bodies.
    pub page_bytes: u64,
    /// Larger entries, and slices of files.
    pub large_bytes: u64,
    /// Bodies outside the index: in fills, in the disk tier's write queue, or held by slow clients after eviction.
    pub reserved_bytes: u64,
    /// Markers, purge tables and the index of the disk tier.
    pub note_bytes: u64,
    /// Entries and slices.
    pub entries: u64,
    /// Responses.
    pub objects: u64,
    /// Responses that left the cache.
    pub evictions: Evictions,
    /// The disk tier, if there is one.
    pub disk: Option<DiskReport>,
}

/// How full the disk tier is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct DiskReport {
    /// The most that its files may take.
    pub bytes_max: u64,
    /// Bytes of its files.
    pub bytes: u64,
    /// Entries and slices.
    pub entries: u64,
    /// Changes that wait to be written.
    pub waiting: u64,
    /// Writing has failed and is suspended. It is retried every second.
    pub is_given_up: bool,
}
