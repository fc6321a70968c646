//! Redis commands. A front end parses and authorizes them, and the [`RedisBackend`] runs them against a [`RedisDatabase`].

pub(crate) mod channels;
pub(crate) mod memory;
pub(crate) mod refused;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{Key, Namespace};
use isochrone_redis::internal::{CommandResult, NoticeLevel};
use isochrone_redis::{Command, Limits, Protocol, Reply, glob_matches};

pub use channels::{ChannelMessage, Channels, Mailbox, SubscriptionKind};

use self::memory::MemoryBudget;
use self::refused::RefusedCommands;
use crate::Refusal;
use crate::cache_aside::MissTime;

/// What a database number stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedisDatabase {
    /// The number that `SELECT` takes.
    pub number: u32,
    /// The namespace of its keys.
    pub namespace: Namespace,
    /// The namespace of its channels, if it shares those of another database.
    pub shared_channels: Option<Namespace>,
    /// A strong namespace for the keys that match one of these glob patterns.
    pub strong_keys: Option<(Namespace, Vec<Bytes>)>,
    /// For this long after a connection has missed a key, its `SET` of that key is a fill (F6).
    pub fill_guard: Option<Duration>,
}

impl RedisDatabase {
    /// A database with all keys in one namespace.
    #[must_use]
    pub const fn new(number: u32, namespace: Namespace) -> Self {
        Self { number, namespace, shared_channels: None, strong_keys: None, fill_guard: None }
    }

    /// The namespace of its channels. A client needs rights only on [`Self::namespace`] to use them.
    #[must_use]
    pub fn channel_namespace(&self) -> &Namespace {
        self.shared_channels.as_ref().unwrap_or(&self.namespace)
    }

    /// The namespace that holds `key`.
    #[must_use]
    pub fn namespace_of(&self, key: &[u8]) -> &Namespace {
        match &self.strong_keys {
            Some((strong, patterns)) if patterns.iter().any(|pattern| glob_matches(pattern, key)) => strong,
            _ => &self.namespace,
        }
    }

    /// The one or two namespaces that hold its keys.
    pub fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        std::iter::once(&self.namespace).chain(self.strong_keys.iter().map(|(strong, _)| strong))
    }
}

/// Identifies the state of a key, for `WATCH`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyVersion(pub u128);

/// Commands that run in order: one command, a part of a pipeline, or a transaction.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RedisBatch {
    /// Where they run.
    pub database: Arc<RedisDatabase>,
    /// Each command's name and arguments.
    pub commands: Vec<Vec<Bytes>>,
    /// Whether the commands come from `MULTI`, and must take effect together.
    pub is_transaction: bool,
    /// Nothing runs unless these keys still have these versions.
    pub watched: Vec<(Key, KeyVersion)>,
    /// Replies from other daemons have only the types of this protocol.
    pub protocol: Protocol,
    #[doc(hidden)]
    pub notice_level: NoticeLevel,
    /// The latest timestamp that the batch may write at. Its sender may have given up after that (R4).
    #[doc(hidden)]
    pub fence: Option<isochrone_ident::Hlc>,
    /// The keys whose first write in the batch is a fill (F6).
    #[doc(hidden)]
    pub misses: BTreeMap<Key, MissTime>,
}

impl RedisBatch {
    /// Commands that are not a transaction.
    #[must_use]
    pub const fn new(database: Arc<RedisDatabase>, commands: Vec<Vec<Bytes>>, protocol: Protocol) -> Self {
        Self {
            database,
            commands,
            is_transaction: false,
            watched: Vec::new(),
            protocol,
            notice_level: NoticeLevel::Messages,
            fence: None,
            misses: BTreeMap::new(),
        }
    }
}

/// Bounds the replies of commands that run as several batches, each of which has its own [`Limits::reply_bytes`].
#[derive(Debug, Default)]
pub struct ReplyBudget {
    used_bytes: usize,
}

impl ReplyBudget {
    /// Counts the replies of a batch.
    pub fn charge(&mut self, replies: &[Reply]) {
        self.used_bytes += replies.iter().map(Reply::encoded_bytes_max).sum::<usize>();
    }

    /// The error for each further command, once the budget is used up.
    #[must_use]
    pub fn exceeded(&self) -> Option<Reply> {
        self.error().map(|error| Reply::error(&error))
    }

    /// The same as text.
    #[doc(hidden)]
    #[must_use]
    pub fn error(&self) -> Option<String> {
        let max = Limits::default().reply_bytes;
        (self.used_bytes > max).then(|| format!("LIMIT not run, because the replies before it exceed {max} bytes"))
    }
}

/// The memory that caches the keys of all databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUsage {
    /// What is in use.
    pub used_bytes: u64,
    /// The budget.
    pub bytes_max: u64,
}

/// What a daemon has counted since it started.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyStatistics {
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
    /// Evicted keys.
    pub evictions: u64,
}

/// The size of a database.
#[derive(Debug, Clone, Copy)]
pub struct KeyCounts {
    /// All keys.
    pub keys: u64,
    /// Those with a TTL.
    pub expiring: u64,
}

