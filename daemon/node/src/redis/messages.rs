//! The messages of [`crate::wire::REDIS`].

use std::collections::BTreeMap;

use bytes::Bytes;
use isochrone_command::internal::MissTime;
use isochrone_ident::{Hlc, Key, Namespace, NodeId, Slot, Version};
use isochrone_redis::internal::{Notice, NoticeLevel};
use isochrone_replica::{Opening, Position, Record};
use serde::{Deserialize, Serialize};

use crate::wire::ReadResponse;

/// The time of the latest flush of each namespace.
pub(super) type FlushTimes = Vec<(Namespace, Version)>;

/// A call.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RedisRequest {
    /// The response is a [`ForwardedOutcome`].
    Run(ForwardedBatch),
    /// The sender's flush times. The response has the receiver's, once it has merged these on disk.
    Flushes(FlushTimes),
    /// A `SCAN` cursor that the receiver may have issued. The response is the last key before it, if so.
    Cursor(u64),
    /// Waits until `count` other replicas have the receiver's writes. The response is the number that do.
    Wait { ns: Namespace, count: u32, timeout_ms: u32 },
    /// Locks keys at their home until the call's deadline (C6). The response is a [`LockOutcome`].
    Lock(LockRequest),
    /// Runs commands under these locks, as of `now_ms`, and releases the locks. The response is a [`ForwardedOutcome`].
    Commit { locks: u64, now_ms: i64, batch: ForwardedBatch },
    /// Releases these locks.
    Unlock(u64),
    /// A step of a hand-over (C3).
    HandOver(HandOverStep),
    /// Like `Lock`, for keys that the sender deletes. A string or a hash comes as an empty string.
    LockToDelete(LockRequest),
    /// Replaces `Run` and `Commit`. The sender gets the notices, and publishes the messages. Since cluster format 8.
    RunWithNotices(ForwardedBatch, ForwardedOptions),
    /// A neighbour has written to these slots at a home in another region, whose clock this was afterwards (R3). Since cluster format 8.
    Written { slots: Vec<Slot>, home: NodeId, clock: Hlc },
    /// The response is the [`EarlierWrites`] of the receiver's clients (R13). This variant and the later ones exist since cluster format 8.
    EarlierWrites,
    /// The response is an [`Arrival`], once the receiver's store has these writes.
    AwaitArrival(EarlierWrites),
    /// The receiver responds with `true` once its clients can read these writes.
    AwaitReadable(EarlierWrites),
    /// Watched keys. The response has their versions after the receiver's redundant writes.
    SkipRedundant(Namespace, Vec<(Key, u128)>),
    /// The response is a [`BundleResponse`].
    Bundle(Bundle),
}

/// The requests of several clients for a neighbour's fast path.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Bundle {
    /// The sender's clock. The commands are ordered after it.
    pub(super) clock: Hlc,
    /// The receiver writes nothing at a later timestamp (R4).
    pub(super) fence: Hlc,
    pub(super) parts: Vec<BundlePart>,
}

