//! `[store]` and `[limits]` in the node file.

use serde::Deserialize;

use crate::declaration::declare_settings;
use crate::key_spec::{bytes, count, span};
use crate::units::{ByteSize, Span};

declare_settings! {
    /// `[store]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Store;
    STORE = "" {
        "store.disk_bytes" {
            doc: "The maximum amount of data on disk, as counted by the store. Above it, writes get 507 and reads continue. The database \
                  file can be twice this size, because its pages are copy-on-write, and the write-ahead log takes up to 256MiB. The \
                  default is at most three quarters of the volume.",
            kind: bytes(ByteSize::mib(16), ByteSize::gib(1 << 20)),
            with: default("20GiB"),
            field disk_bytes: ByteSize,
        },
        "store.evictable_bytes" {
            doc: "The part of store.disk_bytes that evictable namespaces may use. Above it, expired entries are evicted first, and then \
                  the least used. Their files take up to 1.3 times this size. Their keys must also fit in store.memory_bytes. \
                  The default is at most a quarter of the volume.",
            kind: bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
            with: default("4GiB"),
            field evictable_bytes: ByteSize,
        },
        "store.memory_bytes" {
            doc: "The upper bound of the store's memory. Up to 72MiB, but at most three eighths, holds recent writes and database pages. \
                  Up to three quarters of the rest hold the keys of evictable namespaces, at about 70 bytes plus the key each. What \
                  remains caches values (a 100-byte value takes about 170 bytes), as far as the daemon has memory to spare. The default \
                  grows to a sixteenth of the machine's memory, up to 1GiB.",
            kind: bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
            with: default("256MiB"),
            field memory_bytes: ByteSize,
        },
        "store.write_back_percent" {
            doc: "The percentage of the store's memory for values that may hold those of evictable namespaces that are not yet on disk. A \
                  value is written back once it has been unchanged for about a second, or when this \
                  share is full. A crash loses these values, as if they had been evicted. A clean shutdown writes them first. 0 writes \
                  every value to disk immediately.",
            kind: count(0, 90),
            with: default("50"),
            field write_back_percent: u8,
        },
        "store.write_back_deadline" {
            doc: "How long a clean shutdown may spend writing back the values that are only in memory (see store.write_back_percent). Any \
                  that remain are lost. Keep it below the service manager's stop timeout.",
            kind: span(Span::millis(0), Span::secs(600)),
            with: default("10s"),
            field write_back_deadline: Span,
        },
        "store.batch_max" {
            doc: "The maximum number of writes in one group commit. In measurements, more than 256 added latency but no throughput.",
            kind: count(1, 65_536),
            with: default("256"),
            field batch_max: usize,
        },
        "store.queue_max" {
            doc: "The maximum number of writes queued for the disk. Further writes get 429, which guarantees that they were not applied.",
            kind: count(1, 1_000_000),
            with: default("4096"),
            field queue_max: usize,
        },
        "store.sync_interval" {
            doc: "The maximum time that a write stays unsynced if no request is waiting for it. A write to a durable namespace is always \
                  synced before it is acknowledged.",
            kind: span(Span::millis(1), Span::millis(50)),
            with: default("50ms"),
            field sync_interval: Span,
        },
        "store.log_bytes_max" {
            doc: "The maximum disk space for the operation log, which holds writes that some replica has not acknowledged. Above it, \
                  writes get 507. It must be larger than replication.hint_bytes_max, which limits the backlog of unreachable replicas. \
                  This hard limit is therefore reached only if writes arrive faster than any replica accepts them.",
            kind: bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
            with: default("1GiB"),
            field log_bytes_max: ByteSize,
        },
    }

    /// `[limits]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Limits;
    LIMITS = "" {
        "limits.value_bytes" {
            doc: "The maximum size of a value. Larger values get 413 and are not stored. A namespace can set a lower limit. Keys are \
                  always limited to 1,024 bytes.",
            kind: bytes(ByteSize::kib(1), ByteSize::mib(512)),
            with: default("16MiB"),
            field value_bytes: ByteSize,
        },
        "limits.idempotency_ttl" {
            doc: "How long the result of a write with an Idempotency-Key is remembered, so that a retry is not applied twice.",
            kind: span(Span::secs(1), Span::secs(86_400)),
            with: default("10min"),
            field idempotency_ttl: Span,
        },
        "limits.list_max" {
            doc: "The maximum number of keys on one page of a listing.",
            kind: count(1, 10_000),
            with: default("1000"),
            field list_max: usize,
        },
        "limits.batch_lines_max" {
            doc: "The maximum number of lines in a batch. The first line over the limit gets 413, and the remaining lines are not read.",
            kind: count(1, 1_000_000),
            with: default("10000"),
            field batch_lines_max: usize,
        },
        "limits.batch_bytes_max" {
            doc: "The maximum size of a batch's body. A larger batch gets 413. Without a Content-Length, the 413 is reported in the last \
                  line of the response. The same amount of response data is buffered for a client that sends its whole batch before it \
                  reads.",
            kind: bytes(ByteSize::kib(1), ByteSize::gib(1)),
            with: default("64MiB"),
            field batch_bytes_max: ByteSize,
        },
        "limits.body_bytes_in_flight" {
            doc: "The memory budget for all request bodies, each counted from its first byte until its response. When it is used up, \
                  requests get 503. One token can use at most three quarters of what other tokens leave free. Small requests and locks \
                  have reserved shares. Large responses that wait for slow clients can use an additional twice this amount.",
            kind: bytes(ByteSize::mib(1), ByteSize::gib(1024)),
            with: default("256MiB"),
            field body_bytes_in_flight: ByteSize,
        },
        "limits.read_deadline" {
            doc: "The deadline for a read, including attempts on other replicas. After it, the client gets 503.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("5s"),
            field read_deadline: Span,
        },
        "limits.write_deadline" {
            doc: "The deadline for a write. After it, the client gets 503 if the write was not applied, or 504 if the outcome is unknown.",
            kind: span(Span::millis(10), Span::secs(600)),
            with: default("10s"),
            field write_deadline: Span,
        },
        "limits.session_wait" {
            doc: "How long a read with a session token waits for the data that the session has already seen. Meanwhile, replicas that are \
                  further ahead are queried. After it, the client gets 503 (rule E9).",
            kind: span(Span::millis(0), Span::secs(60)),
            with: default("2s"),
            field session_wait: Span,
        },
        "limits.set_members" {
            doc: "The maximum number of members in a set. Adding more gets 413 (rule E12). Replicas merge whole sets, which took 77ms for \
                  100,000 members. A namespace can override this limit.",
            kind: count(1, 100_000),
            with: default("10000"),
            field set_members: usize,
        },
        "limits.member_bytes" {
            doc: "The maximum size of a set member or of a map's field name. Larger ones get 413.",
            kind: bytes(ByteSize::bytes(16), ByteSize::kib(64)),
            with: default("1KiB"),
            field member_bytes: ByteSize,
        },
        "limits.map_fields" {
            doc: "The maximum number of fields in a map. Adding more gets 413. The total size of the fields is also limited by \
                  limits.value_bytes.",
            kind: count(1, 100_000),
            with: default("1000"),
            field map_fields: usize,
        },
        "limits.register_values" {
            doc: "The maximum number of concurrent values (siblings) in a register. Further writes without a context get 413, until a \
                  client reads the values and replaces them with one.",
            kind: count(1, 1000),
            with: default("64"),
            field register_values: usize,
        },
        "limits.counter_requests" {
            doc: "The maximum number of idempotency keys that this daemon remembers per counter. Further requests with an Idempotency-Key \
                  get 429. Each key is kept for twice limits.idempotency_ttl. Every increment rewrites all of them, at about 26 bytes \
                  each.",
            kind: count(1, 100_000),
            with: default("4000"),
            field counter_requests: usize,
        },
    }
}