/// The eventual keys of a namespace that clients use as locks.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct LockPatterns {
    /// The namespace.
    pub namespace: String,
    /// Glob patterns that match them.
    pub patterns: Vec<String>,
    /// What its database has in `strong_keys` already.
    pub strong_keys: Vec<String>,
}

/// A daemon that wants the keyspace events of a namespace subscribes to its name in this one.
pub fn events_namespace() -> &'static Namespace {
    static NAMESPACE: LazyLock<Namespace> = LazyLock::new(|| Namespace::new("isochrone-events").expect("it is a valid name"));
    &NAMESPACE
}

/// What the store shows of a change, whatever has caused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredChange {
    /// The key has a new value.
    Written,
    /// It has none.
    Deleted,
    /// Its deadline has passed.
    Expired,
    /// The cache has dropped it.
    Evicted,
}

/// Learns which keys of a namespace may have changed, in any region. No method may block.
pub trait KeyListener: Send + Sync {
    /// A read that starts after the last call for a write sees that write.
    fn changed(&self, key: &Key);

    /// Any key may have changed.
    fn missed(&self);

    /// No further calls follow.
    fn ended(&self);

    /// Whether it needs [`Self::stored`], which costs a read for each change.
    fn wants_states(&self) -> bool {
        false
    }

    /// A key has a new state. `time` is that of its version, or a strong key's revision.
    fn stored(&self, _key: &Key, _time: u64, _change: StoredChange) {}

    /// Some states were not reported.
    fn missed_states(&self) {}

    /// The events of Redis commands stand for the key's writes up to this time (R14).
    fn covered(&self, _key: &Key, _through: u64) {}

    /// A Redis command has caused this keyspace event. Its write is readable.
    fn event(&self, _key: &Key, _name: &Bytes) {}
}

