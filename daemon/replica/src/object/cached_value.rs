//! A string that a cache client has written with tags, a stale window or a fill token (F1, F4).
//!
//! A *fill* stores what a client read from its database after a miss. Its base is dated back to that miss, so the merge lets every later
//! write win. It is logged and replicated under the time at which it was made.

use std::sync::Arc;

use isochrone_ident::{Hlc, Incarnation, NodeId, Version, WallMicros};
use smallvec::SmallVec;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::element::Dot;
use super::{Expiry, OBJECT_BIT, RedisObject};
use crate::{Live, Record};

/// The hash of a tag. A collision only invalidates a value needlessly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct TagHash(pub(crate) u64);

impl TagHash {
    /// The hash of the tag with this text.
    #[must_use]
    pub fn of(tag: &[u8]) -> Self {
        Self(xxh3_64(tag))
    }
}

/// What an object's base has besides its string.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct CacheOptions {
    pub(super) tags: SmallVec<TagHash, 4>,
    /// The value is stale for this long before its deadline.
    pub(super) stale_window_ms: u64,
    /// When a fill was made.
    pub(super) filled_at: Option<Hlc>,
    /// No edit extends the deadline of a provisional fill beyond this.
    pub(super) deadline_max: Option<WallMicros>,
}

/// Where a fill stands among the writes of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FillOrder {
    /// Every write that any member makes after the miss is later than this.
    safe: Hlc,
    /// The key's latest change that was known at the miss.
    seen: Hlc,
}

impl FillOrder {
    /// The order for a key without a known change. No member may make a write at or before `safe` any more.
    #[must_use]
    pub const fn new(safe: Hlc) -> Self {
        Self { safe, seen: Hlc::ZERO }
    }

    /// Orders the fill after a change that was made before the miss.
    pub fn follow(&mut self, change: Hlc) {
        self.seen = self.seen.max(change);
    }

    /// Every write after the miss is later than this.
    #[must_use]
    pub const fn safe(self) -> Hlc {
        self.safe
    }

    /// Whether a change at this time replaces the fill.
    #[must_use]
    pub fn loses_to(self, change: Hlc) -> bool {
        change >= self.time()
    }

    fn time(self) -> Hlc {
        self.safe.max(self.seen.next())
    }

    /// A fill that must follow a recent change may also hide a write by a daemon whose clock is behind. It is *provisional*, and
    /// expires when no clock can be that far behind any more (F2).
    fn deadline_max(self, skew_ms: u64) -> Option<WallMicros> {
        (self.seen >= self.safe).then(|| self.seen.wall().plus_millis(skew_ms))
    }
}

/// A value for [`CachedValue::into_record`].
#[derive(Debug, Clone)]
pub struct CachedValue {
    /// Its deadline is the end of the stale window.
    pub live: Live,
    /// Its tags, in any order.
    pub tags: Vec<TagHash>,
    /// For how long before its deadline it is stale.
    pub stale_window_ms: u64,
    /// Its order, if it is a fill.
    pub fill: Option<FillOrder>,
}

impl CachedValue {
    /// The record of the write with the version `made`, which must be later than every change that a fill follows.
    #[must_use]
    pub fn into_record(self, made: Version, skew_ms: u64) -> Record {
        let Self { live, mut tags, stale_window_ms, fill } = self;
        if tags.is_empty() && stale_window_ms == 0 && fill.is_none() {
            return Record::live(made, live);
        }
        tags.sort_unstable();
        tags.dedup();
        let deadline_max = fill.and_then(|order| order.deadline_max(skew_ms));
        let options = CacheOptions {
            tags: tags.into(),
            stale_window_ms: if deadline_max.is_some() { 0 } else { stale_window_ms },
            filled_at: fill.map(|_| made.hlc),
            deadline_max,
        };
        let base = fill.map_or(made, |order| fill_base(order, made));
        let has_deadline = live.expires_at.or(deadline_max).is_some();
        Record::of_object(RedisObject {
            base,
            expiry: has_deadline.then_some(Expiry { set: Dot::of(base), deadline: live.expires_at }),
            string: Some(Live { expires_at: None, ..live }),
            writers: SmallVec::inline([(made.node, made.hlc)]),
            cache_options: Some(Arc::new(options)),
            ..RedisObject::default()
        })
    }
}

