//! The [`Operator`] trait, which serves the admin API, and its request and report types.
//!
//! `/v1/admin/...` sends these types as JSON, and the status page and the CLI read them. Fields may be added, but never removed.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use isochrone_ident::{Key, Namespace, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::replication::{RepairProgress, RepairRequest, ReplicationReport};
use super::strong::StrongReport;

/// One readiness check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// A short stable name: `council`, `store`, `clock`.
    pub name: String,
    /// Whether it passes. A daemon is ready when all do.
    pub ok: bool,
    /// A human-readable description of the result.
    pub detail: String,
}

/// The severity of a daemon's worst known problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthLevel {
    /// Nothing is wrong.
    Good,
    /// All requests are served, but something needs an operator's attention.
    Warn,
    /// Some requests are rejected.
    Bad,
}

/// The headline of the status page, `isochrone status` and `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthSummary {
    /// The severity.
    pub level: HealthLevel,
    /// What is wrong, and what to do.
    pub sentence: String,
}

/// Whether clients should be sent to a daemon. The better states come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServingState {
    /// It is healthy.
    Serving,
    /// It is connected but has not reported, because it has just started.
    Unknown,
    /// The reporting daemon cannot reach it, although a client might.
    Unreachable,
    /// It is partitioned from a quorum of most replica sets. It still serves the caching proxy and eventual keys.
    CutOff,
    /// It is about to stop, or to leave the cluster.
    Draining,
    /// A check of `/readyz` fails.
    NotReady,
}

/// A member as this daemon sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberView {
    /// Its id, 32 hexadecimal digits.
    pub node: String,
    /// Its region.
    pub region: String,
    /// Its zone, if it has one.
    pub zone: Option<String>,
    /// Its peer address, `host:port`.
    pub address: String,
    /// `alive`, `suspect`, `down` or `left`, as gossip sees it; `unknown` before gossip has seen it.
    pub liveness: String,
    /// Whether it is the reporting daemon.
    pub me: bool,
    /// Whether it votes in the council.
    pub voter: bool,
    /// Its weight in placement. 100 is the standard share.
    pub capacity: u32,
    /// How many times it has started.
    pub incarnation: u64,
    /// The round-trip time from the reporting daemon, in milliseconds.
    pub round_trip_ms: Option<f64>,
    /// The writes that the reporting daemon has queued for it.
    pub backlog: Option<u64>,
}

/// Round-trip times between regions in milliseconds, as `from -> to -> ms`. Unmeasured pairs are missing.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct RoundTripsView {
    /// The matrix.
    pub round_trip_ms: BTreeMap<String, BTreeMap<String, f64>>,
}

/// The council as this daemon sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CouncilView {
    /// `leader`, `follower`, `candidate`, `learner` or `none`.
    pub role: String,
    /// The leader's node id, while there is one.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// The last log entry that was applied here.
    pub applied: u64,
    /// The revision of the cluster file: the `ETag` of `/v1/admin/apply`.
    pub revision: u64,
}

/// The placement as this daemon sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PlacementSummary {
    /// Epoch of the eventual slots.
    pub epoch_eventual: u64,
    /// Epoch of the strong slots.
    pub epoch_strong: u64,
    /// Slots, of both classes, that are being moved.
    pub slots_moving: u64,
}

/// The writes that are queued for other replicas.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplicationView {
    /// Writes that at least one replica has not acknowledged yet.
    pub backlog: u64,
    /// Age of the oldest of them, in milliseconds.
    pub oldest_ms: Option<u64>,
}

/// The store.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StoreView {
    /// The number of live keys.
    pub keys: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// The limit on disk usage.
    pub disk_bytes_max: u64,
}

/// Everything the status page and `isochrone status` show.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// This daemon's id.
    pub node: String,
    /// Its region.
    pub region: String,
    /// Its zone.
    pub zone: Option<String>,
    /// The program's version.
    pub version: String,
    /// How many times it has started.
    pub incarnation: u64,
    /// How long it has been up, in milliseconds.
    pub uptime_ms: u64,
    /// Whether every check passes.
    pub ready: bool,
    /// The readiness checks.
    pub checks: Vec<Check>,
    /// The members.
    pub members: Vec<MemberView>,
    /// The round trips between regions.
    pub round_trips: RoundTripsView,
    /// The council.
    pub council: CouncilView,
    /// The placement.
    pub placement: PlacementSummary,
    /// The replication backlog.
    pub replication: ReplicationView,
    /// The store.
    pub store: StoreView,
    /// Watches that are open.
    #[serde(default)]
    pub watches: u64,
}

