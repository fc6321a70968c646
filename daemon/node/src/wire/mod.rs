//! The data messages between nodes, encoded with `postcard`. The mesh negotiates the wire version through ALPN (M3).

pub(crate) mod cache;
pub(crate) mod commands;
pub(crate) mod departure;
pub(crate) mod error;
pub(crate) mod frames;
pub(crate) mod mirror;
pub(crate) mod refusal;

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_council::WireError;
use isochrone_gossip::CallError;
use isochrone_gossip::{PeerBytes, ServiceId, WireVersion};
use isochrone_ident::{Epoch, Hlc, Key, Kind, Namespace, NodeId, Region, Slot, Version, WallMicros};
use isochrone_placement::SlotSet;
use isochrone_replica::{
    Causes, CopyHeartbeat, CopyTicket, Delta, Entry, KeyHash, Opening, Position, Record, ReportedWatermarks, Sequence, Session,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::wire::cache::{KeyTags, PackedEviction};
use crate::wire::error::ExchangeError;

/// Raft messages, joins and forwarded proposals.
pub(crate) const COUNCIL: ServiceId = ServiceId(1);
/// The replication stream, on which a daemon sends the writes that it accepted (E5).
pub(crate) const REPLICATE: ServiceId = ServiceId(2);
/// A read of one key.
pub(crate) const READ: ServiceId = ServiceId(3);
/// A page of key names.
pub(crate) const LIST: ServiceId = ServiceId(4);
/// A page of a slot's records, for a new replica.
pub(crate) const FETCH: ServiceId = ServiceId(5);
/// Which moving slots a new replica has finished fetching.
pub(crate) const FILLED: ServiceId = ServiceId(6);
/// The states of named keys.
pub(crate) const PULL: ServiceId = ServiceId(7);
/// Read repair: a state that a quorum read found to be newer than the receiver's.
pub(crate) const READ_REPAIR: ServiceId = ServiceId(8);
/// Digests and rows for anti-entropy.
pub(crate) const COMPARE: ServiceId = ServiceId(9);
/// The invalidation stream from a replica to a daemon that holds read copies (E10).
pub(crate) const COPIES: ServiceId = ServiceId(10);
/// The channels from proposers to acceptors (the Q rules): one for small messages and one for bulk data.
pub(crate) const QUORUM: ServiceId = ServiceId(11);
/// Calls between the strong paths of two daemons: forwarded proposals, listings and slot ownership.
pub(crate) const STRONG: ServiceId = ServiceId(12);

/// Tells a member that is about to be removed to stop accepting writes, and to deliver its remaining ones.
pub(crate) const DRAIN: ServiceId = ServiceId(16);
/// A transaction for its arbiter (T6).
pub(crate) const ARBITER: ServiceId = ServiceId(17);
/// Strong writes by a daemon's clients, for a watch that missed them.
pub(crate) const JOURNAL: ServiceId = ServiceId(18);
/// The stream that carries a response that is larger than a frame.
pub(crate) const PIECES: ServiceId = ServiceId(19);
/// Key changes at a daemon: the stream to another daemon's watch hub, and the call that fetches missed changes.
pub(crate) const WATCH: ServiceId = ServiceId(15);
/// Which release a member runs, and which cluster format may be written.
pub(crate) const UPGRADE: ServiceId = ServiceId(25);
/// The cut of a backup, and its pages.
pub(crate) const BACKUP: ServiceId = ServiceId(29);
/// An operator's command about the receiver's departure.
pub(crate) const DEPARTURE: ServiceId = ServiceId(30);
/// Certificate renewal. The request is the sender's next public key in DER, and the response is a certificate chain in PEM.
pub(crate) const RENEW: ServiceId = ServiceId(31);
/// Messages between proxy caches: calls for purges, and channels for misses.
pub(crate) const CACHES: ServiceId = ServiceId(40);
/// Waits for a revision of the cluster file to become active at the receiver.
pub(crate) const ACTIVATION: ServiceId = ServiceId(41);
/// A daemon reports its store's progress, so that a rollback can be detected (M12).
pub(crate) const PROGRESS: ServiceId = ServiceId(42);
/// How far the receiver has erased a removed namespace (N3).
pub(crate) const ERASURE: ServiceId = ServiceId(43);
/// The highest level of a cluster file that the receiver reads. The request is empty, and the response is a `u32`.
pub(crate) const FILE_LEVEL: ServiceId = ServiceId(47);
/// ACME challenges, seal keys and session ticket keys. The process encodes the messages.
pub(crate) const CERTIFICATES: ServiceId = ServiceId(48);
/// Watermarks of members without a stream (E14). The request is a [`WatermarkRequest`], and the response an optional [`WatermarkReport`].
pub(crate) const WATERMARKS: ServiceId = ServiceId(49);
/// Calls for Redis commands. Before format 8, also the stream of published messages.
pub(crate) const REDIS: ServiceId = ServiceId(50);
/// The versions of a cache's recent entries. Only release 0.5.0 calls it.
pub(crate) const REVALIDATE: ServiceId = ServiceId(51);
/// The receiver's system time (E4). The request is empty.
pub(crate) const CLOCK: ServiceId = ServiceId(52);
/// The number of a cache's keys in some slots.
pub(crate) const COUNT: ServiceId = ServiceId(53);
/// The same for the keys with a TTL.
pub(crate) const COUNT_EXPIRING: ServiceId = ServiceId(55);
/// The stream on which a daemon reports how many subscribers its Redis channels have.
pub(crate) const SUBSCRIPTIONS: ServiceId = ServiceId(56);
/// A member requests its next HTTPS certificate: the names and a public key. The response is a PEM chain. Since cluster format 8.
pub(crate) const RENEW_HTTPS: ServiceId = ServiceId(57);
/// Calls about evictable keys. Since cluster format 8.
pub(crate) const EVICTABLE: ServiceId = ServiceId(58);
/// Like [`PULL`], without the bytes that replication would not send either (C8). The response is followed by the names of the
/// collections that need a [`COLLECTION`] stream. Since cluster format 8.
pub(crate) const PULL_KEYS: ServiceId = ServiceId(59);
/// The stream of published messages, with the writes that they follow (R13). Since cluster format 8.
pub(crate) const MESSAGES: ServiceId = ServiceId(60);
/// Like [`READ`], while another replica is being waited for. The response is a [`HedgeResponse`]. Since cluster format 8.
pub(crate) const READ_HEDGE: ServiceId = ServiceId(61);
/// Renews the sender's write lease (E15). Only daemons that know the setting `write_lease` call it.
pub(crate) const WRITE_LEASE: ServiceId = ServiceId(62);
/// Like [`FETCH`], for the namespaces of one table, which follow the request (P8). The response is followed by the names of the
/// collections that need a [`COLLECTION`] stream. Since cluster format 8.
pub(crate) const FETCH_TABLE: ServiceId = ServiceId(63);
/// The traffic and the size of namespaces at the receiver (P8). Since cluster format 8.
pub(crate) const NAMESPACE_USE: ServiceId = ServiceId(64);
/// A stream that lets the receiver drive one table's move of a strong slot. The request is a `Scope`, and the response says whether all
/// keys are certified. Since cluster format 8.
pub(crate) const STRONG_MOVE: ServiceId = ServiceId(65);
/// The stream of a client's request, from a daemon outside the regions of a namespace that stays in them (P10). Since cluster format 8.
pub(crate) const RELAY: ServiceId = ServiceId(66);
/// The same for Redis commands.
pub(crate) const RELAY_REDIS: ServiceId = ServiceId(67);
/// The same for fills, which also go to their coordinator (F1).
pub(crate) const RELAY_FILL: ServiceId = ServiceId(68);
/// Invalidations by tag and prefix, and how far the receiver has swept (F5). Since cluster format 8.
pub(crate) const INVALIDATIONS: ServiceId = ServiceId(69);
/// The stream of a large collection's parts (R16). Since cluster format 8.
pub(crate) const COLLECTION: ServiceId = ServiceId(70);
/// Like [`READ`], unless the key is a large collection (R16). The response is a [`HedgeResponse`]. Since cluster format 8.
pub(crate) const READ_UNLESS_LARGE: ServiceId = ServiceId(71);

/// Watermarks that hold for every receiver: of one member, or the minimum of several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WatermarkReport {
    /// The fingerprint of the members and the placement phase for which they hold.
    pub(crate) view: u64,
    pub(crate) watermarks: ReportedWatermarks,
}

