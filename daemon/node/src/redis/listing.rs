//! Listings for `SCAN`, `KEYS`, `DBSIZE` and `RANDOMKEY`.
//!
//! Keys are listed in order, and a cursor is a number. So each daemon remembers the last key of the cursors that it has issued. A
//! cursor names its daemon, because a client's next connection may lead to another one.
//!
//! Fetching a page costs about as much for ten keys as for hundreds, so an iteration reads ahead. Like any `SCAN`, it may miss a key that
//! is added, or return one that is removed, after it has begun.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_command::{Level, ListCommand, ListPage, Listed, Refusal, SessionToken};
use isochrone_config::Mode;
use isochrone_ident::{Key, Kind, Namespace, NodeId, lock};
use isochrone_redis::{ValueType, glob_matches};
use isochrone_replica::Session;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::execution::Interruption;
use super::messages::RedisRequest;
use super::router::KeyRouter;
use super::{BATCH_TIMEOUT, RedisPath, spec_of};
use crate::cluster::view::ClusterView;
use crate::eventual::count::CountedKeys;
use crate::table_limit::table_bytes_max;

/// How many listings of more than [`READ_AHEAD_KEYS`] run at a time.
pub(super) const LARGE_LISTINGS_MAX: usize = 4;
/// What a listed key takes besides its name, until its reply is encoded.
const KEY_OVERHEAD_BYTES: usize = 160;
const CURSORS_MAX: usize = 65_536;
const CURSOR_BYTES_MAX: usize = 64 << 20;
/// A cursor has this many random bits, and 12 bits of its daemon's id above them. A Lua or JavaScript number holds all of them.
const RANDOM_BITS: u32 = 40;
const PAGE_KEYS_MAX: usize = 4096;
const CONCURRENT_READS: usize = 64;
const READ_AHEAD_KEYS: usize = 1024;
/// The number of iterations that can have keys read ahead, and for how long those are used.
const READ_AHEADS_MAX: usize = 16;
const READ_AHEAD_AGE_MAX: Duration = Duration::from_secs(1);

/// What a batch wants to have listed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ListingRequest {
    /// `count` includes the keys that do not match `pattern`.
    Page {
        prefix: Bytes,
        pattern: Option<Bytes>,
        cursor: u64,
        count: usize,
        with_types: bool,
    },
    Count,
}

#[derive(Clone, Copy)]
pub(super) struct ListingOptions {
    /// Until when replicas may wait for the earlier writes of this daemon's clients.
    pub(super) catch_up_until: Option<Instant>,
    /// Until when it waits for its turn.
    pub(super) deadline: Instant,
}

/// The keys after `after`, up to and including `through`.
#[derive(Debug, Clone, Default)]
pub(super) struct Listing {
    /// Each is listed as a string unless types were requested. Empty if only the count was.
    pub(super) keys: BTreeMap<Key, ValueType>,
    pub(super) count: u64,
    pub(super) after: Option<Key>,
    /// `None` at the end of the keys.
    pub(super) through: Option<Key>,
    pub(super) cursor: u64,
    /// Its memory.
    pub(super) bytes: usize,
}

/// Consecutive keys of a database.
struct KeyRun {
    /// In order.
    keys: VecDeque<Key>,
    /// The last key that was examined, or `None` at the end of the keys.
    through: Option<Key>,
    listed_at: Instant,
}

/// The next request of an iteration: its cursor, the database's namespace, and the prefix.
type NextPage = (u64, Namespace, Bytes);

/// The most recently issued cursors.
#[derive(Default)]
pub(super) struct ScanCursors {
    positions: BTreeMap<u64, Key>,
    oldest_first: VecDeque<u64>,
    bytes: usize,
    /// Oldest first.
    read_aheads: VecDeque<(NextPage, KeyRun)>,
}

impl ScanCursors {
    pub(super) fn position(&self, cursor: u64) -> Option<Key> {
        self.positions.get(&cursor).cloned()
    }

    fn take_read_ahead(&mut self, page: &NextPage) -> Option<KeyRun> {
        self.read_aheads.retain(|(_, run)| run.listed_at.elapsed() < READ_AHEAD_AGE_MAX);
        let index = self.read_aheads.iter().position(|(next, _)| next == page)?;
        self.read_aheads.remove(index).map(|(_, run)| run)
    }

    fn keep_read_ahead(&mut self, page: NextPage, run: KeyRun) {
        if self.read_aheads.len() == READ_AHEADS_MAX {
            self.read_aheads.pop_front();
        }
        self.read_aheads.push_back((page, run));
    }

