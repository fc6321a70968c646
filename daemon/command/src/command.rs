//! Parsed commands, their results, and the [`Backend`] that executes them.
//!
//! The API parses a request into a [`ReadCommand`], [`WriteCommand`], [`ListCommand`], [`TypedRead`] or [`TypedWrite`]. A [`Backend`] turns
//! that into a [`Served`], [`Written`], [`ListPage`], [`TypedServed`], [`TypedWritten`] or [`Refusal`], which the API renders as a
//! response. These types borrow terms from HTTP, but do not depend on it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{Hlc, Incarnation, Key, Kind, Namespace, NodeId, Region, Version, WallMicros};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::cache_aside::{CachePut, FillOutcome, FillRelease, FillRequest, InvalidateCommand, InvalidationReceipt};
use crate::lock::{LockAcquire, LockHeld, LockRead, LockRelease, LockRenew, LockState};
use crate::refusal::Refusal;
use crate::saga::{SagaBegin, SagaList, SagaLookup, SagaPage, SagaResponse};
use crate::session::SessionToken;
use crate::transaction::{TransactionCommand, TransactionDone};
use crate::typed::{TypedRead, TypedServed, TypedWrite, TypedWritten, describe_kind};
use crate::watch::{WatchCommand, Watching};

/// A consistency level, weakest first. A receipt reports the level that was provided, never a higher one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Level {
    /// A read uses the nearest copy. A write is acknowledged once one replica has made it durable.
    Local,
    /// Reads and writes use a majority of the key's replicas. In a strong namespace, the API replaces this with [`Level::Strong`].
    Quorum,
    /// Linearizable.
    Strong,
}

impl Level {
    /// The level's name in `Isochrone-Consistency`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Quorum => "quorum",
            Self::Strong => "strong",
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The error for a string that is not a [`Level`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the consistency level must be local, quorum or strong, not {0:?}")]
pub struct InvalidLevel(pub String);

impl FromStr for Level {
    type Err = InvalidLevel;

    fn from_str(text: &str) -> Result<Self, InvalidLevel> {
        match text {
            "local" => Ok(Self::Local),
            "quorum" => Ok(Self::Quorum),
            "strong" => Ok(Self::Strong),
            other => Err(InvalidLevel(other.to_owned())),
        }
    }
}

/// A namespace's consistency mode, which is fixed when it is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Replicated as CRDTs: any daemon accepts a write, and replicas converge.
    Eventual,
    /// A quorum commits every write.
    Strong,
}

impl Mode {
    /// The level for a request that specifies none.
    #[must_use]
    pub const fn default_level(self) -> Level {
        match self {
            Self::Eventual => Level::Local,
            Self::Strong => Level::Strong,
        }
    }
}

/// The settings of a namespace that the API needs to validate a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NamespaceView {
    /// Its mode.
    pub mode: Mode,
    /// Whether its values may be dropped at any time.
    pub evictable: bool,
    /// The TTL for a write that specifies none. With `None`, such a write gets `ttl_max`, or never expires.
    pub ttl_default: Option<Duration>,
    /// The longest TTL, or `None` for no limit. A longer one is rejected. It also applies to a write with no TTL and no default.
    pub ttl_max: Option<Duration>,
    /// The largest value in bytes: the lower of the namespace's and the node's limit. A larger one gets a 413.
    pub value_bytes: u64,
}

/// The guarantees of a response, which are sent as its `Isochrone-*` headers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The consistency level that was provided.
    pub consistency: Level,
    /// The region whose copy or replica served the request.
    pub region: Region,
    /// An upper bound on the response's staleness in milliseconds, if one is known.
    pub age_ms: Option<u64>,
    /// The client's new [`SessionToken`] as text (rule E9). It covers the request's token and this response. Responses share the same
    /// string where they can, which keeps it cheap.
    pub session: Option<Arc<str>>,
    /// How a strong operation was executed and what it cost, for diagnosing slow ones (`Isochrone-Path`). Visible ASCII, such as
    /// `way=owner; estimate-ms=80.1; took-ms=79.9; trips=1`. `None` for eventual operations.
    pub path: Option<Arc<str>>,
}

