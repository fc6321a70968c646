//! The node file's settings for the quorum-based features: strong keys, locks, transactions and sagas.

use crate::key_spec::{HOST_PORT, HOUR, KeySpec, Kind, bytes, count, span};
use crate::units::{ByteSize, Span};

pub(crate) const STRONG: &[KeySpec] = &[
    KeySpec::new(
        "strong.deadline",
        span(Span::millis(10), Span::secs(600)),
        "The deadline for a strong read or write. After it, the client gets 503 if nothing was applied, or 504 if the outcome is unknown \
         (rule Q10). The default allows many intercontinental round trips, so only a network partition reaches it. It grows with \
         strong.step, up to http.request_timeout.",
    )
    .default("2s"),
    KeySpec::new(
        "strong.step",
        span(Span::millis(10), Span::secs(60)),
        "The minimum time that one Paxos round waits for a quorum before it restarts with a new ballot. The actual timeout grows to twice \
         the measured round trip, and with the size of the value.",
    )
    .default("500ms"),
    KeySpec::new(
        "strong.bytes_per_second_min",
        bytes(ByteSize::kib(1), ByteSize::mib(4096)),
        "The lowest transfer rate expected between daemons. For a large value, the round's timeout and the deadline are extended by the \
         transfer time at this rate.",
    )
    .default("256KiB"),
    KeySpec::new(
        "strong.queue",
        count(1, 1_000_000),
        "The maximum number of reads and writes queued for one key on this daemon. Further requests get 429. Queued requests are batched, \
         so many requests for one key cost one round.",
    )
    .default("1024"),
    KeySpec::new(
        "strong.ring",
        count(16, 65_536),
        "The maximum number of recent writes remembered per key, to deduplicate retries. A write with an Idempotency-Key is remembered \
         for limits.idempotency_ttl, and any other until a few seconds after its deadline. At the limit, writes to the key get 429 with \
         the time to retry (rule Q11). Writes with an Idempotency-Key block only each other. Each entry adds about 40 bytes to the value \
         on every replica.",
    )
    .default("1024"),
    KeySpec::new(
        "strong.fences",
        count(1, 1024),
        "The maximum number of locks whose fencing tokens one key remembers (rule L5). A write with the token of a further lock gets 429. \
         Most keys are guarded by one lock.",
    )
    .default("16"),
    KeySpec::new(
        "strong.warm_keys",
        count(1, 16_777_216),
        "The number of recently written keys that this daemon remembers, so that it can write them again in one round trip (rule Q8). The \
         least recently written key is evicted first.",
    )
    .default("65536"),
    KeySpec::new(
        "strong.grant_keys",
        count(1, 16_777_216),
        "The maximum number of keys in a slot for which its owner can get one promise that covers all of them (rule Q18). In a larger \
         slot, each key is prepared separately, so its first write takes two round trips.",
    )
    .default("65536"),
    KeySpec::new(
        "strong.page_keys",
        count(1, 65_536),
        "The maximum number of keys per page when a slot's keys are listed for its owner, for a client's listing or for a move.",
    )
    .default("256"),
    KeySpec::new(
        "strong.page_bytes",
        bytes(ByteSize::kib(4), ByteSize::mib(16)),
        "The target size of a page of a slot's keys (see strong.page_keys). A larger key is sent on its own.",
    )
    .default("1MiB"),
    KeySpec::new(
        "strong.channel_queue",
        count(16, 1_000_000),
        "The maximum number of messages queued for one peer, and of writes in flight that it forwarded to this daemon. Further messages \
         are dropped, like lost packets. Further writes are run by the peer itself.",
    )
    .default("16384"),
    KeySpec::new(
        "strong.channel_queue_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(64)),
        "The maximum size of the messages queued for one peer. It must be at least limits.value_bytes.",
    )
    .default("64MiB"),
    KeySpec::new(
        "strong.memory_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
        "The memory budget for strong keys, in addition to store.memory_bytes. A quarter caches database pages. Up to a quarter each \
         holds key states that are only in the write-ahead log, and states that are being written to the tables. The rest caches other \
         states. A key whose state is in memory is read without disk access.",
    )
    .default("256MiB"),
    KeySpec::new(
        "strong.store_queue",
        count(1, 1_000_000),
        "The maximum number of rows queued for the strong store's disk. Above it, client requests get 429, and requests from other \
         daemons have to be retried.",
    )
    .default("16384"),
    KeySpec::new(
        "strong.store_queue_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(64)),
        "The maximum size of the rows queued for the strong store's disk. It must be at least limits.value_bytes.",
    )
    .default("64MiB"),
    KeySpec::new(
        "strong.copies_bytes",
        bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
        "Memory for the last known values of strong keys. They serve reads at level local (rule Q17), even in a partitioned region. The \
         least used values are evicted first. With 0, every such read goes to a quorum.",
    )
    .default("32MiB"),
    KeySpec::new(
        "strong.local_age_max",
        span(Span::secs(0), Span::secs(86_400)),
        "How long a last known value serves reads at level local after it was confirmed. An older value is read again from a quorum, if \
         one is reachable.",
    )
    .default("10s"),
    KeySpec::new(
        "strong.prefetch_rate",
        count(0, 1_000_000),
        "The number of keys per second that this daemon prefetches from a quorum, to have last known values for the keys in its store. A \
         partitioned region can then also serve keys that were never read there. 0 disables prefetching.",
    )
    .default("200"),
    KeySpec::new(
        "strong.forget_every",
        span(Span::millis(1), Span::secs(3600)),
        "How often this daemon scans one of its slots to garbage-collect deleted and expired keys (rule Q16). Slots are scanned in turn.",
    )
    .default("1s"),
    KeySpec::new(
        "strong.own_window",
        span(Span::millis(100), Span::secs(3600)),
        "The window over which writes are counted to move a slot's ownership to where they come from. Ownership moves only if two \
         consecutive windows agree (rule Q18).",
    )
    .default("5s"),
    KeySpec::new(
        "strong.move_keys",
        count(1, 65_536),
        "The maximum number of keys transferred concurrently, across all slots, while slots move to other replicas (rule Q14).",
    )
    .default("256"),
    KeySpec::new("strong.move_slots", count(1, 4096), "The maximum number of slots with keys that move concurrently.").default("1024"),
];