    fn insert(&mut self, cursor: u64, position: Key) {
        self.bytes += position.as_bytes().len();
        self.positions.insert(cursor, position);
        self.oldest_first.push_back(cursor);
        let bytes_max = table_bytes_max(CURSOR_BYTES_MAX);
        while let Some(oldest) = self.oldest_first.pop_front_if(|_| self.positions.len() > CURSORS_MAX || self.bytes > bytes_max) {
            self.bytes -= self.positions.remove(&oldest).map_or(0, |position| position.as_bytes().len());
        }
    }
}

const fn tag_of(node: NodeId) -> u64 {
    node.0 as u64 & 0xfff
}

impl RedisPath {
    /// `charge` is called with the listing's size as that grows.
    pub(super) async fn list(
        self: &Arc<Self>,
        router: KeyRouter<'_>,
        request: &ListingRequest,
        options: ListingOptions,
        mut charge: impl FnMut(usize) -> Result<(), Interruption>,
    ) -> Result<Listing, Interruption> {
        let ListingRequest::Page { prefix, pattern, cursor, count, with_types } = request.clone() else {
            return Ok(Listing { count: self.count_keys(router, CountedKeys::All, options).await?, ..Listing::default() });
        };
        let _turn = if count > READ_AHEAD_KEYS { Some(self.listing_turn(options.deadline).await?) } else { None };
        let after = if cursor == 0 { None } else { Some(self.cursor_position(router.view, cursor).await?) };
        let mut listing = Listing { after: after.clone(), through: after, ..Listing::default() };
        let mut read_ahead = lock(&self.state.cursors).take_read_ahead(&(cursor, router.database.namespace.clone(), prefix.clone()));
        let mut left = count.max(1);
        let run = loop {
            // Many clients request only one page.
            let limit = if cursor == 0 { left } else { left.max(READ_AHEAD_KEYS) };
            let mut run = match read_ahead.take() {
                Some(run) => run,
                None => self.list_run(router, &prefix, listing.through.take(), limit, options).await?,
            };
            for key in run.keys.drain(..left.min(run.keys.len())) {
                left -= 1;
                if pattern.as_ref().is_none_or(|pattern| glob_matches(pattern, key.as_bytes())) {
                    listing.bytes += KEY_OVERHEAD_BYTES + 2 * key.as_bytes().len();
                    listing.keys.insert(key.clone(), ValueType::String);
                }
                listing.through = Some(key);
            }
            charge(listing.bytes)?;
            if run.keys.is_empty() {
                listing.through = run.through.clone();
            }
            if left == 0 || listing.through.is_none() {
                break run;
            }
            tokio::task::yield_now().await;
        };
        if with_types {
            listing.keys = self.read_types(router, listing.keys).await?;
        }
        if let Some(through) = listing.through.clone() {
            let random = xxhash_rust::xxh3::xxh3_64(&self.state.seed().to_le_bytes()) >> (64 - RANDOM_BITS);
            listing.cursor = tag_of(self.local.id()) << RANDOM_BITS | random | 1;
            let mut cursors = lock(&self.state.cursors);
            cursors.insert(listing.cursor, through);
            if !run.keys.is_empty() {
                cursors.keep_read_ahead((listing.cursor, router.database.namespace.clone(), prefix), run);
            }
        }
        Ok(listing)
    }

