//! The node file and its sections. Each setting is declared in the module of its section.

mod listeners;
mod membership;
mod monitoring;
mod proxy;
mod replication;
mod storage;
mod strong;

use serde::Deserialize;

use crate::schema::{Schema, Section};
use listeners::{ADMIN, ADMIN_TLS, AUTH, HTTP, HTTP_TLS, REDIS};
pub use listeners::{Admin, Auth, AuthMode, Http, RedisSettings};
use membership::{COUNCIL, EMULATION, LIFECYCLE, NODE_KEYS, PEER};
pub use membership::{Council, Emulation, FRAME_EXTRA, IdentityFiles, LifecycleSettings, Link, Node, Peer};
use monitoring::{LOG, SURVEY, TRACES};
pub use monitoring::{Log, LogFormat, SurveySettings, TraceSettings};
pub use proxy::{AccessLog, AccessLogFormat, CertificateSettings, Proxy, ProxyCluster, ProxyTls, SampleShares, TlsFiles};
use proxy::{CERTIFICATES, PROXY, PROXY_CLUSTER, PROXY_LOG, PROXY_LOG_SAMPLE, PROXY_TLS};
pub use replication::Replication;
use replication::{COPIES, Copies, REPLICATION, WATCH, Watch};
use storage::{LIMITS, STORE};
pub use storage::{Limits, Store};
use strong::{LOCKS, Locks, SAGAS, STRONG, Sagas, Strong, TRANSACTIONS, Transactions};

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

/// The node file: one daemon's identity, listeners and limits. A setting in this schema bounds every queue, wait and store of the daemon.
pub static NODE: Schema = Schema {
    doc: "\
Settings of one Isochrone daemon.

Each setting is shown with its default. A setting that is commented out has none. Only node.region is required.
Environment variables override this file: ISOCHRONE__HTTP__LISTEN sets http.listen. Flags override environment variables.
Write sizes and durations in quotes, with a unit: \"16MiB\", \"500ms\", \"10min\". Relative paths are resolved against this file's \
directory.
`isochrone config check` validates the file. `isochrone config show` prints each effective value and its source.",
    has_overrides: true,
    sections: &[
        Section { name: "node", doc: "This daemon's identity and location.", keys: NODE_KEYS },
        Section { name: "http", doc: "The listener for the client API, under /v1.", keys: HTTP },
        Section {
            name: "http.tls",
            doc: "HTTPS for the client API: HTTP/1.1, HTTP/2 and HTTP/3. Without a certificate, the listener serves plain HTTP.",
            keys: HTTP_TLS,
        },
        Section {
            name: "proxy",
            doc: "The caching proxy. It serves the sites defined as [[origin]] in the cluster file. On SIGTERM it drains connections for \
                 up to http.drain_timeout.",
            keys: PROXY,
        },
        Section {
            name: "proxy.tls",
            doc: "HTTPS for the proxy: HTTP/1.1, HTTP/2 and HTTP/3. Without a certificate, the proxy serves plain HTTP.",
            keys: PROXY_TLS,
        },
        Section {
            name: "proxy.cluster",
            doc: "How the caches of all daemons cooperate: purges, home daemons and background refreshes.",
            keys: PROXY_CLUSTER,
        },
        Section { name: "proxy.log", doc: "The proxy's access log, with one line per request.", keys: PROXY_LOG },
        Section {
            name: "proxy.log.sample",
            doc: "The fraction of requests that are written to the access log, by outcome.",
            keys: PROXY_LOG_SAMPLE,
        },
        Section { name: "admin", doc: "The admin listener: metrics, health, members and placement.", keys: ADMIN },
        Section { name: "admin.tls", doc: "HTTPS for the admin listener. Without a certificate, it serves plain HTTP.", keys: ADMIN_TLS },
        Section {
            name: "survey",
            doc: "The status that daemons report about themselves, for /v1/regions, /v1/health, the status page and `isochrone doctor`.",
            keys: SURVEY,
        },
        Section { name: "peer", doc: "Connections between daemons, over QUIC with mutual TLS.", keys: PEER },
        Section { name: "auth", doc: "Authentication and access rights on the client and admin listeners.", keys: AUTH },
        Section { name: "store", doc: "This daemon's storage, on disk and in memory.", keys: STORE },
        Section { name: "limits", doc: "Limits on client requests.", keys: LIMITS },
        Section { name: "replication", doc: "How writes reach the other replicas.", keys: REPLICATION },
        Section { name: "watch", doc: "Watches, which stream the changes in a namespace to clients as server-sent events.", keys: WATCH },
        Section {
            name: "copies",
            doc: "Read copies: an in-memory cache of keys whose replicas are on other daemons (rule E10).",
            keys: COPIES,
        },
        Section {
            name: "strong",
            doc: "Strong keys, for which a quorum commits every write (rules Q). Moves of their slots are limited by \
                 replication.move_bytes_per_second.",
            keys: STRONG,
        },
        Section { name: "locks", doc: "Distributed locks (rules L).", keys: LOCKS },
        Section { name: "transactions", doc: "Transactions over keys of strong namespaces (rules T).", keys: TRANSACTIONS },
        Section { name: "sagas", doc: "Sagas: sequences of steps that are undone in reverse order if one fails (rule T5).", keys: SAGAS },
        Section {
            name: "redis",
            doc: "The listener for Redis clients. The cluster file maps its database numbers to namespaces.",
            keys: REDIS,
        },
        Section { name: "lifecycle", doc: "Leaving the cluster, and renewing the peer certificate.", keys: LIFECYCLE },
        Section {
            name: "certificates",
            doc: "Certificates from an ACME CA. The cluster file says which names get one, and from which CA.",
            keys: CERTIFICATES,
        },
        Section {
            name: "council",
            doc: "The council: the Raft group that orders changes to membership, placement and the cluster file. Reads and writes do not \
                 go through its log.",
            keys: COUNCIL,
        },
        Section { name: "log", doc: "The daemon's own log, written to standard error.", keys: LOG },
        Section { name: "traces", doc: "Request tracing, exported to an OpenTelemetry collector.", keys: TRACES },
        Section {
            name: "emulation",
            doc: "For development only. Delays the packets that this daemon sends to its peers, below QUIC, to emulate several regions on \
                 one machine.",
            keys: EMULATION,
        },
    ],
};