/// One client's request in a [`Bundle`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BundlePart {
    pub(super) ns: Namespace,
    /// The sender's last flush of the namespace.
    pub(super) flush: Option<Version>,
    pub(super) work: BundledWork,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum BundledWork {
    /// Runs a pipeline.
    Run { commands: Vec<Vec<Bytes>>, is_resp3: bool, notice_level: ForwardedLevel },
    /// Reads keys as they are at one time.
    Read(Vec<Key>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BundleResponse {
    /// One for each part.
    pub(super) outcomes: Vec<BundledOutcome>,
    /// The receiver's clock afterwards.
    pub(super) clock: Hlc,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum BundledOutcome {
    /// Nothing was run.
    Declined,
    /// The commands that have no result were not run.
    Ran(Vec<EncodedResult>),
    Records(Vec<Option<Record>>),
}

/// A command's encoded reply, and its notices.
pub(super) type EncodedResult = (Bytes, Vec<ForwardedNotice>);

/// The writes that a message follows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EarlierWrites {
    /// What each daemon has accepted up to this time.
    pub(super) accepted: BTreeMap<NodeId, Hlc>,
    pub(super) flushes: FlushTimes,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Arrival {
    TimedOut,
    /// With the position after the writes' invalidations, if the sender holds read copies.
    Arrived(Option<(Opening, Position)>),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ForwardedOptions {
    pub(super) shared_channels: Option<Namespace>,
    pub(super) under_locks: Option<UnderLocks>,
    /// With `None`, the receiver publishes the messages itself.
    pub(super) notice_level: Option<ForwardedLevel>,
    /// The receiver writes nothing at a later timestamp (R4).
    pub(super) fence: Option<Hlc>,
    /// The sender's invalidation stream from the receiver, if it wants read copies of the keys that it writes.
    pub(super) copies: Option<Opening>,
    pub(super) misses: Vec<ForwardedMiss>,
}

/// A key whose first write in a batch is a fill (F6), with the fields of its [`MissTime`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwardedMiss {
    key: Key,
    safe: Hlc,
    clock: Hlc,
}

impl ForwardedMiss {
    pub(super) fn of(misses: &BTreeMap<Key, MissTime>) -> Vec<Self> {
        misses.iter().map(|(key, miss)| Self { key: key.clone(), safe: miss.safe, clock: miss.clock }).collect()
    }

    pub(super) fn into_map(misses: Vec<Self>) -> BTreeMap<Key, MissTime> {
        misses.into_iter().map(|Self { key, safe, clock }| (key, MissTime { safe, clock })).collect()
    }
}

/// The state of a key after a forwarded batch, for the sender to keep as a read copy.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WrittenState {
    pub(super) key: Key,
    pub(super) state: ReadResponse,
    /// The command and the argument that hold the value of a string. The state has an empty one then.
    pub(super) value_at: Option<(u32, u32)>,
}

/// Marks a batch as one home's part of a larger batch (C6).
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct UnderLocks {
    pub(super) locks: u64,
    pub(super) now_ms: i64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwardedLevel(#[serde(with = "LevelLayout")] pub(super) NoticeLevel);

#[derive(Serialize, Deserialize)]
#[serde(remote = "NoticeLevel")]
enum LevelLayout {
    Messages,
    Changes,
    Reads,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwardedNotice(#[serde(with = "NoticeLayout")] pub(super) Notice);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Notice")]
enum NoticeLayout {
    Message { channel: Bytes, payload: Bytes },
    Changed(Bytes),
    Read { key: Bytes, ttl_ms: Option<u64> },
    Event { key: Bytes, name: Option<Bytes>, revision: Option<u64> },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LockRequest {
    /// Identifies the sender's locks. Another request with the same number adds to them.
    pub(super) locks: u64,
    pub(super) ns: Namespace,
    /// In the order of their slots.
    pub(super) keys: Vec<Key>,
    /// Whether the receiver waits until the deadline for a lock that is held, or only briefly.
    pub(super) may_wait: bool,
    pub(super) wants_records: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum LockOutcome {
    /// The records of as many of the first keys as fit, if they were requested.
    Locked(Vec<Option<Record>>),
    /// The sender must release its locks, and try again.
    Busy,
    /// Another replica stands in for the receiver.
    Away,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum HandOverStep {
    /// The response is the latest timestamp that the receiver has issued or seen.
    Clock,
    /// The receiver responds once it has the writes that the members it can reach have made so far.
    CatchUp,
    /// The sender is about to stop. The receiver responds once its batches in flight, and the strong writes that it forwarded to the
    /// sender, have finished.
    Leave,
    /// The sender is a home again. The receiver responds once its batches in flight have finished.
    /// The response lists the daemons to which the receiver has recently forwarded writes.
    Return,
    /// The sender has used another replica in place of the receiver. The response says whether it may stop without waiting for `Return`.
    Recall,
    /// The receiver responds once it has applied this many council decisions, and has finished the batches that it routed before.
    Switch(u64),
}

/// Commands for the home of their keys, or for the owner of a contended strong key.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwardedBatch {
    pub(super) namespace: Namespace,
    pub(super) strong_keys: Option<(Namespace, Vec<Bytes>)>,
    pub(super) commands: Vec<Vec<Bytes>>,
    pub(super) is_transaction: bool,
    pub(super) watched: Vec<(Key, u128)>,
    pub(super) is_resp3: bool,
    /// The sender's clock and its last flush of the namespace. The commands are ordered after both.
    pub(super) clock: Hlc,
    pub(super) flush: Option<Version>,
}

/// The result of a [`ForwardedBatch`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ForwardedOutcome {
    /// The encoded replies, and the receiver's clock afterwards. The commands of a pipeline that have no reply were not run.
    Ran { replies: Vec<Bytes>, clock: Hlc },
    /// A watched key has changed.
    Aborted,
    /// The commands failed together, with this encoded error.
    Failed(Bytes),
    /// Nothing was run, and the sender should run the commands itself.
    Declined,
    /// Nothing was run, because a hand-over is in progress. The sender should try again.
    Busy,
    /// Nothing was run, because another replica stands in for the receiver.
    Away,
    /// Like `Ran`, with each reply's notices. Since cluster format 8.
    RanWithNotices { results: Vec<EncodedResult>, clock: Hlc, written: Vec<WrittenState> },
}

/// A frame of [`crate::wire::MESSAGES`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum MessageFrame {
    Message(PublishedMessage),
    /// The next messages follow these writes.
    After(EarlierWrites),
    /// A command's keyspace event, which stands for the key's writes up to a time or revision (R14).
    Event {
        ns: Namespace,
        key: Key,
        name: Option<Bytes>,
        through: u64,
    },
}

/// Before cluster format 8, it is a frame of [`crate::wire::REDIS`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PublishedMessage {
    pub(super) ns: Namespace,
    pub(super) channel: Bytes,
    pub(super) payload: Bytes,
}

/// A message of [`crate::wire::SUBSCRIPTIONS`]. The receiver acknowledges each with a frame of one byte.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SubscriptionUpdate {
    /// Whether it replaces what the stream has reported so far.
    pub(super) is_reset: bool,
    pub(super) counts: Vec<SubscriberCount>,
}

/// The sender's subscriptions of one name.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SubscriberCount {
    pub(super) ns: Namespace,
    pub(super) is_pattern: bool,
    pub(super) name: Bytes,
    pub(super) count: u32,
}