/// A request of [`WATERMARKS`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WatermarkRequest {
    /// The sender's own, for a gateway of its region. The response is the cluster's.
    Member(WatermarkReport),
    /// Those of the sender's region, for a gateway of another. The response is that region's.
    Region(Option<WatermarkReport>),
    /// Asks the receiver to keep its replication stream to the sender open for a while.
    Heartbeats,
}

/// A message on the replication stream, from the daemon that accepted the writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReplicationMessage {
    /// The part of the sender's log that the receiver needs, up to and including `through`.
    Batch {
        /// The last operation that this covers.
        through: Sequence,
        /// The items to apply, in log order. Empty if all operations were skipped.
        items: Vec<ReplicationItem>,
        /// The stored responses to the requests that made these writes.
        answers: Vec<AnsweredRequest>,
    },
    /// States that the preceding batches on the stream are complete up to these watermarks.
    Heartbeat {
        /// The sender's watermarks.
        heard: ReportedWatermarks,
        /// The placement epoch under which the sender chose what to send.
        epoch: Epoch,
        /// The number of client requests that the sender has received since it started. Only release 0.5.0 reads it.
        requests: u64,
    },
    /// The sender trimmed its log up to and including `through` before the receiver had all of it. The receiver must run anti-entropy with
    /// the sender, which still has the states.
    Lapsed {
        /// The last operation that may be missing.
        through: Sequence,
    },
    /// A part of a batch that is longer than a frame.
    Piece {
        /// The next bytes of the encoded batch.
        bytes: Bytes,
        /// Whether this piece completes the batch.
        is_last: bool,
    },
    /// A batch as one zstd frame.
    Compressed {
        /// The length of the encoded batch.
        length: u64,
        /// The zstd frame.
        bytes: Bytes,
    },
    /// Evictable keys that clients have read (C9). Since cluster format 8.
    Uses(isochrone_store::internal::UseReport, KeyTags),
}

