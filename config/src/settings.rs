//! The typed settings of a node, by section. The schema [`NODE`](crate::NODE) has each setting's description and range.

use std::net::SocketAddr;
use std::path::PathBuf;

use isochrone_ident::{ClusterName, Region, Zone};
use serde::Deserialize;

use crate::acme_keys::CertificateSettings;
use crate::lifecycle_keys::LifecycleSettings;
use crate::origin::CacheProfile;
use crate::ranges::AddressRanges;
use crate::redis_keys::RedisSettings;
use crate::survey_keys::SurveySettings;
use crate::token::Token;
use crate::trace_keys::TraceSettings;
use crate::units::{AutoSpan, ByteSize, Span};

/// All validated settings of one daemon. Only [`NodeSettings::load`] creates them.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NodeSettings {
    /// Identity and location.
    pub node: Node,
    /// The client listener.
    pub http: Http,
    /// The caching proxy.
    pub proxy: Proxy,
    /// Certificates from an ACME CA.
    pub certificates: CertificateSettings,
    /// The admin listener.
    pub admin: Admin,
    /// Status reports between daemons.
    pub survey: SurveySettings,
    /// QUIC between daemons.
    pub peer: Peer,
    /// Authentication.
    pub auth: Auth,
    /// Storage.
    pub store: Store,
    /// Limits on client requests.
    pub limits: Limits,
    /// Replication of eventual keys.
    pub replication: Replication,
    /// Read copies of keys whose replicas are elsewhere.
    pub copies: Copies,
    /// Watches.
    pub watch: Watch,
    /// Strong keys.
    pub strong: Strong,
    /// Locks.
    pub locks: Locks,
    /// Transactions.
    pub transactions: Transactions,
    /// Sagas.
    pub sagas: Sagas,
    /// The Redis listener.
    pub redis: RedisSettings,
    /// Leaving the cluster and renewing certificates.
    pub lifecycle: LifecycleSettings,
    /// The Raft group.
    pub council: Council,
    /// The daemon's log.
    pub log: Log,
    /// Request tracing.
    pub traces: TraceSettings,
    /// Network emulation for development.
    pub emulation: Emulation,
}

impl NodeSettings {
    /// Whether `proxy.listen` serves HTTPS.
    #[must_use]
    pub fn has_proxy_tls(&self) -> bool {
        self.proxy.tls.is_on() || self.certificates.acme
    }
}

/// `[node]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The cluster's name.
    pub cluster: ClusterName,
    /// The region.
    pub region: Region,
    /// The zone inside it, if there are any.
    pub zone: Option<Zone>,
    /// The daemon's own directory.
    pub data_dir: PathBuf,
    /// The placement weight, from 1 to 10,000. An ordinary node has 100.
    pub capacity: u32,
}

/// A certificate chain and its key, both PEM files.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The chain, leaf first.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// `[http]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Http {
    /// Where clients connect.
    pub listen: SocketAddr,
    /// Additional host names that loopback listeners accept.
    pub hosts: Vec<String>,
    /// Origins whose pages may use the API; `*` is any.
    pub cors_origins: Vec<String>,
    /// Whether to also serve HTTP/3. Applies only with `tls`.
    pub http3: bool,
    /// The number of serving threads. 0 means one per core.
    pub threads: usize,
    /// The maximum number of open connections.
    pub max_connections: usize,
    /// The maximum number of requests in flight.
    pub max_requests: usize,
    /// The budget for large values that are kept in files for `sendfile`.
    pub sendfile_bytes: ByteSize,
    /// The maximum size of the request line and headers.
    pub header_bytes: ByteSize,
    /// The timeout for receiving a request's headers.
    pub header_timeout: Span,
    /// The timeout between reads of a request body.
    pub body_timeout: Span,
    /// The timeout for processing a request.
    pub request_timeout: Span,
    /// The keep-alive timeout.
    pub idle_timeout: Span,
    /// How long requests in flight may take to finish after SIGTERM.
    pub drain_timeout: Span,
    /// The certificate for HTTPS, if enabled.
    pub tls: Option<TlsFiles>,
}

