//! Tracks which daemons have recently written each key. This is only a routing hint: a wrong guess costs one round trip.

use std::sync::Mutex;
use std::time::Duration;

use isochrone_ident::{NodeId, lock};
use isochrone_quorum::KeyName;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::QuorumEngine;
use super::latest::LatestByKey;

/// How long a key's write pattern is remembered.
const PATTERN_TTL: Duration = Duration::from_secs(10);
/// The number of consecutive writes after which a key counts as having a single writer.
const SINGLE_WRITER_STREAK: u32 = 2;

/// Whether a key has one writer or several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WritePattern {
    /// Several daemons write it. Their writes go to the slot's owner, which batches them (Q13).
    Shared,
    /// One daemon writes it. After its first proposal, each write takes one round trip from there (Q8).
    Alone,
}

/// The recent write patterns of keys.
#[derive(Debug, Default)]
pub(crate) struct WritePatterns {
    /// For keys in slots that other daemons own: the pattern, and when it was learned.
    learned: Mutex<LatestByKey<(WritePattern, Instant)>>,
    /// For keys in this daemon's own slots: the last writer.
    writers: Mutex<LatestByKey<LastWriter>>,
    /// When a round of this daemon last lost to another proposer.
    lost_rounds: Mutex<LatestByKey<Instant>>,
}

/// The daemon that last wrote a key.
#[derive(Debug, Clone, Copy)]
struct LastWriter {
    node: NodeId,
    /// The number of its consecutive writes.
    times: u32,
    /// When it took over from a different writer.
    other: Option<Instant>,
}

impl QuorumEngine {
    /// Records the write pattern of a key whose slot another daemon owns.
    pub(crate) fn record_write_pattern(&self, key: &KeyName, pattern: WritePattern) {
        lock(&self.write_patterns.learned).put(key, (pattern, Instant::now()));
    }

    /// The write pattern of a key whose slot another daemon owns, if known.
    pub(crate) fn write_pattern(&self, key: &KeyName) -> Option<WritePattern> {
        lock(&self.write_patterns.learned).get(key).filter(|(_, at)| at.elapsed() < PATTERN_TTL).map(|(pattern, _)| *pattern)
    }

    pub(super) fn record_lost_round(&self, key: &KeyName) {
        lock(&self.write_patterns.lost_rounds).put(key, Instant::now());
    }

    /// Whether a round on the key has lost within an operation's deadline. Its rejections show that this daemon reaches a quorum.
    pub(super) fn has_lost_round(&self, key: &KeyName) -> bool {
        lock(&self.write_patterns.lost_rounds).get(key).is_some_and(|at| at.elapsed() < self.deadline())
    }

    /// Records that a client of `writer` writes `key` through this daemon. Returns the pattern to report to `writer`.
    pub(crate) fn record_writer(&self, key: &KeyName, writer: NodeId) -> WritePattern {
        let mut writers = lock(&self.write_patterns.writers);
        let now = match writers.get(key) {
            Some(last) if last.node == writer => LastWriter { times: last.times.saturating_add(1), ..*last },
            Some(_) => LastWriter { node: writer, times: 1, other: Some(Instant::now()) },
            None => LastWriter { node: writer, times: 1, other: None },
        };
        writers.put(key, now);
        // Consecutive writes alone prove nothing: they are common when several daemons each have several writing clients.
        let is_shared = now.other.is_some_and(|at| at.elapsed() < PATTERN_TTL);
        if now.times >= SINGLE_WRITER_STREAK && !is_shared { WritePattern::Alone } else { WritePattern::Shared }
    }
}
