//! Bounds on requests, values and scripts.

use std::time::Duration;

/// Bounds on requests, values and scripts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The size of a request on the wire.
    pub request_bytes: usize,
    /// The length of a key or a channel.
    pub key_bytes: usize,
    /// Whether a key may be empty, as in Redis.
    pub allows_empty_key: bool,
    /// The length of a string, or of all fields, values and members of a collection.
    pub value_bytes: usize,
    /// The fields or members of a collection, and the count that `HRANDFIELD` and its relatives may request with repetition.
    pub members: usize,
    /// The keys that `KEYS` or one `SCAN` may examine.
    pub listed_keys: usize,
    /// All that one batch writes and publishes.
    pub batch_bytes: usize,
    /// All replies of one batch. A short request can select a large value many times.
    pub reply_bytes: usize,
    /// The length of a script's source.
    pub script_bytes: usize,
    /// The Lua instructions of one script. A step of pattern matching counts as one.
    pub script_instructions: u64,
    /// The processor time of one script, to which each command adds 10 µs. Instructions alone do not bound it, because one instruction can copy megabytes.
    pub script_time: Duration,
    /// The memory of a Lua interpreter, and the size of a script's reply.
    pub script_memory_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request_bytes: 64 << 20,
            key_bytes: 1024,
            allows_empty_key: true,
            value_bytes: 16 << 20,
            members: 1_000_000,
            listed_keys: 1_000_000,
            batch_bytes: 64 << 20,
            reply_bytes: 512 << 20,
            script_bytes: 1 << 20,
            script_instructions: 50_000_000,
            script_time: Duration::from_secs(1),
            script_memory_bytes: 64 << 20,
        }
    }
}
