//! The replicated state of a key that Redis commands have modified (R1).
//!
//! ```text
//!   SET, DEL, an HTTP write ──> a plain Record ──────────┐
//!   INCR, HSET, EXPIRE, ... ──> Record::edited ──> RedisObject ──Record::merge──> what replicas store
//!                                                        └─ changes_since ──> a smaller object, for replication
//! ```
//!
//! An object is a plain write, its *base*, plus the edits made after it. Every part carries the time and node of its write, and a merge
//! keeps the later of two corresponding parts. So any subset of an object is also an object, and updates can arrive in any order.
//! Everything before the base is discarded, which is how a `SET` or `DEL` resets a key without knowing its contents.

pub(crate) mod cached_value;
pub(crate) mod changes;
mod codec;
pub(crate) mod collection;
pub(crate) mod contents;
pub(crate) mod deletion;
pub(crate) mod edit;
mod element;
mod elements;
mod eviction;
pub(crate) mod excerpt;
pub(crate) mod outdated;
mod parts;
mod spans;
pub(crate) mod unread;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, Incarnation, NodeId, Version, WallMicros};
use smallvec::SmallVec;

pub use collection::CollectionKind;
pub use edit::{Edit, EditStamp};
pub use element::Addend;

use self::cached_value::{CacheOptions, TagHash};
use self::deletion::Deletion;
use self::element::{Dot, Element, FieldWrite};
use self::elements::Elements;
use crate::{Live, Record, State};

/// The incarnation bit that marks the version of an object. No daemon restarts often enough to set it.
const OBJECT_BIT: u64 = 1 << 62;
/// An object's version reflects the latest write of up to this many nodes, if it is within this window of about two years.
const VERSIONED_WRITERS: u64 = 128;
const VERSIONED_WINDOW: u64 = 1 << 54;
/// An object with more elements is large: it is replicated as changes, and kept decoded in memory.
const SMALL_ELEMENTS_MAX: usize = 16;
const SMALL_BYTES_MAX: usize = 2 << 10;
/// The approximate memory that an element takes beyond its encoded size.
const ELEMENT_MEMORY_BYTES: usize = 256;

/// Whether a record of version `one` includes everything in a record of version `other`. A plain write replaces all that is older. An
/// object may lack an older write from another region, and has to be merged with it.
#[must_use]
pub fn supersedes(one: Version, other: Version) -> bool {
    one == other || (one > other && !is_object_version(one))
}

/// Whether `version` is that of a [`RedisObject`].
#[must_use]
pub const fn is_object_version(version: Version) -> bool {
    version.incarnation.0 >> 62 == 1
}

/// The last change of a key's expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Expiry {
    set: Dot,
    deadline: Option<WallMicros>,
}

/// A time for each of some nodes, in the order of nodes.
type NodeTimes = SmallVec<(NodeId, Hlc), 1>;

fn record_time(times: &mut NodeTimes, node: NodeId, at: Hlc) {
    match times.binary_search_by_key(&node, |(known, _)| *known) {
        Ok(index) => times[index].1 = times[index].1.max(at),
        Err(index) => times.insert(index, (node, at)),
    }
}

/// A string with increments, a hash, a set or a sorted set, with an expiry. Cloning it is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RedisObject {
    /// The latest plain write, flush or expiry. Nothing older is kept.
    base: Version,
    /// The string that the base wrote, without its expiry.
    string: Option<Live>,
    expiry: Option<Expiry>,
    /// The deadline that the latest edit saw. It outlives a base that discards `expiry` but not that edit (C4).
    seen_expiry: Option<Expiry>,
    /// The latest time at which an edit found the key missing.
    created: Hlc,
    /// The increments of the string.
    counter: Element,
    elements: Elements,
    /// The time of each node's latest write.
    writers: NodeTimes,
    /// The time at which each node made its latest eviction (C2).
    evictors: NodeTimes,
    /// Elements that were removed by this time have been dropped (R2).
    settled: Hlc,
    deletion: Deletion,
    /// Whether the base is an eviction (C2).
    is_evicted: bool,
    /// Whether the base wrote a string whose bytes are not here (C8).
    is_remote: bool,
    /// They belong to the base, and stay until a later one replaces it.
    cache_options: Option<Arc<CacheOptions>>,
}