/// The replicated update of one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReplicationItem {
    /// The key's namespace.
    pub(crate) ns: Namespace,
    /// The key's kind.
    pub(crate) kind: Kind,
    /// The key.
    pub(crate) key: Key,
    /// The update.
    pub(crate) what: ItemBody,
}

/// A full state or a delta.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum ItemBody {
    /// The full state, to be merged.
    State(Record),
    /// One write. For a set, map or register, it must be applied in the sender's write order (E2). For a counter, it is the sender's total
    /// contribution.
    Delta {
        /// The write's version.
        version: Version,
        /// What it changes.
        delta: Delta,
        /// Its causal dependencies (E9).
        causes: Option<Arc<Causes>>,
    },
    /// The sender does not have the contents of an evictable write. The receiver evicts the key, unless it has that write or a later
    /// plain one (C11).
    Invalidate {
        /// The writer.
        node: NodeId,
        /// The write's time.
        at: Hlc,
    },
    /// The sender's evictions of this key and of others. The receiver unpacks them into states first. Since cluster format 8.
    Evictions(Vec<PackedEviction>),
}

impl ReplicationItem {
    /// The highest timestamp in the item.
    pub(crate) fn latest(&self) -> Hlc {
        match &self.what {
            ItemBody::State(record) => record.latest(),
            ItemBody::Invalidate { at, .. } => *at,
            ItemBody::Evictions(_) => Hlc::ZERO,
            ItemBody::Delta { version, delta, causes } => {
                let caused = causes.as_ref().map_or(Hlc::ZERO, |causes| causes.latest());
                version.hlc.max(delta.latest()).max(caused)
            }
        }
    }

    /// Whether the write's causal dependencies are plausible, that is, not later than the write itself.
    pub(crate) fn has_credible_causes(&self) -> bool {
        match &self.what {
            ItemBody::State(record) => record.has_credible_causes(),
            ItemBody::Delta { .. } | ItemBody::Evictions(_) | ItemBody::Invalidate { .. } => true,
        }
    }

