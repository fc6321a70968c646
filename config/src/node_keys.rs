//! The schema of the node file.

use crate::key_spec::{CENTURY, HOST_PORT, HOUR, KeySpec, Kind, bytes, count, span};
use crate::proxy_keys::{PROXY, PROXY_CLUSTER, PROXY_LOG, PROXY_LOG_SAMPLE, PROXY_TLS};
use crate::replication_keys::{COPIES, REPLICATION, WATCH};
use crate::schema::{Schema, Section};
use crate::shape::Shape;
use crate::strong_keys::{LOCKS, SAGAS, STRONG, TRANSACTIONS};
use crate::token_keys::TOKEN;
use crate::trace_keys::TRACES;
use crate::units::{ByteSize, Span};

const PATH: Kind = Kind::Text(Shape::Path);
const ADDRESS: Kind = Kind::Text(Shape::Address);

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
        crate::survey_keys::SURVEY,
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
        crate::redis_keys::REDIS,
        crate::lifecycle_keys::LIFECYCLE,
        crate::acme_keys::CERTIFICATES,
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

const NODE_KEYS: &[KeySpec] = &[
    KeySpec::new(
        "node.cluster",
        Kind::Text(Shape::Cluster),
        "The name of the cluster that this daemon belongs to. It must match the cluster name in the daemon's certificate (rule M2).",
    )
    .default("isochrone"),
    KeySpec::new(
        "node.region",
        Kind::Text(Shape::Region),
        "This daemon's region: a failure and latency domain, such as a cloud region. A key's replicas go to different regions. There is \
         no default, because a wrong region would misplace them.",
    )
    .required()
    .example("us-east"),
    KeySpec::new(
        "node.zone",
        Kind::Text(Shape::Zone),
        "The failure domain within the region, such as an availability zone. Replicas in the same region go to different zones where \
         possible.",
    )
    .example("a"),
    KeySpec::new(
        "node.data_dir",
        PATH,
        "The directory for this daemon's identity, its store and the council's log. It must persist across restarts, and must not be \
         shared with another daemon.",
    )
    .default("/var/lib/isochrone"),
    KeySpec::new(
        "node.capacity",
        count(1, 10_000),
        "This daemon's weight in data placement. An ordinary node has 100, and a node with 200 stores twice as much. Keep the default if \
         all machines are alike.",
    )
    .default("100"),
];

