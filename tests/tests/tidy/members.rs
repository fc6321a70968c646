//! The workspace's members, and the dependencies that each may have.

/// A workspace member: its path, which workspace crates it may import, and whether it is pure.
pub(crate) struct Member {
    pub(crate) path: &'static str,
    pub(crate) package: &'static str,
    pub(crate) imports: &'static [&'static str],
    /// For a pure crate, the only third-party crates that it may use. `None` for other crates.
    pub(crate) crates: Option<&'static [&'static str]>,
    /// Third-party crates that it must not use, because they belong to another layer.
    pub(crate) barred: &'static [&'static str],
}

const HTTP: &[&str] = &["axum", "http", "http-body-util", "hyper", "hyper-util", "reqwest"];
const QUIC: &[&str] = &["foca", "openraft", "quinn", "redb"];

/// The allowed dependencies. `isochrone-ident` is not listed, because every crate may import it.
pub(crate) const MEMBERS: &[Member] = &[
    Member {
        path: "daemon/ident",
        package: "isochrone-ident",
        imports: &[],
        crates: Some(&["bytes", "serde", "smol_str", "thiserror"]),
        barred: &[],
    },
    Member {
        path: "daemon/pem",
        package: "isochrone-pem",
        imports: &[],
        crates: Some(&["base64", "rustls-pki-types", "thiserror"]),
        barred: &[],
    },
    Member {
        path: "daemon/placement",
        package: "isochrone-placement",
        imports: &[],
        crates: Some(&["rendezvous_hash", "serde", "thiserror", "xxhash-rust"]),
        barred: &[],
    },
    Member {
        path: "daemon/replica",
        package: "isochrone-replica",
        imports: &[],
        crates: Some(&["base64", "bytes", "crdts", "itoa", "postcard", "serde", "smallvec", "thiserror", "xxhash-rust"]),
        barred: &[],
    },
    Member {
        path: "daemon/quorum",
        package: "isochrone-quorum",
        imports: &[],
        crates: Some(&["bytes", "foldhash", "futures-util", "hashbrown", "serde", "thiserror"]),
        barred: &[],
    },
    Member {
        path: "daemon/redis",
        package: "isochrone-redis",
        imports: &[],
        crates: Some(&["bytes", "itoa", "mlua", "rmp", "rustc_apfloat", "sha1", "smallvec", "thiserror", "xxhash-rust"]),
        barred: &[],
    },
    Member { path: "daemon/linear", package: "isochrone-linear", imports: &[], crates: Some(&["thiserror"]), barred: &[] },
    Member { path: "daemon/text", package: "isochrone-text", imports: &[], crates: Some(&["thiserror"]), barred: &[] },
    Member {
        path: "daemon/auth",
        package: "isochrone-auth",
        imports: &[],
        crates: Some(&["base64", "bcrypt", "ring", "serde", "serde_json", "thiserror"]),
        barred: &[],
    },
    Member { path: "daemon/tls", package: "isochrone-tls", imports: &["isochrone-pem"], crates: None, barred: HTTP },
    Member {
        path: "daemon/acme",
        package: "isochrone-acme",
        imports: &["isochrone-config", "isochrone-pem", "isochrone-tls"],
        crates: None,
        barred: QUIC,
    },
    Member { path: "config", package: "isochrone-config", imports: &["isochrone-text"], crates: None, barred: &["tokio"] },
    Member { path: "gossip", package: "isochrone-gossip", imports: &["isochrone-pem"], crates: None, barred: HTTP },
    Member { path: "daemon/council", package: "isochrone-council", imports: &["isochrone-placement"], crates: None, barred: HTTP },
    Member {
        path: "daemon/store",
        package: "isochrone-store",
        imports: &["isochrone-quorum", "isochrone-replica"],
        crates: None,
        barred: HTTP,
    },
    Member {
        path: "daemon/command",
        package: "isochrone-command",
        imports: &["isochrone-redis"],
        crates: None,
        // Transports belong to the front ends. `http` is allowed, because it parses the URL of a saga's call.
        barred: &["axum", "h2", "h3", "http-body-util", "hyper", "hyper-util", "quinn", "reqwest", "rustls", "tokio-rustls"],
    },
    Member {
        path: "daemon/edge",
        package: "isochrone-edge",
        imports: &["isochrone-command", "isochrone-freshness", "isochrone-text", "isochrone-tls"],
        crates: None,
        barred: &["foca", "openraft", "redb"],
    },
    Member {
        path: "daemon/resp",
        package: "isochrone-resp",
        imports: &["isochrone-command", "isochrone-edge", "isochrone-redis"],
        crates: None,
        barred: QUIC,
    },
    Member {
        path: "daemon/freshness",
        package: "isochrone-freshness",
        imports: &[],
        crates: Some(&["http", "sfv", "thiserror"]),
        barred: &[],
    },
    Member {
        path: "daemon/proxy",
        package: "isochrone-proxy",
        imports: &["isochrone-auth", "isochrone-config", "isochrone-edge", "isochrone-freshness", "isochrone-pem", "isochrone-tls"],
        crates: None,
        barred: QUIC,
    },
    Member {
        path: "daemon/node",
        package: "isochrone-node",
        // No listener and no proxy: they meet the node through `isochrone_command`, and compile in parallel with it.
        imports: &[
            "isochrone-command",
            "isochrone-config",
            "isochrone-council",
            "isochrone-gossip",
            "isochrone-placement",
            "isochrone-quorum",
            "isochrone-redis",
            "isochrone-replica",
            "isochrone-store",
        ],
        crates: None,
        barred: &["anyhow", "clap", "indicatif"],
    },
    Member { path: "daemon", package: "isochrone", imports: ALL_CRATES, crates: None, barred: &[] },
    Member { path: "tests", package: "tests", imports: ALL_CRATES, crates: None, barred: &[] },
    Member { path: "tests/fuzz", package: "isochrone-fuzz", imports: ALL_CRATES, crates: None, barred: &[] },
    Member { path: "tests/origin", package: "isochrone-test-origin", imports: &[], crates: None, barred: &[] },
    Member { path: "tests/pins", package: "isochrone-pins", imports: &[], crates: None, barred: &[] },
    Member { path: "benches", package: "benches", imports: ALL_CRATES, crates: None, barred: &[] },
];

const ALL_CRATES: &[&str] = &[
    "isochrone",
    "isochrone-acme",
    "isochrone-auth",
    "isochrone-command",
    "isochrone-config",
    "isochrone-council",
    "isochrone-edge",
    "isochrone-freshness",
    "isochrone-gossip",
    "isochrone-linear",
    "isochrone-node",
    "isochrone-pem",
    "isochrone-pins",
    "isochrone-placement",
    "isochrone-proxy",
    "isochrone-quorum",
    "isochrone-redis",
    "isochrone-replica",
    "isochrone-resp",
    "isochrone-store",
    "isochrone-test-origin",
    "isochrone-text",
    "isochrone-tls",
];
