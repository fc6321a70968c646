//! Replication logic for eventual keys: versioning, conflict resolution, delivery tracking and tombstone collection.
//!
//! ```text
//!   wall time ──> Clock ──> Version ─┐
//!                                    v
//!   a client's put or delete ──> Record ──merge──> Record      (which write wins)
//!   a peer's record ─────────────────┘
//!   a client's Change ──> Typed + Delta ──apply or join──> Typed ──> View      (counters, sets, maps, registers)
//!
//!   sequence of the operation log ──> Delivery  ──> may trim up to here        (which peers lack a write)
//!   heartbeats of every member    ──> Horizon   ──> age of a read, stable time (when to drop a tombstone)
//!   changes as they become visible ─> Recent    ──> the changes after a watcher's Cursor
//! ```
//!
//! This crate has no socket, file, clock or thread. Time is an argument, and decisions are return values.
//!
//! # Rules implemented here
//! - **E1, E2** Keys are built on the types of `crdts`. A value is a last-writer-wins register. A [`Typed`] key is a counter, a set, a map
//!   of top-level fields or a multi-value register. Every operation and merge is validated before it is applied. A gap is closed by pulling
//!   the key's state.
//! - **E3** A write is identified by its [`Version`](isochrone_ident::Version). A dot is unique per [`Actor`], which is a node plus the
//!   identity of its store. Neither is ever issued twice.
//! - **E4** Time is a hybrid logical clock. Timestamps too far in the future are rejected.
//! - **E5** A write stays in the operation log until every replica has it. If the log overflows, anti-entropy delivers it: [`Delivery`].
//! - **E6** Two replicas find their differences at a cost proportional to the difference, and each pulls what it lacks: [`SlotDigest`],
//!   [`Differing`].
//! - **E7** A tombstone is dropped once no older write can still arrive: [`Horizon::stable_through`].
//! - **E8** Expiry is part of the state. It takes effect everywhere at the deadline plus the bound on clock skew.
//! - **E9** A session gets read-your-writes and monotonic reads at any daemon: [`Session`], [`Causes`].
//! - **E10** A read copy is never older than its reported age: [`Streams`].
//! - **E12** The size limits of a typed key apply when a daemon accepts a write, never to a merge: [`TypedLimits`].
//! - **C2** An eviction is a write that takes the whole key, including the edits that were made without having received it.
//! - **R1, R2** A key that Redis commands modify is a [`RedisObject`]. What it removes is dropped once that is settled: [`SettledTime`].
//! - **F1, F2, F5** A fill is ordered at its miss. Invalidations by tag and prefix are flush times for some keys.
//!
//! The clock does not use `uhlc`, because that crate reads wall time through a function pointer and this crate takes time as an argument.

mod clock;
mod clock_jump;
mod copies;
mod delivery;
mod deprecated;
mod differences;
mod digest;
mod double_write;
mod eviction;
mod frontier;
mod horizon;
mod invalidations;
mod object;
mod parts;
mod record;
mod session;
mod typed;
mod watch;

pub use clock::{Clock, ClockAhead, ClockLimits, Observed};
pub use clock_jump::{ClockJudge, ClockSample, ClockStanding};
pub use copies::{CopyHeartbeat, CopyTicket, KeyHash, Opening, Position, Source, StreamGap, Streams, copy_age_ms, may_serve};
pub use delivery::{Delivery, Lapse, Pass, Sequence};
#[allow(deprecated)]
pub use deprecated::{Grounds, Heard, Lack, Lone, Noted, NotedPage, Place};
pub use differences::{ComparisonBasis, Differing, Verdict, differing_items};
pub use digest::{
    BUCKETS, DigestKey, Fingerprint, GROUPS, Item, Marks, Roots, SPAN_SLOTS, SPANS, SlotDigest, Sums, bucket_in, bucket_of, differing,
};
pub use double_write::{DoubleWrite, is_put_back};
pub use frontier::Frontier;
pub use horizon::{Horizon, ReportedWatermarks, SettledTime};
pub use object::{Addend, CollectionKind, Edit, EditStamp, RedisObject, is_object_version, supersedes};
pub use record::{Conflict, Entry, Live, Record, State};
pub use session::{BadToken, Causes, ClusterTag, MissingWrites, Session};
pub use typed::{
    Actor, Applied, Change, ChangeRefused, ClaimId, Delta, FieldView, RegisterContext, RegisterValue, Stamp, Typed, TypedLimits, Upkeep,
    View,
};
pub use watch::{BadCursor, ChangePage, ChangePosition, ChangeRecord, Coverage, Cursor, Missed, Recent, Since, UnreplicatedWrites};

/// Plumbing for the store and the node. It is unsupported, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::eviction::{
        after_collected, cache_hash, evicted_through, eviction, evicts_edits, includes_write, lacks_base, plain_cache_hash, replaces,
        served_version,
    };
    pub use crate::invalidations::{InvalidatedAt, Invalidation, InvalidationChanges, InvalidationTable, InvalidationTarget, invalidated};
    pub use crate::object::cached_value::{
        CachedValue, FillOrder, TagHash, fresh_until, is_cached_value, last_change, replaces_through, stale_window_ms, tags_of,
    };
    pub use crate::object::changes::{ObjectChanges, changes_between};
    pub use crate::object::collection::score_of;
    pub use crate::object::contents::{REMOTE_BYTES_MIN, lacks_bytes, oldest_write, remote_string, without_bytes, without_contents};
    pub use crate::object::deletion::{delete, deleted_unread, is_delete, is_removal, reduced_for_delete, sets_deadline};
    pub use crate::object::edit::edit;
    pub use crate::object::excerpt::{
        ElementChange, ElementTotals, StoredElement, as_large_collection, continues, edited_part, is_large_collection, missing_elements,
        part_beyond, part_with, require_whole, selection_to_merge, shows_stored_elements,
    };
    pub use crate::object::outdated::without_outdated_parts;
    pub use crate::object::unread::Selection;
    pub use crate::parts::{STRING_PART, add_part, head_of, is_large, memory_bytes, part_count, string_of, visit_parts_not_in};
    pub use crate::typed::expiry::{extend_open_lives, has_several_lives, without_lives};
}
