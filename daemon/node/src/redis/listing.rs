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
use isochrone_command::{Level, ListCommand, ListPage, Refusal, SessionToken};
use isochrone_config::Mode;
use isochrone_ident::{Key, Kind, Namespace, NodeId, lock};
use isochrone_redis::ValueType;
use isochrone_replica::Session;
use tokio::time::Instant;

use super::keyspace::KeyRouter;
use super::messages::RedisRequest;
use super::{BATCH_TIMEOUT, RedisPath, spec_of};
use crate::cluster::view::ClusterView;

const CURSORS_MAX: usize = 65_536;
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
    Page { prefix: Bytes, cursor: u64, count: usize, with_types: bool },
    Count,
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
}

/// Consecutive keys of a database.
struct KeyRun {
    /// In order.
    keys: VecDeque<Key>,
    /// The last key that was examined, or `None` at the end of the keys.
    through: Option<Key>,
    listed_at: Instant,
}

/// The next request of an iteration: its cursor, the database's number, and the prefix.
type NextPage = (u64, u32, Bytes);

/// The most recently issued cursors.
#[derive(Default)]
pub(super) struct ScanCursors {
    positions: BTreeMap<u64, Key>,
    oldest_first: VecDeque<u64>,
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
        self.positions.insert(cursor, position);
        self.oldest_first.push_back(cursor);
        if let Some(oldest) = self.oldest_first.pop_front_if(|_| self.positions.len() > CURSORS_MAX) {
            self.positions.remove(&oldest);
        }
    }
}

const fn tag_of(node: NodeId) -> u64 {
    node.0 as u64 & 0xfff
}

impl RedisPath {
    pub(super) async fn list(self: &Arc<Self>, router: KeyRouter<'_>, request: &ListingRequest) -> Result<Listing, Refusal> {
        let ListingRequest::Page { prefix, cursor, count, with_types } = request.clone() else {
            return Ok(Listing { count: self.count_keys(router).await?, ..Listing::default() });
        };
        let after = if cursor == 0 { None } else { Some(self.cursor_position(router.view, cursor).await?) };
        let read_ahead = lock(&self.state.cursors).take_read_ahead(&(cursor, router.database.number, prefix.clone()));
        let mut run = match read_ahead.filter(|run| run.keys.len() >= count || run.through.is_none()) {
            Some(run) => run,
            // Many clients request only one page.
            None if cursor == 0 => self.list_run(router, &prefix, None, count).await?,
            None => self.list_run(router, &prefix, after.clone(), count.max(READ_AHEAD_KEYS)).await?,
        };
        let page = run.keys.drain(..count.max(1).min(run.keys.len()));
        let keys: BTreeMap<Key, ValueType> = page.map(|key| (key, ValueType::String)).collect();
        let through = if run.keys.is_empty() { run.through.clone() } else { keys.keys().next_back().cloned() };
        let mut listing = Listing { count: keys.len() as u64, keys, after, through, cursor: 0 };
        if with_types {
            let type_of = |key: Key| async move {
                let loaded = router.read(self, &key, Instant::now() + BATCH_TIMEOUT).await?;
                Ok::<_, Refusal>(loaded.entry.map(|entry| (key, entry.value.value_type())))
            };
            let reads: Vec<_> = std::mem::take(&mut listing.keys).into_keys().map(type_of).collect();
            let typed: Vec<_> = stream::iter(reads).buffer_unordered(CONCURRENT_READS).try_collect().await?;
            listing.keys = typed.into_iter().flatten().collect();
        }
        if let Some(through) = listing.through.clone() {
            let random = xxhash_rust::xxh3::xxh3_64(&self.state.seed().to_le_bytes()) >> (64 - RANDOM_BITS);
            listing.cursor = tag_of(self.local.id()) << RANDOM_BITS | random | 1;
            let mut cursors = lock(&self.state.cursors);
            cursors.insert(listing.cursor, through);
            if !run.keys.is_empty() {
                cursors.keep_read_ahead((listing.cursor, router.database.number, prefix), run);
            }
        }
        Ok(listing)
    }

    /// Lists at least `count` keys, or all that remain.
    async fn list_run(
        self: &Arc<Self>,
        router: KeyRouter<'_>,
        prefix: &Bytes,
        after: Option<Key>,
        count: usize,
    ) -> Result<KeyRun, Refusal> {
        let mut run = KeyRun { keys: VecDeque::new(), through: after, listed_at: Instant::now() };
        loop {
            let limit = (count - run.keys.len()).min(PAGE_KEYS_MAX);
            let (keys, through) = self.list_database(router, prefix, run.through.take(), limit).await?;
            run.keys.extend(keys);
            run.through = through;
            if run.keys.len() >= count || run.through.is_none() {
                return Ok(run);
            }
            tokio::task::yield_now().await;
        }
    }

    /// A cache is counted by its replicas. Any other database is listed.
    async fn count_keys(self: &Arc<Self>, router: KeyRouter<'_>) -> Result<u64, Refusal> {
        let ns = &router.database.namespace;
        if router.database.strong_keys.is_none()
            && router.view.is_evictable(ns)
            && let Some(count) = Box::pin(self.reads.count(router.view, ns, self.own_writes(), self.local.options.read_deadline)).await
        {
            return Ok(count);
        }
        let mut count = 0;
        let mut after = None;
        loop {
            let run = self.list_run(router, &Bytes::new(), after, PAGE_KEYS_MAX).await?;
            count += run.keys.len() as u64;
            after = run.through;
            if after.is_none() {
                return Ok(count);
            }
            tokio::task::yield_now().await;
        }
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
    ) -> Result<(Vec<Key>, Option<Key>), Refusal> {
        let (mut keys, mut ends, now) = (Vec::new(), Vec::new(), self.local.now());
        for ns in router.database.namespaces() {
            let page = self.list_namespace(router.view, ns, prefix, after.clone(), limit).await?;
            let live = page.entries.into_iter().filter(|listed| listed.expires_at.is_none_or(|at| at.millis() >= now.millis()));
            keys.extend(live.map(|listed| listed.key).filter(|key| router.database.namespace_of(key.as_bytes()) == ns));
            ends.extend(page.next);
        }
        let through = ends.into_iter().min();
        keys.retain(|key| through.as_ref().is_none_or(|through| key <= through));
        keys.sort_unstable();
        Ok((keys, through))
    }

    pub(super) async fn list_namespace(
        self: &Arc<Self>,
        view: &ClusterView,
        ns: &Namespace,
        prefix: &Bytes,
        after: Option<Key>,
        limit: usize,
    ) -> Result<ListPage, Refusal> {
        let (spec, deadline) = (spec_of(view, ns)?, Instant::now() + BATCH_TIMEOUT);
        let command = |level, session| ListCommand {
            ns: ns.clone(),
            kind: Kind::Value,
            prefix: prefix.clone(),
            after: after.clone(),
            limit,
            level,
            session,
            deadline,
        };
        if spec.mode == Mode::Strong {
            return Box::pin(self.strong_path.list_strong(command(Level::Strong, None))).await;
        }
        let token = SessionToken::new(self.reads.sessions.token(self.own_writes())).ok();
        match Box::pin(self.reads.list(view, spec, command(Level::Local, token))).await {
            Err(_) => Box::pin(self.reads.list(view, spec, command(Level::Local, None))).await,
            page => page,
        }
    }
}