    /// The item's approximate size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let what = match &self.what {
            ItemBody::State(record) => record.bytes(),
            ItemBody::Invalidate { .. } => size_of::<(NodeId, Hlc)>(),
            ItemBody::Evictions(list) => size_of_val(list.as_slice()),
            ItemBody::Delta { delta, .. } => postcard::serialized_size(delta).unwrap_or(0),
        };
        what + self.key.as_bytes().len()
    }
}

/// The stored response to a request with an idempotency key. It is replicated so that a retry in another region gets the same response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnsweredRequest {
    /// The idempotency key.
    pub(crate) request: Bytes,
    /// The response, in its stored form.
    pub(crate) answer: Bytes,
    /// When it expires.
    pub(crate) until: WallMicros,
}

/// A message on the replication stream, from the replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReplicationResponse {
    /// Everything up to `through` is durable here.
    Acknowledged {
        /// The last operation covered.
        through: Sequence,
        /// The placement epoch that the replica knows.
        epoch: Epoch,
    },
    /// The batch that ends at `through` was rejected as a whole. The sender may retry on a new stream after a delay.
    Refused {
        /// The batch.
        through: Sequence,
        /// A human-readable reason.
        reason: String,
    },
    /// An anti-entropy run that began after [`ReplicationMessage::Lapsed`] has finished. Everything up to `through` is durable here.
    CaughtUp {
        /// The last operation covered.
        through: Sequence,
    },
    /// Like `Acknowledged`, but the store had no space for the batch's durable writes, other than deletes. The replica lapses (C7).
    Skipped {
        /// The last operation covered.
        through: Sequence,
        /// The placement epoch that the replica knows.
        epoch: Epoch,
    },
}

/// A read of one key at a replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReadRequest {
    /// The namespace.
    pub(crate) ns: Namespace,
    /// The key's kind.
    pub(crate) kind: Kind,
    /// The key.
    pub(crate) key: Key,
    /// The client's session. The replica responds once it has every write that the session has seen (E9).
    pub(crate) session: Session,
    /// Set if the requester wants to keep the response as a read copy (E10).
    pub(crate) copy: Option<CopyRequest>,
}

/// The part of a read request that asks for a read copy (E10).
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CopyRequest {
    /// The invalidation stream that will cover the copy. The replica adds the key's slot to it.
    pub(crate) opening: Opening,
    /// The key's latest write that was recently announced to the requester. If the replica does not have it yet, it waits briefly.
    pub(crate) announced: Option<Version>,
}

/// Requests the states of keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PullRequest {
    /// The keys.
    pub(crate) names: Vec<(Namespace, Kind, Key)>,
}

/// The response to a [`PullRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PullResponse {
    /// The states of the first `looked_at` keys. Absent keys are omitted.
    pub(crate) entries: Vec<Entry>,
    /// How many keys this response covers. At least one.
    pub(crate) looked_at: u32,
    /// The responder's stable time before it read its store (E7).
    pub(crate) stable_through: Hlc,
}

/// Read repair: a newer state of a key, for a replica that a quorum read found to be stale.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReadRepairRequest {
    /// The key and its state.
    pub(crate) entry: Entry,
}

/// The response to a [`ReadRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReadResponse {
    /// The key's state, tombstones included.
    pub(crate) record: Option<Record>,
    /// An upper bound on the state's staleness in milliseconds, if known.
    pub(crate) age_ms: Option<u64>,
    /// The replica's region.
    pub(crate) region: Region,
    /// The ticket for a read copy of the state, if the requester may keep one (E10).
    pub(crate) ticket: Option<CopyTicket>,
}

/// The response to a read that may leave out the state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum HedgeResponse {
    Whole(ReadResponse),
    /// The state has this many bytes. It is left out, because the first replica is probably still sending it.
    Large(u64),
    /// The key is a large collection, so commands should go to a replica.
    Collection,
}

/// The watermarks of a replica that has not heard from some members for a while. Its heartbeats stand still meanwhile (E10).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PartialWatermarks {
    /// The position of the last invalidation before them.
    pub(crate) position: Position,
    /// The fingerprint of the members and the placement phase for which they hold.
    pub(crate) view: u64,
    /// The replica has the writes of these members up to these times.
    pub(crate) lagging: Vec<(NodeId, Hlc)>,
    /// It has those of all others up to this time.
    pub(crate) others: Hlc,
    /// The watermark for namespaces with write leases (E15).
    pub(crate) leased: Hlc,
}

