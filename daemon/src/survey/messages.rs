//! The messages in which daemons report their state to each other.
//!
//! They are JSON, and the admin API returns reports in the same form. Unknown fields are ignored, and missing fields get their defaults.
//! Fields may only be added: `messages.json` pins them.

use bytes::Bytes;
use isochrone_command::internal::RefusedCommand;
use isochrone_node::SigningState;
use serde::{Deserialize, Serialize};

use crate::certificates::CertificateProblem;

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
}

/// What every daemon polls from the others. `/v1/regions` shows all of it but `signing`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DaemonSummary {
    pub(crate) url: Option<String>,
    /// `serving`, `cut_off`, `draining` or `not_ready`.
    pub(crate) state: String,
    pub(crate) requests_per_second: Option<f64>,
    pub(crate) signing: SigningState,
}

/// A daemon's full report, for operators.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DaemonReport {
    /// The summary that all members poll.
    pub(crate) brief: DaemonSummary,
    /// `good`, `warn` or `bad`.
    pub(crate) level: String,
    /// The health summary in one sentence.
    pub(crate) sentence: String,
    pub(crate) version: String,
    pub(crate) uptime_ms: u64,
    pub(crate) keys: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) disk_bytes_max: u64,
    /// Writes that some replica has not acknowledged.
    pub(crate) backlog: u64,
    pub(crate) view: ReportedView,
    pub(crate) links: Vec<ReportedLink>,
    pub(crate) certificates: Vec<CertificateDates>,
    /// Why automatic certificate renewal does not work for this daemon.
    pub(crate) renewal_fault: Option<String>,
    /// Whether its own certificate should have been renewed by now.
    pub(crate) is_renewal_overdue: bool,
    /// Whether `peer.join` is empty although the cluster has other members. Never set on an emulated network, as in `isochrone dev`.
    pub(crate) lacks_seeds: bool,
    /// The traffic of the last hour.
    pub(crate) hour: Vec<TrafficPoint>,
    pub(crate) hot_keys: Vec<HotKeyRate>,
    pub(crate) machine: Option<MachineFacts>,
    /// The results of probing the other members' peer ports over UDP.
    pub(crate) knocks: Vec<PortProbe>,
    /// `None` from an older release, and before the daemon has joined.
    pub(crate) backup: Option<LastBackup>,
    /// How many names get their certificate from ACME.
    pub(crate) acme_names: usize,
    pub(crate) certificate_problems: Vec<CertificateProblem>,
    /// The Redis commands that clients have called and Isochrone lacks.
    pub(crate) refused_commands: Vec<RefusedCommand>,
}

/// The cluster's last backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LastBackup {
    /// In seconds since 1970. `None` if none is recorded.
    pub(crate) at: Option<u64>,
    /// The age in seconds after which the backup is stale. 0 means never.
    pub(crate) stale_after: u64,
    /// Whether it was limited to some namespaces.
    pub(crate) is_partial: bool,
}

/// The cluster state on which all daemons should converge.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReportedView {
    pub(crate) members: Vec<String>,
    pub(crate) leader: Option<String>,
    /// The cluster file's revision.
    pub(crate) revision: u64,
    /// The epochs of the eventual and the strong placement.
    pub(crate) epochs: [u64; 2],
}

/// The link to another member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReportedLink {
    pub(crate) node: String,
    /// `healthy`, `lossy`, `failing`, `unheard` (the peer does not receive our packets), `silent` or `disconnected`.
    pub(crate) state: String,
    pub(crate) round_trip_ms: Option<f64>,
    pub(crate) loss_permille: u16,
    /// The estimated offset of the peer's clock. Positive if it is ahead of ours.
    pub(crate) clock_offset_ms: Option<i64>,
    /// Bytes sent over the currently open connections.
    pub(crate) sent_bytes: u64,
}

/// A certificate's renewal deadline and expiry, in Unix seconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CertificateDates {
    /// The setting that refers to the certificate, and the file name.
    pub(crate) name: String,
    /// When its renewal becomes overdue.
    pub(crate) due: i64,
    /// When it expires.
    pub(crate) ends: i64,
}

/// One daemon's traffic over a few seconds. All fields except the times are rates per second.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TrafficPoint {
    /// The end of the interval, in Unix seconds.
    pub(crate) at: u64,
    /// API and proxy requests.
    pub(crate) requests: f64,
    /// 5xx responses.
    pub(crate) errors: f64,
    /// Writes rejected because the store was full.
    pub(crate) refused_full: f64,
    /// Reads of eventual keys served from memory.
    pub(crate) key_hits: f64,
    /// Reads of eventual keys served from disk or by another daemon.
    pub(crate) key_misses: f64,
    /// Hits in the proxy's cache.
    pub(crate) page_hits: f64,
    pub(crate) page_misses: f64,
    pub(crate) redis_commands: f64,
    /// Redis commands that are not supported, or failed for lack of rights, a quorum or capacity.
    pub(crate) redis_refused: f64,
    /// Median latency of API requests.
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
}

/// A key's estimated requests per second, in the last minute.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HotKeyRate {
    /// `NAMESPACE/KEY`, escaped where it is not plain text.
    pub(crate) key: String,
    pub(crate) reads: f64,
    pub(crate) writes: f64,
}

/// The machine's limits and resources. `None` if the system does not report the value, or sets no limit.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MachineFacts {
    pub(crate) descriptors_max: Option<u64>,
    pub(crate) descriptors_open: Option<u64>,
    /// The number of descriptors that the configured connection limits can require.
    pub(crate) descriptors_wanted: u64,
    /// The smaller of a UDP socket's send and receive buffers.
    pub(crate) buffer_bytes: Option<u64>,
    pub(crate) buffer_bytes_wanted: u64,
    /// The memory of the machine or the control group, and what the daemon needs with full caches.
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) memory_bytes_needed: u64,
    pub(crate) free_bytes: Option<u64>,
    /// Whether the data directory is a tmpfs or ramfs.
    pub(crate) is_volatile: bool,
    pub(crate) is_network_emulated: bool,
    pub(crate) disk: Option<DiskSpeed>,
    /// Why the disk was not measured.
    pub(crate) disk_error: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DiskSpeed {
    /// The median time of a small write with its sync.
    pub(crate) sync_ms: f64,
    pub(crate) bytes_per_second: u64,
}

/// The result of probing another daemon's peer port from a new socket.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PortProbe {
    /// `None` for a seed.
    pub(crate) node: Option<String>,
    pub(crate) address: String,
    /// The largest UDP payload that arrived unfragmented. 0 if only fragmented packets arrived.
    pub(crate) payload_bytes: u16,
    /// Why the probe failed.
    pub(crate) error: Option<String>,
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
