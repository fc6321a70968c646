//! `CLIENT TRACKING`: tells a client when the keys that it has cached may have changed, in any region.
//!
//! A key that may have changed while it was read is invalidated right after the reply. So a client may get one invalidation too many,
//! but never one too few.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{RedisBatch, RedisDatabase, Refusal};
use isochrone_ident::{Key, Namespace};
use isochrone_listener::auth::Right;
use isochrone_redis::internal::{CommandResult, Notice, NoticeLevel};
use isochrone_redis::{Command, Reply};
use tokio::time::Instant;

use crate::clients::ClientRecord;
use crate::invalidations::Invalidation;
use crate::key_feed::KeyFeed;
use crate::server_commands::{integer, keyword, syntax_error, text};
use crate::session::{Client, borrowed};

const PREFIXES_MAX: usize = 128;
const PREFIX_BYTES_MAX: usize = 1024;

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
    client: Arc<ClientRecord>,
    target: Arc<ClientRecord>,
    mode: TrackingMode,
    skips_own_writes: bool,
}

impl Tracker {
    pub(crate) const fn is_broadcast(&self) -> bool {
        matches!(self.mode, TrackingMode::Broadcast(_))
    }

    pub(crate) fn invalidate(&self, ns: &Namespace, key: &Key, writer: Option<u64>) {
        match &self.mode {
            _ if self.skips_own_writes && writer == Some(self.client.id) => {}
            TrackingMode::Broadcast(prefixes) if !prefixes.iter().any(|prefix| key.as_bytes().starts_with(prefix)) => {}
            TrackingMode::Broadcast(_) => self.send(ns, Invalidation::Broadcast(key)),
            _ => self.send(ns, Invalidation::Key(key)),
        }
    }

    pub(crate) fn send(&self, ns: &Namespace, invalidation: Invalidation<'_>) {
        if self.has_broken_redirect() {
            self.client.invalidations.push(ns, Invalidation::BrokenRedirect);
        } else {
            self.target.invalidations.push(ns, invalidation);
        }
    }

    fn has_broken_redirect(&self) -> bool {
        self.target.invalidations.is_closed.load(Ordering::Acquire)
    }
}

/// The state of a client that has turned tracking on.
pub(crate) struct Tracking {
    tracker: Arc<Tracker>,
    _counted: Arc<()>,
    /// The feeds that know the tracker, each with its position before the current commands.
    feeds: Vec<(Arc<KeyFeed>, u64)>,
    /// Whether `CLIENT CACHING` has reversed the mode's default for the next command.
    pub(crate) is_reversed: bool,
}

impl Tracking {
    /// The id of the connection that gets its invalidations, or 0 for its own.
    pub(crate) fn redirect(&self) -> u64 {
        if self.tracker.target.id == self.tracker.client.id { 0 } else { self.tracker.target.id }
    }

    pub(crate) fn follows(&self, ns: &Namespace) -> bool {
        self.feeds.iter().any(|(feed, _)| feed.ns == *ns)
    }

    /// Whether the keys that the next command reads are tracked.
    pub(crate) fn tracks_reads(&self) -> bool {
        (self.tracker.mode == TrackingMode::OptIn) == self.is_reversed
    }