/// Where a read was served from, for `Cache-Status` (RFC 9211).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Source {
    /// This daemon served it from its own copy.
    Hit,
    /// It was forwarded, because this daemon has no copy.
    ForwardedMiss,
    /// It was forwarded, because the request needed stronger guarantees than the local copy provides.
    ForwardedRequest,
}

/// A stored value with its metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// The bytes, as they were written.
    pub value: Bytes,
    /// The `Content-Type` given at the write.
    pub content_type: Option<Arc<str>>,
    /// The version of the write, which is the `ETag`. For a strong key, its [`revision_version`].
    pub version: Version,
    /// When its TTL ends, or `None` if it has none. A value with a stale window is still served after that.
    pub expires_at: Option<WallMicros>,
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The value, or `None` if the key is absent (never written, deleted or expired).
    pub object: Option<Object>,
    /// The read's guarantees. An absent key has a receipt too.
    pub receipt: Receipt,
    /// Where the read was served from.
    pub source: Source,
}

/// The result of [`Backend::glance`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FastRead {
    /// The read was served from memory.
    Answer(Served),
    /// The read needs the disk, another daemon or a higher consistency level. Use [`Backend::read`].
    Ask,
}

/// A read of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadCommand {
    /// The namespace. It existed when the command was created, but may be gone when it is executed.
    pub ns: Namespace,
    /// The key.
    pub key: Key,
    /// The requested level, or the namespace's default.
    pub level: Level,
    /// Whether the same client will write this key next. Obtaining the Paxos promise in advance makes that write cheaper (rule Q8). Only
    /// for strong namespaces, at level `strong`.
    pub for_update: bool,
    /// The client's session token (rule E9). The result is at least as new.
    pub session: Option<SessionToken>,
    /// When the request times out. A later result is discarded.
    pub deadline: Instant,
}

/// The contents of `If-Match` or `If-None-Match`: versions, or validators of another type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Matcher<T = Version> {
    /// `*`: any version at all.
    Any,
    /// One of these. Tags that are not valid versions are omitted, because they match nothing. The list may be empty.
    Versions(Vec<T>),
}

impl<T: PartialEq> Matcher<T> {
    /// Whether the key's current version matches. `None` means that the key is absent.
    #[must_use]
    pub fn matches(&self, current: Option<&T>) -> bool {
        match (self, current) {
            (_, None) => false,
            (Self::Any, Some(_)) => true,
            (Self::Versions(list), Some(version)) => list.contains(version),
        }
    }
}

/// `Isochrone-Fence: {lock}={token}`: the write succeeds only if this is still the lock's token (rule L5).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The lock's name, 1 to [`Key::BYTES_MAX`] bytes.
    pub lock: Arc<str>,
    /// The fencing token.
    pub token: u64,
}

/// Represents a strong key's revision as a version: the revision as its hybrid time, with node and incarnation 0. No strong key has a
/// version of any other form.
#[must_use]
pub const fn revision_version(revision: u64) -> Version {
    Version { hlc: Hlc(revision), node: NodeId(0), incarnation: Incarnation(0) }
}

/// The conditions that must all hold for a write to be applied. Always empty in eventual namespaces, where the API rejects them.
///
/// Versions that no strong key can have are removed from the lists, so it is enough to compare `hlc` with the key's revision. An `if_match`
/// with an empty list never holds. A list has at most [`Preconditions::VERSIONS_MAX`] versions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Preconditions {
    /// The current version must match.
    pub if_match: Option<Matcher>,
    /// The current version must not match.
    pub if_none_match: Option<Matcher>,
    /// The lock must still be held with that token.
    pub fence: Option<Fence>,
}

impl Preconditions {
    /// The maximum length of a list. It is bounded because the lists are sent to other daemons with the write.
    pub const VERSIONS_MAX: usize = 64;

