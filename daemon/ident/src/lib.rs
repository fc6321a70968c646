//! Identifiers and basic types that all crates share.
//!
//! ```text
//!   NodeId  StoreId  Incarnation      identity   (rule M1)
//!   Region  Zone  ClusterName         location
//!   Namespace  Kind  Key  Slot  Epoch data       (rules P1, P2)
//!   WallMicros  Hlc  Version          time       (rule E4)
//!   WallClock  Backoff  lock          support for the crates that do I/O
//! ```
//!
//! These are plain values. This crate has no clock, randomness or I/O. Every constructor validates its input, so every value is valid.
//! Deserialization uses the same checks, so bytes from a peer are validated too.

mod backoff;
mod cache_databases;
mod key;
mod kind;
mod lazy_free;
mod memory_account;
mod mutex;
mod names;
mod node;
mod time;

pub use backoff::Backoff;
pub use cache_databases::{CACHE, cache_databases, is_cache_database};
pub use key::Key;
pub use kind::{InvalidKind, Kind};
#[doc(hidden)]
pub use lazy_free::{LAZY_FREE_ELEMENTS_MIN, free_lazily, lazy_free_queue};
#[doc(hidden)]
pub use memory_account::MemoryAccount;
pub use mutex::lock;
pub use names::{ClusterName, InvalidName, Namespace, Region, Zone};
pub use node::{Epoch, Incarnation, InvalidId, InvalidSlot, NodeId, SLOTS, Slot, StoreId};
pub use time::{Hlc, InvalidVersion, Version, WallClock, WallMicros};
