//! What a commit does for values that only memory has (see [`crate::eventual::write_back`]).

use isochrone_ident::{Key, Kind, Namespace, Slot, Version};
use isochrone_replica::Sequence;

use super::CommitWork;
use super::rows::HeldRecord;
use crate::codec::{StoredOperation, record_row};
use crate::eventual::memory::BorrowedName;
use crate::eventual::words::{Changed, Placed, Write};
use crate::eventual::write_back::{NotedValue, ValueNews};

/// What has come of taking note of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnwrittenNote {
    /// The tables have a later record.
    Outdated,
    /// Where it stands in the operation log, if it belongs there.
    Taken(Option<Sequence>),
}

impl CommitWork<'_> {
    /// Takes note of a value that only memory has. An older value in the tables goes, lest a crash bring it back; an older delete stays, for what it holds off (E7).
    pub(crate) fn note(&mut self, news: &ValueNews, value: NotedValue) -> Result<UnwrittenNote, redb::Error> {
        let ValueNews { slot, ns, key, .. } = news;
        record_row(*slot, ns, Kind::Value, key.as_bytes(), &mut self.row);
        let held = if value.is_alone { None } else { self.held()? };
        if let Some(held) = held {
            if held.version().is_some_and(|version| version > value.version) {
                return Ok(UnwrittenNote::Outdated);
            }
            if held.before.is_none_or(|before| before.live) {
                self.remove(*slot, ns, &held);
            }
        }
        let (version, kind) = (value.version, Kind::Value);
        self.told.push(Changed { slot: *slot, ns: ns.clone(), kind, key: key.clone(), version, live: true, removed: false });
        let operation = StoredOperation { slot: *slot, ns: ns.as_str(), key: key.as_bytes(), version, kind, delta: None, request: None };
        Ok(UnwrittenNote::Taken(value.is_unlogged.then(|| self.append(&operation))))
    }

    /// Writes such a value into the tables, unless they have a later record.
    pub(crate) fn write_back(&mut self, placed: &Placed) -> Result<(), redb::Error> {
        let Write::Merge(record) = &placed.write else { return Ok(()) };
        self.go_to(placed);
        let held = self.held()?;
        if held.as_ref().and_then(HeldRecord::version).is_none_or(|version| version < record.version) {
            self.put_row(placed, record, held.as_ref());
            self.meters.written_back.increment(1);
        }
        Ok(())
    }

    /// Whether memory has a value that is as late as what is to be merged.
    pub(super) fn is_covered_in_memory(&self, placed: &Placed) -> bool {
        let Write::Merge(record) = &placed.write else { return false };
        let held = || self.write_back.version_of(placed.slot, BorrowedName::new(&placed.ns, placed.kind, placed.key.as_bytes()));
        placed.evictable && placed.kind == Kind::Value && held().is_some_and(|held| held >= record.version)
    }

    /// Whether memory has that very version. It goes from there once it is noted as removed.
    pub(super) fn is_in_memory(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &Key, version: Version) -> bool {
        self.write_back.version_of(slot, BorrowedName::new(ns, kind, key.as_bytes())) == Some(version)
    }

    /// Notes all values of a slot in memory as removed. Tells how many.
    pub(super) fn drop_from_memory(&mut self, slot: Slot) -> u64 {
        let (entries, _) = self.write_back.scan(slot, None, usize::MAX);
        let count = entries.len() as u64;
        self.touched.extend(entries.into_iter().map(|entry| Changed {
            slot,
            ns: entry.ns,
            kind: entry.kind,
            key: entry.key,
            version: entry.record.version,
            live: false,
            removed: true,
        }));
        count
    }
}
