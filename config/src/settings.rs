//! The typed settings of a node, section by section. What each means, its range and its reason stand in the table [`NODE`](crate::NODE).

use std::net::SocketAddr;
use std::path::PathBuf;

use isochrone_ident::{ClusterName, Region, Zone};
use serde::Deserialize;

use crate::origin::CacheProfile;
use crate::ranges::AddressRanges;
use crate::token::Token;
use crate::units::{AutoSpan, ByteSize, Span};

/// All settings of one daemon, valid each and together: made only by [`NodeSettings::load`].
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NodeSettings {
    /// Who and where.
    pub node: Node,
    /// The client listener.
    pub http: Http,
    /// The caching proxy.
    pub proxy: Proxy,
    /// The admin listener.
    pub admin: Admin,
    /// What daemons tell of themselves.
    pub survey: crate::SurveySettings,
    /// QUIC between daemons.
    pub peer: Peer,
    /// Who may do what.
    pub auth: Auth,
    /// What is kept.
    pub store: Store,
    /// Bounds of one request.
    pub limits: Limits,
    /// How writes travel.
    pub replication: Replication,
    /// Copies of keys whose replicas are elsewhere.
    pub copies: Copies,
    /// Clients that are told what changes.
    pub watch: Watch,
    /// The strong path.
    pub strong: Strong,
    /// Locks.
    pub locks: Locks,
    /// Transactions.
    pub transactions: Transactions,
    /// Sagas.
    pub sagas: Sagas,
    /// Leaving and renewing.
    pub lifecycle: crate::LifecycleSettings,
    /// The cluster's order.
    pub council: Council,
    /// What is told.
    pub log: Log,
    /// Spans of requests.
    pub traces: crate::TraceSettings,
    /// Delays for development.
    pub emulation: Emulation,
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
    /// Share of the data, 100 an ordinary node; 1 to 10,000.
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
    /// Further names under which programs of this machine reach the daemon.
    pub hosts: Vec<String>,
    /// Origins whose pages may use the API; `*` is any.
    pub cors_origins: Vec<String>,
    /// Whether HTTP/3 is spoken too, where there is `tls`.
    pub http3: bool,
    /// Serving threads; 0 is one a core.
    pub threads: usize,
    /// Open connections at a time.
    pub max_connections: usize,
    /// `http.max_requests`: requests worked on at a time.
    pub max_requests: usize,
    /// Large values in files, from which the kernel sends them.
    pub sendfile_bytes: ByteSize,
    /// Longest request line and headers together.
    pub header_bytes: ByteSize,
    /// Longest arrival of a request's headers.
    pub header_timeout: Span,
    /// Longest pause inside a body.
    pub body_timeout: Span,
    /// Longest request in all.
    pub request_timeout: Span,
    /// Longest pause between requests.
    pub idle_timeout: Span,
    /// Longest end of requests in progress at SIGTERM.
    pub drain_timeout: Span,
    /// HTTPS, where wanted.
    pub tls: Option<TlsFiles>,
}

/// `[proxy]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proxy {
    /// Where visitors connect; with TLS where [`ProxyTls::is_on`]. `None`: there is no proxy.
    pub listen: Option<SocketAddr>,
    /// One site for every host that no origin of the cluster file has. Only with `listen`.
    pub to: Option<String>,
    /// Who decides what is cached of it.
    pub profile: CacheProfile,
    /// Beside a listener with TLS, one without. Only with `listen`.
    pub plain_listen: Option<SocketAddr>,
    /// Whether HTTP/3 is spoken too, where there is TLS.
    pub http3: bool,
    /// Serving threads; 0 is one a core.
    pub threads: usize,
    /// Open connections at a time.
    pub max_connections: usize,
    /// Memory for all that is cached.
    pub memory_bytes: ByteSize,
    /// The disk tier's own directory; `None`: there is none.
    pub disk_dir: Option<PathBuf>,
    /// The most on disk.
    pub disk_bytes: ByteSize,
    /// Proxies that are believed when they name their clients.
    pub trusted: AddressRanges,
    /// Whether those do it in `Forwarded`, not in `X-Forwarded-For`.
    pub forwarded: bool,
    /// Peers whose connections begin with a PROXY protocol header.
    pub proxy_protocol: AddressRanges,
    /// Longest arrival of a request's headers, and longest TLS handshake.
    pub header_timeout: Span,
    /// Longest pause inside a request's body.
    pub body_idle_timeout: Span,
    /// Longest pause between requests.
    pub keep_alive: Span,
    /// Longest request line and headers together.
    pub header_bytes: ByteSize,
    /// Header fields of a request.
    pub header_fields: usize,
    /// Requests at a time on one HTTP/2 connection.
    pub http2_streams: u32,
    /// A listener for purges alone. Only with `listen`.
    pub purge_listen: Option<SocketAddr>,
    /// Who may purge, whatever the origin.
    pub purge_clients: AddressRanges,
    /// HTTPS, where wanted.
    pub tls: ProxyTls,
    /// What is told of requests.
    pub log: AccessLog,
    /// How the caches of all daemons work as one.
    pub cluster: ProxyCluster,
}

