//! The listeners for the API, operators and Redis clients, and their authentication.

use std::net::SocketAddr;

use serde::Deserialize;

use super::proxy::TlsFiles;
use crate::declaration::declare_settings;
use crate::key_spec::{ADDRESS, HOUR, Kind, PATH, bytes, count, span};
use crate::shape::Shape;
use crate::token::Token;
use crate::token_keys::TOKEN;
use crate::units::{ByteSize, Span};

declare_settings! {
    /// `[http]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Http;
    HTTP = "" {
        "http.listen" {
            doc: "The address of the client API. The default is loopback, because a listener that other machines can reach requires \
                  auth.mode. Port 0 picks a free port.",
            kind: ADDRESS,
            with: default("127.0.0.1:8080"),
            field listen: SocketAddr,
        },
        "http.hosts" {
            doc: "Additional host names that loopback listeners accept when no token is required. They always accept IP addresses, \
                  `localhost`, names without a dot, and names that end in `.internal` or `.local`. Other names are rejected to prevent DNS \
                  rebinding attacks from web pages. If a local reverse proxy forwards a public host name, list it here.",
            kind: Kind::List { item: &Kind::Text(Shape::Host), max: 256 },
            with: default(""),
            field hosts: Vec<String>,
        },
        "http.cors_origins" {
            doc: "Web origins whose pages may call the API from a browser (CORS). If no token is required, these pages have full access. \
                  \"*\" allows every origin, and requires auth.mode = \"tokens\".",
            kind: Kind::List { item: &Kind::Text(Shape::Origin), max: 256 },
            with: default(""),
            field cors_origins: Vec<String>,
        },
        "http.http3" {
            doc: "Whether to also serve HTTP/3, on the same port over UDP. Applies only with [http.tls]. HTTP/1.1 and HTTP/2 responses \
                  advertise it in Alt-Svc. Open the port for UDP, or turn this off if UDP is blocked.",
            kind: Kind::Bool,
            with: default("true"),
            field http3: bool,
        },
        "http.threads" {
            doc: "The number of threads that serve the client API, each with its own listening socket. 0 means one per core. HTTP/3 uses \
                  the same number of additional threads.",
            kind: count(0, 1024),
            with: default("0"),
            field threads: usize,
        },
        "http.max_connections" {
            doc: "The maximum number of open connections, counted separately for this listener, HTTP/3 and admin.listen. Further \
                  connections get 503 and are closed. With TLS they are closed without a response. Each connection can use \
                  http.header_bytes of memory and a file descriptor (see LimitNOFILE in the systemd unit).",
            kind: count(1, 1_000_000),
            with: default("10000"),
            field max_connections: usize,
        },
        "http.max_requests" {
            doc: "The maximum number of client requests in flight. Each line of a batch counts as a request. Further requests get 503 with \
                  Retry-After immediately. Reads served from memory and lock requests do not count.",
            kind: count(1, 1_000_000),
            with: default("4096"),
            field max_requests: usize,
        },
        "http.sendfile_bytes" {
            doc: "The maximum total size of the files used for zero-copy sending (sendfile). Frequently read values of 128 KiB or more are \
                  also kept as files in node.data_dir, and the kernel sends them from there. The caching proxy has a separate budget of \
                  the same size. The files use reclaimable memory in addition to store.memory_bytes. 0 disables sendfile. It is never used \
                  with TLS.",
            kind: bytes(ByteSize::bytes(0), ByteSize::gib(1 << 10)),
            with: default("64MiB"),
            field sendfile_bytes: ByteSize,
        },
        "http.header_bytes" {
            doc: "The maximum size of the request line and headers together. Larger requests get 431. The default matches nginx, and fits \
                  any key.",
            kind: bytes(ByteSize::kib(8), ByteSize::mib(1)),
            with: default("32KiB"),
            field header_bytes: ByteSize,
        },
        "http.header_timeout" {
            doc: "The timeout for receiving a request's headers, from their first byte. After it, the client gets 408. Keep it short to \
                  limit slowloris attacks.",
            kind: span(Span::millis(100), HOUR),
            with: default("10s"),
            field header_timeout: Span,
        },
        "http.body_timeout" {
            doc: "The timeout between two reads of a request body. After it, the client gets 408. It does not limit the duration of the \
                  whole upload.",
            kind: span(Span::millis(100), HOUR),
            with: default("30s"),
            field body_timeout: Span,
        },
        "http.request_timeout" {
            doc: "The timeout for processing a request, from when its body has arrived. After it, reads get 503 and writes get 504. \
                  Single-key reads and writes have shorter deadlines in [limits], so this mainly applies to listings.",
            kind: span(Span::millis(100), HOUR),
            with: default("1min"),
            field request_timeout: Span,
        },
        "http.idle_timeout" {
            doc: "The keep-alive timeout for idle connections. The default matches nginx. It is longer than the 60s of common load \
                  balancers, so that they close first.",
            kind: span(Span::millis(100), HOUR),
            with: default("75s"),
            field idle_timeout: Span,
        },
        "http.drain_timeout" {
            doc: "How long requests in flight may take to finish after SIGTERM, before their connections are closed. Keep it below the \
                  service manager's stop timeout (90s with systemd).",
            kind: span(Span::millis(0), HOUR),
            with: default("30s"),
            field drain_timeout: Span,
        },
    }

    HTTP_TLS = "" {
        "http.tls.cert" {
            doc: "The certificate chain in PEM format, leaf first. It is reloaded when the file changes.",
            kind: PATH,
            with: needs(&["http.tls.key"]).example("/etc/isochrone/http.pem"),
        },
        "http.tls.key" {
            doc: "The private key for http.tls.cert, in PEM format.",
            kind: PATH,
            with: needs(&["http.tls.cert"]).example("/etc/isochrone/http.key"),
        },
        /// The certificate for HTTPS, if enabled.
        field tls: Option<TlsFiles>,
    }

    /// `[admin]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Admin;
    ADMIN = "" {
        "admin.listen" {
            doc: "The address for operators and Prometheus. The default is loopback, because a listener that other machines can reach \
                  requires auth.mode.",
            kind: ADDRESS,
            with: default("127.0.0.1:9090"),
            field listen: SocketAddr,
        },
    }

    ADMIN_TLS = "" {
        "admin.tls.cert" {
            doc: "The certificate chain in PEM format, leaf first. It is reloaded when the file changes.",
            kind: PATH,
            with: needs(&["admin.tls.key"]).example("/etc/isochrone/admin.pem"),
        },
        "admin.tls.key" {
            doc: "The private key for admin.tls.cert, in PEM format.",
            kind: PATH,
            with: needs(&["admin.tls.cert"]).example("/etc/isochrone/admin.key"),
        },
        /// The certificate for HTTPS, if enabled.
        field tls: Option<TlsFiles>,
    }

    /// `[redis]`.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    #[serde(deny_unknown_fields)]
    #[non_exhaustive]
    pub struct RedisSettings;
    REDIS = "" {
        "redis.listen" {
            doc: "The address for Redis clients. If unset, the listener is off. An address other than loopback needs auth.mode.",
            kind: Kind::Text(Shape::Address),
            with: example("127.0.0.1:6379"),
            field listen: Option<SocketAddr>,
        },
        "redis.tls" {
            doc: "Whether to serve TLS, with the certificate of [http.tls]. Clients then use rediss:// URLs.",
            kind: Kind::Bool,
            with: default("false"),
            field tls: bool,
        },
        "redis.threads" {
            doc: "The number of threads that serve Redis clients. 0 means one per two cores.",
            kind: count(0, 1024),
            with: default("0"),
            field threads: usize,
        },
        "redis.connections_max" {
            doc: "The maximum number of open connections. Further clients get an error.",
            kind: count(1, 1_000_000),
            with: default("10000"),
            field connections_max: usize,
        },
        "redis.output_bytes" {
            doc: "The limit of what a client has not read yet. A subscriber with more unread messages is disconnected. For other clients, \
                  further commands wait.",
            kind: bytes(ByteSize::bytes(64 << 10), ByteSize::mib(4096)),
            with: default("32MiB"),
            field output_bytes: ByteSize,
        },
        "redis.memory_bytes" {
            doc: "The memory for all clients' requests, replies, listings, subscriptions and loaded keys. At the limit, large commands \
                  wait, and clients that hold memory without reading are disconnected.",
            kind: bytes(ByteSize::mib(1), ByteSize::mib(1 << 20)),
            with: default("256MiB"),
            field memory_bytes: ByteSize,
        },
        "redis.builtin_databases" {
            doc: "Whether database 1 is the namespace data and database 2 is strong, as under `isochrone dev`. Applies only while the \
                  cluster file has no [[redis_database]]. Those two have their own channels, and FLUSHALL deletes their durable data.",
            kind: Kind::Bool,
            with: default("false"),
            field builtin_databases: bool,
        },
    }

    /// `[auth]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Auth;
    AUTH = "" {
        "auth.mode" {
            doc: "How clients authenticate. \"tokens\": every request needs a bearer token from this file or the cluster file. \"none\": \
                  every client has full access. If unset, only loopback listeners are allowed, and any local user has full access.",
            kind: Kind::Choice(&["tokens", "none"]),
            with: example("tokens"),
            field mode: Option<AuthMode>,
        },
        "auth.token" {
            doc: "Tokens that only this daemon accepts, in addition to those in the cluster file.",
            kind: Kind::Tables(TOKEN),
            with: default("").live(),
            field token: Vec<Token>,
        },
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