const HTTP: &[KeySpec] = &[
    KeySpec::new(
        "http.listen",
        ADDRESS,
        "The address of the client API. The default is loopback, because a listener that other machines can reach requires auth.mode. \
         Port 0 picks a free port.",
    )
    .default("127.0.0.1:8080"),
    KeySpec::new(
        "http.hosts",
        Kind::List { item: &Kind::Text(Shape::Host), max: 256 },
        "Additional host names that loopback listeners accept when no token is required. They always accept IP addresses, `localhost`, \
         names without a dot, and names that end in `.internal` or `.local`. Other names are rejected to prevent DNS rebinding attacks \
         from web pages. If a local reverse proxy forwards a public host name, list it here.",
    )
    .default(""),
    KeySpec::new(
        "http.cors_origins",
        Kind::List { item: &Kind::Text(Shape::Origin), max: 256 },
        "Web origins whose pages may call the API from a browser (CORS). If no token is required, these pages have full access. \"*\" \
         allows every origin, and requires auth.mode = \"tokens\".",
    )
    .default(""),
    KeySpec::new(
        "http.http3",
        Kind::Bool,
        "Whether to also serve HTTP/3, on the same port over UDP. Applies only with [http.tls]. HTTP/1.1 and HTTP/2 responses advertise \
         it in Alt-Svc. Open the port for UDP, or turn this off if UDP is blocked.",
    )
    .default("true"),
    KeySpec::new(
        "http.threads",
        count(0, 1024),
        "The number of threads that serve the client API, each with its own listening socket. 0 means one per core. HTTP/3 uses the same \
         number of additional threads.",
    )
    .default("0"),
    KeySpec::new(
        "http.max_connections",
        count(1, 1_000_000),
        "The maximum number of open connections, counted separately for this listener, HTTP/3 and admin.listen. Further connections get \
         503 and are closed. With TLS they are closed without a response. Each connection can use http.header_bytes of memory and a file \
         descriptor (see LimitNOFILE in the systemd unit).",
    )
    .default("10000"),
    KeySpec::new(
        "http.max_requests",
        count(1, 1_000_000),
        "The maximum number of client requests in flight. Each line of a batch counts as a request. Further requests get 503 with \
         Retry-After immediately. Reads served from memory and lock requests do not count.",
    )
    .default("4096"),
    KeySpec::new(
        "http.sendfile_bytes",
        bytes(ByteSize::bytes(0), ByteSize::gib(1 << 10)),
        "The maximum total size of the files used for zero-copy sending (sendfile). Frequently read values of 128 KiB or more are also \
         kept as files in node.data_dir, and the kernel sends them from there. The caching proxy has a separate budget of the same size. \
         The files use reclaimable memory in addition to store.memory_bytes. 0 disables sendfile. It is never used with TLS.",
    )
    .default("64MiB"),
    KeySpec::new(
        "http.header_bytes",
        bytes(ByteSize::kib(8), ByteSize::mib(1)),
        "The maximum size of the request line and headers together. Larger requests get 431. The default matches nginx, and fits any key.",
    )
    .default("32KiB"),
    KeySpec::new(
        "http.header_timeout",
        span(Span::millis(100), HOUR),
        "The timeout for receiving a request's headers, from their first byte. After it, the client gets 408. Keep it short to limit \
         slowloris attacks.",
    )
    .default("10s"),
    KeySpec::new(
        "http.body_timeout",
        span(Span::millis(100), HOUR),
        "The timeout between two reads of a request body. After it, the client gets 408. It does not limit the duration of the whole \
         upload.",
    )
    .default("30s"),
    KeySpec::new(
        "http.request_timeout",
        span(Span::millis(100), HOUR),
        "The timeout for processing a request, from when its body has arrived. After it, reads get 503 and writes get 504. Single-key \
         reads and writes have shorter deadlines in [limits], so this mainly applies to listings.",
    )
    .default("1min"),
    KeySpec::new(
        "http.idle_timeout",
        span(Span::millis(100), HOUR),
        "The keep-alive timeout for idle connections. The default matches nginx. It is longer than the 60s of common load balancers, so \
         that they close first.",
    )
    .default("75s"),
    KeySpec::new(
        "http.drain_timeout",
        span(Span::millis(0), HOUR),
        "How long requests in flight may take to finish after SIGTERM, before their connections are closed. Keep it below the service \
         manager's stop timeout (90s with systemd).",
    )
    .default("30s"),
];

const HTTP_TLS: &[KeySpec] = &[
    KeySpec::new("http.tls.cert", PATH, "The certificate chain in PEM format, leaf first. It is reloaded when the file changes.")
        .needs(&["http.tls.key"])
        .example("/etc/isochrone/http.pem"),
    KeySpec::new("http.tls.key", PATH, "The private key for http.tls.cert, in PEM format.")
        .needs(&["http.tls.cert"])
        .example("/etc/isochrone/http.key"),
];

const ADMIN: &[KeySpec] = &[KeySpec::new(
    "admin.listen",
    ADDRESS,
    "The address for operators and Prometheus. The default is loopback, because a listener that other machines can reach requires \
         auth.mode.",
)
.default("127.0.0.1:9090")];

const ADMIN_TLS: &[KeySpec] = &[
    KeySpec::new("admin.tls.cert", PATH, "The certificate chain in PEM format, leaf first. It is reloaded when the file changes.")
        .needs(&["admin.tls.key"])
        .example("/etc/isochrone/admin.pem"),
    KeySpec::new("admin.tls.key", PATH, "The private key for admin.tls.cert, in PEM format.")
        .needs(&["admin.tls.cert"])
        .example("/etc/isochrone/admin.key"),
];

