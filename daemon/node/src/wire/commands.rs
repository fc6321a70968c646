//! Clients' commands and their results, as one daemon relays them to another (P10).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{
    ChangeKind, Condition, Datum, Fence, FieldDatum, IdempotencyKey, InvalidIdempotencyKey, InvalidSessionToken, KeyRequirement, Level,
    ListCommand, ListPage, Listed, Matcher, Object, Preconditions, ReadCommand, Receipt, Refusal, RegisterDatum, Served, SessionToken,
    Source, TransactionAct, TransactionCommand, TransactionDone, TransactionOp, TransactionResult, TypedOp, TypedRead, TypedServed,
    TypedWrite, TypedWritten, WatchCommand, WriteCommand, WriteOp, Written,
};
use isochrone_ident::{Key, Kind, Namespace, Region, Version, WallMicros};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::mirror::{Mirrored, Wire, mirror};

/// Declares `$wire` as the form of `$api`, which is text that its constructor validates.
macro_rules! mirror_text {
    ($api:ident as $wire:ident, $error:ty) => {
        #[derive(Clone, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub(crate) struct $wire($api);

        impl TryFrom<String> for $wire {
            type Error = $error;

            fn try_from(text: String) -> Result<Self, $error> {
                $api::new(text.as_str()).map(Self)
            }
        }

        impl From<$wire> for String {
            fn from(wire: $wire) -> Self {
                wire.0.as_str().to_owned()
            }
        }

        impl Mirrored for $api {
            type Wire = $wire;

            fn into_wire(self) -> $wire {
                $wire(self)
            }

            fn from_wire(wire: $wire) -> Self {
                wire.0
            }
        }
    };
}

mirror_text!(SessionToken as WireSessionToken, InvalidSessionToken);
mirror_text!(IdempotencyKey as WireIdempotencyKey, InvalidIdempotencyKey);

mirror! { enum Level as WireLevel { Local, Quorum, Strong } }
mirror! { enum Source as WireSource { Hit, ForwardedMiss, ForwardedRequest } }
mirror! { struct Receipt as WireReceipt {
    consistency: Level, region: Region, age_ms: Option<u64>, session: Option<Arc<str>>, path: Option<Arc<str>>,
} }

mirror! { struct ReadCommand as WireRead {
    ns: Namespace, key: Key, level: Level, for_update: bool, session: Option<SessionToken>, deadline: Instant,
} }
mirror! { struct Object as WireObject { value: Bytes, content_type: Option<Arc<str>>, version: Version, expires_at: Option<WallMicros> } }
mirror! { struct Served as WireServed { object: Option<Object>, receipt: Receipt, source: Source } }

mirror! { enum Matcher as WireMatcher { Any, Versions(versions: Vec<Version>) } }
mirror! { struct Fence as WireFence { lock: Arc<str>, token: u64 } }
mirror! { struct Preconditions as WirePreconditions { if_match: Option<Matcher>, if_none_match: Option<Matcher>, fence: Option<Fence> } }
mirror! { enum WriteOp as WireWriteOp { Put { value: Bytes, content_type: Option<Arc<str>>, ttl: Option<Duration> }, Delete } }
mirror! { struct WriteCommand as WireWrite {
    ns: Namespace, key: Key, op: WriteOp, preconditions: Preconditions, idempotency_key: Option<IdempotencyKey>, fingerprint: u128,
    level: Level, session: Option<SessionToken>, deadline: Instant,
} }
mirror! { struct Written as WireWritten { version: Version, created: Option<bool>, receipt: Receipt, repeated: bool } }

mirror! { struct ListCommand as WireList {
    ns: Namespace, kind: Kind, prefix: Bytes, after: Option<Key>, limit: usize, level: Level, session: Option<SessionToken>,
    deadline: Instant,
} }
mirror! { struct Listed as WireListed { key: Key, version: Version, etag: Option<u128>, bytes: u64, expires_at: Option<WallMicros> } }
mirror! { struct ListPage as WireListPage { entries: Vec<Listed>, next: Option<Key>, receipt: Receipt } }

