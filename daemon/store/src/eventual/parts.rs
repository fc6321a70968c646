//! Large durable records, stored as a small row in `records` and one row in `parts` for each element, as in Kvrocks.
//!
//! ```text
//!   records   slot, namespace, kind, key -> version, deadline, head, id of the parts, sum of their hashes
//!   parts     id, name of the part       -> the string, or one element
//! ```
//!
//! A write stores the head and the parts that differ. `EXPIRE` changes no part. The record is read whole, so the largest Redis collections are
//! [indexed](super::collections) instead.

use std::ops::Bound::{Excluded, Included};

use isochrone_replica::internal::{add_part, visit_parts_not_in};
use isochrone_replica::{DigestKey, Fingerprint, Record};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::collections::{OpenCollections, checked};
use super::layers::{RowLayer, RowView, RowWalk};
use super::tables::{RowTable, part_cost};
use crate::codec::{CorruptBytes, StoredParts, StoredRecord, StoredState, fingerprint, indexed_fingerprint, split_fingerprint};

const ID_BYTES: usize = size_of::<u64>();

/// The outer error is the tables'.
pub(crate) type Checked<T> = Result<Result<T, CorruptBytes>, redb::Error>;

fn hash(name: &[u8], value: &[u8]) -> u128 {
    xxh3_128_with_seed(value, xxh3_64(name))
}

/// Iterates over the rows of a record's parts.
pub(crate) fn rows(view: RowView<'_>, parts: StoredParts) -> Result<RowWalk<'_>, redb::Error> {
    view.range(RowTable::Parts, (Included(&parts.id.to_be_bytes()), Excluded(&parts.id.saturating_add(1).to_be_bytes())))
}

/// Decodes a record, and reads its parts if it is split. It must not be indexed.
pub(crate) fn load(view: RowView<'_>, stored: &StoredRecord<'_>) -> Checked<Record> {
    let Some(parts) = stored.parts() else { return Ok(stored.to_record()) };
    let Ok(mut record) = stored.to_head() else { return Ok(Err(CorruptBytes)) };
    let mut sum = 0_u128;
    for row in rows(view, parts)? {
        let (name, value) = row?;
        let name = name.value().get(ID_BYTES..).unwrap_or_default();
        if add_part(&mut record, name, value.value()).is_none() {
            return Ok(Err(CorruptBytes));
        }
        sum = sum.wrapping_add(hash(name, value.value()));
    }
    Ok(if sum == parts.sum { Ok(record) } else { Err(CorruptBytes) })
}

/// Unseals a row of `records`, checks its parts, and returns it with its fingerprint (E6).
pub(crate) fn verify<'a>(
    view: RowView<'_>,
    collections: &OpenCollections,
    key: DigestKey,
    row: &[u8],
    sealed: &'a [u8],
) -> Checked<(StoredRecord<'a>, Option<Fingerprint>)> {
    let Ok(stored) = StoredRecord::unseal(row, sealed) else { return Ok(Err(CorruptBytes)) };
    let row_fingerprint = match &stored.state {
        StoredState::Split { .. } => load(view, &stored)?.map(|record| Some(split_fingerprint(key, row, &stored, &record))),
        StoredState::Indexed { index, .. } => {
            let verified = checked(index.verify(&index.pages_in(view)))?.inspect_err(|_| _ = collections.mark_damaged(index.id));
            verified.map(|()| indexed_fingerprint(key, row, &stored))
        }
        _ => Ok(fingerprint(key, row, sealed)),
    };
    Ok(row_fingerprint.map(|row_fingerprint| (stored, row_fingerprint)))
}

/// Changes the rows of `parts` from those of `old` to those of `new`.
pub(crate) fn write(batch: &mut RowLayer, parts: &mut StoredParts, old: Option<&Record>, new: Option<&Record>) {
    let id = parts.id.to_be_bytes();
    if let Some(old) = old {
        visit_parts_not_in(old, new, &mut |name, value| {
            let row = [&id, name].concat();
            batch.remove(RowTable::Parts, &row);
            parts.cost = parts.cost.saturating_sub(part_cost(&row, value));
            parts.sum = parts.sum.wrapping_sub(hash(name, value));
        });
    }
    if let Some(new) = new {
        visit_parts_not_in(new, old, &mut |name, value| {
            let row = [&id, name].concat();
            batch.insert(RowTable::Parts, &row, value, old.is_none());
            parts.cost += part_cost(&row, value);
            parts.sum = parts.sum.wrapping_add(hash(name, value));
        });
    }
}
