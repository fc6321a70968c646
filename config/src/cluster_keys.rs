//! The schema of the cluster file.

use std::collections::BTreeSet;

use isochrone_ident::{ClusterName, Namespace};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::access::JWT_TOKEN;
use crate::acme::ACME;
use crate::declaration::declare_settings;
use crate::key_spec::{KeySpec, Kind};
use crate::namespace::{NAMESPACE, RawNamespace};
use crate::schema::{Schema, Section};
use crate::shape::Shape;
use crate::site::ORIGIN;
use crate::token::Token;
use crate::token_keys::TOKEN;
use crate::units::Span;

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

declare_settings! {
    /// The top level of the file as deserialized. The settings with a level have no field: `ServiceSettings` takes them out first.
    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub(crate) struct RawCluster;
    KEYS = "" {
        "cluster" {
            doc: "The name of the cluster that this file is for. Any other cluster rejects the file. If unset, every cluster accepts it.",
            kind: Kind::Text(Shape::Cluster),
            with: example("isochrone"),
            field cluster: Option<ClusterName>,
        },
        "removed_namespaces" {
            doc: "Namespaces to delete with all of their keys. Delete their [[namespace]] tables too. Once the keys are erased, you can \
                  remove a name from this list and declare it again.",
            kind: Kind::List { item: &Kind::Text(Shape::Namespace), max: 256 },
            with: example("old-orders"),
            field removed_namespaces: Option<BTreeSet<Namespace>>,
        },
        "acme" {
            doc: "The CA for origins with acme = true. Defaults to Let's Encrypt.",
            kind: Kind::Table { fields: ACME, short: None },
            with: example("{ email = \"ops@shop.example\" }"),
            level: 3,
        },
        "audit" {
            doc: "The audit log of administrative changes and purges.",
            kind: Kind::Table { fields: AUDIT, short: None },
            with: example("{ retention = \"365d\" }"),
            level: 3,
        },
        "mesh" {
            doc: "How the daemons are connected to each other.",
            kind: Kind::Table { fields: MESH, short: Some("topology") },
            with: example("\"sparse\""),
            level: 4,
        },
        "namespace" {
            doc: "Namespaces in addition to the three built-in ones.",
            kind: Kind::Tables(NAMESPACE),
            with: default(""),
            field namespace: Vec<RawNamespace>,
        },
        "token" {
            doc: "Bearer tokens that every daemon accepts. This file is sent to every daemon, so `isochrone apply` replaces sha256_file \
                  with the file's content.",
            kind: Kind::Tables(TOKEN),
            with: default(""),
            field token: Vec<Token>,
        },
        "jwt_token" {
            doc: "JWTs that every daemon accepts as bearer tokens. The first table that fits applies.",
            kind: Kind::Tables(JWT_TOKEN),
            level: 3,
        },
        "redis_database" {
            doc: "The databases of the Redis listener. Without any, there are 16 that share their channels: 0 is the namespace cache, and 1 \
                  to 15 are isochrone-db1 to isochrone-db15, which have the settings of cache. With any, only those listed exist.",
            kind: Kind::Tables(crate::redis_keys::REDIS_DATABASE),
            level: 5,
        },
        "origin" {
            doc: "Sites behind the caching proxy, served by every daemon that has proxy.listen. Only hosts is required. A \
                  change is active everywhere once `isochrone apply` returns, and closes no connections.",
            kind: Kind::Tables(ORIGIN),
            with: default(""),
            /// Origins are built by `Site::of` instead, because they have too many forms for one struct.
            #[serde(rename = "origin")]
            field _origin: IgnoredAny,
        },
    }
}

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
