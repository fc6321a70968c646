//! The node file's keys of what runs over quorums: strong keys, locks, transactions, sagas.

use crate::kind::Kind;
use crate::node_keys::{HOST_PORT, HOUR, bytes, count, span};
use crate::schema::KeySpec;
use crate::units::{ByteSize, Span};

pub(crate) const STRONG: &[KeySpec] = &[
    KeySpec::new(
        "strong.deadline",
        span(Span::millis(10), Span::secs(600)),
        "How long a strong read or write may take: after it, it is answered with 503 if nothing happened, or 504 if that is unknown (rule Q10). Many \
         round trips across the Earth, so that only a cut meets it. It grows as strong.step does, up to http.request_timeout.",
    )
    .default("2s"),
    KeySpec::new(
        "strong.step",
        span(Span::millis(10), Span::secs(60)),
        "How long one round of messages waits for a quorum before it is begun again with a new ballot. This is the least: it grows to twice the \
         measured round trip, and with the size of the value.",
    )
    .default("500ms"),
    KeySpec::new(
        "strong.bytes_per_second_min",
        bytes(ByteSize::kib(1), ByteSize::mib(4096)),
        "The slowest pace at which a large value is expected to cross between daemons. Its round and its deadline get that much more time.",
    )
    .default("256KiB"),
    KeySpec::new(
        "strong.queue",
        count(1, 1_000_000),
        "Reads and writes that may wait for one key at this daemon; a further one is refused with 429. They are carried out together, so that many \
         callers of one key cost one round.",
    )
    .default("1024"),
    KeySpec::new(
        "strong.ring",
        count(16, 65_536),
        "Writes of one key that are remembered, each until its request can no longer be repeated: limits.idempotency_ttl with an Idempotency-Key, some \
         seconds past its deadline without. With so many, further writes of that key are refused with 429 and told when there is room again (rule Q11); those \
         with an Idempotency-Key keep only each other waiting. Each takes some 40 bytes beside the value, in every replica.",
    )
    .default("1024"),
    KeySpec::new(
        "strong.fences",
        count(1, 1024),
        "Locks whose tokens one key remembers (rule L5); a write that shows the token of a further one is refused with 429. Most keys are guarded by \
         one lock.",
    )
    .default("16"),
    KeySpec::new(
        "strong.warm_keys",
        count(1, 16_777_216),
        "Keys that this daemon has written last and remembers, so that it writes them again in one round trip (rule Q8). The least recently written \
         give way.",
    )
    .default("65536"),
    KeySpec::new(
        "strong.grant_keys",
        count(1, 16_777_216),
        "Keys that a slot may have for its owner to be promised all of them at once (rule Q18); a slot with more is written key by key, the first \
         time in two round trips.",
    )
    .default("65536"),
    KeySpec::new(
        "strong.page_keys",
        count(1, 65_536),
        "Keys on one page, when a slot's keys are listed for its owner, for a listing or for a move.",
    )
    .default("256"),
    KeySpec::new(
        "strong.page_bytes",
        bytes(ByteSize::kib(4), ByteSize::mib(16)),
        "Bytes of such a page, about; a larger key goes alone.",
    )
    .default("1MiB"),
    KeySpec::new(
        "strong.channel_queue",
        count(16, 1_000_000),
        "Messages that may wait for one other daemon, and writes that may be carried out for it at a time; beyond it messages are dropped, which \
         costs what a lost packet costs, and writes go on where they came from.",
    )
    .default("16384"),
    KeySpec::new(
        "strong.channel_queue_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(64)),
        "Bytes of such messages, for each other daemon. It has to hold a value of limits.value_bytes.",
    )
    .default("64MiB"),
    KeySpec::new(
        "strong.memory_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(1 << 20)),
        "Memory for strong keys, beside store.memory_bytes: a quarter for the tables' pages, up to a quarter each for states that are in the log alone and \
         for those on their way into the tables, and the rest for copies of other states. A key whose state is in memory is read without the disk.",
    )
    .default("256MiB"),
    KeySpec::new(
        "strong.store_queue",
        count(1, 1_000_000),
        "Rows of the strong store that may wait for the disk; beyond it requests are refused with 429, and those of other daemons wait for their next \
         try.",
    )
    .default("16384"),
    KeySpec::new(
        "strong.store_queue_bytes",
        bytes(ByteSize::mib(1), ByteSize::gib(64)),
        "Bytes of such rows. It has to hold a value of limits.value_bytes.",
    )
    .default("64MiB"),
    KeySpec::new(
        "strong.copies_bytes",
        bytes(ByteSize::bytes(0), ByteSize::gib(1 << 20)),
        "Memory for the last known values of keys, for reads at level local (rule Q17), which a region that is cut off answers as well; the least used give way. 0 \
         keeps none, and each such read asks a quorum.",
    )
    .default("32MiB"),
    KeySpec::new(
        "strong.local_age_max",
        span(Span::secs(0), Span::secs(86_400)),
        "How long ago such a value may have been confirmed; an older one is read anew from a quorum, where one is within reach.",
    )
    .default("10s"),
    KeySpec::new(
        "strong.prefetch_rate",
        count(0, 1_000_000),
        "Keys a second that this daemon reads from a quorum before anybody asks, to have such values of what its store holds: a region that is cut off then answers \
         for keys, too, that were never read there. 0 reads none.",
    )
    .default("200"),
    KeySpec::new(
        "strong.forget_every",
        span(Span::millis(1), Span::secs(3600)),
        "How often this daemon looks through one of its slots for deleted and expired keys that nobody needs any more (rule Q16), one slot after the \
         other.",
    )
    .default("1s"),
    KeySpec::new(
        "strong.own_window",
        span(Span::millis(100), Span::secs(3600)),
        "How long writes are counted before a slot's ownership may follow them: two such windows in a row have to agree (rule Q18).",
    )
    .default("5s"),
    KeySpec::new(
        "strong.move_keys",
        count(1, 65_536),
        "Keys that are carried over at a time, of all slots together, while slots move to other replicas (rule Q14).",
    )
    .default("256"),
    KeySpec::new(
        "strong.move_slots",
        count(1, 4096),
        "Slots that move at a time.",
    )
    .default("1024"),
];

