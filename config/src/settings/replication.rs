//! `[replication]`, `[copies]` and `[watch]` in the node file: how writes reach replicas, read copies and watchers.

use serde::Deserialize;

use crate::declaration::declare_settings;
use crate::key_spec::{CENTURY, HOUR, bytes, count, span};
use crate::units::{ByteSize, Span};

declare_settings! {
    /// `[replication]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Replication;
    REPLICATION = "" {
        "replication.heartbeat" {
            doc: "How often an idle replication stream sends a heartbeat. This limits how precisely the staleness of a read is known.",
            kind: span(Span::millis(10), Span::secs(10)),
            with: default("100ms"),
            field heartbeat: Span,
        },
        "replication.window" {
            doc: "The maximum amount of unacknowledged data for one replica, in units of replication.batch_bytes. Regardless of this, at \
                  most 16MiB is on the network at once. Small batches are sent at most once per millisecond, with at most 512 in flight.",
            kind: count(1, 4096),
            with: default("64"),
            field window: usize,
        },
        "replication.batch_bytes" {
            doc: "The target size of a batch of writes sent to a replica. Smaller batches are sent when the link is idle.",
            kind: bytes(ByteSize::kib(4), ByteSize::mib(64)),
            with: default("1MiB"),
            field batch_bytes: ByteSize,
        },
        "replication.recent_writes_bytes" {
            doc: "Memory for the most recent durable values that this daemon accepted. Such a value is restored if it is overwritten by an \
                  earlier write, retried with its Idempotency-Key in a region that had not yet received it (rule E13).",
            kind: bytes(ByteSize::kib(0), ByteSize::mib(4096)),
            with: default("8MiB"),
            field recent_writes_bytes: ByteSize,
        },
        "replication.resend_min" {
            doc: "The initial backoff before a broken replication stream is reopened and unacknowledged writes are resent. It doubles \
                  after each attempt.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("200ms"),
            field resend_min: Span,
        },
        "replication.resend_max" {
            doc: "The maximum backoff before a broken replication stream is reopened. A replica that comes back starts to catch up within \
                  this time.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("2s"),
            /// At least `resend_min`.
            field resend_max: Span,
        },
        "replication.clock_ahead_max" {
            doc: "The maximum clock skew. A write whose timestamp is further in the future is rejected (rule E4). Expiry is delayed by the \
                  same amount (rule E8).",
            kind: span(Span::millis(1), Span::secs(60)),
            with: default("500ms"),
            field clock_ahead_max: Span,
        },
        "replication.clock_ahead_alarm" {
            doc: "The clock skew above which a clock that runs ahead is logged and counted (rule E4). Well-run NTP stays within 10ms.",
            kind: span(Span::millis(1), Span::secs(60)),
            with: default("100ms"),
            field clock_ahead_alarm: Span,
        },
        "replication.move_bytes_per_second" {
            doc: "The rate limit at which one daemon copies the slots that move to it. It leaves bandwidth for clients during a \
                  rebalance.",
            kind: bytes(ByteSize::kib(64), ByteSize::gib(100)),
            with: default("64MiB"),
            field move_bytes_per_second: ByteSize,
        },
        "replication.hint_bytes_max" {
            doc: "The maximum disk space for writes kept for unreachable replicas (hinted handoff). Above it, or above half of the space \
                  for durable data, the replica that is furthest behind lapses: no more writes are kept for it, and anti-entropy repairs \
                  it later (rule E5). `isochrone status` shows lapsed replicas. The cache may use as much again for the deletes and \
                  evictions that an absent member lacks (rule C11).",
            kind: bytes(ByteSize::kib(64), ByteSize::gib(1 << 20)),
            with: default("512MiB"),
            /// Less than `store.log_bytes_max`.
            field hint_bytes_max: ByteSize,
        },
        "replication.hint_age_max" {
            doc: "How long writes are kept for an unreachable replica. After that it lapses, and anti-entropy repairs it later.",
            kind: span(Span::secs(1), CENTURY),
            with: default("6h"),
            field hint_age_max: Span,
        },
        "replication.repair_interval_min" {
            doc: "The minimum interval between two rounds of anti-entropy with one replica (rule E6). Each interval is random, so that \
                  daemons do not run their rounds at the same time.",
            kind: span(Span::millis(100), Span::secs(86_400)),
            with: default("30s"),
            field repair_interval_min: Span,
        },
        "replication.repair_interval_max" {
            doc: "The maximum interval between two rounds of anti-entropy with one replica. Any remaining difference is found within this \
                  time. If the replicas agree, a round costs a few bytes per slot.",
            kind: span(Span::millis(100), Span::secs(86_400)),
            with: default("1min"),
            /// At least `repair_interval_min`.
            field repair_interval_max: Span,
        },
        "replication.repair_bytes_per_second" {
            doc: "The rate limit at which one daemon fetches the data that anti-entropy found missing. It leaves bandwidth for clients \
                  during a repair.",
            kind: bytes(ByteSize::kib(64), ByteSize::gib(100)),
            with: default("32MiB"),
            field repair_bytes_per_second: ByteSize,
        },
        "replication.repair_page_bytes" {
            doc: "The target size of a page of keys and states sent by anti-entropy. A larger state is sent on its own.",
            kind: bytes(ByteSize::kib(4), ByteSize::mib(16)),
            with: default("256KiB"),
            field repair_page_bytes: ByteSize,
        },
    }

    /// `[copies]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Copies;
    COPIES = "" {
        "copies.bytes" {
            doc: "The memory budget for read copies, including keys, values and the index. It is in addition to store.memory_bytes. 0 \
                  disables read copies, so every read of a key that is stored elsewhere goes to a replica.",
            kind: bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
            with: default("64MiB"),
            field bytes: ByteSize,
        },
        "copies.subscribers_max" {
            doc: "The maximum number of daemons that this one notifies of changes to their read copies. Further daemons are rejected, and \
                  read without keeping copies.",
            kind: count(1, 65_536),
            with: default("256"),
            field subscribers_max: usize,
        },
        "copies.queue" {
            doc: "The maximum number of change notifications queued for one daemon that holds read copies. On overflow its stream is \
                  closed, and it drops its copies and subscribes again.",
            kind: count(16, 1_000_000),
            with: default("4096"),
            field queue: usize,
        },
    }

    /// `[watch]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Watch;
    WATCH = "" {
        "watch.recent" {
            doc: "The number of recent changes (keys and versions only) kept so that a disconnected watch can resume without missing any. \
                  Strong namespaces have a separate history of the same size. A watch that has missed more gets a `gap` event, and must \
                  read the keys again.",
            kind: count(16, 100_000_000),
            with: default("65536"),
            field recent: usize,
        },
        "watch.recent_bytes" {
            doc: "The memory budget for the history in watch.recent. Strong namespaces have a separate budget of the same size.",
            kind: bytes(ByteSize::kib(64), ByteSize::gib(1024)),
            with: default("16MiB"),
            field recent_bytes: ByteSize,
        },
        "watch.queue" {
            doc: "The maximum number of events queued for one watcher. A watcher that falls further behind gets a `gap` event instead.",
            kind: count(1, 1_000_000),
            with: default("1024"),
            field queue: usize,
        },
        "watch.queue_bytes" {
            doc: "The maximum size of the events queued for one watcher, including values. A larger event is queued on its own. Watchers \
                  of the same keys share the memory.",
            kind: bytes(ByteSize::kib(1), ByteSize::gib(1)),
            with: default("4MiB"),
            field queue_bytes: ByteSize,
        },
        "watch.heartbeat" {
            doc: "How often an idle watch gets a heartbeat, which keeps proxies and load balancers from closing the connection. It is \
                  capped at half of http.idle_timeout, after which an idle connection is closed.",
            kind: span(Span::millis(100), HOUR),
            with: default("15s"),
            field heartbeat: Span,
        },
        "watch.watchers_max" {
            doc: "The maximum number of open watches. Further watches get 429. Each watch also uses a connection (see \
                  http.max_connections), or one stream of a connection.",
            kind: count(1, 10_000_000),
            with: default("100000"),
            field watchers_max: usize,
        },
    }
}