/// Runs Redis commands. It is called from many threads at once, and bounds the duration of every call.
pub trait RedisBackend: Send + Sync + 'static {
    /// The databases in the cluster file. This is called for every read from a socket, so it must not lock or allocate.
    fn databases(&self) -> Arc<[Arc<RedisDatabase>]>;

    /// Runs one command if that needs no wait for a lock, a sync or another daemon. With `None`, nothing has happened.
    fn try_run(&self, database: &RedisDatabase, command: &Command, arguments: &[&[u8]]) -> Option<Reply>;

    /// A hint that commands on these keys are about to run.
    fn prefetch(&self, database: &RedisDatabase, keys: &[&[u8]]);

    /// Returns a reply for each command, or `None` if a watched key has changed.
    fn run(&self, batch: RedisBatch) -> BoxFuture<'_, Result<Option<Vec<Reply>>, Refusal>>;

    /// The current version of a key.
    fn key_version<'a>(&'a self, database: &'a RedisDatabase, key: &'a Key) -> BoxFuture<'a, Result<KeyVersion, Refusal>>;

    /// Deletes all keys of the database.
    fn flush<'a>(&'a self, database: &'a RedisDatabase) -> BoxFuture<'a, Result<(), Refusal>>;

    /// Waits until `count` further replicas have the writes that this daemon's clients have made so far. Returns how many do.
    fn wait_for_replicas<'a>(&'a self, database: &'a RedisDatabase, count: usize, timeout: Duration) -> BoxFuture<'a, usize>;

    /// This daemon's memory usage.
    fn memory_usage(&self) -> MemoryUsage;

    /// Whether keys of the database can be evicted.
    fn is_evictable(&self, database: &RedisDatabase) -> bool;

    /// Whether only its keys with a TTL can be.
    fn evicts_only_expiring(&self, _database: &RedisDatabase) -> bool {
        false
    }

    /// The subscriptions of this daemon's clients.
    fn channels(&self) -> &Channels;

    /// Whether the namespaces of the default databases 1 to 15 exist. Like [`Self::databases`], it must not lock or allocate.
    #[doc(hidden)]
    fn has_cache_databases(&self) -> bool {
        false
    }

    /// Like [`run`](Self::run), but it may run only the first commands of a pipeline, and at least one. The caller publishes their
    /// messages.
    #[doc(hidden)]
    fn run_some(&self, batch: RedisBatch) -> BoxFuture<'_, Result<Option<Vec<CommandResult>>, Refusal>> {
        Box::pin(async move {
            let Some(replies) = self.run(batch.clone()).await? else { return Ok(None) };
            let results = replies.into_iter().zip(&batch.commands);
            Ok(Some(results.map(|(reply, command)| CommandResult::assumed(reply, command, batch.notice_level)).collect()))
        })
    }

    /// Like [`try_run`](Self::try_run), with notices.
    #[doc(hidden)]
    fn try_run_with(&self, database: &RedisDatabase, command: &Command, arguments: &[&[u8]], _level: NoticeLevel) -> Option<CommandResult> {
        self.try_run(database, command, arguments).map(CommandResult::from)
    }

    /// Sends a message to the subscribers of all daemons.
    #[doc(hidden)]
    fn publish(&self, ns: &Namespace, channel: Bytes, payload: Bytes) {
        self.channels().deliver(ns, &channel, &payload);
    }

    /// Whether this daemon may keep none of the database's values, not even in its slow log (P10).
    #[doc(hidden)]
    fn keeps_no_values(&self, _database: &RedisDatabase) -> bool {
        false
    }

    /// Whether one command may wait for these keys. Otherwise it fails.
    #[doc(hidden)]
    fn can_block_on(&self, _database: &RedisDatabase, _keys: &[Key]) -> bool {
        false
    }

    /// The time that a command needs to read and write a strong key.
    #[doc(hidden)]
    fn quorum_write_time(&self, _database: &RedisDatabase, _key: &[u8]) -> Result<Duration, Refusal> {
        Ok(Duration::ZERO)
    }

    /// The budget that the listener shares with the backend.
    #[doc(hidden)]
    fn client_memory(&self) -> Arc<MemoryBudget> {
        Arc::default()
    }

    /// The time of a miss that is about to be reported to a client. `None` if the cluster cannot order fills yet.
    #[doc(hidden)]
    fn miss_time(&self) -> Option<MissTime> {
        None
    }

    /// The daemon's time, in milliseconds since the Unix epoch.
    #[doc(hidden)]
    fn now_ms(&self) -> i64 {
        0
    }

    #[doc(hidden)]
    fn lock_patterns(&self) -> Vec<LockPatterns> {
        Vec::new()
    }

    /// Where both record the commands that they refuse.
    #[doc(hidden)]
    fn refused_commands(&self) -> Arc<RefusedCommands> {
        Arc::default()
    }

    #[doc(hidden)]
    fn key_statistics(&self) -> KeyStatistics {
        KeyStatistics::default()
    }

    /// Returns quickly, with an earlier count if necessary.
    #[doc(hidden)]
    fn key_counts<'a>(&'a self, _database: &'a Arc<RedisDatabase>) -> BoxFuture<'a, Option<KeyCounts>> {
        Box::pin(async { None })
    }

    /// Waits until the region's other daemons count this one's subscriptions.
    #[doc(hidden)]
    fn share_subscriptions(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// The subscriptions of a channel by name at other daemons.
    #[doc(hidden)]
    fn peer_subscriber_count(&self, _ns: &Namespace, _channel: &[u8]) -> usize {
        0
    }

    /// The channels or patterns of other daemons' subscribers. A name can appear several times.
    #[doc(hidden)]
    fn peer_subscription_names(&self, _ns: &Namespace, _kind: SubscriptionKind) -> Vec<Bytes> {
        Vec::new()
    }

    /// Adds a listener until that is dropped.
    #[doc(hidden)]
    fn listen<'a>(&'a self, _ns: &'a Namespace, _listener: Weak<dyn KeyListener>) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(async { Err(no_watches()) })
    }

    /// Whether any daemon wants keyspace events. It must not lock or allocate.
    #[doc(hidden)]
    fn has_event_listeners(&self) -> bool {
        false
    }

    /// Sends a command's keyspace event to the listeners of all daemons.
    #[doc(hidden)]
    fn publish_event(&self, _ns: &Namespace, _key: &[u8], _name: Option<Bytes>, _revision: Option<u64>) {}
}

fn no_watches() -> Refusal {
    Refusal::Internal { detail: "this backend has no watches".into() }
}

impl Refusal {
    /// The error as a Redis reply. Only the prefix `UNKNOWN` means that the command may have been applied.
    #[must_use]
    pub fn to_redis_reply(&self) -> Reply {
        Reply::error(&self.to_redis_error())
    }

    /// The same as text. It never starts with `ERR`, which phpredis turns into `false` instead of raising it (R11).
    #[doc(hidden)]
    #[must_use]
    pub fn to_redis_error(&self) -> String {
        let prefix = match self {
            Self::OutcomeUnknown { detail } => return format!("UNKNOWN the write may or may not have been applied: {detail}"),
            Self::TransactionTooLarge { what, max, .. } => {
                return format!("LIMIT a command, transaction or script may have at most {max} {what}; nothing was applied");
            }
            Self::CursorInvalid { detail } => return format!("LIMIT invalid cursor: {detail}"),
            Self::ValueTooLarge { .. } | Self::TooMany { .. } | Self::MemberTooLong { .. } => "LIMIT",
            Self::NoSuchNamespace(_) => "NODB",
            Self::NoQuorum { .. } | Self::NoReplica { .. } | Self::NothingToObserve { .. } | Self::TooStale { .. } => "CLUSTERDOWN",
            Self::NotReady { .. } | Self::ClockSkew { .. } => "LOADING",
            Self::Overloaded { .. }
            | Self::DeadlineBefore
            | Self::TransactionConflict { .. }
            | Self::RingFull { .. }
            | Self::SessionNotCaughtUp { .. } => "TRYAGAIN",
            Self::StoreFull { .. } => "OOM",
            _ => "FAILED",
        };
        format!("{prefix} {self}")
    }
}