/// Where one key is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPlacement {
    /// The namespace.
    pub ns: String,
    /// The key, escaped for display if it is not plain text.
    pub key: String,
    /// Its slot, below 4,096.
    pub slot: u16,
    /// The epoch of its slot.
    pub epoch: u64,
    /// `stable` or `joint`.
    pub phase: String,
    /// The replicas that are read, first choice first.
    pub replicas: Vec<ReplicaView>,
    /// The replicas that the slot moves to, while `phase` is `joint`.
    pub next: Vec<ReplicaView>,
    /// For a strong key, the slot's owner to which writes are forwarded, as far as the reporting daemon knows (rule Q18).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// One replica of a slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaView {
    /// Its node id.
    pub node: String,
    /// Its region.
    pub region: String,
    /// As [`MemberView::liveness`].
    pub liveness: String,
}

/// A cluster file that is to be applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyRequest {
    /// The file, TOML.
    pub text: String,
    /// Only report what would change.
    pub dry_run: bool,
    /// Apply only if this is still the active revision (`If-Match`).
    pub expected_revision: Option<u64>,
}

/// What applying a cluster file did, or would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The active revision afterwards.
    pub revision: u64,
    /// Whether anything changed, or would.
    pub changed: bool,
    /// Whether it was a dry run.
    pub dry_run: bool,
    /// The changes, one human-readable line each.
    pub changes: Vec<String>,
    /// The data that the placement change moves (rule P5), if any.
    pub plan: Option<serde_json::Value>,
}

impl Applied {
    /// The revision and the changes. Origins come last, so that a long list cannot push a token's change out of the log.
    #[must_use]
    pub fn audit_details(&self) -> Vec<String> {
        let mut lines: Vec<_> = self.changes.iter().filter(|line| line.starts_with(['+', '-', '~'])).cloned().collect();
        lines.sort_by_key(|line| line[1..].starts_with(" origin "));
        lines.insert(0, format!("revision {}", self.revision));
        lines
    }
}

/// What a reload did.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reloaded {
    /// The changed settings that took effect.
    pub changed: Vec<String>,
    /// Settings that changed in the file and need a restart.
    pub restart_needed: Vec<String>,
}

/// Why an admin request failed. The message is the problem's `detail`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperatorRefusal {
    /// 404: no such member or namespace, or a disabled feature such as network emulation.
    #[error("{0}")]
    NotFound(String),
    /// 422: the file or document is invalid.
    #[error("{0}")]
    Invalid(String),
    /// 409: the request conflicts with the cluster's state, such as removing the last member.
    #[error("{0}")]
    Conflict(String),
    /// 412: another revision is active.
    #[error("the active cluster file is revision {current}, not {expected}; review the changes and apply again")]
    Revision {
        /// The active revision.
        current: u64,
        /// The revision that was expected.
        expected: u64,
    },
    /// 503: data must be moved first. Nothing was lost, and the request should be retried.
    #[error("{0}")]
    StillMoving(String),
    /// 503: the council has no leader or no majority. Nothing was changed.
    #[error("the council is unavailable: {0}; nothing was changed")]
    NoQuorum(String),
    /// 504: the change may still happen.
    #[error("it is not known whether the change was made: {0}; check before you retry")]
    OutcomeUnknown(String),
    /// 504: a step that is safe to retry did not finish.
    #[error("{0}")]
    Unfinished(String),
    /// 500: an internal error.
    #[error("{0}")]
    Internal(String),
    /// 501: this version does not implement it. The text is a noun phrase: `a repair`.
    #[error("{0} is not implemented in this version")]
    NotBuilt(String),
}

