//! The replication report for operators, and the progress of a repair.
//!
//! Fields may be added, but never removed.

use isochrone_ident::Namespace;
use serde::{Deserialize, Serialize};

/// The age in milliseconds from which a backlog is reported as a concern.
const BACKLOG_OLD_MS: u64 = 10_000;

/// Which keys a repair compares: the body of `POST /v1/admin/repair`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepairRequest {
    /// Only this namespace, or all if `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Namespace>,
}

/// The progress of a repair (rule E6). All counts are cumulative since its start.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairProgress {
    /// Slots compared with every other replica that could be reached.
    pub slots_done: u64,
    /// Slots that this daemon is a replica of.
    pub slots: u64,
    /// Keys whose hashes were compared one by one: those of buckets that differ.
    pub keys_compared: u64,
    /// Keys that differed.
    pub keys_differing: u64,
    /// Keys that were updated here from a peer.
    pub keys_pulled: u64,
    /// Keys sent to peers that were missing data.
    pub keys_pushed: u64,
    /// Bytes received for the repair.
    pub bytes_received: u64,
    /// Bytes sent for the repair.
    pub bytes_sent: u64,
    /// The node that is being compared with, while one is.
    pub peer: Option<String>,
    /// Its region.
    pub region: Option<String>,
    /// Nodes that could not be compared with, and why.
    pub failures: Vec<RepairFailure>,
    /// Whether this is the last line: everything that could be reached has been compared.
    pub done: bool,
}

/// A node that a repair could not compare with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairFailure {
    /// The node.
    pub peer: String,
    /// Its region.
    pub region: String,
    /// Slots that were not compared with it.
    pub slots: u64,
    /// A human-readable reason.
    pub reason: String,
}

/// The reporting daemon's view of eventual replication: `GET /v1/admin/replication`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ReplicationReport {
    /// Human-readable problems, the most urgent first. Empty if all is well. The API fills it in, so a backend leaves it empty.
    pub concerns: Vec<String>,
    /// The backlog for each other member.
    pub peers: Vec<PeerReplication>,
    /// The unrepaired differences from the last comparison (rule E6). Slots that agree are omitted.
    pub divergence: Vec<Divergence>,
    /// The read copies: cached keys for which this daemon is not a replica (rule E10).
    pub copies: CopiesView,
    /// Local keys that have fewer replicas than configured.
    pub under_replicated_keys: u64,
    /// The age of the point up to which every replica has every write (rule E7). Younger tombstones are kept. `None` if it is unknown.
    pub stable_lag_ms: Option<u64>,
    /// How stale this daemon's responses may be. `None` if it is unknown, for example during a partition from a region that writes.
    pub age_ms: Option<u64>,
    /// Unreachable members, whose absence delays tombstone collection.
    pub away: Vec<Away>,
}

/// The replication backlog for one member.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerReplication {
    /// Its id.
    pub node: String,
    /// Its region.
    pub region: String,
    /// Writes that it has not acknowledged.
    pub backlog: u64,
    /// Their size in bytes, if it is tracked.
    pub backlog_bytes: Option<u64>,
    /// Age of the oldest of them, in milliseconds.
    pub oldest_ms: Option<u64>,
    /// When queueing writes for it stopped, in milliseconds since 1970. It was unreachable beyond a limit, so anti-entropy takes over (rule
    /// E5). `None` if its log is complete.
    pub lapsed_since: Option<u64>,
    /// Why it last rejected replicated writes, if it did.
    pub refusal: Option<String>,
}

/// Differences with one peer in one slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The peer's id.
    pub peer: String,
    /// Its region.
    pub region: String,
    /// The slot.
    pub slot: u16,
    /// Keys that differ.
    pub keys: u64,
}

/// The read copies that this daemon holds in memory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CopiesView {
    /// The number of copies.
    pub entries: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Reads served from a copy since the daemon started.
    pub hits: u64,
    /// Reads forwarded to a replica since the daemon started.
    pub misses: u64,
    /// The invalidation streams that keep the copies fresh, one from each replica that supplied any.
    pub streams: Vec<CopyStream>,
}

/// One replica's stream of invalidations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStream {
    /// The replica.
    pub node: String,
    /// Its region.
    pub region: String,
    /// How stale copies of its keys may be, in milliseconds. If this is `None` (unknown), they are not used.
    pub age_ms: Option<u64>,
}

/// An unreachable member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Away {
    /// Its id.
    pub node: String,
    /// For how long, in seconds.
    pub seconds: u64,
}

impl ReplicationReport {
    /// Fills in `concerns`.
    #[must_use]
    pub fn with_concerns(mut self) -> Self {
        self.concerns = self.concerns_found();
        self
    }

    fn concerns_found(&self) -> Vec<String> {
        let mut found = Vec::new();
        if self.under_replicated_keys > 0 {
            found.push(format!(
                "{} keys have fewer replicas than configured; they are repaired automatically while enough members are alive",
                self.under_replicated_keys
            ));
        }
        found.extend(self.peers.iter().filter_map(PeerReplication::concern));
        found.extend(self.away.iter().map(Away::concern));
        let keys: u64 = self.divergence.iter().map(|slot| slot.keys).sum();
        if keys > 0 {
            let slots = self.divergence.len();
            found.push(format!("{keys} keys differed (slots: {slots}) at the last comparison; `isochrone repair` compares again now"));
        }
        let blind = self.copies.streams.iter().filter(|stream| stream.age_ms.is_none());
        found.extend(
            blind.map(|stream| format!("read copies from {} ({}) are not used, because their age is unknown", stream.node, stream.region)),
        );
        found
    }
}

impl PeerReplication {
    fn concern(&self) -> Option<String> {
        let who = format!("{} ({})", self.node, self.region);
        if let Some(refusal) = &self.refusal {
            return Some(format!("{who} refuses replicated writes: {refusal}"));
        }
        if self.lapsed_since.is_some() {
            return Some(format!(
                "writes are not queued for {who}, because it was unreachable for too long; anti-entropy repairs it when it is back"
            ));
        }
        let age = self.oldest_ms.filter(|age| *age >= BACKLOG_OLD_MS)?;
        Some(format!("{} writes are queued for {who}, the oldest for {} s", self.backlog, age / 1000))
    }
}

impl Away {
    fn concern(&self) -> String {
        format!("{} has been unreachable for {} s; tombstones are kept until it is back or removed", self.node, self.seconds)
    }
}
