//! The usage of each namespace at one daemon.

use serde::{Deserialize, Serialize};

/// The usage of one namespace. Counts are since the daemon started.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamespaceUsage {
    /// The namespace.
    pub name: String,
    /// `evictable`, `durable` or `strong`. The namespaces of one kind share a budget.
    pub kind: String,
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
    /// Keys that were evicted before their deadline.
    pub evictions: u64,
    /// What its keys take of the budget. `None` for a strong namespace, and for a durable one right after a start.
    pub bytes: Option<u64>,
    /// The share of the budget that is in use, by this namespace or others. With `evict = "expiring"`, only keys without a TTL count.
    pub fullness: f64,
    /// Whether writes are rejected at a fullness of 1. Otherwise keys are evicted.
    pub rejects_when_full: bool,
}