/// No node has written at this version. It is below every write of that time, and differs from that of any other fill.
fn fill_base(order: FillOrder, made: Version) -> Version {
    let unique = xxh3_64_with_seed(&made.node.0.to_le_bytes(), made.hlc.0) % OBJECT_BIT;
    Version { hlc: order.time(), node: NodeId(0), incarnation: Incarnation(unique.max(1)) }
}

pub(super) const fn is_fill_base(base: Version) -> bool {
    base.node.0 == 0 && base.incarnation.0 != 0
}

/// The time of the latest change that a new fill must follow. When a fill or an eviction was made does not count.
#[must_use]
pub fn last_change(record: &Record) -> Hlc {
    match record.as_object() {
        Some(object) if object.has_edits() => object.writers().map(|(_, at)| at).fold(object.base.hlc, Hlc::max),
        Some(object) => object.base.hlc,
        None => record.version.hlc,
    }
}

/// A time up to which a record replaces all writes. It is earlier than its version for a fill.
#[must_use]
pub fn replaces_through(record: &Record) -> Hlc {
    record.as_object().map_or(record.version.hlc, |object| object.base.hlc)
}

/// Whether a record's string was written as a [`CachedValue`] with options.
#[must_use]
pub fn is_cached_value(record: &Record) -> bool {
    record.as_object().is_some_and(|object| object.cache_options.is_some())
}

/// The tags of a record's string.
#[must_use]
pub fn tags_of(record: &Record) -> &[TagHash] {
    record.as_object().and_then(|object| object.cache_options.as_deref()).map_or(&[], |options| &options.tags)
}

/// For how long before its deadline a record's string is stale.
#[must_use]
pub fn stale_window_ms(record: &Record) -> u64 {
    record.as_object().and_then(|object| object.cache_options.as_deref()).map_or(0, |options| options.stale_window_ms)
}

/// When a record's TTL ends. That is before its deadline if it has a stale window.
#[must_use]
pub fn fresh_until(record: &Record) -> Option<WallMicros> {
    Some(WallMicros(record.expires_at()?.0.saturating_sub(stale_window_ms(record).saturating_mul(1000))))
}

impl RedisObject {
    fn has_edits(&self) -> bool {
        self.expiry.is_some_and(|expiry| expiry.set != Dot::of(self.base))
            || self.seen_expiry.is_some()
            || self.created != Hlc::ZERO
            || self.deletion.latest.is_some()
            || !self.counter.is_empty()
            || self.elements.len() > 0
    }

    /// What a fill subtracts from its version. An edit or a write can have the very time of its base, and must still raise the version.
    pub(super) fn fill_version_offset(&self) -> u64 {
        if !is_fill_base(self.base) {
            return 0;
        }
        if self.writers.iter().any(|(_, at)| *at == self.base.hlc) { 1 } else { 2 }
    }

    /// When the base's string entered its writer's log.
    pub(super) fn string_logged_at(&self) -> Hlc {
        self.cache_options.as_ref().and_then(|options| options.filled_at).unwrap_or(self.base.hlc)
    }

    /// Whether the base is a fill, and an edit has created the key after that fill's miss.
    pub(super) fn is_fill_outdated(&self) -> bool {
        self.created > self.base.hlc && self.cache_options.as_ref().is_some_and(|options| options.filled_at.is_some())
    }

    /// Limits an expiry to that of a provisional fill.
    pub(super) fn capped(&self, expiry: Expiry) -> Expiry {
        match self.cache_options.as_ref().and_then(|options| options.deadline_max) {
            Some(max) if self.has_string() => Expiry { deadline: Some(expiry.deadline.map_or(max, |at| at.min(max))), ..expiry },
            _ => expiry,
        }
    }
}
