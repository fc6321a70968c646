//! Listings for `SCAN`, `KEYS`, `DBSIZE` and `RANDOMKEY`.
//!
//! Keys are listed in order, and a cursor is a number. So each daemon remembers the last key of the cursors that it has issued. A
//! cursor names its daemon, because a client's next connection may lead to another one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_command::{Level, ListCommand, ListPage, Refusal, SessionToken};
use isochrone_config::Mode;
use isochrone_ident::{Key, Kind, Namespace, NodeId, lock};
use isochrone_redis::ValueType;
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

/// The most recently issued cursors.
#[derive(Default)]
pub(super) struct ScanCursors {
    positions: BTreeMap<u64, Key>,
    oldest_first: VecDeque<u64>,
}

impl ScanCursors {
    pub(super) fn position(&self, cursor: u64) -> Option<Key> {
        self.positions.get(&cursor).cloned()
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
        let (prefix, cursor, count) = match request {
            ListingRequest::Page { prefix, cursor, count, .. } => (prefix.clone(), *cursor, *count as u64),
            ListingRequest::Count => (Bytes::new(), 0, u64::MAX),
        };
        let after = if cursor == 0 { None } else { Some(self.cursor_position(router.view, cursor).await?) };
        let mut listing = Listing { through: after.clone(), after, ..Listing::default() };
        loop {
            let limit = (count - listing.count).min(PAGE_KEYS_MAX as u64) as usize;
            let (keys, through) = self.list_database(router, &prefix, listing.through.take(), limit).await?;
            (listing.count, listing.through) = (listing.count + keys.len() as u64, through);
            if *request != ListingRequest::Count {
                listing.keys.extend(keys.into_iter().map(|key| (key, ValueType::String)));
            }
            if listing.count >= count || listing.through.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }
        if matches!(request, ListingRequest::Page { with_types: true, .. }) {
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
            lock(&self.state.cursors).insert(listing.cursor, through);
        }
        Ok(listing)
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

    /// The next keys of a database, and the last key that was examined unless the end was reached.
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
        // The replica that lists a slot need not be its home, so it first waits for this daemon's clients' writes.
        let mut session = lock(&self.state.forwarded).clone();
        session.note(self.local.id(), self.local.stamps.last());
        let token = SessionToken::new(self.reads.sessions.token(session)).ok();
        match Box::pin(self.reads.list(view, spec, command(Level::Local, token))).await {
            Err(_) => Box::pin(self.reads.list(view, spec, command(Level::Local, None))).await,
            page => page,
        }
    }
}
