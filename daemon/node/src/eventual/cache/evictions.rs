//! The evictions that the node makes itself, and the short form in which all evictions travel (C2).

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, NodeId, Version};
use isochrone_replica::internal::{evicted_through, eviction};
use isochrone_store::{Placed, Write, WriteError, WriteSet};

use crate::cluster::view::ClusterView;
use crate::eventual::merge::StateExchange;
use crate::eventual::pull::RecordName;
use crate::wire::cache::PackedEviction;
use crate::wire::error::ExchangeError;
use crate::wire::{ItemBody, ReplicationItem};

/// A batch covers fewer operations than this.
const PACKED_MAX: usize = 4096;

impl StateExchange {
    /// Evicts keys as they were at the given times, at all replicas.
    pub(crate) async fn evict(&self, keys: Vec<(RecordName, Hlc)>) -> Result<(), WriteError> {
        let Some(latest) = keys.iter().map(|(_, named)| *named).max() else { return Ok(()) };
        if !self.local.replicates_evictions() {
            return self.delete_locally(keys).await;
        }
        let made = self.local.stamps.issue_after(latest);
        let placed = |((ns, kind, key), named): (RecordName, Hlc)| {
            tracing::trace!(%key, "evicting a key that has lost contents");
            let write = Write::Merge(eviction(kind, named, made));
            Placed { slot: ClusterView::slot(&ns, key.as_bytes()), ns, kind, key, write, evictable: true }
        };
        let set = WriteSet { log: true, ..self.write_set(keys.into_iter().map(placed).collect()) };
        let operations = Arc::clone(&self.operations);
        self.store.commit_then(set, Box::new(move |committed| operations.finish_commit(made, committed))).await.map(drop)
    }
}

/// The times of an item that is nothing but an eviction by `sender`.
fn times_of(item: &ReplicationItem, sender: NodeId) -> Option<[Hlc; 2]> {
    let ItemBody::State(record) = &item.what else { return None };
    let named = evicted_through(record)?;
    (*record == eviction(Kind::Value, named, Version { node: sender, ..record.version })).then_some([record.version.hlc, named])
}

/// Joins consecutive evictions in one namespace into one item.
pub(crate) fn pack(items: Vec<ReplicationItem>, sender: NodeId) -> Vec<ReplicationItem> {
    if !items.iter().any(|item| times_of(item, sender).is_some()) {
        return items;
    }
    let mut packed: Vec<ReplicationItem> = Vec::with_capacity(items.len());
    let mut previous: Option<(Key, [Hlc; 2])> = None;
    for item in items {
        let Some(times) = times_of(&item, sender) else {
            previous = None;
            packed.push(item);
            continue;
        };
        let (key, earlier) = match previous.replace((item.key.clone(), times)) {
            Some(previous) if packed.last().is_some_and(|last| last.ns == item.ns) => previous,
            _ => {
                packed.push(ReplicationItem { key: item.key.clone(), what: ItemBody::Evictions(Vec::new()), ..item });
                (item.key.clone(), [Hlc::ZERO; 2])
            }
        };
        let shared = key.as_bytes().iter().zip(item.key.as_bytes()).take(u8::MAX.into()).take_while(|(one, other)| one == other).count();
        let [made, named] = [0, 1].map(|index| times[index].0.wrapping_sub(earlier[index].0).cast_signed());
        if let Some(ReplicationItem { what: ItemBody::Evictions(list), .. }) = packed.last_mut() {
            list.push(PackedEviction { shared: shared as u8, suffix: Bytes::copy_from_slice(&item.key.as_bytes()[shared..]), made, named });
        }
    }
    packed
}

/// Reverses [`pack`].
pub(crate) fn unpack(packed: Vec<ReplicationItem>, sender: NodeId) -> Result<Vec<ReplicationItem>, ExchangeError> {
    if !packed.iter().any(|item| matches!(item.what, ItemBody::Evictions(_))) {
        return Ok(packed);
    }
    let count: usize = packed.iter().map(|item| if let ItemBody::Evictions(list) = &item.what { list.len() } else { 1 }).sum();
    let mut items = Vec::with_capacity(count.min(PACKED_MAX));
    for item in packed {
        let ItemBody::Evictions(list) = &item.what else {
            items.push(item);
            continue;
        };
        let mut key = item.key.as_bytes().to_vec();
        let mut made = Version { node: sender, ..Version::default() };
        let mut named = Hlc::ZERO;
        for packed in list {
            key.truncate(packed.shared.into());
            key.extend_from_slice(&packed.suffix);
            made.hlc.0 = made.hlc.0.wrapping_add_signed(packed.made);
            named.0 = named.0.wrapping_add_signed(packed.named);
            let (Ok(key), true) = (Key::long(&key), named < made.hlc && items.len() < PACKED_MAX) else {
                return Err(ExchangeError::Protocol("invalid list of evictions"));
            };
            items.push(ReplicationItem {
                ns: item.ns.clone(),
                kind: Kind::Value,
                key,
                what: ItemBody::State(eviction(Kind::Value, named, made)),
            });
        }
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Namespace;

    use super::*;

    #[test]
    fn a_senders_own_evictions_take_a_few_bytes_each_and_unpack_to_the_same_items() {
        let item = |number: u64| {
            let made = Version { hlc: Hlc(1 << 60), node: NodeId(if number == 50 { 2 } else { 1 }), ..Version::default() };
            let ns = Namespace::new(if number < 90 { "cache" } else { "other" }).expect("a valid name");
            let key = Key::new(format!("views/products/{number}")).expect("a valid key");
            ReplicationItem {
                ns,
                kind: Kind::Value,
                key,
                what: ItemBody::State(eviction(Kind::Value, Hlc((1 << 59) - 4000 * number), made)),
            }
        };
        let items = Vec::from_iter((0..100).map(item));
        let packed = pack(items.clone(), NodeId(1));
        assert_eq!(packed.len(), 4);
        assert!(crate::wire::encode(&packed).len() < 1000);
        assert_eq!(unpack(packed, NodeId(1)).expect("a valid list"), items);
    }
}
