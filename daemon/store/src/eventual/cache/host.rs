//! What the cache needs to know of its cluster in order to evict (C2). A store without a host evicts as a lone daemon does.

use isochrone_ident::{Hlc, Namespace, NodeId, Slot, Version};

use crate::Changed;

/// How the other replicas learn of an eviction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EvictionForm {
    /// There are none.
    #[default]
    Silent,
    /// As an ordinary delete, because one may run release 0.5.0.
    Delete,
    /// As an eviction.
    Record,
}

/// The state of the cluster during one commit.
#[derive(Debug, Clone, Default)]
pub struct ClusterConditions {
    /// This daemon.
    pub node: NodeId,
    /// How evictions are replicated.
    pub form: EvictionForm,
    /// Whether the daemon has yet to learn which keys are in use. It then evicts as late as it can.
    pub is_starting: bool,
    /// The members that it cannot reach.
    pub unreachable: Vec<NodeId>,
    /// If those are a whole region, the time since which its uses are unknown.
    pub partitioned_since: Option<Hlc>,
    /// All replicas have this daemon's writes up to this time.
    pub delivered_through: Hlc,
    /// The most that tombstones may take on disk (C11).
    pub spilled_bytes_max: u64,
}

/// Why a daemon has a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRole {
    /// It is a replica.
    Replica {
        /// Whether it is the one that normally evicts the key.
        decides: bool,
        /// Whether each replica drops the bytes of a string on its own (C8).
        may_drop_bytes: bool,
    },
    /// It has accepted a write for the replicas.
    Writer,
}

/// The daemon that owns the store. It is called on the committer's thread, so it must neither block nor read the store.
pub trait CacheHost: Send + Sync {
    /// `None` while the daemon cannot log evictions.
    fn conditions(&self) -> Option<ClusterConditions>;
    /// The daemon's role for a namespace's keys in a slot.
    fn role(&self, ns: &Namespace, slot: Slot, conditions: &ClusterConditions) -> KeyRole;
    /// Issues a version later than `after` for evictions. The [`Registrar`](crate::Registrar) is notified once they are logged.
    fn issue(&self, after: Hlc) -> Option<Version>;
    /// Reports the keys that were evicted without leaving a record.
    fn evicted_silently(&self, keys: &[Changed]);
    /// Reports the strings whose bytes were dropped.
    fn dropped_bytes(&self, keys: &[Changed]);
}
