//! The schema of the cluster file.

use crate::access::JWT_TOKEN;
use crate::acme::ACME;
use crate::key_spec::{KeySpec, Kind};
use crate::schema::{Schema, Section};
use crate::shape::Shape;
use crate::site::ORIGIN;
use crate::token_keys::TOKEN;
use crate::units::{ByteSize, Span};

const TTL: Kind = Kind::Span { min: Span::millis(1), max: Span::secs(100 * 365 * 86_400) };

/// The cluster file: the settings that all daemons share. The council orders changes to it.
pub static CLUSTER: Schema = Schema {
    doc: "\
Settings that all daemons of an Isochrone cluster share. Activate them with `isochrone apply cluster.toml`. Add --dry-run to preview the \
changes.

Everything here is commented out and shows the available settings. The namespaces cache (eventual, evictable), data (eventual, durable) \
and strong (strong) always exist. List one only to change its other settings.
Write sizes and durations in quotes, with a unit: \"16MiB\", \"500ms\", \"10min\".",
    has_overrides: false,
    sections: &[Section { name: "", doc: "", keys: KEYS }],
};

const KEYS: &[KeySpec] = &[
    KeySpec::new(
        "cluster",
        Kind::Text(Shape::Cluster),
        "The name of the cluster that this file is for. Any other cluster rejects the file. If unset, every cluster accepts it.",
    )
    .example("isochrone"),
    KeySpec::new(
        "removed_namespaces",
        Kind::List { item: &Kind::Text(Shape::Namespace), max: 256 },
        "Namespaces to delete with all of their keys. Delete their [[namespace]] tables too. Once the keys are erased, you can remove a \
         name from this list and declare it again.",
    )
    .example("old-orders"),
    KeySpec::new("acme", Kind::Table { fields: ACME, short: None }, "The CA for origins with acme = true. Defaults to Let's Encrypt.")
        .example("{ email = \"ops@shop.example\" }"),
    KeySpec::new("audit", Kind::Table { fields: AUDIT, short: None }, "The audit log of administrative changes and purges.")
        .example("{ retention = \"365d\" }"),
    KeySpec::new("mesh", Kind::Table { fields: MESH, short: Some("topology") }, "How the daemons are connected to each other.")
        .example("\"sparse\""),
    KeySpec::new("namespace", Kind::Tables(NAMESPACE), "Namespaces in addition to the three built-in ones.").default(""),
    KeySpec::new(
        "token",
        Kind::Tables(TOKEN),
        "Bearer tokens that every daemon accepts. This file is sent to every daemon, so `isochrone apply` replaces sha256_file with the \
         file's content.",
    )
    .default(""),
    KeySpec::new(
        "jwt_token",
        Kind::Tables(JWT_TOKEN),
        "JWTs that every daemon accepts as bearer tokens. The first table that fits applies.",
    ),
    KeySpec::new(
        "redis_database",
        Kind::Tables(crate::redis_keys::REDIS_DATABASE),
        "The databases of the Redis listener. Without any, only database 0 exists, and is the namespace cache.",
    ),
    KeySpec::new(
        "origin",
        Kind::Tables(ORIGIN),
        "Sites behind the caching proxy, served by every daemon that has proxy.listen. Only hosts and upstreams are required. A change is \
         active everywhere once `isochrone apply` returns, and closes no connections.",
    )
    .default(""),
];

static MESH: &[KeySpec] = &[KeySpec::new(
    "topology",
    Kind::Choice(&["full", "sparse"]),
    "\"full\": every daemon keeps a connection to every other, so background traffic grows with the cluster. \"sparse\": connections \
     between regions are opened on demand, and background traffic does not grow. The first request to a daemon then waits for a \
     handshake, and the reported age of a read is a few seconds (rule M16). Use it above about 16 daemons.",
)
.default("full")];

static AUDIT: &[KeySpec] = &[KeySpec::new(
    "retention",
    Kind::Span { min: Span::secs(1), max: Span::secs(3653 * 86_400) },
    "How long an event is kept. A change applies to later events.",
)
.default("90d")];

