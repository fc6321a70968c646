//! `[replication]`, `[copies]` and `[watch]` in the node file: how writes reach replicas, read copies and watchers.

use crate::key_spec::{CENTURY, HOUR, KeySpec, bytes, count, span};
use crate::units::{ByteSize, Span};

pub(crate) const REPLICATION: &[KeySpec] = &[
    KeySpec::new(
        "replication.heartbeat",
        span(Span::millis(10), Span::secs(10)),
        "How often an idle replication stream sends a heartbeat. This limits how precisely the staleness of a read is known.",
    )
    .default("100ms"),
    KeySpec::new(
        "replication.window",
        count(1, 4096),
        "The maximum amount of unacknowledged data for one replica, in units of replication.batch_bytes. Regardless of this, at most \
         16MiB is on the network at once. Small batches are sent at most once per millisecond, with at most 512 in flight.",
    )
    .default("64"),
    KeySpec::new(
        "replication.batch_bytes",
        bytes(ByteSize::kib(4), ByteSize::mib(64)),
        "The target size of a batch of writes sent to a replica. Smaller batches are sent when the link is idle.",
    )
    .default("1MiB"),
    KeySpec::new(
        "replication.recent_writes_bytes",
        bytes(ByteSize::kib(0), ByteSize::mib(4096)),
        "Memory for the most recent durable values that this daemon accepted. Such a value is restored if it is overwritten by an earlier \
         write, retried with its Idempotency-Key in a region that had not yet received it (rule E13).",
    )
    .default("8MiB"),
    KeySpec::new(
        "replication.resend_min",
        span(Span::millis(10), Span::secs(600)),
        "The initial backoff before a broken replication stream is reopened and unacknowledged writes are resent. It doubles after each \
         attempt.",
    )
    .default("200ms"),
    KeySpec::new(
        "replication.resend_max",
        span(Span::millis(10), Span::secs(600)),
        "The maximum backoff before a broken replication stream is reopened. A replica that comes back starts to catch up within this \
         time.",
    )
    .default("2s"),
    KeySpec::new(
        "replication.clock_ahead_max",
        span(Span::millis(1), Span::secs(60)),
        "The maximum clock skew. A write whose timestamp is further in the future is rejected (rule E4). Expiry is delayed by the same \
         amount (rule E8).",
    )
    .default("500ms"),
    KeySpec::new(
        "replication.clock_ahead_alarm",
        span(Span::millis(1), Span::secs(60)),
        "The clock skew above which a clock that runs ahead is logged and counted (rule E4). Well-run NTP stays within 10ms.",
    )
    .default("100ms"),
    KeySpec::new(
        "replication.move_bytes_per_second",
        bytes(ByteSize::kib(64), ByteSize::gib(100)),
        "The rate limit at which one daemon copies the slots that move to it. It leaves bandwidth for clients during a rebalance.",
    )
    .default("64MiB"),
    KeySpec::new(
        "replication.hint_bytes_max",
        bytes(ByteSize::kib(64), ByteSize::gib(1 << 20)),
        "The maximum disk space for writes kept for unreachable replicas (hinted handoff). Above it, or above half of the space for \
         durable data, the replica that is furthest behind lapses: no more writes are kept for it, and anti-entropy repairs it later \
         (rule E5). `isochrone status` shows lapsed replicas.",
    )
    .default("512MiB"),
    KeySpec::new(
        "replication.hint_age_max",
        span(Span::secs(1), CENTURY),
        "How long writes are kept for an unreachable replica. After that it lapses, and anti-entropy repairs it later.",
    )
    .default("6h"),
    KeySpec::new(
        "replication.repair_interval_min",
        span(Span::millis(100), Span::secs(86_400)),
        "The minimum interval between two rounds of anti-entropy with one replica (rule E6). Each interval is random, so that daemons do \
         not run their rounds at the same time.",
    )
    .default("30s"),
    KeySpec::new(
        "replication.repair_interval_max",
        span(Span::millis(100), Span::secs(86_400)),
        "The maximum interval between two rounds of anti-entropy with one replica. Any remaining difference is found within this time. If \
         the replicas agree, a round costs a few bytes per slot.",
    )
    .default("1min"),
    KeySpec::new(
        "replication.repair_bytes_per_second",
        bytes(ByteSize::kib(64), ByteSize::gib(100)),
        "The rate limit at which one daemon fetches the data that anti-entropy found missing. It leaves bandwidth for clients during a \
         repair.",
    )
    .default("32MiB"),
    KeySpec::new(
        "replication.repair_page_bytes",
        bytes(ByteSize::kib(4), ByteSize::mib(16)),
        "The target size of a page of keys and states sent by anti-entropy. A larger state is sent on its own.",
    )
    .default("256KiB"),
];

pub(crate) const COPIES: &[KeySpec] = &[
    KeySpec::new(
        "copies.bytes",
        bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
        "The memory budget for read copies, including keys, values and the index. It is in addition to store.memory_bytes. 0 disables \
         read copies, so every read of a key that is stored elsewhere goes to a replica.",
    )
    .default("64MiB"),
    KeySpec::new(
        "copies.subscribers_max",
        count(1, 65_536),
        "The maximum number of daemons that this one notifies of changes to their read copies. Further daemons are rejected, and read \
         without keeping copies.",
    )
    .default("256"),
    KeySpec::new(
        "copies.queue",
        count(16, 1_000_000),
        "The maximum number of change notifications queued for one daemon that holds read copies. On overflow its stream is closed, and \
         it drops its copies and subscribes again.",
    )
    .default("4096"),
];

pub(crate) const WATCH: &[KeySpec] = &[
    KeySpec::new(
        "watch.recent",
        count(16, 100_000_000),
        "The number of recent changes (keys and versions only) kept so that a disconnected watch can resume without missing any. Strong \
         namespaces have a separate history of the same size. A watch that has missed more gets a `gap` event, and must read the keys \
         again.",
    )
    .default("65536"),
    KeySpec::new(
        "watch.recent_bytes",
        bytes(ByteSize::kib(64), ByteSize::gib(1024)),
        "The memory budget for the history in watch.recent. Strong namespaces have a separate budget of the same size.",
    )
    .default("16MiB"),
    KeySpec::new(
        "watch.queue",
        count(1, 1_000_000),
        "The maximum number of events queued for one watcher. A watcher that falls further behind gets a `gap` event instead.",
    )
    .default("1024"),
    KeySpec::new(
        "watch.queue_bytes",
        bytes(ByteSize::kib(1), ByteSize::gib(1)),
        "The maximum size of the events queued for one watcher, including values. A larger event is queued on its own. Watchers of the \
         same keys share the memory.",
    )
    .default("4MiB"),
    KeySpec::new(
        "watch.heartbeat",
        span(Span::millis(100), HOUR),
        "How often an idle watch gets a heartbeat, which keeps proxies and load balancers from closing the connection. It is capped at \
         half of http.idle_timeout, after which an idle connection is closed.",
    )
    .default("15s"),
    KeySpec::new(
        "watch.watchers_max",
        count(1, 10_000_000),
        "The maximum number of open watches. Further watches get 429. Each watch also uses a connection (see http.max_connections), or \
         one stream of a connection.",
    )
    .default("100000"),
];