    fn track(&self, ns: &Namespace, key: &Key, ttl_ms: Option<u64>) {
        let feed = self.feeds.iter().find(|(feed, _)| feed.ns == *ns && feed.is_running());
        match feed {
            Some((feed, position)) if ttl_ms != Some(0) && feed.track(key, &self.tracker, *position) => {
                if let Some(at) = ttl_ms.and_then(|ms| Instant::now().checked_add(Duration::from_millis(ms))) {
                    feed.expire_at(key, at);
                }
            }
            _ => self.tracker.invalidate(ns, key, None),
        }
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
        if let Some(Tracking { tracker: earlier, feeds, .. }) = &self.tracking {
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
                _ => {
                    for (feed, _) in feeds {
                        tracker.send(&feed.ns, Invalidation::All);
                    }
                }
            }
        }
        let is_broadcast = tracker.is_broadcast();
        let counted = Arc::clone(&self.service.tracking_clients);
        let earlier =
            self.tracking.replace(Tracking { tracker: Arc::new(tracker), _counted: counted, feeds: Vec::new(), is_reversed: false });
        if is_broadcast && let Err(error) = self.follow_broadcasts(earlier.as_ref()).await {
            self.tracking = earlier;
            return Err(error);
        }
        Ok(Reply::OK)
    }

    fn parse_tracker(&self, mut options: &[&[u8]]) -> Result<Tracker, Reply> {
        let mut tracker = Tracker {
            client: Arc::clone(&self.record),
            target: Arc::clone(&self.record),
            mode: TrackingMode::Read,
            skips_own_writes: false,
        };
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
        namespaces.extend(earlier.iter().flat_map(|earlier| &earlier.feeds).map(|(feed, _)| feed.ns.clone()));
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
            flags.extend(tracker.has_broken_redirect().then_some("broken_redirect"));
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

    async fn tracking_feed(&mut self, ns: &Namespace) -> Result<(), Refusal> {
        let feed = self.feed(ns).await?;
        if let Some(tracking) = &mut self.tracking
            && !tracking.feeds.iter().any(|(known, _)| Arc::ptr_eq(known, &feed))
        {
            feed.add_tracker(&tracking.tracker);
            tracking.feeds.push((feed, 0));
        }
        Ok(())
    }

    /// The notices that a command needs if its reads are not tracked.
    pub(crate) fn notice_level(&self) -> NoticeLevel {
        let has_trackers = Arc::strong_count(&self.service.tracking_clients) > 1;
        if has_trackers || self.service.backend.has_event_listeners() { NoticeLevel::Changes } else { NoticeLevel::Messages }
    }

    /// Runs at least the first command of a batch. Pass each result to [`Self::apply_notices`].
    pub(crate) async fn run_batch(&mut self, mut batch: RedisBatch, tracks_reads: bool) -> Result<Option<Vec<CommandResult>>, Refusal> {
        batch.notice_level = self.notice_level();
        if tracks_reads {
            batch.notice_level = NoticeLevel::Reads;
            for ns in read_namespaces(&batch) {
                // Without a feed, the keys are invalidated at once.
                let _ = self.tracking_feed(ns).await;
            }
            for (feed, position) in self.tracking.iter_mut().flat_map(|tracking| &mut tracking.feeds) {
                *position = feed.position();
            }
        }
        if batch.database.fill_guard.is_some() {
            return Box::pin(self.run_guarded(batch)).await;
        }
        self.service.backend.run_some(batch).await
    }

    /// Publishes a command's messages and events, and tracks and invalidates its keys. Returns its reply.
    pub(crate) fn apply_notices(&self, database: &RedisDatabase, result: CommandResult, tracks_reads: bool) -> Reply {
        for notice in result.notices {
            match notice {
                Notice::Message { channel, payload } => self.service.backend.publish(database.channel_namespace(), channel, payload),
                Notice::Event { key, name, revision } => {
                    self.service.backend.publish_event(database.namespace_of(&key), &key, name, revision)
                }
                Notice::Changed(key) => {
                    if let Some(feed) = self.service.existing_feed(database.namespace_of(&key))
                        && let Ok(key) = Key::long(&key)
                    {
                        feed.invalidate(&key, self.record.id);
                    }
                }
                Notice::Read { key, ttl_ms } => {
                    if tracks_reads
                        && let Some(tracking) = &self.tracking
                        && let Ok(key) = Key::long(&key)
                    {
                        tracking.track(database.namespace_of(key.as_bytes()), &key, ttl_ms);
                    }
                }
            }
        }
        result.reply
    }
}

fn read_namespaces(batch: &RedisBatch) -> BTreeSet<&Namespace> {
    let mut namespaces = BTreeSet::new();
    for arguments in batch.commands.iter().map(|arguments| borrowed(arguments)) {
        let Ok(command) = Command::resolve(&arguments) else { continue };
        if command.is_script() {
            namespaces.insert(&batch.database.namespace);
        }
        if command.is_script() || !command.may_write() {
            namespaces.extend(command.keys(&arguments).map(|key| batch.database.namespace_of(key)));
        }
    }
    namespaces
}