/// Serves admin requests. The daemon's node implements it, and so does a model in tests.
pub trait Operator: Send + Sync + 'static {
    /// The liveness check (`/livez`). `Err` says why a supervisor should restart the process. A network partition is not such a reason.
    fn alive(&self) -> Result<(), String>;

    /// The readiness checks (`/readyz`).
    fn checks(&self) -> Vec<Check>;

    /// The worst current problem. The daemon may still be ready: a partitioned one serves eventual namespaces.
    fn health(&self) -> Option<HealthSummary> {
        None
    }

    /// The daemon's overall status.
    fn status(&self) -> Status;

    /// The members, by region and id.
    fn members(&self) -> Vec<MemberView>;

    /// The round trips between regions.
    fn round_trips(&self) -> RoundTripsView;

    /// The whole placement: the epochs, each node's share, and the slots that are moving.
    fn placement(&self) -> serde_json::Value;

    /// Previews the data that a change would move (rule P5): `remove=NODE`, `capacity=NODE:HUNDREDTHS`, `add=REGION[/ZONE][:HUNDREDTHS]` or
    /// `replicas=NUMBER`.
    ///
    /// # Errors
    /// [`OperatorRefusal::Invalid`] for any other syntax, [`OperatorRefusal::NotFound`] if the node is not a member, and
    /// [`OperatorRefusal::Conflict`] if the change cannot be made.
    fn plan(&self, change: &str) -> Result<serde_json::Value, OperatorRefusal>;

    /// Where one key is stored.
    ///
    /// # Errors
    /// [`OperatorRefusal::NotFound`] when there is no such namespace.
    fn placement_of(&self, ns: &Namespace, key: &Key) -> Result<KeyPlacement, OperatorRefusal>;

    /// The effective configuration with the source of each value. Secrets are omitted.
    fn config(&self) -> serde_json::Value;

    /// The active cluster file and its revision.
    fn cluster_file(&self) -> (String, u64);

    /// Applies a cluster file.
    fn apply(&self, request: ApplyRequest) -> BoxFuture<'_, Result<Applied, OperatorRefusal>>;

    /// Removes a member permanently. With `is_lost`, data that only this member has is abandoned. Otherwise the member stays for as long as
    /// its removal would leave a strong slot without a majority of its replicas.
    fn remove_member(&self, node: NodeId, is_lost: bool) -> BoxFuture<'_, Result<(), OperatorRefusal>>;

    /// Reloads the configuration and certificates.
    fn reload(&self) -> BoxFuture<'_, Result<Reloaded, OperatorRefusal>>;

    /// The part that decommissions members and renews certificates, if there is one.
    fn lifecycle(&self) -> Option<&dyn super::LifecycleOperator> {
        None
    }

    /// Shuts the daemon down gracefully. It stays a member.
    fn leave(&self) -> BoxFuture<'_, Result<(), OperatorRefusal>>;

    /// Reports on the replication of eventual keys.
    ///
    /// # Errors
    /// [`OperatorRefusal::NotBuilt`] if the implementation has no such report.
    fn replication(&self) -> Result<ReplicationReport, OperatorRefusal> {
        Err(OperatorRefusal::NotBuilt("a report on replication".to_owned()))
    }

    /// Asks every member which release it runs.
    fn upgrade(&self) -> BoxFuture<'_, Result<super::UpgradeReport, OperatorRefusal>> {
        Box::pin(std::future::ready(Err(OperatorRefusal::NotBuilt("a report on upgrades".to_owned()))))
    }

    /// Lets every member write this release's formats. Fails with [`OperatorRefusal::Conflict`] while a member cannot, or does not respond.
    fn finish_upgrade(&self) -> BoxFuture<'_, Result<super::UpgradeReport, OperatorRefusal>> {
        Box::pin(std::future::ready(Err(OperatorRefusal::NotBuilt("finishing an upgrade".to_owned()))))
    }

    /// Reports the usage of each namespace.
    fn namespaces(&self) -> Vec<super::NamespaceUsage> {
        Vec::new()
    }

    /// Reports on strong keys.
    ///
    /// # Errors
    /// [`OperatorRefusal::NotBuilt`] if the implementation has no such report.
    fn strong(&self) -> Result<StrongReport, OperatorRefusal> {
        Err(OperatorRefusal::NotBuilt("a report on strong keys".to_owned()))
    }

    /// Starts anti-entropy with every other replica now (rule E6), and repairs the differences. The receiver holds only the latest
    /// progress, so a slow reader delays nothing. The last value has `done`. When all receivers are dropped, the repair stops at the next
    /// slot.
    fn repair(&self, request: RepairRequest) -> BoxFuture<'_, Result<watch::Receiver<RepairProgress>, OperatorRefusal>> {
        let _ = request;
        Box::pin(async { Err(OperatorRefusal::NotBuilt("a repair".to_owned())) })
    }

    /// A line for the audit log, if a step of [`Operator::backup`] restores something.
    fn describe_backup_step(&self, _step: &[u8]) -> Option<String> {
        None
    }

    /// Executes a step of `isochrone backup` or `restore`, in the node's own encoding.
    fn backup(&self, _step: bytes::Bytes) -> BoxFuture<'_, Result<bytes::Bytes, OperatorRefusal>> {
        Box::pin(async { Err(OperatorRefusal::NotBuilt("a backup".to_owned())) })
    }

    /// The network emulation's settings, or `None` if it is off.
    fn emulation(&self) -> Option<serde_json::Value>;

    /// Changes the emulated network.
    ///
    /// # Errors
    /// [`OperatorRefusal::NotFound`] if emulation is off, and [`OperatorRefusal::Invalid`] if the document is invalid.
    fn set_emulation(&self, wanted: serde_json::Value) -> Result<serde_json::Value, OperatorRefusal>;
}