/// A message on the invalidation stream, from the daemon that holds read copies (E10).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum CopyStreamRequest {
    /// The first message. It identifies the stream and subscribes to slots.
    Open {
        /// The stream's generation number. A daemon's later streams have higher numbers.
        opening: Opening,
        /// The slots.
        slots: SlotSet,
    },
    /// Subscribes to more slots.
    Add {
        /// The slots.
        slots: Vec<Slot>,
    },
}

/// A message on the invalidation stream, from the replica (E10).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum CopyStreamResponse {
    /// Consecutive writes that have become visible.
    Changed {
        /// The stream position of the first write. The others follow consecutively.
        first: Position,
        /// The keys, and the latest write in each.
        keys: Vec<(KeyHash, Version)>,
    },
    /// States that every write up to a given time has been announced.
    Heartbeat(CopyHeartbeat),
    /// The subscriber's queue overflowed. The stream ends, and its last invalidations are lost.
    Overflowed,
    /// The replica has reached its limit of streams. Carries a human-readable reason.
    Refused(String),
    /// Follows a heartbeat while members lag. This variant and the next exist since cluster format 8.
    Partial(PartialWatermarks),
    /// At the ticket's position, the replica's state of the key is the subscriber's own write of this version.
    Stored(KeyHash, Version, CopyTicket),
}

/// Requests a page of key names from one replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ListRequest {
    /// The namespace.
    pub(crate) ns: Namespace,
    /// Only keys of this kind.
    pub(crate) kind: Kind,
    /// Only keys with this prefix.
    pub(crate) prefix: Bytes,
    /// Only keys after this one.
    pub(crate) after: Option<Key>,
    /// The maximum number of keys.
    pub(crate) limit: u32,
    /// Only keys in these slots. `None` means all slots.
    pub(crate) slots: Option<Vec<Slot>>,
    /// Whether to include tombstones and expired keys.
    pub(crate) dead: bool,
    /// The client's session. The replica responds once it has every write that the session has seen (E9).
    pub(crate) session: Session,
}

/// A key's metadata in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeySummary {
    /// The key.
    pub(crate) key: Key,
    /// Its latest write.
    pub(crate) version: Version,
    /// The hash of a typed key's visible value.
    pub(crate) etag: Option<u128>,
    /// Its size.
    pub(crate) bytes: u64,
    /// When it expires.
    pub(crate) expires_at: Option<WallMicros>,
}

impl From<KeySummary> for isochrone_command::Listed {
    fn from(KeySummary { key, version, etag, bytes, expires_at }: KeySummary) -> Self {
        Self { key, version, etag, bytes, expires_at }
    }
}

/// A key of a [`ListResponse`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedState {
    /// The metadata returned to the client.
    pub(crate) listed: KeySummary,
    /// Whether the key has a value. The reader decides whether that value has expired (E8).
    pub(crate) live: bool,
}

/// The response to a [`ListRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ListResponse {
    /// The keys, in byte order.
    pub(crate) entries: Vec<ListedState>,
    /// The continuation key: all keys up to this one have been scanned. `None` if the listing is complete.
    pub(crate) next: Option<Key>,
    /// An upper bound on the listing's staleness in milliseconds, if known.
    pub(crate) age_ms: Option<u64>,
    /// The versions of the deleted and expired keys that were omitted. The client's session must include them.
    pub(crate) gone: Session,
}

impl ListResponse {
    /// Looks up a key's entry.
    pub(crate) fn find(&self, key: &Key) -> Option<&ListedState> {
        let place = self.entries.binary_search_by(|entry| entry.listed.key.cmp(key)).ok()?;
        self.entries.get(place)
    }
}

/// A new replica's request for pages of slots.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FetchRequest {
    /// The slots, in order of preference. The response covers as many as fit.
    pub(crate) slots: Vec<Slot>,
    /// In the first slot, only keys after this one.
    pub(crate) after: Option<(Namespace, Kind, Key)>,
    /// The epoch that the slots are moving from. A source at a different epoch rejects the request.
    pub(crate) epoch: Epoch,
}

