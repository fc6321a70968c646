//! `[redis]` in the node file, and `[[redis_database]]` in the cluster file.

use std::net::SocketAddr;

use isochrone_ident::Namespace;
use serde::Deserialize;

use crate::key_spec::{KeySpec, Kind, bytes, count};
use crate::schema::Section;
use crate::shape::Shape;
use crate::units::ByteSize;
use crate::value::Row;

/// `[redis]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RedisSettings {
    /// The address of the Redis listener. `None` turns it off.
    pub listen: Option<SocketAddr>,
    /// Whether it serves TLS, with the certificate of `[http.tls]`.
    pub tls: bool,
    /// The number of threads, or 0 for one per two cores.
    pub threads: usize,
    /// The maximum number of open connections.
    pub connections_max: usize,
    /// The limit of a connection's unsent output.
    pub output_bytes: ByteSize,
    /// The memory that all clients may use together.
    pub memory_bytes: ByteSize,
    /// Whether databases 1 and 2 are `data` and `strong` while the cluster file maps none.
    pub builtin_databases: bool,
}

pub(crate) const REDIS: Section = Section {
    name: "redis",
    doc: "The listener for Redis clients. The cluster file maps its database numbers to namespaces.",
    keys: &[
        KeySpec::new(
            "redis.listen",
            Kind::Text(Shape::Address),
            "The address for Redis clients. If unset, the listener is off. An address other than loopback needs auth.mode.",
        )
        .example("127.0.0.1:6379"),
        KeySpec::new("redis.tls", Kind::Bool, "Whether to serve TLS, with the certificate of [http.tls]. Clients then use rediss:// URLs.")
            .default("false"),
        KeySpec::new("redis.threads", count(0, 1024), "The number of threads that serve Redis clients. 0 means one per two cores.")
            .default("0"),
        KeySpec::new("redis.connections_max", count(1, 1_000_000), "The maximum number of open connections. Further clients get an error.")
            .default("10000"),
        KeySpec::new(
            "redis.output_bytes",
            bytes(ByteSize::bytes(64 << 10), ByteSize::mib(4096)),
            "The limit of what a client has not read yet. A subscriber with more unread messages is disconnected. For other clients, \
             further commands wait.",
        )
        .default("32MiB"),
        KeySpec::new(
            "redis.memory_bytes",
            bytes(ByteSize::mib(1), ByteSize::mib(1 << 20)),
            "The memory for all clients' requests, replies, listings, subscriptions and loaded keys. At the limit, large commands wait, \
             and clients that hold memory without reading are disconnected.",
        )
        .default("256MiB"),
        KeySpec::new(
            "redis.builtin_databases",
            Kind::Bool,
            "Whether database 1 is the namespace data and database 2 is strong, as under `isochrone dev`. Applies only while the cluster \
             file has no [[redis_database]]. FLUSHALL then deletes durable data.",
        )
        .default("false"),
    ],
};

pub(crate) static REDIS_DATABASE: &[KeySpec] = &[
    KeySpec::new("number", count(0, 65_535), "The number that clients pass to SELECT, or put in their URL.")
        .required()
        .unique()
        .example("0"),
    KeySpec::new("namespace", Kind::Text(Shape::Namespace), "The namespace of its keys and channels. FLUSHDB deletes all values in it.")
        .required()
        .example("cache"),
    KeySpec::new(
        "strong_keys",
        Kind::List { item: &Kind::Text(Shape::Label), max: 64 },
        "Patterns as in the KEYS command. Keys that match one are stored in strong_namespace, so that locks are safe across regions.",
    )
    .example("lock:*"),
    KeySpec::new("strong_namespace", Kind::Text(Shape::Namespace), "The strong namespace for strong_keys.").default("strong"),
];

/// `[[redis_database]]`: what a Redis database number stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedisDatabaseSpec {
    /// The number that `SELECT` takes.
    pub number: u32,
    /// The namespace of its keys.
    pub namespace: Namespace,
    /// A strong namespace for the keys that match one of these glob patterns.
    pub strong_keys: Option<(Namespace, Vec<String>)>,
}

impl RedisDatabaseSpec {
    pub(crate) fn of(row: &Row) -> Option<Self> {
        let namespace = |field| Namespace::new(row.text(field)?).ok();
        let patterns = Some(row.texts("strong_keys")).filter(|patterns| !patterns.is_empty());
        Some(Self {
            number: row.count("number")?,
            namespace: namespace("namespace")?,
            strong_keys: namespace("strong_namespace").zip(patterns),
        })
    }
}