    /// Whether there is no condition.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none() && self.fence.is_none()
    }
}

/// A client's identifier for one write: 1 to 128 visible ASCII characters. It must be unique among all requests of a token, not only per
/// key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct IdempotencyKey {
    text: Arc<str>,
    /// The key as the client sent it, if `text` was derived from it and the client's token.
    sent: Option<Arc<str>>,
}

/// The error for a string that is not a valid [`IdempotencyKey`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("an Idempotency-Key must be 1 to 128 visible ASCII characters")]
pub struct InvalidIdempotencyKey;

impl IdempotencyKey {
    /// The longest key, in characters.
    pub const CHARS_MAX: usize = 128;

    /// Parses a key. The draft's quoted form (a structured-field string) is equivalent to the bare one.
    ///
    /// # Errors
    /// [`InvalidIdempotencyKey`] if it is empty, too long, or not visible ASCII.
    pub fn new(text: &str) -> Result<Self, InvalidIdempotencyKey> {
        let bare = text.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(text);
        let fits = (1..=Self::CHARS_MAX).contains(&bare.len()) && bare.bytes().all(|b| b.is_ascii_graphic());
        if fits { Ok(Self { text: bare.into(), sent: None }) } else { Err(InvalidIdempotencyKey) }
    }

    /// Derives a key that is unique to this key and `owner`, which identifies the client. Front ends use it so that the keys of different
    /// clients never collide. [`Self::as_sent`] returns the original key.
    #[must_use]
    pub fn scoped_to(&self, owner: &[u8]) -> Self {
        let sum = Sha256::new().chain_update(self.as_str()).chain_update([0]).chain_update(owner).finalize();
        Self { text: STANDARD.encode(&sum[..24]).into(), sent: Some(Arc::clone(&self.text)) }
    }

    /// The key as the client sent it, if this one is scoped to a token. Release 0.1.0 records requests under the unscoped key.
    #[must_use]
    pub fn as_sent(&self) -> Option<Self> {
        Some(Self { text: self.sent.clone()?, sent: None })
    }

    /// The key as text, without quotes.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl TryFrom<String> for IdempotencyKey {
    type Error = InvalidIdempotencyKey;

    fn try_from(text: String) -> Result<Self, InvalidIdempotencyKey> {
        Self::new(&text)
    }
}

impl From<IdempotencyKey> for String {
    fn from(key: IdempotencyKey) -> Self {
        key.as_str().to_owned()
    }
}

/// What a write does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// Sets the key's value.
    Put {
        /// The bytes.
        value: Bytes,
        /// The value's `Content-Type`.
        content_type: Option<Arc<str>>,
        /// The TTL, with the namespace's default and maximum applied. It is at least 1 ms. With `None`, the value does not expire.
        ttl: Option<Duration>,
    },
    /// Removes the key. It is not an error if the key is absent.
    Delete,
}

/// A write of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteCommand {
    /// The namespace.
    pub ns: Namespace,
    /// The key.
    pub key: Key,
    /// What to do.
    pub op: WriteOp,
    /// The conditions for applying it.
    pub preconditions: Preconditions,
    /// The client's identifier for this write. A retry is applied only once, and returns the first result.
    pub idempotency_key: Option<IdempotencyKey>,
    /// xxh3-128 of everything in the request that defines the operation. A different fingerprint with the same `idempotency_key` is
    /// [`Refusal::IdempotencyKeyReused`].
    pub fingerprint: u128,
    /// The requested level, or the namespace's default. In a strong namespace, a quorum commits every write regardless.
    pub level: Level,
    /// The client's session token (rule E9). The write is ordered after everything that it covers.
    pub session: Option<SessionToken>,
    /// When the request times out. A write that has not been sent to any replica by then fails with [`Refusal::DeadlineBefore`], and any
    /// other with [`Refusal::OutcomeUnknown`].
    pub deadline: Instant,
}

