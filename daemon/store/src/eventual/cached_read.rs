//! Reads for a caller that runs pipelines of commands, and holds a lock on each key while it does.
//!
//! With many keys, a lookup is a chain of CPU cache misses. [`Store::prefetch`] follows the chains of several keys together, one link at a
//! time, so that the processor overlaps the misses.

use isochrone_ident::{Kind, Namespace, Slot};
use isochrone_replica::Record;

use super::lookup::{Access, StoredKey};
use super::memory::BorrowedName;
use crate::{ReadError, Store};

/// About as many misses as a processor can have outstanding.
pub(crate) const PREFETCH_KEYS: usize = 16;

pub(crate) type PrefetchList<T> = smallvec::SmallVec<T, PREFETCH_KEYS>;

/// Makes the processor load the values.
pub(crate) fn touch<T>(values: impl IntoIterator<Item = T>) {
    for value in values {
        std::hint::black_box(value);
    }
}

impl Store {
    /// Like [`Store::get`] for a value. It skips the hot copies, which only help threads that read one key at the same time.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn get_uncontended(&self, slot: Slot, ns: &Namespace, key: &[u8]) -> Result<Option<Record>, ReadError> {
        self.read(StoredKey { slot, ns, kind: Kind::Value, key }, Access::LockedUse)
    }

    /// Loads what is in memory of up to 16 values into the processor's cache. It never waits, and changes nothing.
    pub fn prefetch(&self, ns: &Namespace, keys: &[(Slot, &[u8])]) {
        let names: PrefetchList<_> =
            keys.iter().take(PREFETCH_KEYS).map(|(slot, key)| (*slot, BorrowedName::new(ns, Kind::Value, key))).collect();
        self.shared.cache.prefetch(&self.shared.memory.prefetch(&names));
    }
}
