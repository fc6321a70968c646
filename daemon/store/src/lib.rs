//! The store: the memory tier (copies) over the durable tier (truth), and the committer between them.
//!
//! ```text
//!   commit(WriteSet) ──> queue ──> committer ──┬─> the log: one frame, one sync for all that wait
//!     bounded in sets and bytes      │         └─> then the changed keys leave the memory tier, the new state
//!                                    │             becomes visible, and only then everybody is answered
//!                                    ├─ a batch: merge each record into what is held (E4, E8), log what was taken (E5),
//!                                    │  keep answers, set facts, evict (E11), trim, sum up
//!                                    └─ now and then ──> a thread: redb's tables take over a round of the log, in one transaction
//!
//!   commit_in_memory(WriteSet) ──> values that may be lost: answered at once, noted by the next commit, written back some seconds later (see `write_back`)
//!
//!   get(key) ──> memory tier ──miss──> values that only memory has ──> rows that the tables don't have yet ──> tables (redb) ──> fills the memory tier
//!   list, scan_slot, log_after, fact, answer ──> the same, without the memory tier
//! ```
//!
//! What comes in is a [`WriteSet`]: all of it becomes durable or nothing does. What is decided is which of two records of a key
//! stays, by [`Record::merge`](isochrone_replica::Record::merge), and whether there is room. What goes out is a [`Committed`], after
//! the sync for [`Durability::AtOnce`], after it can be read for [`Durability::Relaxed`].
//!
//! # The rules kept here
//! - **E5** A write is acknowledged once it is synced, one sync for all that wait; it stays in the operation log until it is trimmed,
//!   and a place in the log is never reused.
//! - **E7** A record is forgotten only if it has exactly the version that was found stable.
//! - **E8** Expiry is part of the record and merged with it. The store never judges whether something has expired.
//! - **E11** Evictable data has a budget of its own and its oldest go when it is used up; its newest values may be in memory alone, and a crash evicts those. Durable data is
//!   never evicted: without room its writes are [`WriteError::Full`], deletes have a reserve of 1/64, and reads go on.
//! - **H5** Memory has a hard budget: an eighth is the tables' pages', a quarter what the tables don't have yet, neither more than it can make use of, and the rest
//!   is the memory tier's, which counts keys, content types, values and what holds them, and lends up to half of it to values that only memory has.
//!
//! # What happens when the disk misbehaves
//! | | |
//! |---|---|
//! | loses power | what was acknowledged `AtOnce` is there, nothing is half there, and of what only memory had no older value comes back, but for what was written within `sync_interval`; at the next opening the tables take over what the log holds |
//! | is full | nothing of the batch is applied, [`WriteError::Full`]; what was answered before stays, and writes are tried anew after `full_retry`; a start needs room for what the log holds |
//! | fails a sync, or a write | [`WriteError::Failed`], `on_fatal`, and no more writes: after a failed sync nobody knows what is on a disk |
//! | fails a read | [`ReadError::Disk`], and the tables are opened again |
//! | changes the log | a frame that was acknowledged and is not whole keeps the store from opening; the very last one can't be told from one that was never finished |
//! | changes a record | [`ReadError::Corrupt`] naming the key; counted; other keys stay readable; the next write to the key, from a client or a peer, replaces it |
//! | changes the tables themselves | rows that are found at the wrong place are corrupt, as above; those that are not found any more differ from other replicas, which bring them back (E6) |
//!
//! # The disk's format, version 2
//! One file: a page that says how it is divided (`shape.rs`), the log's two halves of 32 to 128 MiB (`redo.rs`, `frames.rs`), of which only what was used takes up room, and
//! the tables: `records` (slot, namespace, kind, key -> record), `names` (namespace, kind, key ->
//! slot, for listings; a kind is one byte, 0 for values), `log` (sequence -> operation), `evictable` (insertion -> record's row), `answers` and `expiry`, `facts`, `sums`, and
//! `meta` (format, the log's mark). Every value is sealed: a format byte, an xxh3 checksum seeded by the row's name, and a body in postcard. Another format is refused at the
//! open; version 1 had no log.
//!
//! # Simulation
//! With [`Medium::Simulated`] and [`Driver::Task`] everything runs inline in one task and in virtual time. A [`SimDisk`] outlives the process that
//! uses it and can lose power (unsynced writes are lost, kept or torn), fail to sync, be full, slow, or damaged, all from seeds.
//!
//! # Which engine
//! redb, for all of it: its commits are checksummed, it has no threads of its own, and what lies beneath it can be simulated, so that every loss of power
//! is a test. fjall writes large batches faster, but drops a damaged batch in the middle of its journal silently (fjall issue 311), and one
//! engine is simpler than two. With one sync per batch, fjall 3.1 took 0.6 to 3.5 times as many writes a second as redb 4.4 on a busy two-core machine.
//!
//! Committing to the tables is slow, so a write-ahead log stands in front of them. By `cargo run --release -p benches --bin store -- --seconds 2`, on two cores without
//! other work, 1,000,000 keys of 100 bytes and 256 MiB of memory: 2,760 synced and logged writes a second from one writer, 23,000 to 35,000 from 64, 26,700 from 256,
//! where redb by itself, one transaction a batch, did 1,200 to 1,460, 10,000 and 11,100 to 13,300; a `get` takes 0.6 us from the memory tier and 2.7 us from the tables' pages. Opening takes 20 ms
//! after a clean stop and 2.5 to 2.8 s after a crash, most of it for what the log holds, with 5 and 81 MiB of memory. The file has 1,092 MiB.

mod codec;
mod disk;
mod errors;
mod eventual;
mod log;
mod options;
mod sim_disk;
mod strong;

pub use disk::Medium;
pub use errors::{OpenError, ReadError, WriteError};
pub use eventual::compare::{BucketPage, InvalidItemName, item_name, parse_item_name};
pub use eventual::meters::describe;
pub use eventual::pages::LIST_EXAMINED_MAX;
pub use eventual::store::Store;
pub use eventual::words::{
    Before, Changed, Committed, Durability, FactKey, InvalidLength, KeptAnswer, Listed, Listing, LogPage, Logged, Outcome, Page, Placed,
    RequestKey, SlotTotals, Stats, Write, WriteSet,
};
pub use isochrone_replica::Sequence;
pub use options::{Driver, Observer, OnEnded, OnFatal, StoreOptions, WallClock};
pub use sim_disk::SimDisk;
pub use strong::{Expiring, OnSynced, StrongImage, StrongListed, StrongListing, StrongOptions, StrongStats, StrongStore, StrongTotals};