const PEER: &[KeySpec] = &[
    KeySpec::new(
        "peer.listen",
        ADDRESS,
        "The UDP address that other daemons connect to. The default is all interfaces, because only peers with a certificate of this \
         cluster are accepted (rule M2).",
    )
    .default("0.0.0.0:7946"),
    KeySpec::new(
        "peer.advertise",
        HOST_PORT,
        "The address at which other daemons reach this one. Defaults to the address of the interface that routes to them. Set it behind \
         NAT or in a container, where that address is wrong.",
    )
    .example("node1.example.net:7946"),
    KeySpec::new(
        "peer.join",
        Kind::List { item: &HOST_PORT, max: 64 },
        "Seed daemons through which to join the cluster, in any order. They are tried until one responds. The list may include this \
         daemon, so all daemons can use the same list. With an empty list, the daemon bootstraps its own cluster. A daemon that is \
         already a member only checks that the seeds belong to its cluster.",
    )
    .default(""),
    KeySpec::new(
        "peer.found",
        Kind::Bool,
        "Whether a daemon with an empty data directory bootstraps a new cluster, unless a daemon in peer.join already belongs to one. Use \
         it only for the first start of one daemon: `isochrone serve --bootstrap`. It can also be written as peer.bootstrap.",
    )
    .default("false"),
    KeySpec::new(
        "peer.ca",
        PATH,
        "The CA bundle that verifies other daemons' certificates, in PEM format. During a rotation it can hold both the old and the new \
         CA. It is reloaded when the file changes.",
    )
    .needs(&["peer.cert", "peer.key"])
    .example("/etc/isochrone/ca.pem"),
    KeySpec::new(
        "peer.cert",
        PATH,
        "This daemon's certificate in PEM format, as created by `isochrone certs node`. It identifies the node (rule M2), so `serve` \
         requires peer.ca, peer.cert and peer.key even in a single-node cluster. It is reloaded when the file changes.",
    )
    .needs(&["peer.ca", "peer.key"])
    .example("/etc/isochrone/node.pem"),
    KeySpec::new("peer.key", PATH, "The private key for peer.cert, in PEM format. It is reloaded when the file changes.")
        .needs(&["peer.ca", "peer.cert"])
        .example("/etc/isochrone/node.key"),
    KeySpec::new(
        "peer.threads",
        count(0, 1024),
        "The number of threads for traffic between daemons and for background work. 0 means one per two cores. In measurements, more \
         threads made strong reads 10% slower.",
    )
    .default("0"),
    KeySpec::new(
        "peer.gateways",
        count(1, 16),
        "The number of daemons per region that gossip with other regions (rule M5). With two, one can fail. Use the same value on all \
         daemons.",
    )
    .default("2"),
    KeySpec::new(
        "peer.frame_bytes_max",
        bytes(ByteSize::kib(64), ByteSize::gib(1)),
        "The maximum size of a message between daemons. It must be at least limits.value_bytes plus 64KiB of overhead.",
    )
    .default("20MiB"),
    KeySpec::new(
        "peer.calls_max",
        count(16, 1_000_000),
        "The maximum number of incoming RPCs in flight. Further RPCs are not queued, but rejected immediately as busy.",
    )
    .default("1024"),
    KeySpec::new(
        "peer.streams_max",
        count(16, 65_536),
        "The maximum number of RPCs and streams that one peer may have open to this daemon. Further ones wait on the peer.",
    )
    .default("1024"),
    KeySpec::new(
        "peer.call_deadline",
        span(Span::millis(10), Span::secs(600)),
        "The upper limit on the timeout of any RPC to another daemon. The default is many times the longest round trip on Earth, so only \
         a dead link reaches it.",
    )
    .default("5s"),
    KeySpec::new(
        "peer.retry_budget",
        Kind::Number { min: 0.0, max: 1.0 },
        "The budget for retries and hedged RPCs, as a fraction of all RPCs (rule M8). It prevents a retry storm against a slow region.",
    )
    .default("0.1"),
    KeySpec::new(
        "peer.idle_timeout",
        span(Span::millis(500), Span::secs(600)),
        "How long a peer connection may receive nothing before it is considered lost. Keep-alives are sent at a quarter of this interval.",
    )
    .default("10s"),
    KeySpec::new(
        "peer.reconnect_min",
        span(Span::millis(1), Span::secs(600)),
        "The initial backoff before reconnecting to a peer. It doubles after each attempt. The default is short, so that a restarted \
         daemon is reached quickly.",
    )
    .default("50ms"),
    KeySpec::new(
        "peer.reconnect_max",
        span(Span::millis(1), Span::secs(600)),
        "The maximum backoff between attempts to reconnect. The default is short, so that a region reconnects quickly after a network \
         partition. An unreachable daemon costs only a few packets per second.",
    )
    .default("500ms"),
];