/// `[proxy]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proxy {
    /// The listener's address. It uses TLS if [`ProxyTls::is_on`]. `None` disables the proxy.
    pub listen: Option<SocketAddr>,
    /// The upstream for hosts that match no origin in the cluster file. Requires `listen`.
    pub to: Option<String>,
    /// The cache profile for `to`.
    pub profile: CacheProfile,
    /// An additional listener without TLS. Requires `listen`.
    pub plain_listen: Option<SocketAddr>,
    /// Whether to also serve HTTP/3. Applies only with TLS.
    pub http3: bool,
    /// The number of serving threads. 0 means one per core.
    pub threads: usize,
    /// The maximum number of open connections.
    pub max_connections: usize,
    /// The memory budget for the cache.
    pub memory_bytes: ByteSize,
    /// The disk tier's directory. `None` disables the disk tier.
    pub disk_dir: Option<PathBuf>,
    /// The maximum size of the disk tier.
    pub disk_bytes: ByteSize,
    /// Proxies that are trusted to report the client's address.
    pub trusted: AddressRanges,
    /// Whether trusted proxies use `Forwarded` instead of `X-Forwarded-For`.
    pub forwarded: bool,
    /// Peers whose connections begin with a PROXY protocol header.
    pub proxy_protocol: AddressRanges,
    /// The timeout for receiving a request's headers, and for the TLS handshake.
    pub header_timeout: Span,
    /// The timeout between reads of a request body.
    pub body_idle_timeout: Span,
    /// The keep-alive timeout.
    pub keep_alive: Span,
    /// The maximum size of the request line and headers.
    pub header_bytes: ByteSize,
    /// The maximum number of headers in a request.
    pub header_fields: usize,
    /// The maximum number of concurrent requests on one HTTP/2 connection.
    pub http2_streams: u32,
    /// A listener that accepts only purges. Requires `listen`.
    pub purge_listen: Option<SocketAddr>,
    /// Clients that may purge any origin.
    pub purge_clients: AddressRanges,
    /// The certificates for HTTPS, if any.
    pub tls: ProxyTls,
    /// The access log.
    pub log: AccessLog,
    /// How the caches of all daemons cooperate.
    pub cluster: ProxyCluster,
}

/// `[proxy.cluster]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxyCluster {
    /// How long after its last purge sync with a majority a daemon counts as isolated.
    pub lease: Span,
    /// The interval between purge syncs.
    pub heartbeat: Span,
    /// How long a CMS's purge request waits for other regions.
    pub plugin_wait: Span,
    /// Memory for recent purges.
    pub journal_bytes: ByteSize,
    /// The timeout for an unresponsive home daemon.
    pub home_wait: Span,
    /// The maximum number of misses in flight to other daemons, and also from them.
    pub fills: usize,
    /// The maximum number of concurrent background refreshes.
    pub refreshes: usize,
    /// The number of hits shortly before expiry that triggers an early refresh. 0 disables it.
    pub hot_hits: u64,
}

/// `[proxy.tls]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxyTls {
    /// The first certificate's chain; given if and only if `key` is.
    pub cert: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// A directory with certificates `NAME.pem` or `NAME.crt` and their keys `NAME.key`.
    pub directory: Option<PathBuf>,
    /// Further certificates. [`ProxyTls::files`] has the first one too.
    pub certificate: Vec<TlsFiles>,
}

impl ProxyTls {
    /// Whether any certificate is configured, so that the proxy serves TLS.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.cert.is_some() || self.directory.is_some() || !self.certificate.is_empty()
    }

    /// The individually listed certificates, excluding those in `directory`.
    #[must_use]
    pub fn files(&self) -> Vec<TlsFiles> {
        let first = self.cert.clone().zip(self.key.clone()).map(|(cert, key)| TlsFiles { cert, key });
        first.into_iter().chain(self.certificate.iter().cloned()).collect()
    }
}

