//! The messages in which daemons report their state to each other.
//!
//! They are JSON, and the admin API returns reports in the same form. Unknown fields are ignored, and missing fields get their defaults.
//! Fields may only be added: `messages.json` pins them.

#![allow(missing_docs, reason = "the fields without a comment are named for what they hold")]

use bytes::Bytes;
use isochrone_command::internal::{LockPatterns, RefusedCommand};
use isochrone_node::{RemoteWaits, SigningState};
use serde::{Deserialize, Serialize};

pub use crate::certificates::CertificateProblem;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub(crate) enum SurveyRequest {
    /// Requests a [`DaemonSummary`].
    Brief,
    /// Requests a [`DaemonReport`] with the traffic points after `since`, in Unix seconds.
    Report { since: u64 },
    /// Requests a [`DaemonReport`] with machine and network measurements instead of traffic points.
    Examine,
    /// Requests a [`PortProbe`] of a machine that is about to join.
    Probe { address: String },
    /// Requests the tokens of the node file. Since 0.6.0.
    Tokens,
    /// Revokes one of them. The response says whether there is one, or why it could not be saved. Since 0.6.0.
    RevokeToken { name: String },
}

/// What every daemon polls from the others. `/v1/regions` shows all of it but `signing`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DaemonSummary {
    pub url: Option<String>,
    /// `serving`, `cut_off`, `draining` or `not_ready`.
    pub state: String,
    pub requests_per_second: Option<f64>,
    pub signing: SigningState,
}

/// A daemon's full report, for operators.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DaemonReport {
    /// The summary that all members poll.
    pub brief: DaemonSummary,
    /// `good`, `warn` or `bad`.
    pub level: String,
    /// The health summary in one sentence.
    pub sentence: String,
    pub version: String,
    pub uptime_ms: u64,
    pub keys: u64,
    pub disk_bytes: u64,
    pub disk_bytes_max: u64,
    /// The cache's budget, divided by the daemon's share of its region's keys.
    pub region_cache_bytes: Option<u64>,
    /// Writes that some replica has not acknowledged.
    pub backlog: u64,
    pub view: ReportedView,
    pub links: Vec<ReportedLink>,
    pub certificates: Vec<CertificateDates>,
    /// Why automatic certificate renewal does not work for this daemon.
    pub renewal_fault: Option<String>,
    /// Whether its own certificate should have been renewed by now.
    pub is_renewal_overdue: bool,
    /// Whether `peer.join` is empty although the cluster has other members. Never set on an emulated network, as in `isochrone dev`.
    pub lacks_seeds: bool,
    /// The traffic of the last hour.
    pub hour: Vec<TrafficPoint>,
    pub hot_keys: Vec<HotKeyRate>,
    pub machine: Option<MachineFacts>,
    /// The results of probing the other members' peer ports over UDP.
    pub knocks: Vec<PortProbe>,
    /// `None` before the daemon has joined.
    pub backup: Option<LastBackup>,
    /// How many names get their certificate from ACME.
    pub acme_names: usize,
    pub certificate_problems: Vec<CertificateProblem>,
    /// The Redis commands that clients were refused.
    pub refused_commands: Vec<RefusedCommand>,
    pub lock_patterns: Vec<LockPatterns>,
    pub remote_waits: Vec<RemoteWaits>,
}

/// The cluster's last backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LastBackup {
    /// In seconds since 1970. `None` if none is recorded.
    pub at: Option<u64>,
    /// The age in seconds after which the backup is stale. 0 means never.
    pub stale_after: u64,
    /// Whether it was limited to some namespaces.
    pub is_partial: bool,
}

/// The cluster state on which all daemons should converge.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedView {
    pub members: Vec<String>,
    pub leader: Option<String>,
    /// The cluster file's revision.
    pub revision: u64,
    /// The epochs of the eventual and the strong placement.
    pub epochs: [u64; 2],
}