    async fn listing_turn(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, Refusal> {
        match timeout_at(deadline, self.state.listing_turns.acquire()).await {
            Ok(Ok(turn)) => Ok(turn),
            _ => Err(Refusal::Overloaded { queue: "other clients are listing many keys".into(), retry_after: Duration::from_secs(1) }),
        }
    }

    async fn read_types(
        self: &Arc<Self>,
        router: KeyRouter<'_>,
        keys: BTreeMap<Key, ValueType>,
    ) -> Result<BTreeMap<Key, ValueType>, Refusal> {
        let type_of = |key: Key| async move {
            let loaded = router.read(self, &key, Instant::now() + BATCH_TIMEOUT).await?;
            Ok::<_, Refusal>(loaded.entry.map(|entry| (key, entry.value.value_type())))
        };
        let reads = stream::iter(keys.into_keys()).map(type_of).buffer_unordered(CONCURRENT_READS);
        let typed: Vec<_> = reads.try_collect().await?;
        Ok(typed.into_iter().flatten().collect())
    }

    /// A cache is counted by its replicas. Any other database is listed.
    pub(super) async fn count_keys(
        self: &Arc<Self>,
        router: KeyRouter<'_>,
        counted: CountedKeys,
        options: ListingOptions,
    ) -> Result<u64, Refusal> {
        let ns = &router.database.namespace;
        let session = if options.catch_up_until.is_some() { self.own_writes() } else { Session::default() };
        if router.database.strong_keys.is_none()
            && router.view.is_evictable(ns)
            && let Some(count) = Box::pin(self.reads.count(router.view, ns, counted, session, self.local.options.read_deadline)).await
        {
            return Ok(count);
        }
        let _turn = self.listing_turn(options.deadline).await?;
        let mut count = 0;
        let mut after = None;
        loop {
            let (keys, through) = self.list_database(router, &Bytes::new(), after, PAGE_KEYS_MAX, options).await?;
            count += keys.iter().filter(|listed| counted == CountedKeys::All || listed.expires_at.is_some()).count() as u64;
            after = through;
            if after.is_none() {
                return Ok(count);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Lists one page, which may have fewer keys than `limit`.
    async fn list_run(
        self: &Arc<Self>,
        router: KeyRouter<'_>,
        prefix: &Bytes,
        after: Option<Key>,
        limit: usize,
        options: ListingOptions,
    ) -> Result<KeyRun, Refusal> {
        let listed_at = Instant::now();
        let (keys, through) = self.list_database(router, prefix, after, limit.min(PAGE_KEYS_MAX), options).await?;
        Ok(KeyRun { keys: keys.into_iter().map(|listed| listed.key).collect(), through, listed_at })
    }

    /// The writes of this daemon's clients. The replica that lists a slot need not be its home, so it first waits for them.
    fn own_writes(&self) -> Session {
        let mut session = lock(&self.state.forwarded).clone();
        session.note(self.local.id(), self.local.stamps.last());
        session
    }

    async fn cursor_position(&self, view: &ClusterView, cursor: u64) -> Result<Key, Refusal> {
        let mut position = lock(&self.state.cursors).position(cursor);
        for &node in view.members.keys().filter(|node| tag_of(**node) == cursor >> RANDOM_BITS && **node != self.local.id()) {
            if position.is_none() {
                position =
                    self.call(node, &RedisRequest::Cursor(cursor), Instant::now() + self.local.options.read_deadline).await.ok().flatten();
            }
        }
        position.ok_or(Refusal::CursorInvalid { detail: "it is unknown or too old, or its daemon is unreachable; start again at 0".into() })
    }

    /// The next keys of a database in order, and the last key that was examined unless the end was reached.
    async fn list_database(
        self: &Arc<Self>,
        router: KeyRouter<'_>,
        prefix: &Bytes,
        after: Option<Key>,
        limit: usize,
        options: ListingOptions,
    ) -> Result<(Vec<Listed>, Option<Key>), Refusal> {
        let mut keys = Vec::new();
        let mut ends = Vec::new();
        let now = self.local.now();
        for ns in router.database.namespaces() {
            let page = self.list_namespace(router.view, ns, prefix, after.clone(), limit, options.catch_up_until).await?;
            let live = page.entries.into_iter().filter(|listed| listed.expires_at.is_none_or(|at| at.millis() >= now.millis()));
            keys.extend(live.filter(|listed| router.database.namespace_of(listed.key.as_bytes()) == ns));
            ends.extend(page.next);
        }
        let through = ends.into_iter().min();
        keys.retain(|listed| through.as_ref().is_none_or(|through| listed.key <= *through));
        keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok((keys, through))
    }

    pub(super) async fn list_namespace(
        self: &Arc<Self>,
        view: &ClusterView,
        ns: &Namespace,
        prefix: &Bytes,
        after: Option<Key>,
        limit: usize,
        catch_up_until: Option<Instant>,
    ) -> Result<ListPage, Refusal> {
        let spec = spec_of(view, ns)?;
        let command = ListCommand {
            ns: ns.clone(),
            kind: Kind::Value,
            prefix: prefix.clone(),
            after,
            limit,
            level: Level::Local,
            session: None,
            deadline: Instant::now() + BATCH_TIMEOUT,
        };
        if spec.mode == Mode::Strong {
            return Box::pin(self.strong_path.list_strong(ListCommand { level: Level::Strong, ..command })).await;
        }
        if let Some(until) = catch_up_until {
            let session = SessionToken::new(self.reads.sessions.token(self.own_writes())).ok();
            let deadline = until.max(Instant::now() + self.local.options.read_deadline);
            if let Ok(page) = Box::pin(self.reads.list(view, spec, ListCommand { session, deadline, ..command.clone() })).await {
                return Ok(page);
            }
        }
        Box::pin(self.reads.list(view, spec, command)).await
    }
}