/// The format of the access log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessLogFormat {
    /// One JSON object per line.
    Json,
    /// As Apache httpd and nginx write them.
    Combined,
    /// No access log.
    Off,
}

/// `[proxy.log]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessLog {
    /// The line format.
    pub format: AccessLogFormat,
    /// Where they go; `None` is standard output.
    pub file: Option<PathBuf>,
    /// The sampling rates.
    pub sample: SampleShares,
}

/// `[proxy.log.sample]`: the fractions of requests that are logged, each from 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SampleShares {
    /// For cache hits.
    pub hit: f64,
    /// For 5xx responses and aborted responses.
    pub error: f64,
    /// For all other responses.
    pub other: f64,
}

/// `[admin]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Admin {
    /// Where operators connect.
    pub listen: SocketAddr,
    /// The certificate for HTTPS, if enabled.
    pub tls: Option<TlsFiles>,
}

/// `[peer]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Where other daemons connect (UDP).
    pub listen: SocketAddr,
    /// The `host:port` at which other daemons reach this one.
    pub advertise: Option<String>,
    /// Daemons to join through, `host:port` each.
    pub join: Vec<String>,
    /// Whether a daemon with an empty store bootstraps a cluster even though `join` is not empty.
    pub found: bool,
    /// The CA bundle; given if and only if `cert` and `key` are.
    pub ca: Option<PathBuf>,
    /// This daemon's certificate.
    pub cert: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// Threads for peer traffic and background work. 0 means one per two cores.
    pub threads: usize,
    /// The number of gossip gateways per region.
    pub gateways: usize,
    /// The maximum message size. At least `limits.value_bytes` plus [`FRAME_EXTRA`].
    pub frame_bytes_max: ByteSize,
    /// The maximum number of incoming RPCs in flight.
    pub calls_max: usize,
    /// Streams that one peer may have open.
    pub streams_max: u32,
    /// The maximum timeout of an RPC.
    pub call_deadline: Span,
    /// Retries as a fraction of all RPCs, from 0 to 1.
    pub retry_budget: f64,
    /// How long a connection may receive nothing before it is considered lost.
    pub idle_timeout: Span,
    /// The initial reconnect backoff.
    pub reconnect_min: Span,
    /// The maximum reconnect backoff. At least `reconnect_min`.
    pub reconnect_max: Span,
}

/// The allowance for everything other than the value in a message between daemons.
pub const FRAME_EXTRA: ByteSize = ByteSize::kib(64);

/// The PEM files with which a daemon authenticates to its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The CA bundle.
    pub ca: PathBuf,
    /// The certificate.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl Peer {
    /// The identity files; `None` for a daemon that stays a cluster of one.
    #[must_use]
    pub fn identity(&self) -> Option<IdentityFiles> {
        let (ca, cert, key) = (self.ca.clone()?, self.cert.clone()?, self.key.clone()?);
        Some(IdentityFiles { ca, cert, key })
    }
}

/// Whether requests need a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthMode {
    /// Every request needs a token.
    Tokens,
    /// No request needs a token, wherever it comes from.
    None,
}

/// `[auth]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Auth {
    /// If unset, no token is required and all listeners are on loopback.
    pub mode: Option<AuthMode>,
    /// Tokens that only this daemon accepts.
    pub token: Vec<Token>,
}

/// `[store]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Store {
    /// The maximum amount of data on disk.
    pub disk_bytes: ByteSize,
    /// The part of it for evictable namespaces.
    pub evictable_bytes: ByteSize,
    /// The memory budget.
    pub memory_bytes: ByteSize,
    /// The percentage of the memory cache for evictable values that are not yet on disk.
    pub write_back_percent: u8,
    /// How long a clean shutdown may spend writing those values.
    pub write_back_deadline: Span,
    /// The maximum number of writes per group commit.
    pub batch_max: usize,
    /// The maximum number of queued writes.
    pub queue_max: usize,
    /// The maximum time that a write stays unsynced, at most 50 ms.
    pub sync_interval: Span,
    /// The part of `disk_bytes` for the operation log; more than `replication.hint_bytes_max`.
    pub log_bytes_max: ByteSize,
}