/// The link to another member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedLink {
    pub node: String,
    /// `healthy`, `lossy`, `failing`, `unheard` (the peer does not receive our packets), `silent` or `disconnected`.
    pub state: String,
    pub round_trip_ms: Option<f64>,
    pub loss_permille: u16,
    /// The estimated offset of the peer's clock. Positive if it is ahead of ours.
    pub clock_offset_ms: Option<i64>,
    /// Bytes sent over the currently open connections.
    pub sent_bytes: u64,
}

/// A certificate's renewal deadline and expiry, in Unix seconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateDates {
    /// The setting that refers to the certificate, and the file name.
    pub name: String,
    /// When its renewal becomes overdue.
    pub due: i64,
    /// When it expires.
    pub ends: i64,
}

/// One daemon's traffic over a few seconds. All fields except the times are rates per second.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficPoint {
    /// The end of the interval, in Unix seconds.
    pub at: u64,
    /// API and proxy requests.
    pub requests: f64,
    /// 5xx responses.
    pub errors: f64,
    /// Writes rejected because the store was full.
    pub refused_full: f64,
    /// Reads of eventual keys served from memory.
    pub key_hits: f64,
    /// Reads of eventual keys served from disk or by another daemon.
    pub key_misses: f64,
    /// Hits in the proxy's cache.
    pub page_hits: f64,
    pub page_misses: f64,
    pub redis_commands: f64,
    /// Redis commands that are not supported, or failed for lack of rights, a quorum or capacity.
    pub redis_refused: f64,
    /// Median latency of API requests.
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
}

/// A key's estimated requests per second, in the last minute.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HotKeyRate {
    /// `NAMESPACE/KEY`, escaped where it is not plain text.
    pub key: String,
    pub reads: f64,
    pub writes: f64,
}

/// The machine's limits and resources. `None` if the system does not report the value, or sets no limit.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineFacts {
    pub descriptors_max: Option<u64>,
    pub descriptors_open: Option<u64>,
    /// The number of descriptors that the configured connection limits can require.
    pub descriptors_wanted: u64,
    /// The smaller of a UDP socket's send and receive buffers.
    pub buffer_bytes: Option<u64>,
    pub buffer_bytes_wanted: u64,
    /// The memory of the machine or the control group, and what the daemon needs with full caches.
    pub memory_bytes: Option<u64>,
    pub memory_bytes_needed: u64,
    pub free_bytes: Option<u64>,
    /// Whether the data directory is a tmpfs or ramfs.
    pub is_volatile: bool,
    pub is_network_emulated: bool,
    pub disk: Option<DiskSpeed>,
    /// Why the disk was not measured.
    pub disk_error: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskSpeed {
    /// The median time of a small write with its sync.
    pub sync_ms: f64,
    pub bytes_per_second: u64,
}

/// The result of probing another daemon's peer port from a new socket.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PortProbe {
    /// `None` for a seed.
    pub node: Option<String>,
    pub address: String,
    /// The largest UDP payload that arrived unfragmented. 0 if only fragmented packets arrived.
    pub payload_bytes: u16,
    /// Why the probe failed.
    pub error: Option<String>,
}

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    // Serialization fails only for maps with non-string keys, and these messages have none.
    serde_json::to_vec(message).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_every_message_are_pinned() {
        let requests = [SurveyRequest::Brief, SurveyRequest::Report { since: 7 }, SurveyRequest::Examine];
        assert_eq!(encode(&requests), r#"[{"ask":"brief"},{"ask":"report","since":7},{"ask":"examine"}]"#);
        assert_eq!(encode(&SurveyRequest::Probe { address: "a:1".to_owned() }), r#"{"ask":"probe","address":"a:1"}"#);
        let pinned: String = include_str!("messages.json").split_whitespace().collect();
        assert_eq!(encode(&serde_json::from_str::<DaemonReport>(&pinned).expect("it is read")), pinned);
    }

    #[test]
    fn a_later_release_may_add_fields_and_states() {
        let brief: DaemonSummary =
            serde_json::from_str(r#"{"url":"http://a","state":"asleep","weight":3,"signing":"hsm"}"#).expect("it is read");
        assert_eq!(brief.signing, SigningState::Unknown);
        assert_eq!((brief.serving_state(), brief.url.as_deref()), (isochrone_edge::ServingState::Unknown, Some("http://a")));
    }
}
