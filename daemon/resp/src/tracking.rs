//! `CLIENT TRACKING`: tells a client when the keys that it has cached may have changed, in any region.
//!
//! A key is tracked before it is read, and invalidations follow the reply. So a client may get one too many, but never one too few.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{RedisBatch, Refusal};
use isochrone_ident::{Key, Namespace, lock};
use isochrone_listener::auth::Right;
use isochrone_redis::{Command, Protocol, Reply, parse_integer};
use tokio::time::Instant;

use crate::clients::ClientRecord;
use crate::key_feed::KeyFeed;
use crate::server_commands::{integer, keyword, syntax_error, text};
use crate::session::{Client, borrowed};

/// The channel on which a connection receives another's invalidations.
pub(crate) const INVALIDATION_CHANNEL: &[u8] = b"__redis__:invalidate";
/// A client that is further behind is told to drop all keys.
const QUEUED_BYTES_MAX: usize = 256 << 10;
const PREFIXES_MAX: usize = 128;
const PREFIX_BYTES_MAX: usize = 1024;

/// What a connection has yet to send.
#[derive(Default)]
pub(crate) struct InvalidationQueue(Mutex<QueuedInvalidations>);

#[derive(Default)]
struct QueuedInvalidations {
    keys: BTreeSet<Key>,
    bytes: usize,
    has_all: bool,
    /// Whether changes are no longer reported. The connection is then closed, so that the client drops its cache.
    has_ended: bool,
    waker: Option<Waker>,
}

impl InvalidationQueue {
    fn change(&self, change: impl FnOnce(&mut QueuedInvalidations)) {
        let mut queued = lock(&self.0);
        change(&mut queued);
        if queued.has_all || queued.bytes > QUEUED_BYTES_MAX {
            queued.keys = BTreeSet::new();
            queued.bytes = 0;
            queued.has_all = true;
        }
        if let Some(waker) = queued.waker.take() {
            waker.wake();
        }
    }
}

/// Which keys a client gets invalidations for.
#[derive(Clone, PartialEq, Eq)]
enum TrackingMode {
    Read,
    OptIn,
    OptOut,
    /// All that start with one of these prefixes.
    Broadcast(Vec<Bytes>),
}

pub(crate) struct Tracker {
    client: u64,
    target: Arc<ClientRecord>,
    mode: TrackingMode,
    skips_own_writes: bool,
}

impl Tracker {
    pub(crate) const fn is_broadcast(&self) -> bool {
        matches!(self.mode, TrackingMode::Broadcast(_))
    }

    pub(crate) fn invalidate(&self, key: &Key, writer: Option<u64>) {
        let is_wanted = match &self.mode {
            TrackingMode::Broadcast(prefixes) => prefixes.iter().any(|prefix| key.as_bytes().starts_with(prefix)),
            _ => true,
        };
        if is_wanted && !(self.skips_own_writes && writer == Some(self.client)) {
            self.target.invalidations.change(|queued| {
                if queued.keys.insert(key.clone()) {
                    queued.bytes += size_of::<Key>() + key.as_bytes().len();
                }
            });
        }
    }

    pub(crate) fn invalidate_all(&self) {
        self.target.invalidations.change(|queued| queued.has_all = true);
    }

    pub(crate) fn end(&self) {
        self.target.invalidations.change(|queued| queued.has_ended = true);
    }
}

/// The state of a client that has turned tracking on.
pub(crate) struct Tracking {
    tracker: Arc<Tracker>,
    /// The feeds that know the tracker.
    feeds: Vec<Arc<KeyFeed>>,
    /// Whether `CLIENT CACHING` has reversed the mode's default for the next command.
    pub(crate) is_reversed: bool,
}

impl Tracking {
    /// The id of the connection that gets its invalidations, or 0 for its own.
    pub(crate) fn redirect(&self) -> u64 {
        if self.tracker.target.id == self.tracker.client { 0 } else { self.tracker.target.id }
    }
}

fn integer_of(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Integer(number) => Some(*number),
        Reply::Encoded(bytes) => parse_integer(bytes.strip_prefix(b":")?.trim_ascii_end()),
        _ => None,
    }
}

impl Client {
    pub(crate) async fn client_tracking(&mut self, switch: &[u8], options: &[&[u8]]) -> Result<Reply, Reply> {
        match keyword(switch).as_str() {
            "on" => {}
            "off" => {
                self.tracking = None;
                return Ok(Reply::OK);
            }
            _ => return Err(syntax_error()),
        }
        let mut tracker = self.parse_tracker(options)?;
        if let Some(Tracking { tracker: earlier, .. }) = &self.tracking {
            match (&mut tracker.mode, &earlier.mode) {
                (TrackingMode::Broadcast(prefixes), TrackingMode::Broadcast(others)) if prefixes.len() + others.len() <= PREFIXES_MAX => {
                    prefixes.extend(others.iter().cloned());
                    prefixes.sort_unstable();
                    prefixes.dedup();
                }
                (mode, earlier) if mode != earlier => return Err(Reply::error("ERR turn tracking off before you change its mode")),
                _ if Arc::ptr_eq(&tracker.target, &earlier.target) && tracker.skips_own_writes == earlier.skips_own_writes => {
                    return Ok(Reply::OK);
                }
                // The keys that it has read so far belong to the earlier tracker.
                _ => tracker.invalidate_all(),
            }
        }
        let is_broadcast = tracker.is_broadcast();
        let earlier = self.tracking.replace(Tracking { tracker: Arc::new(tracker), feeds: Vec::new(), is_reversed: false });
        if is_broadcast && let Err(error) = self.follow_broadcasts(earlier.as_ref()).await {
            self.tracking = earlier;
            return Err(error);
        }
        Ok(Reply::OK)
    }