impl RedisObject {
    /// The object that is equivalent to a plain record. Every replica computes the same one.
    fn of_plain(version: Version, live: Option<&Live>) -> Self {
        let dot = Dot::of(version);
        let mut object = Self { base: version, writers: SmallVec::inline([(dot.node, dot.at)]), ..Self::default() };
        let Some(live) = live else { return object };
        object.expiry = live.expires_at.map(|deadline| Expiry { set: dot, deadline: Some(deadline) });
        match CollectionKind::decode(live) {
            None => object.string = Some(Live { expires_at: None, ..live.clone() }),
            Some((kind, elements)) => {
                for (position, (name, value)) in (0..).zip(elements) {
                    let writes = vec![FieldWrite::new(dot, Hlc(position), value)];
                    object.elements.insert(kind, name, Element { writes, runs: Vec::new() });
                }
            }
        }
        object
    }

    /// The object of a value's record, or `None` for a counter, set, map or register.
    pub(crate) fn of_record(record: &Record) -> Option<Cow<'_, Self>> {
        match &record.state {
            State::Live(live) => Some(Cow::Owned(Self::of_plain(record.version, Some(live)))),
            State::Tombstone => Some(Cow::Owned(Self::of_plain(record.version, None))),
            State::Typed(typed) => typed.as_object().map(Cow::Borrowed),
        }
    }

    /// The version of its record. It is that of the latest write, but its incarnation grows with every write that is merged, even an
    /// older one. So an `ETag`, a watch and `WATCH` notice every change.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version_with(&self.evictors)
    }

    fn version_with(&self, evictors: &[(NodeId, Hlc)]) -> Version {
        let changes = || self.writers.iter().chain(evictors);
        let latest = changes().map(|&(node, at)| Dot { at, node }).fold(Dot::of(self.base), Dot::max);
        let closeness = |at: Hlc| VERSIONED_WINDOW.saturating_sub(latest.at.0.saturating_sub(at.0));
        let others = VERSIONED_WRITERS.saturating_sub(changes().count() as u64) * closeness(self.base.hlc);
        // A write can have the very time of an eviction's base, and would then add no closeness.
        let survivors = if evictors.is_empty() { 0 } else { self.writers.len() as u64 };
        let progress = changes().fold(others + survivors, |sum, (_, at)| sum.saturating_add(closeness(*at)));
        let progress = progress.saturating_sub(self.fill_version_offset());
        Version { hlc: latest.at, node: latest.node, incarnation: Incarnation(OBJECT_BIT | progress.min(OBJECT_BIT - 1)) }
    }

    /// The time of each node's latest write.
    pub(crate) fn writers(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        self.writers.iter().copied()
    }

    /// The time of the latest write by `node`.
    #[must_use]
    pub fn latest_of(&self, node: NodeId) -> Option<Hlc> {
        self.writers().find(|(writer, _)| *writer == node).map(|(_, at)| at)
    }

    fn record_write(&mut self, node: NodeId, at: Hlc) {
        record_time(&mut self.writers, node, at);
    }

    pub(crate) const fn base(&self) -> Version {
        self.base
    }

    /// Whether it may have parts that are older than `version`.
    pub(crate) fn begins_before(&self, version: Version) -> bool {
        self.base < version
    }

    /// Discards everything before `base`, if that is later than the current base.
    fn reset_to(&mut self, base: Version) {
        if base <= self.base {
            return;
        }
        let cut = Dot::of(base);
        self.base = base;
        self.is_evicted = false;
        self.cache_options = None;
        self.drop_string();
        self.expiry = self.expiry.filter(|expiry| expiry.set >= cut);
        self.seen_expiry = self.seen_expiry.filter(|expiry| expiry.set >= cut);
        self.deletion.reset_to(cut);
        self.created = if self.created > cut.at { self.created } else { Hlc::ZERO };
        self.settled = if self.settled > cut.at { self.settled } else { Hlc::ZERO };
        self.counter = self.counter.filtered(|dot, _| dot >= cut);
        self.writers.retain(|&(node, at)| Dot { at, node } >= cut);
        self.evictors.retain(|&(node, at)| Dot { at, node } >= cut);
        self.elements = self.elements.filtered(&|_, dot, _| dot >= cut);
        self.elements.prune(self.settled);
    }

    /// Merges another state of the key. The merge is commutative and idempotent. It is associative, except that an eviction takes
    /// concurrent edits only until a later plain write has [replaced it](crate::internal::evicts_edits).
    pub(crate) fn join(&mut self, other: &Self) {
        let mut other = Cow::Borrowed(other);
        if other.base < self.base {
            other.to_mut().adopt_base(self);
        }
        self.adopt_base(&other);
        self.is_evicted |= other.is_evicted;
        if other.deletion != self.deletion {
            other.to_mut().apply_deletion(&self.deletion);
            self.apply_deletion(&other.deletion);
        }
        if self.string.is_none() {
            self.string.clone_from(&other.string);
        }
        if self.cache_options.is_none() {
            self.cache_options.clone_from(&other.cache_options);
        }
        self.is_remote = self.string.is_none() && (self.is_remote || other.is_remote);
        self.expiry = self.expiry.max(other.expiry);
        self.seen_expiry = self.seen_expiry.max(other.seen_expiry);
        self.created = self.created.max(other.created);
        self.counter = self.counter.join(&other.counter);
        other.writers().for_each(|(node, at)| self.record_write(node, at));
        for &(node, at) in &other.evictors {
            record_time(&mut self.evictors, node, at);
        }
        let settled = self.settled.max(other.settled);
        let is_own_pruned = self.settled == settled;
        self.elements.join(&other.elements, settled, [is_own_pruned, other.settled == settled]);
        self.settled = settled;
    }

    /// The object as readers see it. If a node created the key again after its deadline, that deadline ended only what came before.
    /// This cannot be decided in a merge, because an extension of the deadline may still arrive.
    #[must_use]
    pub fn effective(&self) -> Cow<'_, Self> {
        if self.is_fill_outdated() {
            let mut object = self.clone();
            object.reset_to(after(self.base.hlc));
            return Cow::Owned(object.effective().into_owned());
        }
        match self.active_expiry() {
            Some(Expiry { set, deadline: Some(deadline) }) if self.created.wall() > deadline && self.created > set.at => {
                let mut object = self.clone();
                object.reset_to(after(set.at.max(Hlc::at(deadline))));
                Cow::Owned(object)
            }
            _ => Cow::Borrowed(self),
        }
    }

    /// The key's deadline, whether or not it has passed. Call this and the other readers on the [effective](Self::effective) object.
    #[must_use]
    pub fn deadline(&self) -> Option<WallMicros> {
        self.active_expiry()?.deadline
    }

    /// What survives a delete keeps its deadline, unless a client has created the key again (C4).
    fn active_expiry(&self) -> Option<Expiry> {
        if let Some(expiry) = self.expiry {
            let is_of_deleted_key = self.deletion.latest.is_some_and(|deleted| expiry.set < deleted && deleted.at < self.created);
            return if is_of_deleted_key { None } else { Some(self.capped(expiry)) };
        }
        let seen = self.seen_expiry?;
        let was_created_again = self.created > Hlc::ZERO || self.oldest() == Some(Dot::of(self.base));
        if was_created_again { None } else { Some(seen) }
    }

    /// The first write of its oldest part that was not removed.
    fn oldest(&self) -> Option<Dot> {
        if self.has_string() {
            return Some(Dot::of(self.base));
        }
        self.counter.oldest().into_iter().chain(self.elements.oldest().map(|(dot, _)| dot)).min()
    }

    fn is_string(&self) -> bool {
        self.has_string() || self.counter.is_live()
    }

    /// The key's value, if it is a string and its bytes are here.
    #[must_use]
    pub fn string(&self) -> Option<Bytes> {
        if self.is_remote {
            return None;
        }
        self.counter.value_on(self.string.as_ref().map(|live| &live.value))
    }

    /// The key's type, if it is a collection. Of types that were created concurrently, a string wins, then a hash, then a set.
    #[must_use]
    pub fn collection_kind(&self) -> Option<CollectionKind> {
        CollectionKind::ALL.into_iter().find(|kind| !self.is_string() && self.elements.live_count(*kind) > 0)
    }

    fn exists(&self) -> bool {
        self.is_string() || self.collection_kind().is_some()
    }

    /// The names and values of a collection, in the order of insertion. A member of a set has an empty value.
    #[must_use]
    pub fn elements(&self, kind: CollectionKind) -> Vec<(Bytes, Bytes)> {
        let mut all = Vec::with_capacity(self.elements.live_count(kind));
        self.elements.for_each(&mut |item| {
            if item.kind == kind {
                all.extend(item.element.value().map(|value| (item.element.position(), item.name.clone(), value)));
            }
        });
        all.sort_unstable();
        all.into_iter().map(|(_, name, value)| (name, value)).collect()
    }

    /// Reports each element whose value may differ from that in `earlier`, with its new value or `None` if it was removed. If the two
    /// objects share their history in memory, the cost depends only on the number of changes.
    ///
    /// New fields of a hash come in the order of insertion. One that was removed and inserted again is reported as both.
    pub fn differences_from(&self, earlier: &Self, kind: CollectionKind, report: &mut dyn FnMut(&Bytes, Option<Bytes>)) {
        let mut inserted = Vec::new();
        self.elements.for_each_different(&earlier.elements, &mut |item| {
            if item.kind != kind {
                return;
            }
            let value = item.element.value();
            if kind != CollectionKind::Hash || value.is_none() {
                return report(&item.name, value);
            }
            let position = item.element.position();
            let earlier_position = earlier.elements.get(kind, &item.name).and_then(Element::position);
            if position == earlier_position {
                return report(&item.name, value);
            }
            if earlier_position.is_some() {
                report(&item.name, None);
            }
            inserted.push((position, item.name.clone(), value));
        });
        inserted.sort_unstable();
        for (_, name, value) in inserted {
            report(&name, value);
        }
        earlier.elements.for_each_different(&self.elements, &mut |item| {
            if item.kind == kind && self.elements.get(kind, &item.name).is_none() {
                report(&item.name, None);
            }
        });
    }

    /// The key as a plain value, in which a collection is [encoded](CollectionKind::encode). `None` if it does not exist.
    pub(crate) fn to_live(&self) -> Option<Live> {
        let object = self.effective();
        let expires_at = object.deadline();
        if let Some(kind) = object.collection_kind() {
            return Some(kind.encode(object.elements(kind).into_iter(), expires_at));
        }
        let content_type = object.string.as_ref().and_then(|live| live.content_type.clone());
        Some(Live { value: object.string()?, content_type, expires_at })
    }

    /// When the key ceases to exist. That is time zero if it has no contents.
    pub(crate) fn expires_at(&self) -> Option<WallMicros> {
        let object = self.effective();
        if object.exists() { object.deadline() } else { Some(WallMicros(0)) }
    }

    /// The part of the object that a replica needs if it has the writes of `node` up to `since`.
    #[must_use]
    pub fn changes_since(&self, node: NodeId, since: Hlc) -> Self {
        let Some(latest) = self.latest_of(node) else {
            self.elements.require_all();
            return self.clone();
        };
        Self {
            string: self.string.clone().filter(|_| self.string_logged_at() > since),
            counter: self.counter.clone(),
            elements: self.elements.changed_since(since),
            writers: SmallVec::inline([(node, latest)]),
            evictors: self.evictors.clone(),
            deletion: self.deletion.clone(),
            cache_options: self.cache_options.clone(),
            ..*self
        }
    }

    /// Whether it is cheap to send, encode and decode as a whole.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.elements.len() <= SMALL_ELEMENTS_MAX && self.bytes() <= SMALL_BYTES_MAX
    }

    /// The approximate encoded size in bytes, including removed elements.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const FIXED_BYTES: usize = 32;
        const WRITER_BYTES: usize = 26;
        let string = self.string.as_ref().map_or(0, |live| live.value.len());
        FIXED_BYTES
            + WRITER_BYTES * (self.writers.len() + self.evictors.len() + self.deletion.received.len())
            + string
            + self.cache_options.as_ref().map_or(0, |options| FIXED_BYTES + size_of::<TagHash>() * options.tags.len())
            + self.counter.bytes()
            + self.elements.bytes()
    }

    /// The number of fields or members that were not removed.
    #[doc(hidden)]
    #[must_use]
    pub fn live_count(&self) -> usize {
        self.elements.len() - self.elements.removed_count()
    }

    /// The approximate memory usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes() + ELEMENT_MEMORY_BYTES * self.elements.len()
    }
}

/// The base that discards everything up to and including `time`.
const fn after(time: Hlc) -> Version {
    Version { hlc: time.next(), node: NodeId(0), incarnation: Incarnation(0) }
}
