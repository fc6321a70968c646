//! Paginated scans: key listings, and the garbage collector's candidates (Q16, E8).

use std::collections::BTreeMap;
use std::ops::Bound;

use isochrone_ident::{Key, Kind, Namespace, Slot, WallMicros};
use isochrone_quorum::KeyName;
use redb::ReadableTable;

use super::gate::TableReadError;
use super::layers::{LayeredNames, NameRange};
use super::listing::{Expiring, StrongListed, StrongListing};
use super::rows::{KeyHead, RowStanding, SlotGeneration, key_row, parse_key_row, parse_name, prefix, unseal_head};
use super::store::{corrupt, rows_after};
use super::tables::TableSnapshot;
use crate::codec::name_row;
use crate::{LIST_EXAMINED_MAX, ReadError, StrongStore};

/// The minimum number of keys awaiting a checkpoint to examine for a page, since the filter may reject some.
const FRESH_NAMES_MIN: usize = 256;

/// The parameters of a listing.
struct ListingRequest<'a> {
    ns: &'a Namespace,
    prefix: &'a [u8],
    after: Option<&'a [u8]>,
    limit: usize,
    slot_filter: &'a dyn Fn(Slot) -> bool,
}

impl StrongStore {
    /// Returns a page of a namespace's keys that start with `prefix` and come after `after`, across slots. The page has at most `limit`
    /// keys from slots that `slot_filter` accepts, and at most [`LIST_EXAMINED_MAX`] are examined in the tables. It includes keys without a
    /// value, and reflects everything that was reported as synced.
    ///
    /// # Errors
    /// [`ReadError`], after which the store has failed.
    pub fn list(
        &self,
        ns: &Namespace,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        slot_filter: &dyn Fn(Slot) -> bool,
    ) -> Result<StrongListing, ReadError> {
        let request = ListingRequest { ns, prefix, after, limit: limit.max(1), slot_filter };
        let least = after.unwrap_or_default().max(prefix).max(&[0]);
        let Ok(key) = Key::long(&least[..least.len().min(Key::LONG_BYTES_MAX)]) else {
            return Ok(StrongListing { items: Vec::new(), next: None });
        };
        let range = NameRange {
            from: KeyName { namespace: ns.clone(), key },
            prefix,
            count_max: request.limit.max(FRESH_NAMES_MIN).saturating_add(1),
        };
        // Read memory before the tables. Anything that leaves memory in between is in the tables by then.
        let fresh = self.shared.memory.names(&range);
        self.read(|snapshot| request.page(snapshot, &fresh))
    }

    /// Returns up to `max` of a slot's keys without a value (tombstones, and keys with only a promise) after `after`, in order. It reads
    /// only the tables, which lag by up to [`StrongOptions::settle_interval`](crate::StrongOptions::settle_interval).
    ///
    /// [`ReadError`], after which the store has failed.
    pub fn dead(&self, slot: Slot, after: Option<&KeyName>, max: usize) -> Result<Vec<KeyName>, ReadError> {
        self.read(|snapshot| {
            let first = prefix(slot, snapshot.generation(slot));
            let mut names = Vec::new();
            for row in snapshot.dead.range(rows_after(snapshot, slot, after).as_bounds())?.take(max) {
                let (row, _) = row?;
                if !row.value().starts_with(&first) {
                    break;
                }
                names.push(parse_key_row(row.value()).map_err(|_| corrupt(row.value()))?.2);
            }
            Ok(names)
        })
    }

    /// Returns up to `max` keys after `after` whose values have expired by `now`, in expiry order. It lags like [`StrongStore::dead`].
    ///
    /// # Errors
    /// [`ReadError`], after which the store has failed.
    pub fn expired(&self, now: WallMicros, after: Option<&Expiring>, max: usize) -> Result<Vec<Expiring>, ReadError> {
        self.read(|snapshot| {
            let mut row = Vec::new();
            if let Some(after) = after {
                key_row(after.slot, snapshot.generation(after.slot), &after.name, &mut row);
            }
            let from = (after.map_or(0, |after| after.at.0), row.as_slice());
            let from = if after.is_some() { Bound::Excluded(from) } else { Bound::Included(from) };
            let mut expired = Vec::new();
            for entry in snapshot.expiry.range((from, Bound::Unbounded))?.take(LIST_EXAMINED_MAX) {
                let (entry, _) = entry?;
                let (at, row) = entry.value();
                if at > now.0 || expired.len() >= max {
                    break;
                }
                let (slot, generation, name) = parse_key_row(row).map_err(|_| corrupt(row))?;
                if generation == snapshot.generation(slot) {
                    expired.push(Expiring { at: WallMicros(at), slot, name });
                }
            }
            Ok(expired)
        })
    }