    fn parse_tracker(&self, mut options: &[&[u8]]) -> Result<Tracker, Reply> {
        let mut tracker =
            Tracker { client: self.record.id, target: Arc::clone(&self.record), mode: TrackingMode::Read, skips_own_writes: false };
        let mut prefixes = Vec::new();
        let mut modes = Vec::new();
        while let [option, rest @ ..] = options {
            options = rest;
            match (keyword(option).as_str(), rest) {
                ("redirect", [id, rest @ ..]) => {
                    let target = self.service.client_record(integer(id)?.cast_unsigned());
                    tracker.target = target.ok_or_else(|| Reply::error("ERR The client ID you want redirect to does not exist"))?;
                    options = rest;
                }
                ("prefix", [prefix, rest @ ..]) if prefixes.len() < PREFIXES_MAX && prefix.len() <= PREFIX_BYTES_MAX => {
                    prefixes.push(Bytes::copy_from_slice(prefix));
                    options = rest;
                }
                ("prefix", [_, ..]) => {
                    return Err(
                        self.refuse_with(&format!("LIMIT a client may have {PREFIXES_MAX} prefixes of {PREFIX_BYTES_MAX} bytes each"))
                    );
                }
                ("bcast", _) => modes.push(TrackingMode::Broadcast(Vec::new())),
                ("optin", _) => modes.push(TrackingMode::OptIn),
                ("optout", _) => modes.push(TrackingMode::OptOut),
                ("noloop", _) => tracker.skips_own_writes = true,
                _ => return Err(syntax_error()),
            }
        }
        modes.dedup();
        tracker.mode = match modes.pop() {
            _ if !modes.is_empty() => return Err(Reply::error("ERR use only one of BCAST, OPTIN and OPTOUT")),
            Some(TrackingMode::Broadcast(_)) if prefixes.is_empty() => TrackingMode::Broadcast(vec![Bytes::new()]),
            Some(TrackingMode::Broadcast(_)) => TrackingMode::Broadcast(prefixes),
            _ if !prefixes.is_empty() => return Err(Reply::error("ERR PREFIX option requires BCAST mode to be enabled")),
            mode => mode.unwrap_or(TrackingMode::Read),
        };
        Ok(tracker)
    }

    async fn follow_broadcasts(&mut self, earlier: Option<&Tracking>) -> Result<(), Reply> {
        let mut namespaces: Vec<Namespace> = self.selected_database()?.namespaces().cloned().collect();
        namespaces.extend(earlier.iter().flat_map(|earlier| &earlier.feeds).map(|feed| feed.ns.clone()));
        for ns in &namespaces {
            self.require(Right::Read, ns)?;
            self.tracking_feed(ns).await.map_err(|refusal| self.refuse(&refusal))?;
        }
        Ok(())
    }

    pub(crate) fn client_caching(&mut self, switch: &[u8]) -> Result<Reply, Reply> {
        let mode = match keyword(switch).as_str() {
            "yes" => TrackingMode::OptIn,
            "no" => TrackingMode::OptOut,
            _ => return Err(syntax_error()),
        };
        let tracking = self.tracking.as_mut().filter(|tracking| tracking.tracker.mode == mode);
        tracking.ok_or_else(|| Reply::error("ERR CLIENT CACHING YES needs tracking in OPTIN mode, and NO in OPTOUT mode"))?.is_reversed =
            true;
        Ok(Reply::OK)
    }

    pub(crate) fn tracking_info(&self) -> Reply {
        let mut flags = vec![if self.tracking.is_some() { "on" } else { "off" }];
        let mut prefixes = Vec::new();
        if let Some(Tracking { tracker, is_reversed, .. }) = &self.tracking {
            match (&tracker.mode, is_reversed) {
                (TrackingMode::Read, _) => {}
                (TrackingMode::OptIn, false) => flags.push("optin"),
                (TrackingMode::OptIn, true) => flags.extend(["optin", "caching-yes"]),
                (TrackingMode::OptOut, false) => flags.push("optout"),
                (TrackingMode::OptOut, true) => flags.extend(["optout", "caching-no"]),
                (TrackingMode::Broadcast(all), _) => {
                    flags.push("bcast");
                    prefixes.extend(all.iter().cloned().map(Reply::Bulk));
                }
            }
            flags.extend(tracker.skips_own_writes.then_some("noloop"));
        }
        Reply::Map(vec![
            (text("flags"), Reply::Set(flags.into_iter().map(text).collect())),
            (text("redirect"), Reply::Integer(self.redirect())),
            (text("prefixes"), Reply::Array(prefixes)),
        ])
    }