/// `[limits]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// The maximum value size.
    pub value_bytes: ByteSize,
    /// How long the result for an `Idempotency-Key` is remembered.
    pub idempotency_ttl: Span,
    /// The maximum number of keys per page of a listing.
    pub list_max: usize,
    /// The maximum number of lines in a batch.
    pub batch_lines_max: usize,
    /// The maximum size of a batch.
    pub batch_bytes_max: ByteSize,
    /// The memory budget for all request bodies.
    pub body_bytes_in_flight: ByteSize,
    /// The deadline for a read.
    pub read_deadline: Span,
    /// The deadline for a write.
    pub write_deadline: Span,
    /// How long a read waits for the data that its session has seen (E9).
    pub session_wait: Span,
    /// The maximum size of a set (E12), unless its namespace overrides it.
    pub set_members: usize,
    /// The maximum size of a set member or field name.
    pub member_bytes: ByteSize,
    /// The maximum number of fields in a map.
    pub map_fields: usize,
    /// The maximum number of concurrent values in a register.
    pub register_values: usize,
    /// The maximum number of this daemon's idempotency keys that one counter remembers.
    pub counter_requests: usize,
}

/// `[replication]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replication {
    /// The heartbeat interval of an idle replication stream.
    pub heartbeat: Span,
    /// The maximum number of unacknowledged batches per replica.
    pub window: usize,
    /// Size of a batch.
    pub batch_bytes: ByteSize,
    /// Memory for the values that this daemon accepted most recently (E13).
    pub recent_writes_bytes: ByteSize,
    /// The initial backoff before resending.
    pub resend_min: Span,
    /// The maximum backoff before resending. At least `resend_min`.
    pub resend_max: Span,
    /// Writes with a timestamp further ahead than this are rejected (E4).
    pub clock_ahead_max: Span,
    /// Clocks further ahead than this are reported (E4).
    pub clock_ahead_alarm: Span,
    /// The rate limit for slot moves.
    pub move_bytes_per_second: ByteSize,
    /// The maximum size of the writes kept for unreachable replicas (E5). Less than `store.log_bytes_max`.
    pub hint_bytes_max: ByteSize,
    /// How long they are kept.
    pub hint_age_max: Span,
    /// The minimum interval between rounds of anti-entropy (E6).
    pub repair_interval_min: Span,
    /// The maximum interval between rounds. At least `repair_interval_min`.
    pub repair_interval_max: Span,
    /// The rate limit for anti-entropy.
    pub repair_bytes_per_second: ByteSize,
    /// Size of a page of differences.
    pub repair_page_bytes: ByteSize,
}

/// `[copies]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Copies {
    /// The memory budget. 0 disables read copies.
    pub bytes: ByteSize,
    /// The maximum number of daemons that are notified of changes.
    pub subscribers_max: usize,
    /// The maximum number of notifications queued for one daemon.
    pub queue: usize,
}

/// `[watch]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    /// The number of changes kept for resuming watches.
    pub recent: usize,
    /// The memory budget for those changes.
    pub recent_bytes: ByteSize,
    /// The maximum number of events queued for one watcher.
    pub queue: usize,
    /// The maximum size of those events.
    pub queue_bytes: ByteSize,
    /// The heartbeat interval of an idle watch.
    pub heartbeat: Span,
    /// The maximum number of open watches.
    pub watchers_max: usize,
}