/// `[proxy.cluster]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxyCluster {
    /// How long a comparison of purges holds.
    pub lease: Span,
    /// Between two comparisons.
    pub heartbeat: Span,
    /// Longest wait of a CMS's purge request.
    pub plugin_wait: Span,
    /// Memory for recent purges.
    pub journal_bytes: ByteSize,
    /// Longest wait for a home daemon's answer.
    pub home_wait: Span,
    /// Misses at other daemons at a time, and of other daemons here.
    pub fills: usize,
    /// Refreshes in the background at a time.
    pub refreshes: usize,
    /// Hits near its end that make a page hot; 0: none is.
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
    /// Whether any certificate is named, so that visitors are answered over TLS.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.cert.is_some() || self.directory.is_some() || !self.certificate.is_empty()
    }

    /// The certificates that are named one by one, those of the directory aside.
    #[must_use]
    pub fn files(&self) -> Vec<TlsFiles> {
        let first = self.cert.clone().zip(self.key.clone()).map(|(cert, key)| TlsFiles { cert, key });
        first.into_iter().chain(self.certificate.iter().cloned()).collect()
    }
}

/// How lines of the access log look.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessLogFormat {
    /// One JSON object a line.
    Json,
    /// As Apache httpd and nginx write them.
    Combined,
    /// There are none.
    Off,
}

/// `[proxy.log]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessLog {
    /// How lines look.
    pub format: AccessLogFormat,
    /// Where they go; `None` is standard output.
    pub file: Option<PathBuf>,
    /// Of which requests.
    pub sample: SampleShares,
}

/// `[proxy.log.sample]`: shares of requests that are told of, each 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SampleShares {
    /// Of answers from the cache.
    pub hit: f64,
    /// Of answers with 5xx, and of those that broke off.
    pub error: f64,
    /// Of all others.
    pub other: f64,
}

/// `[admin]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Admin {
    /// Where operators connect.
    pub listen: SocketAddr,
    /// HTTPS, where wanted.
    pub tls: Option<TlsFiles>,
}

/// `[peer]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Where other daemons connect (UDP).
    pub listen: SocketAddr,
    /// How they are told to reach this one, `host:port`.
    pub advertise: Option<String>,
    /// Daemons to join through, `host:port` each.
    pub join: Vec<String>,
    /// Whether an empty store founds the cluster although there are daemons to join through.
    pub found: bool,
    /// The CA bundle; given if and only if `cert` and `key` are.
    pub ca: Option<PathBuf>,
    /// This daemon's certificate.
    pub cert: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// Threads for peers and background work; 0 is one for two cores.
    pub threads: usize,
    /// Gossip gateways a region.
    pub gateways: usize,
    /// Longest message; at least `limits.value_bytes` and [`FRAME_EXTRA`].
    pub frame_bytes_max: ByteSize,
    /// Calls of other daemons worked on at a time.
    pub calls_max: usize,
    /// Streams that one peer may have open.
    pub streams_max: u32,
    /// Longest call.
    pub call_deadline: Span,
    /// Retries as a share of calls, 0 to 1.
    pub retry_budget: f64,
    /// Longest silence on a connection.
    pub idle_timeout: Span,
    /// First pause before a new try to connect.
    pub reconnect_min: Span,
    /// Longest such pause; at least `reconnect_min`.
    pub reconnect_max: Span,
}

