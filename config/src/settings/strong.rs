//! The node file's settings for the quorum-based features: strong keys, locks, transactions and sagas.

use serde::Deserialize;

use crate::declaration::declare_settings;
use crate::key_spec::{HOST_PORT, HOUR, Kind, bytes, count, span};
use crate::units::{ByteSize, Span};

declare_settings! {
    /// `[strong]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Strong;
    STRONG = "" {
        "strong.deadline" {
            doc: "The deadline for a strong read or write. After it, the client gets 503 if nothing was applied, or 504 if the outcome is \
                  unknown (rule Q10). The default allows many intercontinental round trips, so only a network partition or heavy \
                  contention on a key reaches it. It grows with strong.step, up to http.request_timeout.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("2s"),
            field deadline: Span,
        },
        "strong.step" {
            doc: "The minimum time that one Paxos round waits for a quorum before it restarts with a new ballot. The actual timeout grows \
                  to twice the measured round trip, and with the size of the value.",
            kind: span(Span::millis(10), Span::secs(60)),
            with: default("500ms"),
            /// At most `deadline`.
            field step: Span,
        },
        "strong.bytes_per_second_min" {
            doc: "The lowest transfer rate expected between daemons. For a large value, the round's timeout and the deadline are extended \
                  by the transfer time at this rate.",
            kind: bytes(ByteSize::kib(1), ByteSize::mib(4096)),
            with: default("256KiB"),
            field bytes_per_second_min: ByteSize,
        },
        "strong.queue" {
            doc: "The maximum number of reads and writes queued for one key on this daemon. Further requests get 429. Queued requests are \
                  batched, so many requests for one key cost one round.",
            kind: count(1, 1_000_000),
            with: default("1024"),
            field queue: usize,
        },
        "strong.ring" {
            doc: "The maximum number of recent writes remembered per key, to deduplicate retries. A write with an Idempotency-Key is \
                  remembered for limits.idempotency_ttl, and any other until a few seconds after its deadline. At the limit, writes to the \
                  key get 429 with the time to retry (rule Q11). Writes with an Idempotency-Key block only each other. Each entry adds \
                  about 40 bytes to the value on every replica.",
            kind: count(16, 65_536),
            with: default("1024"),
            field ring: usize,
        },
        "strong.fences" {
            doc: "The maximum number of locks whose fencing tokens one key remembers (rule L5). A write with the token of a further lock \
                  gets 429. Most keys are guarded by one lock.",
            kind: count(1, 1024),
            with: default("16"),
            field fences: usize,
        },
        "strong.warm_keys" {
            doc: "The number of recently written keys that this daemon remembers, so that it can write them again in one round trip (rule \
                  Q8). The least recently written key is evicted first. These keys and their values also take at most 64 MiB, and at most \
                  1/64 of the memory limit.",
            kind: count(1, 16_777_216),
            with: default("65536"),
            field warm_keys: usize,
        },
        "strong.grant_keys" {
            doc: "The maximum number of keys in a slot for which its owner can get one promise that covers all of them (rule Q18). In a \
                  larger slot, each key is prepared separately, so its first write takes two round trips. The keys and values of all such \
                  promises also take at most 64 MiB, and at most 1/64 of the memory limit.",
            kind: count(1, 16_777_216),
            with: default("65536"),
            field grant_keys: usize,
        },
        "strong.page_keys" {
            doc: "The maximum number of keys per page when a slot's keys are listed for its owner, for a client's listing or for a move.",
            kind: count(1, 65_536),
            with: default("256"),
            field page_keys: usize,
        },
        "strong.page_bytes" {
            doc: "The target size of a page of a slot's keys (see strong.page_keys). A larger key is sent on its own.",
            kind: bytes(ByteSize::kib(4), ByteSize::mib(16)),
            with: default("1MiB"),
            field page_bytes: ByteSize,
        },
        "strong.channel_queue" {
            doc: "The maximum number of messages queued for one peer, and of writes in flight that it forwarded to this daemon. Further \
                  messages are dropped, like lost packets. Further writes are run by the peer itself.",
            kind: count(16, 1_000_000),
            with: default("16384"),
            field channel_queue: usize,
        },
        "strong.channel_queue_bytes" {
            doc: "The maximum size of the messages queued for one peer. It must be at least limits.value_bytes.",
            kind: bytes(ByteSize::mib(1), ByteSize::gib(64)),
            with: default("64MiB"),
            field channel_queue_bytes: ByteSize,
        },
        "strong.memory_bytes" {
            doc: "The memory budget for strong keys, in addition to store.memory_bytes. A quarter caches database pages. Up to a quarter \
                  each holds key states that are only in the write-ahead log, and states that are being written to the tables. The rest \
                  caches other states. A key whose state is in memory is read without disk access.",
            kind: bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
            with: default("256MiB"),
            field memory_bytes: ByteSize,
        },
        "strong.store_queue" {
            doc: "The maximum number of rows queued for the strong store's disk. Above it, client requests get 429, and requests from \
                  other daemons have to be retried.",
            kind: count(1, 1_000_000),
            with: default("16384"),
            field store_queue: usize,
        },
        "strong.store_queue_bytes" {
            doc: "The maximum size of the rows queued for the strong store's disk. It must be at least limits.value_bytes.",
            kind: bytes(ByteSize::mib(1), ByteSize::gib(64)),
            with: default("64MiB"),
            field store_queue_bytes: ByteSize,
        },
        "strong.copies_bytes" {
            doc: "Memory for the last known values of strong keys. They serve reads at level local (rule Q17), even in a partitioned \
                  region. The least used values are evicted first. With 0, every such read goes to a quorum. The values under read \
                  leases have a limit of the same size, and so have the leases that a replica issues.",
            kind: bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
            with: default("32MiB"),
            field copies_bytes: ByteSize,
        },
        "strong.local_age_max" {
            doc: "How long a last known value serves reads at level local after it was confirmed. An older value is read again from a \
                  quorum, if one is reachable.",
            kind: span(Span::secs(0), Span::secs(86_400)),
            with: default("10s"),
            field local_age_max: Span,
        },
        "strong.prefetch_rate" {
            doc: "The number of keys per second that this daemon prefetches from a quorum, to have last known values for the keys in its \
                  store. A partitioned region can then also serve keys that were never read there. 0 disables prefetching.",
            kind: count(0, 1_000_000),
            with: default("200"),
            field prefetch_rate: u32,
        },
        "strong.forget_every" {
            doc: "How often this daemon scans one of its slots to garbage-collect deleted and expired keys (rule Q16). Slots are scanned \
                  in turn.",
            kind: span(Span::millis(1), Span::secs(3600)),
            with: default("1s"),
            field forget_every: Span,
        },
        "strong.own_window" {
            doc: "The window over which writes are counted to move a slot's ownership to where they come from. Ownership moves only if two \
                  consecutive windows agree (rule Q18).",
            kind: span(Span::millis(100), Span::secs(3600)),
            with: default("5s"),
            field own_window: Span,
        },
        "strong.move_keys" {
            doc: "The maximum number of keys transferred concurrently, across all slots, while slots move to other replicas (rule Q14).",
            kind: count(1, 65_536),
            with: default("256"),
            field move_keys: usize,
        },
        "strong.move_slots" {
            doc: "The maximum number of slots with keys that move concurrently.",
            kind: count(1, 4096),
            with: default("1024"),
            field move_slots: usize,
        },
    }

    /// `[locks]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Locks;
    LOCKS = "" {
        "locks.ttl_min" {
            doc: "The minimum TTL of a lock. A request for a shorter one gets 400. Allow for several intercontinental round trips, or an \
                  ordinary delay can cost a holder its lock.",
            kind: span(Span::millis(100), HOUR),
            with: default("1s"),
            field ttl_min: Span,
        },
        "locks.ttl_max" {
            doc: "The maximum TTL of a lock. If a holder dies, other clients wait for the rest of its TTL.",
            kind: span(Span::millis(100), Span::secs(86_400)),
            with: default("10min"),
            /// At least `ttl_min`.
            field ttl_max: Span,
        },
        "locks.wait_max" {
            doc: "The maximum time that a request may wait for a lock. A request for a longer wait gets 400. Each waiting request keeps a \
                  connection open.",
            kind: span(Span::millis(0), Span::secs(86_400)),
            with: default("5min"),
            field wait_max: Span,
        },
        "locks.queue_max" {
            doc: "The maximum number of waiters for one lock (rule L6). Further requests get 429. The queue is stored in the lock's record \
                  on every replica.",
            kind: count(1, 1024),
            with: default("64"),
            field queue_max: usize,
        },
    }

    /// `[transactions]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Transactions;
    TRANSACTIONS = "" {
        "transactions.keys_max" {
            doc: "The maximum number of keys in a transaction, counting its conditions and both branches. Larger transactions get 413.",
            kind: count(1, 1024),
            with: default("64"),
            field keys_max: usize,
        },
        "transactions.bytes_max" {
            doc: "The maximum total size of the values that a transaction writes, and of those that it reads. Larger transactions get 413 \
                  and are not applied.",
            kind: bytes(ByteSize::kib(1), ByteSize::mib(512)),
            with: default("4MiB"),
            /// At most `limits.body_bytes_in_flight`.
            field bytes_max: ByteSize,
        },
        "transactions.deadline" {
            doc: "The deadline for a transaction, including waits for other transactions on the same keys. After it, the client gets 503 \
                  if nothing was applied, or 504 if the outcome is unknown.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("5s"),
            field deadline: Span,
        },
    }

    /// `[sagas]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Sagas;
    SAGAS = "" {
        "sagas.steps_max" {
            doc: "The maximum number of steps in a saga. Larger sagas get 413.",
            kind: count(1, 1024),
            with: default("64"),
            field steps_max: usize,
        },
        "sagas.bytes_max" {
            doc: "The maximum total size of the keys, values and HTTP bodies in a saga's steps and their undo actions. Larger sagas get \
                  413. All of this is stored in the saga's record, which is rewritten at each step.",
            kind: bytes(ByteSize::kib(1), ByteSize::mib(16)),
            with: default("256KiB"),
            /// At most `limits.value_bytes`.
            field bytes_max: ByteSize,
        },
        "sagas.driven_max" {
            doc: "The maximum number of sagas that this daemon runs concurrently. Further new sagas get 429. Sagas abandoned by other \
                  daemons wait until there is capacity.",
            kind: count(1, 65_536),
            with: default("1024"),
            field driven_max: usize,
        },
        "sagas.step_time" {
            doc: "How long a step with an unknown outcome is retried before the saga rolls back. It is capped at limits.idempotency_ttl. \
                  Time spent waiting for a lock does not count.",
            kind: span(Span::secs(1), HOUR),
            with: default("1min"),
            field step_time: Span,
        },
        "sagas.keep" {
            doc: "How long the record of a finished saga can still be read.",
            kind: span(Span::secs(1), Span::secs(30 * 86_400)),
            with: default("1d"),
            field keep: Span,
        },
        "sagas.http_hosts" {
            doc: "The hosts that saga steps may call over HTTP, each with its port. Any client that may start sagas can make this daemon \
                  call them. Use the same list on all daemons, because any of them may run a saga. Redirects are not followed.",
            kind: Kind::List { item: &HOST_PORT, max: 256 },
            with: default(""),
            field http_hosts: Vec<String>,
        },
        "sagas.http_timeout" {
            doc: "The timeout for a step's HTTP call. After it, the call is retried with the same Idempotency-Key.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("10s"),
            field http_timeout: Span,
        },
        "sagas.http_key_quoted" {
            doc: "Whether the Idempotency-Key of a step's HTTP call is sent in double quotes, as draft-ietf-httpapi-idempotency-key-header \
                  specifies and some servers require. A server that compares keys literally treats a retry in the other form as a new \
                  call. Change this on all daemons together, while no saga is running.",
            kind: Kind::Bool,
            with: default("false"),
            field http_key_quoted: bool,
        },
    }
}