/// The result of a write that was applied, by this request or an earlier attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The version of the write, which is the key's new `ETag`.
    pub version: Version,
    /// Whether the key was absent before. `None` if that is unknown, as it always is in eventual namespaces.
    pub created: Option<bool>,
    /// The guarantees of the acknowledgement.
    pub receipt: Receipt,
    /// Whether this replays the result of an earlier request with the same `Idempotency-Key`.
    pub repeated: bool,
}

/// A request for a page of a namespace's keys, in byte order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListCommand {
    /// The namespace.
    pub ns: Namespace,
    /// Only keys of this type. Each type has its own key space.
    pub kind: Kind,
    /// Only keys with this prefix, which may be empty.
    pub prefix: Bytes,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// The maximum number of entries. It is at least 1.
    pub limit: usize,
    /// The requested level, or the namespace's default.
    pub level: Level,
    /// The client's session token (rule E9). The result is at least as new.
    pub session: Option<SessionToken>,
    /// When the request times out.
    pub deadline: Instant,
}

/// One key of a [`ListPage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The key.
    pub key: Key,
    /// Its version. For a plain value, this is the `ETag`.
    pub version: Version,
    /// The `ETag` of a counter, set, map or register, as in [`TypedServed::etag`]. `None` for plain values.
    pub etag: Option<u128>,
    /// The value's size in bytes.
    pub bytes: u64,
    /// When it expires, or `None` if it does not.
    pub expires_at: Option<WallMicros>,
}

/// The result of a [`ListCommand`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListPage {
    /// The keys, in byte order.
    pub entries: Vec<Listed>,
    /// The next page starts after this key. `None` on the last page.
    pub next: Option<Key>,
    /// The listing's guarantees.
    pub receipt: Receipt,
}