/// What a message between daemons holds beside a value.
pub const FRAME_EXTRA: ByteSize = ByteSize::kib(64);

/// The files that make a daemon's identity towards the others, all PEM.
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

/// Whether requests have to show a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthMode {
    /// Every request has to.
    Tokens,
    /// None has to, whoever can reach the listeners.
    None,
}

/// `[auth]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Auth {
    /// Unset: nobody has to show a token, and all listeners are loopback.
    pub mode: Option<AuthMode>,
    /// Tokens that this daemon alone knows.
    pub token: Vec<Token>,
}

/// `[store]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Store {
    /// The most on disk.
    pub disk_bytes: ByteSize,
    /// The part of it for evictable namespaces.
    pub evictable_bytes: ByteSize,
    /// Memory for copies.
    pub memory_bytes: ByteSize,
    /// Share of that for evictable values that the disk does not have.
    pub write_back_percent: u8,
    /// How long a stop may write them.
    pub write_back_deadline: Span,
    /// Writes a sync.
    pub batch_max: usize,
    /// Writes that may wait.
    pub queue_max: usize,
    /// Longest time unsynced, at most 50 ms.
    pub sync_interval: Span,
    /// The part of `disk_bytes` for the operation log; more than `replication.hint_bytes_max`.
    pub log_bytes_max: ByteSize,
}

/// `[limits]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Largest value.
    pub value_bytes: ByteSize,
    /// How long an Idempotency-Key's answer is remembered.
    pub idempotency_ttl: Span,
    /// Keys on a page.
    pub list_max: usize,
    /// Lines of a batch.
    pub batch_lines_max: usize,
    /// Bytes of a batch.
    pub batch_bytes_max: ByteSize,
    /// Bytes of all request bodies in memory.
    pub body_bytes_in_flight: ByteSize,
    /// Longest read.
    pub read_deadline: Span,
    /// Longest write.
    pub write_deadline: Span,
    /// Longest wait for what a session has seen (E9).
    pub session_wait: Span,
    /// Members of a set (E12), where its namespace says nothing.
    pub set_members: usize,
    /// Longest member of a set and name of a field.
    pub member_bytes: ByteSize,
    /// Fields of a map.
    pub map_fields: usize,
    /// Values of a register, side by side.
    pub register_values: usize,
    /// Requests that one counter remembers of this daemon's.
    pub counter_requests: usize,
}

/// `[replication]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replication {
    /// Sign of life on an idle stream.
    pub heartbeat: Span,
    /// Unconfirmed batches a replica.
    pub window: usize,
    /// Size of a batch.
    pub batch_bytes: ByteSize,
    /// Memory for the last values taken here (E13).
    pub recent_writes_bytes: ByteSize,
    /// First pause before sending again.
    pub resend_min: Span,
    /// Longest such pause; at least `resend_min`.
    pub resend_max: Span,
    /// Refuse writes from further ahead (E4).
    pub clock_ahead_max: Span,
    /// Tell of clocks further ahead (E4).
    pub clock_ahead_alarm: Span,
    /// Pace of moves, bytes a second.
    pub move_bytes_per_second: ByteSize,
    /// Writes kept for replicas that are away (E5); less than `store.log_bytes_max`.
    pub hint_bytes_max: ByteSize,
    /// How long they are kept.
    pub hint_age_max: Span,
    /// Shortest pause between rounds of anti-entropy (E6).
    pub repair_interval_min: Span,
    /// Longest such pause; at least `repair_interval_min`.
    pub repair_interval_max: Span,
    /// Pace of anti-entropy, bytes a second.
    pub repair_bytes_per_second: ByteSize,
    /// Size of a page of differences.
    pub repair_page_bytes: ByteSize,
}

/// `[copies]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Copies {
    /// Memory for them; 0 turns them off.
    pub bytes: ByteSize,
    /// Daemons that are told of changes.
    pub subscribers_max: usize,
    /// Changes that may wait for one of them.
    pub queue: usize,
}

