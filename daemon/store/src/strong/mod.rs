//! The strong store: durable storage for the Paxos acceptor.
//!
//! The acceptor gives each batch of rows an ascending sequence number. The store reports the highest one that is synced.
//!
//! ```text
//!   acceptor ──rows, seq────> queue ──> committer ──> WAL: all queued rows in one frame, with one write and one sync
//!                                          │            1. visible to readers   2. on_synced(highest seq): responses may be sent
//!                                          └─ periodically ──> checkpoint: a thread writes a WAL segment to the tables, in one commit
//!
//!   View: slot, key, keys ──> states not yet checkpointed ──> cache ──miss──> tables
//!   list                  ──> the same over all slots;   dead, expired ──> tables
//! ```
//!
//! - **Q3** Rows become durable in sequence order, and those of one batch atomically. No sequence number is reported before its sync, and
//!   none after a failed sync.
//! - **Q14h, Q4** A wipe takes effect in sequence order, however large the slot is. It increments the slot's generation, which is part of
//!   each row key.
//! - **Q15** The store records its owner, and no other member can open it.
//! - **Q16** Keys without a value, and values that expire, have their own indices.
//!
//! # Disk failures
//! - **Power loss.** Everything reported as synced survives. Groups are atomic, and none survives without those before it. The next open
//!   replays the WAL.
//! - **Full disk.** `has_room` returns false. The store opens, and `has_room_to_free` stays true, because it has a reserve
//!   (`log/reserve.rs`). If that is used up too, queued rows are retried every `full_retry`. Nothing is lost, and reads continue.
//! - **Failed sync, write or read.** The store fails: it calls `on_fatal`, and reports nothing more as synced.
//! - **Corrupt row.** The store fails as soon as the row is read, because an unreadable promise must not be mistaken for no promise.
//! - **Corrupt WAL.** The store refuses to open if an acknowledged frame is damaged. Damage to the very last frame cannot be distinguished
//!   from an unfinished write.
//!
//! # On-disk format, version 1
//! One file holds a header page, the two halves of the WAL (16 to 64 MiB each, see `log/wal.rs`), and the tables. Values are sealed as in
//! the eventual store.
//!
//! | table | contents |
//! |---|---|
//! | `keys` | slot, generation, namespace, key -> state |
//! | `names` | namespace, key -> slot, generation |
//! | `dead` | the row keys of keys without a value |
//! | `expiry` | wall time, row key |
//! | `slots` | slot -> generation, state |
//! | `stale` | the generations of wiped slots that may still have rows |
//! | `totals` | totals, 64 slots per row |
//! | `meta` | the format version, owner, ledger and checkpoint mark |

mod checkpoint;
mod committer;
mod engine;
mod frames;
mod gate;
mod image;
mod layers;
mod listing;
mod memory;
mod meters;
mod options;
mod queue;
mod rows;
mod scans;
mod shared;
mod stats;
mod store;
mod tables;
mod work;

pub use image::StrongImage;
pub use listing::{Expiring, StrongListed, StrongListing};
pub(crate) use meters::describe;
pub use options::{OnSynced, StrongOptions};
pub use stats::{StrongStats, StrongTotals};
pub use store::StrongStore;