pub(crate) const LOCKS: &[KeySpec] = &[
    KeySpec::new(
        "locks.ttl_min",
        span(Span::millis(100), HOUR),
        "The shortest time that a client may hold a lock for without renewing it; a shorter one is answered with 400. Some round trips across the Earth, \
         or a holder loses its lock to an ordinary delay.",
    )
    .default("1s"),
    KeySpec::new(
        "locks.ttl_max",
        span(Span::millis(100), Span::secs(86_400)),
        "The longest such time. When a holder dies, others wait for what is left of it.",
    )
    .default("10min"),
    KeySpec::new(
        "locks.wait_max",
        span(Span::millis(0), Span::secs(86_400)),
        "The longest that one request may wait in line for a lock; a longer wish is answered with 400. Each that waits keeps a connection open.",
    )
    .default("5min"),
    KeySpec::new(
        "locks.queue_max",
        count(1, 1024),
        "The most that may wait for one lock (rule L6); a further one is answered with 429. The line is part of the lock's record in every replica.",
    )
    .default("64"),
];

pub(crate) const TRANSACTIONS: &[KeySpec] = &[
    KeySpec::new(
        "transactions.keys_max",
        count(1, 1024),
        "The most keys of one transaction, its conditions and both branches together; above it the answer is 413.",
    )
    .default("64"),
    KeySpec::new(
        "transactions.bytes_max",
        bytes(ByteSize::kib(1), ByteSize::mib(512)),
        "The most bytes of values that one transaction may write, and may read; above it the answer is 413 and nothing is applied.",
    )
    .default("4MiB"),
    KeySpec::new(
        "transactions.deadline",
        span(Span::millis(10), Span::secs(600)),
        "How long a transaction may take, waiting for others on the same keys included: after it, it is answered with 503 if nothing happened, or 504 if \
         that is unknown.",
    )
    .default("5s"),
];

pub(crate) const SAGAS: &[KeySpec] = &[
    KeySpec::new("sagas.steps_max", count(1, 1024), "The most steps of one saga; above it the answer is 413.").default("64"),
    KeySpec::new(
        "sagas.bytes_max",
        bytes(ByteSize::kib(1), ByteSize::mib(16)),
        "The most bytes of what a saga's steps do and undo, all together: keys, values, bodies of calls. Above it the answer is 413. They are part of the \
         saga's record, which is written again at each step.",
    )
    .default("256KiB"),
    KeySpec::new(
        "sagas.driven_max",
        count(1, 65_536),
        "The most sagas that this daemon drives at a time. A further one is answered with 429; of those that other daemons have left behind, the rest \
         wait for their turn.",
    )
    .default("1024"),
    KeySpec::new(
        "sagas.step_time",
        span(Span::secs(1), HOUR),
        "How long a step is tried that gives no clear answer, before the saga turns back; never longer than limits.idempotency_ttl. \
         The wait for a lock comes on top.",
    )
    .default("1min"),
    KeySpec::new(
        "sagas.keep",
        span(Span::secs(1), Span::secs(30 * 86_400)),
        "How long a saga that has ended can still be looked at.",
    )
    .default("1d"),
    KeySpec::new(
        "sagas.http_hosts",
        Kind::List { item: &HOST_PORT, max: 256 },
        "The hosts that steps of sagas may call over HTTP, each with its port. Whoever may begin sagas can call them from this daemon. Give all daemons the \
         same: whichever drives the saga calls. Redirects are not followed.",
    )
    .default(""),
    KeySpec::new(
        "sagas.http_timeout",
        span(Span::millis(10), Span::secs(600)),
        "How long one such call may take before it is repeated, under the same Idempotency-Key.",
    )
    .default("10s"),
    KeySpec::new(
        "sagas.http_key_quoted",
        Kind::Bool,
        "Whether that Idempotency-Key stands in double quotes, as the header's draft has it (draft-ietf-httpapi-idempotency-key-header) and some hosts ask for. A host that \
         compares it as it came takes a repeat in the other form for a new call, so change it at all daemons while no saga runs.",
    )
    .default("false"),
];