const AUTH: &[KeySpec] = &[
    KeySpec::new(
        "auth.mode",
        Kind::Choice(&["tokens", "none"]),
        "How clients authenticate. \"tokens\": every request needs a bearer token from this file or the cluster file. \"none\": every \
         client has full access. If unset, only loopback listeners are allowed, and any local user has full access.",
    )
    .example("tokens"),
    KeySpec::new("auth.token", Kind::Tables(TOKEN), "Tokens that only this daemon accepts, in addition to those in the cluster file.")
        .default("")
        .live(),
];

const STORE: &[KeySpec] = &[
    KeySpec::new(
        "store.disk_bytes",
        bytes(ByteSize::mib(16), ByteSize::gib(1 << 20)),
        "The maximum amount of data on disk, as counted by the store. Above it, writes get 507 and reads continue. The database file can \
         be twice this size, because its pages are copy-on-write, and the write-ahead log takes 64MiB to 256MiB. Set it below half the \
         size of the volume.",
    )
    .default("20GiB"),
    KeySpec::new(
        "store.evictable_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
        "The part of store.disk_bytes that evictable namespaces may use. Above it, expired entries are evicted first, and then the least \
         used. Their files take up to 1.3 times this size. Their keys must also fit in store.memory_bytes.",
    )
    .default("4GiB"),
    KeySpec::new(
        "store.memory_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
        "The store's memory budget. The default follows the machine's memory, like those of the other budgets named here. Up to 72MiB, \
         but at most three eighths, holds recent writes and database pages. Up to three quarters of the rest hold the keys of evictable \
         namespaces, at about 70 bytes plus the key each. What remains caches values (a 100-byte value takes about 170 bytes). The \
         process uses up to 300MiB in addition to this budget, strong.memory_bytes, strong.copies_bytes, copies.bytes and bodies in \
         flight. That overhead is 100MiB when idle. Its peak is a third lower with `MIMALLOC_PURGE_DELAY=10` in the environment, which \
         the files in deploy/ set.",
    )
    .default("256MiB"),
    KeySpec::new(
        "store.write_back_percent",
        count(0, 90),
        "The percentage of the store's memory for values that may hold those of evictable namespaces that are not yet on disk. A value is \
         written back once it has been unchanged for a second or two (at up to 40,000 values per second), or when this share is full. A \
         crash loses these values, as if they had been evicted. A clean shutdown writes them first. 0 writes every value to disk \
         immediately.",
    )
    .default("50"),
    KeySpec::new(
        "store.write_back_deadline",
        span(Span::millis(0), Span::secs(600)),
        "How long a clean shutdown may spend writing back the values that are only in memory (see store.write_back_percent). Any that \
         remain are lost. Keep it below the service manager's stop timeout.",
    )
    .default("10s"),
    KeySpec::new(
        "store.batch_max",
        count(1, 65_536),
        "The maximum number of writes in one group commit. In measurements, more than 256 added latency but no throughput.",
    )
    .default("256"),
    KeySpec::new(
        "store.queue_max",
        count(1, 1_000_000),
        "The maximum number of writes queued for the disk. Further writes get 429, which guarantees that they were not applied.",
    )
    .default("4096"),
    KeySpec::new(
        "store.sync_interval",
        span(Span::millis(1), Span::millis(50)),
        "The maximum time that a write stays unsynced if no request is waiting for it. A write to a durable namespace is always synced \
         before it is acknowledged.",
    )
    .default("50ms"),
    KeySpec::new(
        "store.log_bytes_max",
        bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
        "The maximum disk space for the operation log, which holds writes that some replica has not acknowledged. Above it, writes get \
         507. It must be larger than replication.hint_bytes_max, which limits the backlog of unreachable replicas. This hard limit is \
         therefore reached only if writes arrive faster than any replica accepts them.",
    )
    .default("1GiB"),
];

