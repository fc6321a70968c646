//! Who writes which key, as far as was seen of late. Advice: it says by which way a write goes, and a wrong guess costs a round trip.

use std::sync::Mutex;
use std::time::Duration;

use isochrone_ident::{NodeId, lock};
use isochrone_quorum::KeyName;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::QuorumEngine;
use super::latest::LatestByKey;

/// For so long it is remembered who writes a key.
const HABIT: Duration = Duration::from_secs(10);
/// Writes in a row after which a key counts as one daemon's.
const ALONE: u32 = 2;

/// Who writes a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteHabit {
    /// Several daemons: their writes go to the slot's owner, where they run together (Q13).
    Shared,
    /// One daemon: its writes take one round trip from there once it has proposed one (Q8).
    Alone,
}

/// What is known of keys.
#[derive(Debug, Default)]
pub(crate) struct WriteHabits {
    /// What this daemon has learned of keys whose slots others own, and when.
    learned: Mutex<LatestByKey<(WriteHabit, Instant)>>,
    /// Who wrote keys of its own slots last.
    writers: Mutex<LatestByKey<LastWriter>>,
}

/// Who wrote a key last.
#[derive(Debug, Clone, Copy)]
struct LastWriter {
    node: NodeId,
    /// How often in a row.
    times: u32,
    /// When somebody else wrote it before.
    other: Option<Instant>,
}

impl QuorumEngine {
    /// This daemon has learned who writes a key whose slot another one owns.
    pub(crate) fn note_habit(&self, key: &KeyName, habit: WriteHabit) {
        lock(&self.habits.learned).put(key, (habit, Instant::now()));
    }

    /// Who writes a key whose slot another one owns, as far as is known.
    pub(crate) fn habit(&self, key: &KeyName) -> Option<WriteHabit> {
        lock(&self.habits.learned).get(key).filter(|(_, at)| at.elapsed() < HABIT).map(|(habit, _)| *habit)
    }

    /// A write of a key comes by way of this daemon, for the clients of that one: what the latter should know of the key.
    pub(crate) fn note_writer(&self, key: &KeyName, writer: NodeId) -> WriteHabit {
        let mut writers = lock(&self.habits.writers);
        let now = match writers.get(key) {
            Some(last) if last.node == writer => LastWriter { times: last.times.saturating_add(1), ..*last },
            Some(_) => LastWriter { node: writer, times: 1, other: Some(Instant::now()) },
            None => LastWriter { node: writer, times: 1, other: None },
        };
        writers.put(key, now);
        // Where several clients of each of several daemons write, one daemon's writes come in a row again and again.
        let is_shared = now.other.is_some_and(|at| at.elapsed() < HABIT);
        if now.times >= ALONE && !is_shared { WriteHabit::Alone } else { WriteHabit::Shared }
    }
}