/// A page of one slot's records, starting at the requested position.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SlotPage {
    /// The slot.
    pub(crate) slot: Slot,
    /// The records, tombstones included.
    pub(crate) entries: Vec<Entry>,
    /// Where the next page begins. `None` at the end of the slot.
    pub(crate) next: Option<(Namespace, Kind, Key)>,
}

/// The response to a [`FetchRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FetchResponse {
    /// One page for each of the first requested slots, and at least one. Only the last may have a `next`.
    pub(crate) pages: Vec<SlotPage>,
    /// The source's stable time. It had every write up to this time, and no more can arrive. A record at or before this time that is
    /// missing from a page has therefore been deleted (E7).
    pub(crate) stable_through: Hlc,
}

/// Asks a new replica which slots it has finished fetching in the move from `epoch`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FilledRequest {
    /// The epoch that the move starts from.
    pub(crate) epoch: Epoch,
}

/// The response to a [`FilledRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FilledResponse {
    /// The slots. Empty if the replica is at a different epoch.
    pub(crate) slots: Vec<Slot>,
}

/// The maximum size of a thread's encoding buffer. A larger buffer is not reused.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

thread_local! {
    /// Reused, so that it does not have to grow again for each message.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Encodes a message.
pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    let encoded = encode_in_scratch(message);
    if encoded.capacity() > SCRATCH_BYTES_MAX {
        return Bytes::from(encoded);
    }
    let bytes = Bytes::copy_from_slice(&encoded);
    SCRATCH.set(encoded);
    bytes
}

/// Encodes a message into this thread's buffer, and lends the bytes to `take`.
pub(crate) fn with_encoded<T: Serialize, R>(message: &T, take: impl FnOnce(&[u8]) -> R) -> R {
    let encoded = encode_in_scratch(message);
    let result = take(&encoded);
    if encoded.capacity() <= SCRATCH_BYTES_MAX {
        SCRATCH.set(encoded);
    }
    result
}

fn encode_in_scratch<T: Serialize>(message: &T) -> Vec<u8> {
    let mut scratch = SCRATCH.take();
    scratch.clear();
    postcard::serialize_with_flavor(message, scratch).expect("messages are plain values, which always encode")
}

/// Decodes a peer's message in the negotiated wire version (M3).
pub(crate) fn read<T: DeserializeOwned>(message: &PeerBytes) -> Result<T, ExchangeError> {
    read_in(message.version, message)
}

/// Like [`read`], for a part of a frame.
pub(crate) fn read_in<T: DeserializeOwned>(version: WireVersion, message: &[u8]) -> Result<T, ExchangeError> {
    match version {
        WireVersion(0 | 1) => decode(message),
        WireVersion(other) => Err(ExchangeError::UnknownVersion(other)),
    }
}

/// Decodes a stored value. Use [`read`] for messages from peers.
///
/// # Errors
/// [`ExchangeError::Undecodable`] if the bytes are not a valid `T`.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ExchangeError> {
    postcard::from_bytes(bytes).map_err(ExchangeError::from)
}

/// Converts a failed call into the council's error type.
pub(crate) fn wire_error(error: CallError) -> WireError {
    match error {
        CallError::Refused(reason) => WireError::Refused(reason),
        other if other.is_unsent() => WireError::Unsent(other.to_string()),
        other => WireError::Unknown(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn hostile_bytes_are_refused_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode::<ReplicationMessage>(&bytes);
            let _ = decode::<ReplicationResponse>(&bytes);
            let _ = decode::<ReadRequest>(&bytes);
            let _ = decode::<ReadRepairRequest>(&bytes);
            let _ = decode::<PullRequest>(&bytes);
            let _ = decode::<PullResponse>(&bytes);
            let _ = decode::<ReadResponse>(&bytes);
            let _ = decode::<CopyStreamRequest>(&bytes);
            let _ = decode::<CopyStreamResponse>(&bytes);
            let _ = decode::<ListRequest>(&bytes);
            let _ = decode::<ListResponse>(&bytes);
            let _ = decode::<FetchRequest>(&bytes);
            let _ = decode::<FetchResponse>(&bytes);
            let _ = decode::<FilledRequest>(&bytes);
            let _ = decode::<FilledResponse>(&bytes);
        }
    }
}
