//! What the cache tells of itself.

use super::tally::Evictions;

/// How full the cache is, and what left it. Bytes are those of memory, as the allocator gives them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheReport {
    /// The budget.
    pub memory_bytes_max: u64,
    /// Bytes that count against it: the sum of those below.
    pub memory_bytes: u64,
    /// Pages below 64 KiB, with their names, fields and bodies.
    pub page_bytes: u64,
    /// Larger ones, and slices of files.
    pub large_bytes: u64,
    /// Bodies under way.
    pub reserved_bytes: u64,
    /// What purges, pages that are not stored and the index of the disk take at most.
    pub note_bytes: u64,
    /// Pages and slices.
    pub entries: u64,
    /// Answers.
    pub objects: u64,
    /// Answers that went.
    pub evictions: Evictions,
    /// What is on the disk; `None` where there is no disk tier.
    pub disk: Option<DiskReport>,
}

/// How full the disk tier is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct DiskReport {
    /// The most that its files may take.
    pub bytes_max: u64,
    /// Bytes of its files.
    pub bytes: u64,
    /// Pages and slices.
    pub entries: u64,
    /// Changes that wait to be written.
    pub waiting: u64,
    /// It failed or could not keep up, and is not used until the next start.
    pub is_given_up: bool,
}
