//! The commands that the Redis clients have sent, and what is known about their order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Index;
use std::time::Duration;

use isochrone_simulator::clocks::Clock;
use isochrone_simulator::world::elapsed;

use super::eventual::{EventualModel, Snapshot};
use super::strong::StrongModel;
use super::{NAMESPACES, Reply, STRONG};
use crate::history::Name;
use crate::violation::RunViolation;

/// A bound on the offset and drift of a clock that has not been stepped, in milliseconds.
const CLOCK_ERROR_MS: i64 = 75;
/// Daemons reject timestamps that are further ahead than this, in milliseconds (E4).
const SKEW_MS_MAX: i64 = 500;

/// A command's position in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OpId(pub(super) usize);

/// Whether a command took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Acknowledged,
    NotApplied,
    Unknown,
}

/// A client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClientId {
    pub(super) daemon: usize,
    pub(super) incarnation: u64,
    pub(super) number: u64,
}

/// The end of a command.
#[derive(Debug)]
pub(super) struct Completion {
    pub(super) reply: Reply,
    at: Duration,
    /// Its position among all starts and ends, which is more exact than the simulator's tick.
    pub(super) event: u64,
    /// How far any clock had been behind and ahead by then, in milliseconds.
    skew_ms: (i64, i64),
}

/// One command.
#[derive(Debug)]
pub(super) struct Op {
    client: ClientId,
    database: u32,
    pub(super) command: String,
    sent_at: Duration,
    /// See [`Completion::event`].
    pub(super) event: u64,
    /// `None` while it is in flight, or if its daemon crashed.
    pub(super) completion: Option<Completion>,
    /// Whether its only copy may have been on a disk that was lost.
    may_be_lost: bool,
}

impl Op {
    pub(super) fn reply(&self) -> Option<&Reply> {
        self.completion.as_ref().map(|completion| &completion.reply)
    }

    pub(super) fn outcome(&self) -> Outcome {
        match self.reply() {
            Some(Reply::Error(error)) if !error.starts_with("UNKNOWN") => Outcome::NotApplied,
            Some(Reply::Error(_)) | None => Outcome::Unknown,
            Some(_) if self.may_be_lost => Outcome::Unknown,
            Some(_) => Outcome::Acknowledged,
        }
    }

    /// Whether this command certainly has an earlier timestamp than `later`: it was acknowledged earlier by more than the clocks have
    /// differed, or earlier on the same connection while the clocks were within the allowed skew.
    pub(super) fn precedes(&self, later: &Self) -> bool {
        let (Some(first), Some(second)) = (&self.completion, &later.completion) else { return false };
        let skew_ms = first.skew_ms.1 + second.skew_ms.0 + 2 * CLOCK_ERROR_MS;
        let is_in_sequence = self.client == later.client && skew_ms < SKEW_MS_MAX;
        !matches!(first.reply, Reply::Error(_))
            && first.event < later.event
            && (is_in_sequence || first.at + Duration::from_millis(skew_ms.unsigned_abs()) < later.sent_at)
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` at daemon {} from {:.3} s", self.command, self.client.daemon, self.sent_at.as_secs_f64())?;
        match &self.completion {
            Some(Completion { reply, at, .. }) => write!(f, " to {:.3} s: {reply}", at.as_secs_f64())?,
            None => f.write_str(": no reply")?,
        }
        f.write_str(if self.may_be_lost { " (before a disk loss)" } else { "" })
    }
}

/// All commands, in the order in which they were sent.
#[derive(Debug, Default)]
pub(super) struct Ops {
    all: Vec<Op>,
    events: u64,
    skew_ms: (i64, i64),
}

impl Ops {
    pub(super) fn next_id(&self) -> OpId {
        OpId(self.all.len())
    }

    pub(super) fn begin(&mut self, client: ClientId, database: u32, command: String) -> OpId {
        self.events += 1;
        self.all.push(Op { client, database, command, sent_at: elapsed(), event: self.events, completion: None, may_be_lost: false });
        OpId(self.all.len() - 1)
    }

    pub(super) fn end(&mut self, id: OpId, reply: Reply) {
        self.events += 1;
        self.all[id.0].completion = Some(Completion { reply, at: elapsed(), event: self.events, skew_ms: self.skew_ms });
    }

    /// One line for each command, for a failure report.
    pub(super) fn describe(&self, ids: impl IntoIterator<Item = OpId>) -> String {
        ids.into_iter().map(|id| format!("\n        {}", self[id])).collect()
    }
}

impl Index<OpId> for Ops {
    type Output = Op;

    fn index(&self, id: OpId) -> &Op {
        &self.all[id.0]
    }
}

/// The history of a run's Redis clients.
#[derive(Debug, Default)]
pub struct RedisHistory {
    pub(super) ops: Ops,
    pub(super) eventual: EventualModel,
    pub(super) strong: StrongModel,
    /// The daemons whose clients may still have a command in flight.
    pub(super) busy: BTreeSet<usize>,
    /// The final contents of each database, and the first daemon that read them.
    pub(super) final_states: BTreeMap<u32, (usize, Snapshot)>,
    /// Whether a fault has occurred after which a replica may lack writes to the write-back database.
    pub(super) is_cache_lossy: bool,
}

impl RedisHistory {
    /// The number of acknowledged commands.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.ops.all.iter().filter(|op| op.outcome() == Outcome::Acknowledged).count() as u64
    }

    /// Whether a key belongs to the Redis clients, so that this history accounts for it.
    pub(crate) fn has_key(&self, (ns, key): &Name) -> bool {
        self.eventual.keys.iter().any(|(database, keys)| NAMESPACES[*database as usize] == ns.as_str() && keys.contains(key))
    }

    pub(crate) fn is_busy(&self, daemon: usize) -> bool {
        self.busy.contains(&daemon)
    }

    /// Records how far the clocks are stepped.
    pub(crate) fn record_clocks(&mut self, clocks: &[Clock]) {
        for stepped_ms in clocks.iter().map(|clock| clock.stepped_us / 1000) {
            self.ops.skew_ms = (self.ops.skew_ms.0.max(-stepped_ms), self.ops.skew_ms.1.max(stepped_ms));
        }
    }

    /// Records a fault that the write-back database does not have to survive.
    pub(crate) fn allow_cache_loss(&mut self) {
        self.is_cache_lossy = true;
    }

    /// Records a disk loss. `clean` is the last time at which all replicas had the daemon's writes. It may have been the home of any
    /// later eventual write, and the only daemon that knew of its own flushes.
    pub(crate) fn lose_disk(&mut self, daemon: usize, clean: Duration) {
        for op in self.ops.all.iter_mut().filter(|op| op.database != STRONG) {
            let is_own_flush = op.client.daemon == daemon && op.command == "FLUSHDB";
            op.may_be_lost |= is_own_flush || op.completion.as_ref().is_none_or(|completion| completion.at > clean);
        }
    }

    /// Checks that the strong database is linearizable.
    pub(crate) fn check_strong(&self) -> Vec<RunViolation> {
        self.strong.check(&self.ops)
    }
}