const LIMITS: &[KeySpec] = &[
    KeySpec::new(
        "limits.value_bytes",
        bytes(ByteSize::kib(1), ByteSize::mib(512)),
        "The maximum size of a value. Larger values get 413 and are not stored. A namespace can set a lower limit. Keys are always \
         limited to 1,024 bytes.",
    )
    .default("16MiB"),
    KeySpec::new(
        "limits.idempotency_ttl",
        span(Span::secs(1), Span::secs(86_400)),
        "How long the result of a write with an Idempotency-Key is remembered, so that a retry is not applied twice.",
    )
    .default("10min"),
    KeySpec::new("limits.list_max", count(1, 10_000), "The maximum number of keys on one page of a listing.").default("1000"),
    KeySpec::new(
        "limits.batch_lines_max",
        count(1, 1_000_000),
        "The maximum number of lines in a batch. The first line over the limit gets 413, and the remaining lines are not read.",
    )
    .default("10000"),
    KeySpec::new(
        "limits.batch_bytes_max",
        bytes(ByteSize::kib(1), ByteSize::gib(1)),
        "The maximum size of a batch's body. A larger batch gets 413. Without a Content-Length, the 413 is reported in the last line of \
         the response. The same amount of response data is buffered for a client that sends its whole batch before it reads.",
    )
    .default("64MiB"),
    KeySpec::new(
        "limits.body_bytes_in_flight",
        bytes(ByteSize::mib(1), ByteSize::gib(1024)),
        "The memory budget for all request bodies, each counted from its first byte until its response. When it is used up, requests get \
         503. One token can use at most three quarters of what other tokens leave free. Small requests and locks have reserved shares. \
         Large responses that wait for slow clients can use an additional twice this amount.",
    )
    .default("256MiB"),
    KeySpec::new(
        "limits.read_deadline",
        span(Span::millis(10), Span::secs(600)),
        "The deadline for a read, including attempts on other replicas. After it, the client gets 503.",
    )
    .default("5s"),
    KeySpec::new(
        "limits.write_deadline",
        span(Span::millis(10), Span::secs(600)),
        "The deadline for a write. After it, the client gets 503 if the write was not applied, or 504 if the outcome is unknown.",
    )
    .default("10s"),
    KeySpec::new(
        "limits.session_wait",
        span(Span::millis(0), Span::secs(60)),
        "How long a read with a session token waits for the data that the session has already seen. Meanwhile, replicas that are further \
         ahead are queried. After it, the client gets 503 (rule E9).",
    )
    .default("2s"),
    KeySpec::new(
        "limits.set_members",
        count(1, 100_000),
        "The maximum number of members in a set. Adding more gets 413 (rule E12). Replicas merge whole sets, which took 77ms for 100,000 \
         members. A namespace can override this limit.",
    )
    .default("10000"),
    KeySpec::new(
        "limits.member_bytes",
        bytes(ByteSize::bytes(16), ByteSize::kib(64)),
        "The maximum size of a set member or of a map's field name. Larger ones get 413.",
    )
    .default("1KiB"),
    KeySpec::new(
        "limits.map_fields",
        count(1, 100_000),
        "The maximum number of fields in a map. Adding more gets 413. The total size of the fields is also limited by limits.value_bytes.",
    )
    .default("1000"),
    KeySpec::new(
        "limits.register_values",
        count(1, 1000),
        "The maximum number of concurrent values (siblings) in a register. Further writes without a context get 413, until a client reads \
         the values and replaces them with one.",
    )
    .default("64"),
    KeySpec::new(
        "limits.counter_requests",
        count(1, 100_000),
        "The maximum number of idempotency keys that this daemon remembers per counter. Further requests with an Idempotency-Key get 429. \
         Each key is kept for twice limits.idempotency_ttl. Every increment rewrites all of them, at about 26 bytes each.",
    )
    .default("4000"),
];