/// `[watch]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    /// Changes that are remembered.
    pub recent: usize,
    /// Their bytes.
    pub recent_bytes: ByteSize,
    /// Events that wait for one watcher.
    pub queue: usize,
    /// Their bytes.
    pub queue_bytes: ByteSize,
    /// How often a quiet watcher is told that it watches still.
    pub heartbeat: Span,
    /// Watches at a time.
    pub watchers_max: usize,
}

/// `[strong]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Strong {
    /// Longest read or write.
    pub deadline: Span,
    /// Longest round of messages; at most `deadline`.
    pub step: Span,
    /// The slowest pace at which large values cross.
    pub bytes_per_second_min: ByteSize,
    /// Requests that wait for one key.
    pub queue: usize,
    /// Answered requests that one key remembers (Q11).
    pub ring: usize,
    /// Locks whose tokens one key remembers (L5).
    pub fences: usize,
    /// Keys that are written again in one round trip (Q8).
    pub warm_keys: usize,
    /// Keys of a slot that are promised at once (Q18).
    pub grant_keys: usize,
    /// Keys on a page of a slot's list.
    pub page_keys: usize,
    /// Bytes of such a page.
    pub page_bytes: ByteSize,
    /// Messages that wait for one daemon.
    pub channel_queue: usize,
    /// Their bytes; at least `limits.value_bytes`.
    pub channel_queue_bytes: ByteSize,
    /// Memory for the store's pages.
    pub memory_bytes: ByteSize,
    /// Rows that wait for the disk.
    pub store_queue: usize,
    /// Their bytes; at least `limits.value_bytes`.
    pub store_queue_bytes: ByteSize,
    /// Memory for values that reads at level local are answered from (Q17); 0 turns them off.
    pub copies_bytes: ByteSize,
    /// Longest time since such a value was confirmed.
    pub local_age_max: Span,
    /// Keys a second that are read for such values before anybody asks; 0 reads none.
    pub prefetch_rate: u32,
    /// Pause between two slots in which dead keys are looked for (Q16).
    pub forget_every: Span,
    /// Window in which writes are counted for ownership (Q18).
    pub own_window: Span,
    /// Keys carried over at a time (Q14).
    pub move_keys: usize,
    /// Slots that move at a time.
    pub move_slots: usize,
}

/// `[locks]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Locks {
    /// Shortest hold without a renewal.
    pub ttl_min: Span,
    /// Longest one; at least `ttl_min`.
    pub ttl_max: Span,
    /// Longest wait in line.
    pub wait_max: Span,
    /// Requests that wait for one lock (L6).
    pub queue_max: usize,
}

/// `[transactions]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transactions {
    /// Keys of one.
    pub keys_max: usize,
    /// Bytes that one may write, and may read; at most `limits.body_bytes_in_flight`.
    pub bytes_max: ByteSize,
    /// Longest transaction.
    pub deadline: Span,
}

/// `[sagas]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sagas {
    /// Steps of one.
    pub steps_max: usize,
    /// Bytes of what its steps do and undo; at most `limits.value_bytes`.
    pub bytes_max: ByteSize,
    /// Sagas that one daemon drives at a time.
    pub driven_max: usize,
    /// How long a step without a clear answer is tried; `limits.idempotency_ttl` where that is shorter.
    pub step_time: Span,
    /// How long one that has ended is kept.
    pub keep: Span,
    /// Hosts that steps may call, `host:port`.
    pub http_hosts: Vec<String>,
    /// Longest single call.
    pub http_timeout: Span,
    /// Whether the calls' `Idempotency-Key` is quoted.
    pub http_key_quoted: bool,
}

/// `[council]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Council {
    /// The leader's sign of life.
    pub heartbeat: AutoSpan,
    /// Least wait for a leader; twice this is the longest.
    pub election_timeout: AutoSpan,
    /// Log entries a snapshot.
    pub snapshot_every: u64,
    /// Longest change of the cluster.
    pub propose_deadline: Span,
    /// Wait for further members before placing anew.
    pub settle: Span,
    /// Silence after which a member is removed (E7).
    pub away_max: Span,
}

/// How log lines look.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// `[log]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Log {
    /// Levels by part.
    pub filter: String,
    /// How lines look.
    pub format: LogFormat,
}

/// `[emulation]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Emulation {
    /// Whether packets are delayed at all.
    pub enabled: bool,
    /// Towards whom, and by how much.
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