static NAMESPACE: &[KeySpec] = &[
    KeySpec::new("name", Kind::Text(Shape::Namespace), "The namespace's name, as in /v1/kv/{name}. It must be unique in the file.")
        .required()
        .unique()
        .example("profiles"),
    KeySpec::new(
        "mode",
        Kind::Choice(&["eventual", "strong"]),
        "The consistency mode. \"eventual\": any daemon accepts writes, even during a network partition, and replicas converge. \
         \"strong\": a quorum commits each write, and operations are linearizable. The mode cannot be changed once the namespace exists.",
    )
    .required()
    .example("eventual"),
    KeySpec::new(
        "kind",
        Kind::Choice(&["durable", "evictable"]),
        "The durability of an eventual namespace. \"durable\": writes are synced to disk before they are acknowledged, and are never \
         evicted. \"evictable\": keys may be evicted when space runs low. Defaults to \"durable\", except in the built-in cache \
         namespace.",
    )
    .example("evictable"),
    KeySpec::new(
        "evict",
        Kind::Choice(&["all", "expiring"]),
        "Which keys of an evictable namespace may be evicted. With \"expiring\", only those with a TTL are, as under Redis' volatile-lru. \
         Once the others take nine tenths of the cache, writes without a TTL are rejected. Defaults to \"all\".",
    )
    .example("expiring"),
    KeySpec::new(
        "disk",
        Kind::Bool,
        "Whether the values of an evictable namespace are written to disk. With false, they must fit in store.memory_bytes, and a daemon \
         that restarts has none of them. Defaults to true.",
    )
    .example("false"),
    KeySpec::new(
        "replicate",
        Kind::Choice(&["values", "keys"]),
        "What a write to an evictable namespace sends to other regions. With \"keys\", a string of more than 128 bytes goes only to the \
         regions that hold its key, and the others get the key and the version. Each region then fills its own cache. Defaults to \
         \"values\".",
    )
    .example("keys"),
    KeySpec::new(
        "compress",
        Kind::Bool,
        "Whether the writes of an eventual namespace may be compressed on their way to other regions. Turn it off if values hold secrets, \
         and an attacker can both choose other values and observe the size of the traffic. Defaults to true.",
    )
    .example("false"),
    KeySpec::new(
        "replicas",
        Kind::Integer { min: 1, max: 7 },
        "The number of daemons that store each key. They are in different regions if there are enough regions. Three replicas survive the \
         loss of any one.",
    )
    .default("3"),
    KeySpec::new(
        "ttl_default",
        TTL,
        "The TTL of a key whose write sets none. If unset, ttl_max applies, and without that such keys never expire.",
    )
    .example("1h"),
    KeySpec::new(
        "ttl_max",
        TTL,
        "The maximum TTL. A write that requests a longer one gets 400. A write without a TTL gets ttl_default, or this TTL if ttl_default \
         is unset. If unset, there is no limit.",
    )
    .example("30d"),
    KeySpec::new(
        "value_bytes",
        Kind::Bytes { min: ByteSize::bytes(1), max: ByteSize::mib(512) },
        "The maximum size of a value. It is capped by limits.value_bytes of the daemon that accepts the write, which is also the default \
         in eventual namespaces. In strong namespaces the default is 1MiB, because every read and write transfers the value to a majority \
         of the replicas. If that takes longer than http.request_timeout, the value cannot be replaced or deleted either.",
    )
    .example("1MiB"),
    KeySpec::new(
        "max_staleness",
        TTL,
        "The maximum staleness of a read at level local. If only older data is available, as in a partitioned region, the read gets 503 \
         (rule E10). A limit far below one second also rejects reads that are as fresh as network latency allows. If unset, there is no \
         limit.",
    )
    .example("30s"),
    KeySpec::new(
        "set_members",
        Kind::Integer { min: 1, max: 100_000 },
        "The maximum number of members in a set, for eventual namespaces (rule E12). Defaults to limits.set_members of the daemon that \
         accepts the write.",
    )
    .example("10000"),
];
