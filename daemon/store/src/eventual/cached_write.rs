//! Writes of one value to the write-back cache, without the allocations of a write set and its callback.

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version};
use isochrone_replica::{Record, Sequence};

use super::job::CommitListener;
use super::memory::BorrowedName;
use super::write_back::{PendingWrite, is_cacheable};
use crate::{FactKey, Store};

/// A local write of a value in an evictable namespace.
#[derive(Debug, Clone, Copy)]
pub struct CachedWrite<'a> {
    /// The key's slot.
    pub slot: Slot,
    /// The key's namespace.
    pub ns: &'a Namespace,
    /// The key.
    pub key: &'a Key,
    /// The record to merge.
    pub record: &'a Record,
    /// The version of the record from which it was derived. If the key still has that version, no merge is needed.
    pub includes: Option<Version>,
    /// Identifies the write to the [`Registrar`].
    pub issued: Hlc,
}

/// Takes part in each commit that registers values of the write-back cache. It runs on the committer's thread, so it must not block.
pub trait Registrar: Send + Sync {
    /// Whether the values must be appended to the operation log. They are readable by the time of this call.
    fn needs_log(&self) -> bool;

    /// The facts to set in that commit.
    fn facts(&self) -> Vec<(FactKey, Option<Bytes>)>;

    /// Called once these [`CachedWrite`]s are registered. `last` is the highest position in the operation log that any of them got.
    fn registered(&self, last: Option<Sequence>, issued: &mut dyn Iterator<Item = Hlc>);
}

impl Store {
    /// Sets the registrar. Only the first call has an effect.
    pub fn set_registrar(&self, registrar: Box<dyn Registrar>) {
        let _ = self.shared.registrar.set(registrar);
    }

    /// Like [`Store::commit_in_memory`] for one logged value. Returns `false` if the caller must commit it normally.
    #[must_use]
    pub fn put_in_memory(&self, CachedWrite { slot, ns, key, record, includes, issued }: CachedWrite<'_>) -> bool {
        let write_back = &self.shared.write_back;
        let is_accepted = is_cacheable(record) && write_back.has_room_for((key.as_bytes().len() + record.bytes()) as u64);
        if is_accepted {
            write_back.put(slot, BorrowedName::new(ns, Kind::Value, key.as_bytes()), (record, includes), true, &self.shared.memory);
            let pending = PendingWrite { slot, ns: ns.clone(), key: key.clone(), ended: CommitListener::none(), issued: Some(issued) };
            write_back.enqueue([pending], Vec::new());
        }
        is_accepted
    }
}
