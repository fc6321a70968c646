//! The keyspace events of Redis 7.0.

/// Each flag of `notify-keyspace-events`, with the events that it selects.
const CLASSES: &[(char, &[&str])] = &[
    ('$', &["set", "append", "incrby", "incrbyfloat", "setbit", "setrange"]),
    ('g', &["del", "expire", "persist", "rename_from", "rename_to", "copy_to"]),
    ('x', &["expired"]),
    ('e', &["evicted"]),
    ('h', &["hset", "hdel", "hincrby", "hincrbyfloat"]),
    ('s', &["sadd", "srem", "spop", "sdiffstore", "sinterstore", "sunionstore"]),
    ('l', &["lpush", "rpush", "lpop", "rpop", "linsert", "lrem", "lset", "ltrim"]),
    ('z', &["zadd", "zincr", "zrem", "zpopmin", "zpopmax", "zdiffstore", "zinterstore", "zunionstore", "zrangestore"]),
    ('z', &["zremrangebylex", "zremrangebyrank", "zremrangebyscore"]),
];

/// The flag that selects an event.
pub fn event_class(name: &[u8]) -> Option<char> {
    CLASSES.iter().find(|(_, names)| names.iter().any(|known| known.as_bytes() == name)).map(|(class, _)| *class)
}

/// Whether the event says that its key no longer exists.
pub fn is_removal_event(name: &[u8]) -> bool {
    matches!(name, b"del" | b"rename_from" | b"expired" | b"evicted")
}