pub(crate) const LOCKS: &[KeySpec] = &[
    KeySpec::new(
        "locks.ttl_min",
        span(Span::millis(100), HOUR),
        "The minimum TTL of a lock. A request for a shorter one gets 400. Allow for several intercontinental round trips, or an ordinary \
         delay can cost a holder its lock.",
    )
    .default("1s"),
    KeySpec::new(
        "locks.ttl_max",
        span(Span::millis(100), Span::secs(86_400)),
        "The maximum TTL of a lock. If a holder dies, other clients wait for the rest of its TTL.",
    )
    .default("10min"),
    KeySpec::new(
        "locks.wait_max",
        span(Span::millis(0), Span::secs(86_400)),
        "The maximum time that a request may wait for a lock. A request for a longer wait gets 400. Each waiting request keeps a \
         connection open.",
    )
    .default("5min"),
    KeySpec::new(
        "locks.queue_max",
        count(1, 1024),
        "The maximum number of waiters for one lock (rule L6). Further requests get 429. The queue is stored in the lock's record on \
         every replica.",
    )
    .default("64"),
];

pub(crate) const TRANSACTIONS: &[KeySpec] = &[
    KeySpec::new(
        "transactions.keys_max",
        count(1, 1024),
        "The maximum number of keys in a transaction, counting its conditions and both branches. Larger transactions get 413.",
    )
    .default("64"),
    KeySpec::new(
        "transactions.bytes_max",
        bytes(ByteSize::kib(1), ByteSize::mib(512)),
        "The maximum total size of the values that a transaction writes, and of those that it reads. Larger transactions get 413 and are \
         not applied.",
    )
    .default("4MiB"),
    KeySpec::new(
        "transactions.deadline",
        span(Span::millis(10), Span::secs(600)),
        "The deadline for a transaction, including waits for other transactions on the same keys. After it, the client gets 503 if \
         nothing was applied, or 504 if the outcome is unknown.",
    )
    .default("5s"),
];

pub(crate) const SAGAS: &[KeySpec] = &[
    KeySpec::new("sagas.steps_max", count(1, 1024), "The maximum number of steps in a saga. Larger sagas get 413.").default("64"),
    KeySpec::new(
        "sagas.bytes_max",
        bytes(ByteSize::kib(1), ByteSize::mib(16)),
        "The maximum total size of the keys, values and HTTP bodies in a saga's steps and their undo actions. Larger sagas get 413. All \
         of this is stored in the saga's record, which is rewritten at each step.",
    )
    .default("256KiB"),
    KeySpec::new(
        "sagas.driven_max",
        count(1, 65_536),
        "The maximum number of sagas that this daemon runs concurrently. Further new sagas get 429. Sagas abandoned by other daemons wait \
         until there is capacity.",
    )
    .default("1024"),
    KeySpec::new(
        "sagas.step_time",
        span(Span::secs(1), HOUR),
        "How long a step with an unknown outcome is retried before the saga rolls back. It is capped at limits.idempotency_ttl. Time \
         spent waiting for a lock does not count.",
    )
    .default("1min"),
    KeySpec::new("sagas.keep", span(Span::secs(1), Span::secs(30 * 86_400)), "How long the record of a finished saga can still be read.")
        .default("1d"),
    KeySpec::new(
        "sagas.http_hosts",
        Kind::List { item: &HOST_PORT, max: 256 },
        "The hosts that saga steps may call over HTTP, each with its port. Any client that may start sagas can make this daemon call \
         them. Use the same list on all daemons, because any of them may run a saga. Redirects are not followed.",
    )
    .default(""),
    KeySpec::new(
        "sagas.http_timeout",
        span(Span::millis(10), Span::secs(600)),
        "The timeout for a step's HTTP call. After it, the call is retried with the same Idempotency-Key.",
    )
    .default("10s"),
    KeySpec::new(
        "sagas.http_key_quoted",
        Kind::Bool,
        "Whether the Idempotency-Key of a step's HTTP call is sent in double quotes, as draft-ietf-httpapi-idempotency-key-header \
         specifies and some servers require. A server that compares keys literally treats a retry in the other form as a new call. Change \
         this on all daemons together, while no saga is running.",
    )
    .default("false"),
];
