//! The daemon as a member of its cluster: its identity, its peers and the council.

use std::net::SocketAddr;
use std::path::PathBuf;

use isochrone_ident::{ClusterName, Region, Zone};
use serde::Deserialize;

use crate::declaration::declare_settings;
use crate::key_spec::{ADDRESS, CENTURY, HOST_PORT, HOUR, Kind, PATH, bytes, count, span};
use crate::shape::Shape;
use crate::units::{AutoSpan, ByteSize, Span};

declare_settings! {
    /// `[node]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Node;
    NODE_KEYS = "" {
        "node.cluster" {
            doc: "The name of the cluster that this daemon belongs to. It must match the cluster name in the daemon's certificate (rule \
                  M2).",
            kind: Kind::Text(Shape::Cluster),
            with: default("isochrone"),
            field cluster: ClusterName,
        },
        "node.region" {
            doc: "This daemon's region: a failure and latency domain, such as a cloud region. A key's replicas go to different regions. \
                  There is no default, because a wrong region would misplace them.",
            kind: Kind::Text(Shape::Region),
            with: required().example("us-east"),
            field region: Region,
        },
        "node.zone" {
            doc: "The failure domain within the region, such as an availability zone. Replicas in the same region go to different zones \
                  where possible.",
            kind: Kind::Text(Shape::Zone),
            with: example("a"),
            field zone: Option<Zone>,
        },
        "node.data_dir" {
            doc: "The directory for this daemon's identity, its store and the council's log. It must persist across restarts, and must not \
                  be shared with another daemon.",
            kind: PATH,
            with: default("/var/lib/isochrone"),
            field data_dir: PathBuf,
        },
        "node.capacity" {
            doc: "This daemon's weight in data placement. An ordinary node has 100, and a node with 200 stores twice as much. Keep the \
                  default if all machines are alike.",
            kind: count(1, 10_000),
            with: default("100"),
            field capacity: u32,
        },
    }

    /// `[peer]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Peer;
    PEER = "" {
        "peer.listen" {
            doc: "The UDP address that other daemons connect to. The default is all interfaces, because only peers with a certificate of \
                  this cluster are accepted (rule M2).",
            kind: ADDRESS,
            with: default("0.0.0.0:7946"),
            field listen: SocketAddr,
        },
        "peer.advertise" {
            doc: "The address at which other daemons reach this one. Defaults to the address of the interface that routes to them. Set it \
                  behind NAT or in a container, where that address is wrong.",
            kind: HOST_PORT,
            with: example("node1.example.net:7946"),
            field advertise: Option<String>,
        },
        "peer.join" {
            doc: "Seed daemons through which to join the cluster, in any order. They are tried until one responds. The list may include \
                  this daemon, so all daemons can use the same list. With an empty list, the daemon bootstraps its own cluster. A daemon \
                  that is already a member only checks that the seeds belong to its cluster.",
            kind: Kind::List { item: &HOST_PORT, max: 64 },
            with: default(""),
            field join: Vec<String>,
        },
        "peer.found" {
            doc: "Whether a daemon with an empty data directory bootstraps a new cluster, unless a daemon in peer.join already belongs to \
                  one. Use it only for the first start of one daemon: `isochrone serve --bootstrap`. It can also be written as \
                  peer.bootstrap.",
            kind: Kind::Bool,
            with: default("false"),
            field found: bool,
        },
        "peer.ca" {
            doc: "The CA bundle that verifies other daemons' certificates, in PEM format. During a rotation it can hold both the old and \
                  the new CA. It is reloaded when the file changes.",
            kind: PATH,
            with: needs(&["peer.cert", "peer.key"]).example("/etc/isochrone/ca.pem"),
            field ca: Option<PathBuf>,
        },
        "peer.cert" {
            doc: "This daemon's certificate in PEM format, as created by `isochrone certs node`. It identifies the node (rule M2), so \
                  `serve` requires peer.ca, peer.cert and peer.key even in a single-node cluster. It is reloaded when the file changes.",
            kind: PATH,
            with: needs(&["peer.ca", "peer.key"]).example("/etc/isochrone/node.pem"),
            field cert: Option<PathBuf>,
        },
        "peer.key" {
            doc: "The private key for peer.cert, in PEM format. It is reloaded when the file changes.",
            kind: PATH,
            with: needs(&["peer.ca", "peer.cert"]).example("/etc/isochrone/node.key"),
            field key: Option<PathBuf>,
        },
        "peer.threads" {
            doc: "The number of threads for traffic between daemons and for background work. 0 means one per two cores. In measurements, \
                  more threads made strong reads 10% slower.",
            kind: count(0, 1024),
            with: default("0"),
            field threads: usize,
        },
        "peer.gateways" {
            doc: "The number of daemons per region that gossip with other regions (rule M5). With two, one can fail. Use the same value on \
                  all daemons.",
            kind: count(1, 16),
            with: default("2"),
            field gateways: usize,
        },
        "peer.frame_bytes_max" {
            doc: "The maximum size of a message between daemons. It must be at least limits.value_bytes plus 64KiB of overhead.",
            kind: bytes(ByteSize::kib(64), ByteSize::gib(1)),
            with: default("20MiB"),
            field frame_bytes_max: ByteSize,
        },
        "peer.calls_max" {
            doc: "The maximum number of incoming RPCs in flight. Further RPCs are not queued, but rejected immediately as busy.",
            kind: count(16, 1_000_000),
            with: default("1024"),
            field calls_max: usize,
        },
        "peer.streams_max" {
            doc: "The maximum number of RPCs and streams that one peer may have open to this daemon. Further ones wait on the peer.",
            kind: count(16, 65_536),
            with: default("1024"),
            field streams_max: u32,
        },
        "peer.call_deadline" {
            doc: "The upper limit on the timeout of any RPC to another daemon. The default is many times the longest round trip on Earth, \
                  so only a dead link reaches it.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("5s"),
            field call_deadline: Span,
        },
        "peer.retry_budget" {
            doc: "The budget for retries and hedged RPCs, as a fraction of all RPCs (rule M8). It prevents a retry storm against a slow \
                  region.",
            kind: Kind::Number { min: 0.0, max: 1.0 },
            with: default("0.1"),
            field retry_budget: f64,
        },
        "peer.idle_timeout" {
            doc: "How long a peer connection may receive nothing before it is considered lost. Keep-alives are sent at a quarter of this \
                  interval.",
            kind: span(Span::millis(500), Span::secs(600)),
            with: default("10s"),
            field idle_timeout: Span,
        },
        "peer.reconnect_min" {
            doc: "The initial backoff before reconnecting to a peer. It doubles after each attempt. The default is short, so that a \
                  restarted daemon is reached quickly.",
            kind: span(Span::millis(1), Span::secs(600)),
            with: default("50ms"),
            field reconnect_min: Span,
        },
        "peer.reconnect_max" {
            doc: "The maximum backoff between attempts to reconnect. The default is short, so that a region reconnects quickly after a \
                  network partition. An unreachable daemon costs only a few packets per second.",
            kind: span(Span::millis(1), Span::secs(600)),
            with: default("500ms"),
            /// At least `reconnect_min`.
            field reconnect_max: Span,
        },
    }

    /// `[council]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Council;
    COUNCIL = "" {
        "council.heartbeat" {
            doc: "How often the leader sends a heartbeat. \"auto\" means 200ms, or a fifth of council.election_timeout if that is less.",
            kind: Kind::AutoSpan { min: Span::millis(10), max: Span::secs(10) },
            with: default("auto"),
            field heartbeat: AutoSpan,
        },
        "council.election_timeout" {
            doc: "How long a voter waits without hearing from the leader before it starts an election. A random delay based on the \
                  measured round trips is added, to avoid split votes. \"auto\" means 1s, which suits round trips up to 300ms, or five \
                  times council.heartbeat if that is more.",
            kind: Kind::AutoSpan { min: Span::millis(50), max: Span::secs(60) },
            with: default("auto"),
            field election_timeout: AutoSpan,
        },
        "council.snapshot_every" {
            doc: "The number of Raft log entries after which a snapshot is taken and the log is truncated. Entries are few and small. A \
                  joining daemon reads at most about twice this number.",
            kind: count(10, 100_000),
            with: default("1000"),
            field snapshot_every: u64,
        },
        "council.propose_deadline" {
            doc: "The deadline for a cluster change, including any election. After it, the request gets 503 or 504.",
            kind: span(Span::millis(100), Span::secs(600)),
            with: default("10s"),
            field propose_deadline: Span,
        },
        "council.settle" {
            doc: "How long the council waits for further membership changes after a member joins or leaves, before it computes a new \
                  placement.",
            kind: span(Span::millis(0), Span::secs(60)),
            with: default("200ms"),
            field settle: Span,
        },
        "council.away_max" {
            doc: "How long a member may be unreachable before it is retired. Its keys are then replicated elsewhere, and tombstone \
                  collection stops waiting for it (rule E7). If it comes back, it starts with an empty store. \"36500d\" means never, \
                  which lets tombstones accumulate.",
            kind: span(Span::secs(10), CENTURY),
            with: default("72h"),
            field away_max: Span,
        },
    }

    /// `[lifecycle]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct LifecycleSettings;
    LIFECYCLE = "" {
        "lifecycle.leave_on_stop" {
            doc: "Whether SIGTERM hands over all data and removes this daemon from the cluster permanently, like `isochrone leave`. Use it \
                  only on disposable machines, because a reboot also sends SIGTERM. SIGINT always just stops the daemon.",
            kind: Kind::Bool,
            with: default("false"),
            field leave_on_stop: bool,
        },
        "lifecycle.leave_timeout" {
            doc: "With lifecycle.leave_on_stop, how long the daemon waits for the leave to finish after SIGTERM. It then exits with an \
                  error, and resumes leaving at its next start.",
            kind: span(Span::secs(1), Span::secs(7 * 86_400)),
            with: default("1h"),
            field leave_timeout: Span,
        },
        "lifecycle.seal_key" {
            doc: "The seal key created by `isochrone certs delegate`. A daemon that has it signs renewed certificates for all members. \
                  Defaults to seal.key in the directory of peer.key, if that file exists.",
            kind: Kind::Text(Shape::Path),
            with: example("/etc/isochrone/seal.key"),
            field seal_key: Option<PathBuf>,
        },
        "lifecycle.renew_check" {
            doc: "How often the daemon checks whether half of its certificate's lifetime has passed. If it has, the daemon requests a new \
                  certificate from the cluster.",
            kind: span(Span::secs(1), HOUR),
            with: default("1min"),
            field renew_check: Span,
        },
    }

    /// `[emulation]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Emulation;
    EMULATION = "" {
        "emulation.enabled" {
            doc: "Whether network emulation is on. Never enable it in production.",
            kind: Kind::Bool,
            with: default("false"),
            field enabled: bool,
        },
        "emulation.links" {
            doc: "The emulated links to other daemons.",
            kind: Kind::Tables(LINK),
            with: default("").live(),
            field links: Vec<Link>,
        },
    }

    /// One emulated link, in the direction away from this daemon.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Link;
    LINK = "" {
        "address" {
            doc: "The other daemon's peer.listen address, as this daemon reaches it.",
            kind: ADDRESS,
            with: required().unique().example("127.0.0.1:7947"),
            field address: SocketAddr,
        },
        "region" {
            doc: "The other daemon's region. It is used only in the log.",
            kind: Kind::Text(Shape::Region),
            with: required().example("eu-west"),
            field region: Region,
        },
        "one_way" {
            doc: "The one-way delay to the other daemon, which is half the round trip.",
            kind: span(Span::millis(0), Span::secs(10)),
            with: required().example("37.5ms"),
            field one_way: Span,
        },
        "jitter" {
            doc: "The mean of a random delay that is added to each packet.",
            kind: span(Span::millis(0), Span::secs(10)),
            with: default("0s"),
            field jitter: Span,
        },
        "loss" {
            doc: "The fraction of packets that are dropped at random.",
            kind: Kind::Number { min: 0.0, max: 1.0 },
            with: default("0.0"),
            field loss: f64,
        },
    }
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
        Some(IdentityFiles { ca: self.ca.clone()?, cert: self.cert.clone()?, key: self.key.clone()? })
    }
}