    fn read<T>(&self, read: impl Fn(&TableSnapshot) -> Result<T, TableReadError>) -> Result<T, ReadError> {
        self.shared.gate.read(read).map_err(|error| {
            self.fail_to_read(&error);
            match error {
                TableReadError::Closed => ReadError::Closed,
                TableReadError::Disk(detail) => ReadError::Disk(detail),
                TableReadError::Corrupt(detail) => ReadError::CorruptValue(detail),
            }
        })
    }
}

impl ListingRequest<'_> {
    fn page(&self, snapshot: &TableSnapshot, fresh: &LayeredNames) -> Result<StrongListing, TableReadError> {
        let mut items = self.pending_items(fresh);
        let through = self.scan_tables(snapshot, fresh, &mut items)?.into_iter().chain(fresh.through.clone()).min();
        let is_in_page = |key: &Key| through.as_ref().is_none_or(|through| key <= through);
        let mut page: Vec<StrongListed> = items.into_iter().filter(|(key, _)| is_in_page(key)).map(|(_, item)| item).collect();
        if page.len() <= self.limit {
            return Ok(StrongListing { items: page, next: through });
        }
        page.truncate(self.limit);
        let next = page.last().map(|item| item.name.key.clone());
        Ok(StrongListing { items: page, next })
    }

    /// Returns the matching keys that await a checkpoint.
    fn pending_items(&self, fresh: &LayeredNames) -> BTreeMap<Key, StrongListed> {
        let is_after = |name: &KeyName| self.after.is_none_or(|after| name.key.as_bytes() > after);
        let wanted = fresh.keys.iter().filter(|(name, (slot, _))| is_after(name) && (self.slot_filter)(*slot));
        wanted.filter_map(|(name, (slot, head))| Some((name.key.clone(), listed(name.clone(), *slot, &head.as_ref().copied()?)))).collect()
    }

    /// Adds a page of keys from the tables to `items`. Returns the last key examined, or `None` if the scan reached the end.
    fn scan_tables(
        &self,
        snapshot: &TableSnapshot,
        fresh: &LayeredNames,
        items: &mut BTreeMap<Key, StrongListed>,
    ) -> Result<Option<Key>, TableReadError> {
        let (mut first, mut start) = (Vec::new(), Vec::new());
        name_row(self.ns, Kind::Value, self.prefix, &mut first);
        name_row(self.ns, Kind::Value, self.after.unwrap_or_default(), &mut start);
        let is_later = self.after.is_some() && start >= first;
        let from = if is_later { Bound::Excluded(start.as_slice()) } else { Bound::Included(first.as_slice()) };
        let mut found = 0;
        for (row, examined) in snapshot.names.range((from, Bound::Unbounded))?.zip(1..) {
            let (row, location) = row?;
            if !row.value().starts_with(&first) {
                break;
            }
            let name = parse_name(row.value()).map_err(|_| corrupt(row.value()))?;
            let key = name.key.clone();
            if !fresh.keys.contains_key(&name)
                && let Some(item) = self.table_item(snapshot, fresh, name, location.value())?
            {
                items.insert(key.clone(), item);
                found += 1;
            }
            if found >= self.limit || examined >= LIST_EXAMINED_MAX || fresh.through.as_ref().is_some_and(|through| key >= *through) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Reads a listed key from the tables. Returns `None` if its slot was wiped or is filtered out.
    fn table_item(
        &self,
        snapshot: &TableSnapshot,
        fresh: &LayeredNames,
        name: KeyName,
        (number, generation): (u16, SlotGeneration),
    ) -> Result<Option<StrongListed>, TableReadError> {
        let slot =
            Slot::new(number).map_err(|_| TableReadError::Corrupt(format!("the index entry for {name:?} has invalid slot {number}")))?;
        if generation != snapshot.generation(slot) || fresh.wiped.contains(&slot) || !(self.slot_filter)(slot) {
            return Ok(None);
        }
        let mut row = Vec::new();
        key_row(slot, generation, &name, &mut row);
        let missing = || TableReadError::Corrupt(format!("{name:?} in slot {slot} is in the index but has no row"));
        let found = snapshot.keys.get(row.as_slice())?.ok_or_else(missing)?;
        let head = unseal_head(&row, found.value()).map_err(|_| corrupt(&row))?;
        Ok(Some(listed(name, slot, &head)))
    }
}

fn listed(name: KeyName, slot: Slot, head: &KeyHead) -> StrongListed {
    let KeyHead { ballot, revision, value_bytes: bytes, expires, .. } = *head;
    let is_marked = head.standing == RowStanding::Marked;
    StrongListed { name, slot, ballot, revision, is_live: head.is_live(), is_marked, bytes, expires }
}