    pub(crate) fn redirect(&self) -> i64 {
        self.tracking.as_ref().map_or(-1, |tracking| tracking.redirect().cast_signed())
    }

    async fn tracking_feed(&mut self, ns: &Namespace) -> Result<Arc<KeyFeed>, Refusal> {
        let feed = self.feed(ns).await?;
        if let Some(tracking) = &mut self.tracking
            && !tracking.feeds.iter().any(|known| Arc::ptr_eq(known, &feed))
        {
            feed.add_tracker(&tracking.tracker);
            tracking.feeds.push(Arc::clone(&feed));
        }
        Ok(feed)
    }

    /// Runs a transaction, and tracks the keys that it reads. It also reads their TTLs, at the same instant.
    pub(crate) async fn run_tracked(&mut self, mut batch: RedisBatch) -> Result<Option<Vec<Reply>>, Refusal> {
        let Some(tracking) = &self.tracking else { return self.service.backend.run(batch).await };
        let tracker = Arc::clone(&tracking.tracker);
        let tracks_reads = (tracker.mode == TrackingMode::OptIn) == tracking.is_reversed;
        let mut read = Vec::new();
        let mut written = Vec::new();
        for arguments in batch.commands.iter().map(|arguments| borrowed(arguments)) {
            let Ok(command) = Command::resolve(&arguments) else { continue };
            let keys = command.keys(&arguments).filter_map(|key| Key::long(key).ok());
            if command.may_write() && !command.is_script() {
                written.extend(keys);
            } else if tracks_reads {
                read.extend(keys);
            }
        }
        let database = Arc::clone(&batch.database);
        let count = batch.commands.len();
        let mut feeds = Vec::new();
        for key in &read {
            let feed = self.tracking_feed(database.namespace_of(key.as_bytes())).await.ok();
            if let Some(feed) = &feed {
                feed.track(key, &tracker);
            }
            feeds.push(feed);
            batch.commands.push(vec![Bytes::from_static(b"pttl"), key.clone().into()]);
        }
        let mut result = self.service.backend.run(batch).await;
        let ttls = if let Ok(Some(replies)) = &mut result { replies.split_off(count) } else { Vec::new() };
        for ((key, feed), ttl) in read.iter().zip(feeds).zip(&ttls) {
            match (feed, integer_of(ttl)) {
                (Some(_), Some(..0)) => {}
                (Some(feed), Some(ms)) => {
                    if let Some(at) = Instant::now().checked_add(Duration::from_millis(ms.cast_unsigned())) {
                        feed.expire_at(key, at);
                    }
                }
                // Its changes would go unnoticed, so it must not be cached.
                _ => tracker.invalidate(key, None),
            }
        }
        for key in &written {
            if let Some(feed) = self.service.existing_feed(database.namespace_of(key.as_bytes())) {
                feed.invalidate(key, self.record.id);
            }
        }
        result
    }

    fn receives_invalidations(&self) -> bool {
        (self.tracking.is_some() && self.protocol == Protocol::Resp3) || self.subscriber.has_invalidation_channel
    }

    /// Ready once tracking has ended or, with `wants_keys`, there are invalidations to send.
    pub(crate) fn poll_invalidations(&self, context: &mut Context<'_>, wants_keys: bool) -> Poll<()> {
        if !self.receives_invalidations() {
            return Poll::Pending;
        }
        let mut queued = lock(&self.record.invalidations.0);
        if queued.has_ended || (wants_keys && (queued.has_all || !queued.keys.is_empty())) {
            return Poll::Ready(());
        }
        queued.waker = Some(context.waker().clone());
        Poll::Pending
    }

    pub(crate) fn deliver_invalidations(&mut self, output: &mut Vec<u8>) {
        if !self.receives_invalidations() {
            return;
        }
        let queued = std::mem::take(&mut *lock(&self.record.invalidations.0));
        if queued.has_ended {
            return self.disconnect("tracking");
        } else if self.tracking.iter().flat_map(|tracking| &tracking.feeds).any(|feed| self.require(Right::Read, &feed.ns).is_err()) {
            return self.disconnect("revoked");
        }
        let keys = if queued.has_all {
            Reply::Nil
        } else if queued.keys.is_empty() {
            return;
        } else {
            Reply::Array(queued.keys.into_iter().map(|key| Reply::Bulk(key.into())).collect())
        };
        let message = match self.protocol {
            Protocol::Resp3 => vec![text("invalidate"), keys],
            Protocol::Resp2 => vec![text("message"), Reply::Bulk(Bytes::from_static(INVALIDATION_CHANNEL)), keys],
        };
        self.reply(&Reply::Push(message), output);
    }
}
