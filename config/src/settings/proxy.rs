//! The caching proxy's settings in the node file. The sites that it serves are defined in the cluster file.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Deserialize;

use crate::declaration::declare_settings;
use crate::key_spec::{ADDRESS, HOUR, Kind, PATH, bytes, count, span};
use crate::origin::CacheProfile;
use crate::ranges::AddressRanges;
use crate::shape::Shape;
use crate::units::{ByteSize, Span};

const SHARE: Kind = Kind::Number { min: 0.0, max: 1.0 };
static RANGE: Kind = Kind::Text(Shape::AddressRange);
const RANGES: Kind = Kind::List { item: &RANGE, max: 4096 };

declare_settings! {
    /// `[proxy]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Proxy;
    PROXY = "" {
        "proxy.listen" {
            doc: "The address of the caching proxy. It serves HTTPS with [proxy.tls] or certificates.acme, and plain HTTP otherwise. If \
                  unset, the proxy is off. This listener is meant to be public, so it requires no authentication.",
            kind: ADDRESS,
            with: example("0.0.0.0:443"),
            field listen: Option<SocketAddr>,
        },
        "proxy.to" {
            doc: "The upstream for every host that matches no origin in the cluster file. `isochrone proxy --to` sets it. If unset, \
                  requests for such hosts get 421.",
            kind: Kind::Text(Shape::UpstreamUrl),
            with: needs(&["proxy.listen"]).example("http://127.0.0.1:3000"),
            field to: Option<String>,
        },
        "proxy.profile" {
            doc: "The defaults for what is cached from proxy.to. \"safe\": responses with Set-Cookie are not cached, and requests with \
                  cookies get no heuristic freshness lifetime. \"rfc9111\": only the RFC's rules apply.",
            kind: Kind::Choice(&["safe", "rfc9111"]),
            with: default("safe"),
            field profile: CacheProfile,
        },
        "proxy.plain_listen" {
            doc: "An additional plain HTTP listener, for use with HTTPS. To redirect its clients to HTTPS, give the origin a rule with \
                  redirect = \"https://{host}{path}\".",
            kind: ADDRESS,
            with: needs(&["proxy.listen"]).example("0.0.0.0:80"),
            field plain_listen: Option<SocketAddr>,
        },
        "proxy.http3" {
            doc: "Whether to also serve HTTP/3, on the same port over UDP. Applies only with HTTPS. Responses advertise it in Alt-Svc. \
                  Turn it off if UDP is blocked.",
            kind: Kind::Bool,
            with: default("true"),
            field http3: bool,
        },
        "proxy.threads" {
            doc: "The number of threads that serve the proxy's clients, each with its own listening socket. 0 means one per core.",
            kind: count(0, 1024),
            with: default("0"),
            field threads: usize,
        },
        "proxy.max_connections" {
            doc: "The maximum number of open client connections. Further connections get 503 and are closed. With TLS they are closed \
                  without a response. Each connection uses a file descriptor, and a second one during an upstream request (see LimitNOFILE \
                  in the systemd unit).",
            kind: count(1, 1_000_000),
            with: default("25000"),
            field max_connections: usize,
        },
        "proxy.memory_bytes" {
            doc: "The memory budget for the whole cache: keys, headers, bodies, variants, tags, markers for uncacheable responses, and \
                  fills in flight. Memory is allocated as the cache grows, in addition to store.memory_bytes. The default follows the \
                  machine's memory. For the best hit ratio, make it large enough for the whole site.",
            kind: bytes(ByteSize::mib(8), ByteSize::gib(1 << 20)),
            with: default("256MiB"),
            field memory_bytes: ByteSize,
        },
        "proxy.disk_dir" {
            doc: "A dedicated directory for the disk tier. It holds cached responses that do not fit in memory, and keeps them across \
                  restarts. If unset, responses are cached only in memory.",
            kind: PATH,
            with: example("/var/cache/isochrone"),
            field disk_dir: Option<PathBuf>,
        },
        "proxy.disk_bytes" {
            doc: "The maximum size of the cached responses in proxy.disk_dir. The default is at most three quarters of its volume, or a \
                  quarter if that also holds node.data_dir.",
            kind: bytes(ByteSize::mib(64), ByteSize::gib(1 << 20)),
            with: default("10GiB"),
            field disk_bytes: ByteSize,
        },
        "proxy.trusted" {
            doc: "The addresses of trusted load balancers and CDNs in front of this daemon. X-Forwarded-For and X-Forwarded-Proto are \
                  accepted only from them. Any other sender is treated as the client.",
            kind: RANGES,
            with: default(""),
            field trusted: AddressRanges,
        },
        "proxy.forwarded" {
            doc: "Whether the addresses in proxy.trusted identify the client in Forwarded (RFC 7239). If so, X-Forwarded-For is not \
                  trusted, and origins also receive Forwarded.",
            kind: Kind::Bool,
            with: default("false"),
            field forwarded: bool,
        },
        "proxy.proxy_protocol" {
            doc: "The addresses of load balancers that send a PROXY protocol header (version 1 or 2) with the client's address. \
                  Connections from these addresses must start with the header, and other connections must not.",
            kind: RANGES,
            with: default(""),
            field proxy_protocol: AddressRanges,
        },
        "proxy.header_timeout" {
            doc: "The timeout for receiving a request's headers, from their first byte. After it, the client gets 408. It also applies to \
                  the TLS handshake. Keep it short to limit slowloris attacks.",
            kind: span(Span::millis(100), HOUR),
            with: default("15s"),
            field header_timeout: Span,
        },
        "proxy.body_idle_timeout" {
            doc: "The timeout between two reads of a request body. It does not limit the duration of the whole upload.",
            kind: span(Span::millis(100), HOUR),
            with: default("1min"),
            field body_idle_timeout: Span,
        },
        "proxy.keep_alive" {
            doc: "The keep-alive timeout for idle client connections. The default is longer than the 60s of common load balancers, so that \
                  they close first.",
            kind: span(Span::millis(100), HOUR),
            with: default("75s"),
            field keep_alive: Span,
        },
        "proxy.header_bytes" {
            doc: "The maximum size of the request line and headers together. Larger requests get 431. The default fits 64KiB of cookies.",
            kind: bytes(ByteSize::kib(8), ByteSize::mib(1)),
            with: default("80KiB"),
            field header_bytes: ByteSize,
        },
        "proxy.header_fields" {
            doc: "The maximum number of headers in a request. Requests with more get 431.",
            kind: count(16, 256),
            with: default("200"),
            field header_fields: usize,
        },
        "proxy.http2_streams" {
            doc: "The maximum number of concurrent requests on one HTTP/2 connection.",
            kind: count(1, 10_000),
            with: default("128"),
            field http2_streams: u32,
        },
        "proxy.purge_listen" {
            doc: "An additional listener that accepts only purges, for a CMS that cannot use proxy.listen. The same clients are allowed to \
                  purge on both.",
            kind: ADDRESS,
            with: needs(&["proxy.listen"]).example("10.0.0.5:6081"),
            field purge_listen: Option<SocketAddr>,
        },
        "proxy.purge_clients" {
            doc: "Client addresses that may purge any origin with PURGE and similar requests. An origin can allow more clients for itself. \
                  All others get 405. List a load balancer in proxy.trusted and never here, or every client behind it can purge.",
            kind: RANGES,
            with: default(""),
            field purge_clients: AddressRanges,
        },
        /// The certificates for HTTPS, if any.
        field tls: ProxyTls,
        /// The access log.
        field log: AccessLog,
        /// How the caches of all daemons cooperate.
        field cluster: ProxyCluster,
    }

    /// `[proxy.cluster]`.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct ProxyCluster;
    PROXY_CLUSTER = "" {
        "proxy.cluster.lease" {
            doc: "How long a daemon may go without syncing purges with a majority before it counts as isolated. A purge waits up to this \
                  long for a daemon that has just become unreachable.",
            kind: span(Span::secs(1), Span::secs(30)),
            with: default("3s"),
            field lease: Span,
        },
        "proxy.cluster.heartbeat" {
            doc: "How often a daemon syncs purges with each other daemon, sends its rate limit counts, and reads the sets of denied \
                  addresses.",
            kind: span(Span::millis(20), Span::millis(500)),
            with: default("250ms"),
            field heartbeat: Span,
        },
        "proxy.cluster.plugin_wait" {
            doc: "How long a purge request from a CMS waits for the other regions. The purge continues after the response. Some plugins \
                  time out after 1s.",
            kind: span(Span::millis(10), Span::secs(60)),
            with: default("800ms"),
            field plugin_wait: Span,
        },
        "proxy.cluster.journal_bytes" {
            doc: "Memory for the journal of recent purges, at about 250 bytes each. A daemon that was unreachable catches up from it. A \
                  daemon that has missed more than the journal holds empties its cache.",
            kind: bytes(ByteSize::kib(64), ByteSize::gib(1)),
            with: default("16MiB"),
            field journal_bytes: ByteSize,
        },
        "proxy.cluster.home_wait" {
            doc: "How long a miss waits for an unresponsive home daemon before it goes directly to the origin. A home daemon that is \
                  waiting for the origin does not count as unresponsive.",
            kind: span(Span::millis(10), HOUR),
            with: default("5s"),
            field home_wait: Span,
        },
        "proxy.cluster.fills" {
            doc: "The maximum number of misses in flight that this daemon forwards to other daemons, and also the maximum that it accepts \
                  from them. Further misses go directly to the origin. It also limits one site's connections through other daemons.",
            kind: count(0, 512),
            with: default("256"),
            field fills: usize,
        },
        "proxy.cluster.refreshes" {
            doc: "The maximum number of concurrent background refreshes. They renew stale responses, such as those after a soft purge, and \
                  hot ones (see proxy.cluster.hot_hits).",
            kind: count(1, 10_000),
            with: default("64"),
            field refreshes: usize,
        },
        "proxy.cluster.hot_hits" {
            doc: "The number of hits in the last tenth of a response's lifetime that triggers a refresh before it expires. 0 disables \
                  early refreshes.",
            kind: count(0, 1_000_000),
            with: default("8"),
            field hot_hits: u64,
        },
    }

    /// `[proxy.tls]`.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct ProxyTls;
    PROXY_TLS = "" {
        "proxy.tls.cert" {
            doc: "The certificate chain in PEM format, leaf first. With several certificates, the client's server name (SNI) selects one, \
                  and an exact name takes precedence over a wildcard. All certificates are reloaded when their files change.",
            kind: PATH,
            with: needs(&["proxy.tls.key"]).example("/etc/isochrone/site.pem"),
            field cert: Option<PathBuf>,
        },
        "proxy.tls.key" {
            doc: "The private key for proxy.tls.cert, in PEM format.",
            kind: PATH,
            with: needs(&["proxy.tls.cert"]).example("/etc/isochrone/site.key"),
            field key: Option<PathBuf>,
        },
        "proxy.tls.directory" {
            doc: "A directory of additional certificates. Each NAME.pem or NAME.crt needs its key in NAME.key. Files that are added later \
                  are loaded too.",
            kind: PATH,
            with: example("/etc/isochrone/certificates"),
            field directory: Option<PathBuf>,
        },
        "proxy.tls.certificate" {
            doc: "Additional certificates, listed individually.",
            kind: Kind::Tables(CERTIFICATE),
            with: default(""),
            /// [`ProxyTls::files`] has the first one too.
            field certificate: Vec<TlsFiles>,
        },
    }

    /// A certificate chain and its key, both PEM files.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct TlsFiles;
    CERTIFICATE = "" {
        "cert" {
            doc: "The certificate chain in PEM format, leaf first.",
            kind: PATH,
            with: required().example("/etc/isochrone/shop.pem"),
            field cert: PathBuf,
        },
        "key" {
            doc: "The certificate's private key, in PEM format.",
            kind: PATH,
            with: required().example("/etc/isochrone/shop.key"),
            field key: PathBuf,
        },
    }

    /// `[certificates]` in the node file.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    #[serde(deny_unknown_fields)]
    #[non_exhaustive]
    pub struct CertificateSettings;
    CERTIFICATES = "" {
        "certificates.acme" {
            doc: "Whether proxy.listen serves HTTPS although [proxy.tls] has no certificate, because all of them come from ACME.",
            kind: Kind::Bool,
            with: default("false"),
            field acme: bool,
        },
        "certificates.dns_command" {
            doc: "A program that creates the TXT records for dns-01. It gets the arguments present or cleanup, the record's name and its \
                  value. It is set here so that the right to apply a cluster file is no right to run programs.",
            kind: Kind::Text(Shape::Path),
            with: example("/etc/isochrone/update-dns"),
            field dns_command: Option<PathBuf>,
        },
    }

    /// `[proxy.log]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct AccessLog;
    PROXY_LOG = "" {
        "proxy.log.format" {
            doc: "The access log's format. \"json\": one object per line, with the cache status, its reason and the upstream's response \
                  time. \"combined\": the format of Apache httpd and nginx. \"off\": no access log.",
            kind: Kind::Choice(&["json", "combined", "off"]),
            with: default("json"),
            field format: AccessLogFormat,
        },
        "proxy.log.file" {
            doc: "The file that the access log is appended to. If it is renamed, as in log rotation, a new file is created. Defaults to \
                  standard output.",
            kind: PATH,
            with: example("/var/log/isochrone/access.log"),
            field file: Option<PathBuf>,
        },
        /// The sampling rates.
        field sample: SampleShares,
    }

    /// `[proxy.log.sample]`: the fractions of requests that are logged, each from 0 to 1.
    #[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct SampleShares;
    PROXY_LOG_SAMPLE = "" {
        "proxy.log.sample.hit" {
            doc: "The fraction of cache hits that are logged. On a busy site, 0.01 is enough.",
            kind: SHARE,
            with: default("1.0"),
            field hit: f64,
        },
        "proxy.log.sample.error" {
            doc: "The fraction of 5xx responses and aborted responses that are logged.",
            kind: SHARE,
            with: default("1.0"),
            field error: f64,
        },
        "proxy.log.sample.other" {
            doc: "The fraction of all other responses that are logged: misses, uncacheable responses, redirects and rejections.",
            kind: SHARE,
            with: default("1.0"),
            field other: f64,
        },
    }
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
