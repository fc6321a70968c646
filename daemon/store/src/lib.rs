//! Local storage: [`Store`] for eventual keys and [`StrongStore`] for strong keys. Each is a set of redb tables behind a write-ahead log
//! (WAL), with a cache in memory. The rest of this page describes [`Store`].
//!
//! ```text
//!   commit(WriteSet) ──> queue ──> committer ──┬─> WAL: one frame and one sync for the whole batch (group commit)
//!     bounded in sets and bytes      │         └─> then: invalidate the memory tier, make the new state visible, respond
//!                                    ├─ per batch: merge records (E4, E8), append to the operation log (E5),
//!                                    │  store responses, set facts, trim, update totals
//!                                    └─ periodically ──> checkpoint: a thread writes one WAL segment to the tables in one transaction
//!
//!   commit_in_memory(WriteSet) ──> cache: acknowledged at once, registered by the next commit, flushed to a cache file seconds later
//!
//!   get(key) ──> memory tier ──miss──> cache ──> rows not yet checkpointed ──> tables (redb) ──> fills the memory tier
//!   try_read(key) ──> the same without waiting: a hit, a miss, or "on disk" ──> load(keys) reads those on I/O threads
//!   list, scan_slot, log_after, fact, answer ──> the same, without the memory tier
//! ```
//!
//! A [`WriteSet`] is atomic. The store resolves conflicting records with [`Record::merge`](isochrone_replica::Record::merge), and checks
//! that there is space. It returns a [`Committed`] after the sync for [`Durability::AtOnce`], or as soon as the write is readable for
//! [`Durability::Relaxed`].
//!
//! # Terms
//! - The *operation log* is a table of the writes that replicas have yet to acknowledge. It is separate from the WAL.
//! - A *frame* is one group commit in the WAL. A *segment* is the frames between two checkpoints.
//! - A *checkpoint* writes a segment to the tables. Options and metrics call this *settling*, and call rows that await it *fresh*.
//! - The *durable tier* is the WAL and the tables. The *memory tier* is a read cache over it.
//! - The *cache* holds the keys of evictable namespaces, in memory and in files of its own. A *dirty* value is one that is not on disk yet.
//! - A *fact* is a small piece of the daemon's own metadata. An *answer* is the stored response to an idempotent request.
//!
//! # Rules
//! - **E5** A write is acknowledged once it is synced, and waiting writes share one sync. It stays in the operation log until it is
//!   trimmed. Sequence numbers are never reused.
//! - **E7** A record is garbage collected only if it still has exactly the version that was found to be stable.
//! - **E8** Expiry is part of the record and is merged with it. The store never decides whether a record has expired.
//! - **E11** Evictable data has its own budget, from which expired entries are evicted first, and then the least used. The newest values
//!   may be dirty, and a crash loses those. Durable data is never evicted: without space, writes fail with [`WriteError::Full`], deletes
//!   have a reserve of 1/64, and reads continue.
//! - **H5** Memory has a hard budget. The page cache gets an eighth and rows that await a checkpoint get a quarter, each up to a cap. The
//!   memory tier gets the rest. It counts keys, content types, values and their overhead, and lends the cache what that needs.
//!
//! # Disk failures
//! - **Power loss.** Writes acknowledged with `AtOnce` survive, and no write set is partly applied. Dirty values are lost. Their older
//!   values do not reappear, except for writes within the last `sync_interval`. The next open replays the WAL.
//! - **Full disk.** New durable data fails with [`WriteError::Full`], once the cache has no file left to give up. The store opens, and
//!   accepts deletes, facts and evictable values, because it has a reserve (`log/reserve.rs`). Nothing acknowledged is undone.
//! - **Failed sync or write.** The store returns [`WriteError::Failed`], calls `on_fatal` and accepts no more writes, because the disk's
//!   contents are unknown after a failed sync.
//! - **Failed read.** The store returns [`ReadError::Disk`] and reopens the tables.
//! - **Corrupt WAL.** The store refuses to open if an acknowledged frame is damaged. Damage to the very last frame cannot be distinguished
//!   from an unfinished write.
//! - **Corrupt record.** Reads of that key return [`ReadError::Corrupt`], and are counted. Other keys stay readable. The next write to the
//!   key, from a client or a peer, replaces the record.
//! - **Corrupt or missing cache file.** Its entries are misses, and count as a loss (C10). A value that cannot be written to one stays in
//!   memory until it is evicted.
//! - **Corrupt table structure.** A row found under the wrong key is a corrupt record. Anti-entropy restores rows that went missing (E6).
//!
//! # On-disk format, version 2
//! One file holds a header page (`log/layout.rs`), the two halves of the WAL (`log/wal.rs`, `eventual/frames.rs`), and the tables. Each
//! half has 32 to 128 MiB and is sparse, so only its start and the part that was written use disk space.
//!
//! | table | contents |
//! |---|---|
//! | `records` | slot, namespace, kind, key -> record. The kind is one byte, 0 for plain values |
//! | `names` | namespace, kind, key -> slot, for listings |
//! | `parts` | id, name -> a large record's string, or one of its elements (`eventual/parts.rs`) |
//! | `log` | sequence number -> operation |
//! | `evictable` | insertion number -> the record's row key. Empty once the evictable records have moved to the cache |
//! | `answers`, `expiry` | stored responses, and their expiry order |
//! | `facts` | name -> fact. Also the cache's live bits, touches and spilled records (`eventual/cache/liveness.rs`, `touch.rs`, `spill.rs`) |
//! | `sums` | totals for each slot and for the store |
//! | `meta` | the format version and the checkpoint mark |
//!
//! Values are *sealed*: a format byte, an xxh3 checksum seeded with the row key, and a postcard body. A file of any other version is
//! rejected on open. Version 1 has no WAL.
//!
//! The cache files (`eventual/cache/block.rs`) are in a directory beside that file. It has the file's name followed by `-cache`. The
//! reserve is a file with the extension `reserve`, and has no contents.
//!
//! # Simulation
//! With [`Medium::Simulated`] and [`Driver::Task`], everything runs inline in one task and in virtual time. A [`SimDisk`] outlives the
//! process that uses it. It can lose power (unsynced writes are lost, kept or torn), fail to sync, fill up, slow down or be corrupted, all
//! deterministically from seeds.
//!
//! # Why redb with a write-ahead log
//! redb has checksummed commits, no background threads, and a storage backend that can be simulated, so power loss can be tested at any
//! point. Its transactions are slow, so the store's own WAL makes a batch durable with one sequential write and sync, and checkpoints
//! spread the cost of a transaction over many batches.
//!
//! The price is a slower open after a crash, which must replay the WAL. A clean shutdown leaves nothing to replay.

mod codec;
mod data_file;
mod disk;
mod disk_waits;
mod errors;
mod eventual;
#[doc(hidden)]
pub mod internal;
mod log;
mod options;
mod sim_disk;
mod strong;
mod volume;

pub use disk::Medium;
pub use errors::{OpenError, ReadError, WriteError};
pub use eventual::anti_entropy::{BucketPage, InvalidItemName, item_name, parse_item_name};
pub use eventual::cached_write::{CachedWrite, Registrar};
pub use eventual::listing::{Listed, Listing, LogPage, Logged, Page};
pub use eventual::meters::describe;
pub use eventual::scans::LIST_EXAMINED_MAX;
pub use eventual::stats::{SlotTotals, Stats};
pub use eventual::store::Store;
pub use eventual::write_set::{
    Before, Changed, Committed, Durability, FactKey, InvalidLength, KeptAnswer, Outcome, Placed, RequestKey, Write, WriteSet,
};
pub use isochrone_replica::Sequence;
pub use options::{Driver, Observer, OnEnded, OnFatal, StoreOptions, WallClock};
pub use sim_disk::SimDisk;
pub use strong::{Expiring, OnSynced, StrongImage, StrongListed, StrongListing, StrongOptions, StrongStats, StrongStore, StrongTotals};