const COUNCIL: &[KeySpec] = &[
    KeySpec::new(
        "council.heartbeat",
        Kind::AutoSpan { min: Span::millis(10), max: Span::secs(10) },
        "How often the leader sends a heartbeat. \"auto\" means 200ms, or a fifth of council.election_timeout if that is less.",
    )
    .default("auto"),
    KeySpec::new(
        "council.election_timeout",
        Kind::AutoSpan { min: Span::millis(50), max: Span::secs(60) },
        "How long a voter waits without hearing from the leader before it starts an election. A random delay based on the measured round \
         trips is added, to avoid split votes. \"auto\" means 1s, which suits round trips up to 300ms, or five times council.heartbeat if \
         that is more.",
    )
    .default("auto"),
    KeySpec::new(
        "council.snapshot_every",
        count(10, 100_000),
        "The number of Raft log entries after which a snapshot is taken and the log is truncated. Entries are few and small. A joining \
         daemon reads at most about twice this number.",
    )
    .default("1000"),
    KeySpec::new(
        "council.propose_deadline",
        span(Span::millis(100), Span::secs(600)),
        "The deadline for a cluster change, including any election. After it, the request gets 503 or 504.",
    )
    .default("10s"),
    KeySpec::new(
        "council.settle",
        span(Span::millis(0), Span::secs(60)),
        "How long the council waits for further membership changes after a member joins or leaves, before it computes a new placement.",
    )
    .default("200ms"),
    KeySpec::new(
        "council.away_max",
        span(Span::secs(10), CENTURY),
        "How long a member may be unreachable before it is retired. Its keys are then replicated elsewhere, and tombstone collection \
         stops waiting for it (rule E7). If it comes back, it starts with an empty store. \"36500d\" means never, which lets tombstones \
         accumulate.",
    )
    .default("72h"),
];

const LOG: &[KeySpec] = &[
    KeySpec::new(
        "log.filter",
        Kind::Text(Shape::Label),
        "The log level (error, warn, info, debug, trace), or levels per module such as \"info,isochrone_gossip=debug\". The default \
         quiets the Raft library, which logs every heartbeat at info, and four lines for each heartbeat that a dead member misses.",
    )
    .default("info,openraft=warn,openraft::replication=off,openraft::engine::handler=error")
    .live(),
    KeySpec::new(
        "log.format",
        Kind::Choice(&["text", "json"]),
        "The log format: \"text\" for people, or \"json\" for log collectors, with one object per line.",
    )
    .default("text"),
];

static LINK: &[KeySpec] = &[
    KeySpec::new("address", ADDRESS, "The other daemon's peer.listen address, as this daemon reaches it.")
        .required()
        .unique()
        .example("127.0.0.1:7947"),
    KeySpec::new("region", Kind::Text(Shape::Region), "The other daemon's region. It is used only in the log.")
        .required()
        .example("eu-west"),
    KeySpec::new("one_way", span(Span::millis(0), Span::secs(10)), "The one-way delay to the other daemon, which is half the round trip.")
        .required()
        .example("37.5ms"),
    KeySpec::new("jitter", span(Span::millis(0), Span::secs(10)), "The mean of a random delay that is added to each packet.").default("0s"),
    KeySpec::new("loss", Kind::Number { min: 0.0, max: 1.0 }, "The fraction of packets that are dropped at random.").default("0.0"),
];

const EMULATION: &[KeySpec] = &[
    KeySpec::new("emulation.enabled", Kind::Bool, "Whether network emulation is on. Never enable it in production.").default("false"),
    KeySpec::new("emulation.links", Kind::Tables(LINK), "The emulated links to other daemons.").default("").live(),
];