/// `[strong]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Strong {
    /// The deadline for a read or write.
    pub deadline: Span,
    /// The minimum timeout of one Paxos round. At most `deadline`.
    pub step: Span,
    /// The lowest expected transfer rate for large values.
    pub bytes_per_second_min: ByteSize,
    /// The maximum number of requests queued for one key.
    pub queue: usize,
    /// The maximum number of completed requests that one key remembers (Q11).
    pub ring: usize,
    /// Locks whose tokens one key remembers (L5).
    pub fences: usize,
    /// The number of keys remembered so that they can be rewritten in one round trip (Q8).
    pub warm_keys: usize,
    /// The maximum number of keys that one slot-wide promise covers (Q18).
    pub grant_keys: usize,
    /// Keys on a page of a slot's list.
    pub page_keys: usize,
    /// Bytes of such a page.
    pub page_bytes: ByteSize,
    /// The maximum number of messages queued for one peer.
    pub channel_queue: usize,
    /// Their bytes; at least `limits.value_bytes`.
    pub channel_queue_bytes: ByteSize,
    /// The strong store's memory budget.
    pub memory_bytes: ByteSize,
    /// The maximum number of rows queued for the disk.
    pub store_queue: usize,
    /// Their bytes; at least `limits.value_bytes`.
    pub store_queue_bytes: ByteSize,
    /// Memory for the last known values that serve reads at level local (Q17). 0 disables them.
    pub copies_bytes: ByteSize,
    /// How long such a value is served after it was confirmed.
    pub local_age_max: Span,
    /// The number of keys per second for which such values are prefetched. 0 disables prefetching.
    pub prefetch_rate: u32,
    /// The interval between garbage collection scans, each of one slot (Q16).
    pub forget_every: Span,
    /// Window in which writes are counted for ownership (Q18).
    pub own_window: Span,
    /// The maximum number of keys transferred concurrently (Q14).
    pub move_keys: usize,
    /// Slots that move at a time.
    pub move_slots: usize,
}

/// `[locks]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Locks {
    /// The minimum TTL.
    pub ttl_min: Span,
    /// The maximum TTL. At least `ttl_min`.
    pub ttl_max: Span,
    /// The maximum time that a request waits for a lock.
    pub wait_max: Span,
    /// The maximum number of waiters for one lock (L6).
    pub queue_max: usize,
}

/// `[transactions]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transactions {
    /// The maximum number of keys in a transaction.
    pub keys_max: usize,
    /// Bytes that one may write, and may read; at most `limits.body_bytes_in_flight`.
    pub bytes_max: ByteSize,
    /// The deadline for a transaction.
    pub deadline: Span,
}

/// `[sagas]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sagas {
    /// The maximum number of steps in a saga.
    pub steps_max: usize,
    /// The maximum size of a saga's steps and undo actions. At most `limits.value_bytes`.
    pub bytes_max: ByteSize,
    /// The maximum number of sagas that one daemon runs concurrently.
    pub driven_max: usize,
    /// How long a step with an unknown outcome is retried. Capped at `limits.idempotency_ttl`.
    pub step_time: Span,
    /// How long a finished saga is kept.
    pub keep: Span,
    /// Hosts that steps may call, `host:port`.
    pub http_hosts: Vec<String>,
    /// The timeout for one HTTP call.
    pub http_timeout: Span,
    /// Whether the calls' `Idempotency-Key` is quoted.
    pub http_key_quoted: bool,
}

/// `[council]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Council {
    /// The leader's heartbeat interval.
    pub heartbeat: AutoSpan,
    /// The minimum election timeout. The maximum is twice this.
    pub election_timeout: AutoSpan,
    /// The number of log entries between snapshots.
    pub snapshot_every: u64,
    /// The deadline for a cluster change.
    pub propose_deadline: Span,
    /// How long to wait for further membership changes before computing a new placement.
    pub settle: Span,
    /// How long a member may be unreachable before it is retired (E7).
    pub away_max: Span,
}

/// The format of the daemon's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}

/// `[log]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Log {
    /// Log levels per module.
    pub filter: String,
    /// The line format.
    pub format: LogFormat,
}

/// `[emulation]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Emulation {
    /// Whether packets are delayed at all.
    pub enabled: bool,
    /// The emulated links to other daemons.
    pub links: Vec<Link>,
}

/// One emulated link, in the direction away from this daemon.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// Where packets go.
    pub address: SocketAddr,
    /// The region there.
    pub region: Region,
    /// Delay of each packet.
    pub one_way: Span,
    /// Mean of the random delay on top.
    pub jitter: Span,
    /// Share of packets lost, 0 to 1.
    pub loss: f64,
}