mirror! { struct TypedRead as WireTypedRead {
    ns: Namespace, kind: Kind, key: Key, level: Level, session: Option<SessionToken>, deadline: Instant,
} }
mirror! { enum TypedOp as WireTypedOp {
    CounterAdd(amount: i64),
    SetUpdate { add: Vec<Bytes>, remove: Vec<Bytes> },
    MapUpdate { set: Vec<(String, Bytes)>, remove: Vec<String>, add: Vec<(String, i64)> },
    RegisterPut { value: Bytes, content_type: Option<Arc<str>>, context: Option<Bytes> },
} }
mirror! { struct TypedWrite as WireTypedWrite {
    ns: Namespace, key: Key, op: TypedOp, ttl: Option<Duration>, idempotency_key: Option<IdempotencyKey>, fingerprint: u128,
    level: Level, session: Option<SessionToken>, deadline: Instant,
} }
mirror! { enum FieldDatum as WireFieldDatum { Value(json: Bytes), Counter(total: i64) } }
mirror! { struct RegisterDatum as WireRegisterDatum { value: Bytes, content_type: Option<Arc<str>> } }
mirror! { enum Datum as WireDatum {
    Counter(total: i64),
    Set(members: Vec<Bytes>),
    Map(fields: BTreeMap<String, FieldDatum>),
    Register { values: Vec<RegisterDatum>, context: Bytes },
} }
mirror! { struct TypedServed as WireTypedServed {
    datum: Option<Datum>, etag: u128, expires_at: Option<WallMicros>, receipt: Receipt, source: Source,
} }
mirror! { struct TypedWritten as WireTypedWritten { datum: Datum, etag: u128, receipt: Receipt, repeated: bool } }

mirror! { enum KeyRequirement as WireKeyRequirement { Version(version: Option<Version>), Absent, Exists } }
mirror! { struct Condition as WireCondition { ns: Namespace, key: Key, demand: KeyRequirement } }
mirror! { enum TransactionAct as WireTransactionAct {
    Get, Put { value: Bytes, content_type: Option<Arc<str>>, ttl: Option<Duration> }, Delete,
} }
mirror! { struct TransactionOp as WireTransactionOp { ns: Namespace, key: Key, act: TransactionAct } }
mirror! { struct TransactionCommand as WireTransaction {
    conditions: Vec<Condition>, then: Vec<TransactionOp>, or_else: Vec<TransactionOp>, fence: Option<Fence>,
    idempotency_key: Option<IdempotencyKey>, fingerprint: u128, session: Option<SessionToken>, deadline: Instant,
} }
mirror! { enum TransactionResult as WireTransactionResult { Got(object: Option<Object>), Put(version: Version), Deleted } }
mirror! { struct TransactionDone as WireTransactionDone {
    committed: bool, results: Vec<TransactionResult>, receipt: Receipt, repeated: bool,
} }

mirror! { struct WatchCommand as WireWatch {
    ns: Namespace, prefix: Bytes, from: Option<Arc<str>>, session: Option<SessionToken>, deadline: Instant,
} }
mirror! { enum ChangeKind as WireChangeKind { Put(value: Bytes), Delete, Expire } }

type Text = Cow<'static, str>;

mirror! { enum Refusal as WireRefusal {
    NoSuchNamespace(ns: Namespace),
    WrongMode { ns: Namespace, asked: Text, allowed_by: Text },
    PreconditionFailed { current: Option<Version>, receipt: Option<Box<Receipt>> },
    FenceStale { lock: Arc<str>, token: u64, newer: Option<u64> },
    FenceBelowFloor { lock: Arc<str>, token: u64, floor: u64 },
    RingFull { max: u64, retry_after: Duration },
    CounterFull { max: u64, retry_after: Duration },
    FencesFull { max: u64, retry_after: Duration },
    ValueTooLarge { bytes_max: u64 },
    IdempotencyKeyReused,
    IdempotencyKeyInUse { retry_after: Duration },
    StoreFull { detail: Text },
    NoReplica { detail: Text },
    NoQuorum { detail: Text },
    OutcomeUnknown { detail: Text },
    DeadlineBefore,
    ClockSkew { off_ms: i64, max_ms: u64 },
    Overloaded { queue: Text, retry_after: Duration },
    NotReady { detail: Text },
    NotBuilt { what: Text, instead: Text },
    Internal { detail: Text },
    SessionTokenInvalid { detail: Text },
    CursorInvalid { detail: Text },
    SessionNotCaughtUp { detail: Text, retry_after: Duration },
    TooMany { what: Text, max: u64 },
    MemberTooLong { bytes_max: u64 },
    CounterOverflow,
    FieldType { field: String },
    ContextUnknown,
    NothingToObserve { detail: Text },
    TooStale { age_ms: u64, max_ms: u64 },
    LockHeld { name: Arc<str>, owner: Arc<str>, token: u64, retry_after: Duration },
    LeaseLost { name: Arc<str> },
    LockQueueFull { max: u64, retry_after: Duration },
    TransactionConflict { detail: Text, retry_after: Duration },
    TransactionTooLarge { what: Text, max: u64, setting: Text },
    SagaTooLarge { what: Text, max: u64, setting: Text },
} }
