//! The messages of [`crate::wire::REDIS`].

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Namespace, Version};
use serde::{Deserialize, Serialize};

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
}

/// A message on the stream of published messages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PublishedMessage {
    pub(super) ns: Namespace,
    pub(super) channel: Bytes,
    pub(super) payload: Bytes,
}