/// Executes commands. The daemon's node implements it, and so does a model in tests.
///
/// It is called from many threads at once. A future is dropped when its client disconnects, and that must not leave a partial write: a
/// write that has started is completed or rolled back without its caller.
pub trait Backend: Send + Sync + 'static {
    /// A namespace's settings, or `None` if it does not exist. This is called for every request, so it must not lock or allocate.
    fn namespace(&self, ns: &Namespace) -> Option<NamespaceView>;

    /// Serves a read from memory, if possible. This is called for every read, on the connection's runtime, so it must not block, and may
    /// allocate only the result. `key` has 1 to [`Key::BYTES_MAX`] bytes. `session` is the text of a [`SessionToken`]. For an invalid one,
    /// return [`FastRead::Ask`], so that [`Backend::read`] can report the error.
    fn glance(&self, ns: &Namespace, key: &[u8], level: Level, session: Option<&str>) -> FastRead;

    /// Executes a read.
    fn read(&self, command: ReadCommand) -> BoxFuture<'_, Result<Served, Refusal>>;

    /// Executes a write.
    fn write(&self, command: WriteCommand) -> BoxFuture<'_, Result<Written, Refusal>>;

    /// Lists keys.
    fn list(&self, command: ListCommand) -> BoxFuture<'_, Result<ListPage, Refusal>>;

    /// Reads a counter, set, map or register.
    fn read_typed(&self, command: TypedRead) -> BoxFuture<'_, Result<TypedServed, Refusal>> {
        Box::pin(async move { Err(not_built(command.kind)) })
    }

    /// Updates a counter, set, map or register.
    fn write_typed(&self, command: TypedWrite) -> BoxFuture<'_, Result<TypedWritten, Refusal>> {
        Box::pin(async move { Err(not_built(command.op.kind())) })
    }

    /// Acquires a lock, and queues for it if the command allows. Dropping the future leaves the queue, and releases a lock that was granted
    /// too late.
    fn acquire_lock(&self, _: LockAcquire) -> BoxFuture<'_, Result<LockHeld, Refusal>> {
        Box::pin(async { Err(no_locks()) })
    }

    /// Renews a lease, and raises its fencing token if the command requests that.
    fn renew_lock(&self, _: LockRenew) -> BoxFuture<'_, Result<LockHeld, Refusal>> {
        Box::pin(async { Err(no_locks()) })
    }

    /// Releases a lock.
    fn release_lock(&self, _: LockRelease) -> BoxFuture<'_, Result<Receipt, Refusal>> {
        Box::pin(async { Err(no_locks()) })
    }

    /// Returns a lock's holder.
    fn read_lock(&self, _: LockRead) -> BoxFuture<'_, Result<LockState, Refusal>> {
        Box::pin(async { Err(no_locks()) })
    }

    /// Executes a transaction.
    fn transact(&self, _: TransactionCommand) -> BoxFuture<'_, Result<TransactionDone, Refusal>> {
        let instead = "write one key at a time with `If-Match`";
        Box::pin(async move { Err(Refusal::NotBuilt { what: "a transaction".into(), instead: instead.into() }) })
    }

    /// Starts a saga, which continues in the background.
    fn begin_saga(&self, _: SagaBegin) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        Box::pin(async { Err(no_sagas()) })
    }

    /// Returns a saga's progress.
    fn read_saga(&self, _: SagaLookup) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        Box::pin(async { Err(no_sagas()) })
    }

    /// Rolls a saga back, unless it has finished or is already rolling back. Returns its resulting state.
    fn cancel_saga(&self, _: SagaLookup) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        Box::pin(async { Err(no_sagas()) })
    }

    /// Lists running and recently finished sagas.
    fn list_sagas(&self, _: SagaList) -> BoxFuture<'_, Result<SagaPage, Refusal>> {
        Box::pin(async { Err(no_sagas()) })
    }

    /// Starts a watch of future changes, and of the changes since its cursor.
    fn watch(&self, command: WatchCommand) -> BoxFuture<'_, Result<Watching, Refusal>> {
        let _ = command;
        Box::pin(async { Err(Refusal::NotBuilt { what: "a watch".into(), instead: "poll by listing the keys".into() }) })
    }

    /// Gets a key's fill token, or waits for the client that has it. Dropping the future ends the wait.
    #[doc(hidden)]
    fn request_fill(&self, _: FillRequest) -> BoxFuture<'_, Result<FillOutcome, Refusal>> {
        Box::pin(async { Ok(FillOutcome::Neither) })
    }

    /// Executes a put with cache options. `None` if it has a token that is no longer valid, and nothing was stored.
    #[doc(hidden)]
    fn put_cached(&self, put: CachePut) -> BoxFuture<'_, Result<Option<Written>, Refusal>> {
        Box::pin(async move { if put.token.is_some() { Ok(None) } else { self.write(put.without_options()).await.map(Some) } })
    }

    /// Ends a fill without a value.
    #[doc(hidden)]
    fn release_fill(&self, _: FillRelease) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async { Ok(()) })
    }

    /// Invalidates values by tag or prefix.
    #[doc(hidden)]
    fn invalidate(&self, _: InvalidateCommand) -> BoxFuture<'_, Result<InvalidationReceipt, Refusal>> {
        Box::pin(async { Err(Refusal::NotBuilt { what: "an invalidation".into(), instead: "list the keys and delete them".into() }) })
    }

    /// Merges two of this backend's session tokens into one that covers both, for example those of a batch's lines. An invalid token is
    /// ignored.
    fn join_sessions(&self, held: &Arc<str>, newer: &Arc<str>) -> Arc<str> {
        let _ = held;
        Arc::clone(newer)
    }
}

fn not_built(kind: Kind) -> Refusal {
    Refusal::NotBuilt { what: describe_kind(kind).into(), instead: "use a value under `/v1/kv`".into() }
}

fn no_sagas() -> Refusal {
    Refusal::NotBuilt { what: "a saga".into(), instead: "run the steps from the client, and undo them if one fails".into() }
}

fn no_locks() -> Refusal {
    Refusal::NotBuilt { what: "a lock".into(), instead: "use a key of a strong namespace, written with `If-None-Match: *`".into() }
}
