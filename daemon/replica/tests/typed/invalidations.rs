//! F5: a table of invalidations, compared with the list of all that it was given.

use isochrone_ident::{Hlc, Namespace};
use isochrone_replica::internal::{Invalidation, InvalidationTable, InvalidationTarget, TagHash};
use proptest::prelude::*;

const UNLIMITED: usize = usize::MAX;
/// Those for all tags and for all keys.
const WIDE_TARGETS: usize = 2;

#[derive(Debug, Clone)]
enum Target {
    Tag(u8),
    Prefix(Vec<u8>),
}

#[derive(Debug, Clone)]
struct Value {
    key: Vec<u8>,
    tags: Vec<u8>,
    written: u64,
}

fn ns() -> Namespace {
    Namespace::new("cache").expect("a name")
}

fn requests() -> impl Strategy<Value = Vec<(Target, u64)>> {
    let target = prop_oneof![(0..12_u8).prop_map(Target::Tag), prop::collection::vec(0..3_u8, 1..4).prop_map(Target::Prefix)];
    prop::collection::vec((target, 1..100_u64), 0..40)
}

fn values() -> impl Strategy<Value = Vec<Value>> {
    let value = (prop::collection::vec(0..3_u8, 1..5), prop::collection::vec(0..12_u8, 0..3), 1..100_u64);
    prop::collection::vec(value.prop_map(|(key, tags, written)| Value { key, tags, written }), 30)
}

fn merge(table: &mut InvalidationTable, (target, time): &(Target, u64)) {
    let target = match target {
        Target::Tag(tag) => InvalidationTarget::Tag(TagHash::of(&[*tag])),
        Target::Prefix(prefix) => InvalidationTarget::prefix(prefix),
    };
    table.merge(&Invalidation { ns: ns(), target, time: Hlc(*time) });
}

fn is_invalidated(table: &InvalidationTable, value: &Value) -> bool {
    let tags = Vec::from_iter(value.tags.iter().map(|tag| TagHash::of(&[*tag])));
    table.eviction_time_of(&ns(), &value.key, &tags, Hlc(value.written)).is_some()
}

fn was_requested(requests: &[(Target, u64)], value: &Value) -> bool {
    requests.iter().filter(|(_, time)| *time > value.written).any(|(target, _)| match target {
        Target::Tag(tag) => value.tags.contains(tag),
        Target::Prefix(prefix) => value.key.starts_with(prefix),
    })
}

proptest! {
    #[test]
    fn f5_a_table_invalidates_exactly_the_requested_values(requests in requests(), values in values()) {
        let mut table = InvalidationTable::new(UNLIMITED);
        for request in &requests {
            merge(&mut table, request);
        }
        for value in &values {
            prop_assert_eq!(is_invalidated(&table, value), was_requested(&requests, value), "{:?}", value);
        }
    }

    /// The peer gets small pages while the table changes. It has every request once it has had the last one.
    #[test]
    fn f5_a_full_table_and_its_peer_never_invalidate_less(requests in requests(), values in values(), limit in 4..12_usize) {
        let mut table = InvalidationTable::new(limit);
        let mut peer = InvalidationTable::new(UNLIMITED);
        let mut received = 0;
        let mut sent = 0;
        for (count, request) in (1..).zip(&requests) {
            merge(&mut table, request);
            prop_assert!(table.pending_count() <= limit + WIDE_TARGETS);
            if count % 3 == 0 {
                let page;
                (page, sent) = table.page_after(sent, 2);
                for invalidation in &page {
                    peer.merge(invalidation);
                }
            }
            if sent == table.sequence() {
                received = count;
            }
            for value in &values {
                prop_assert!(is_invalidated(&table, value) || !was_requested(&requests[..count], value));
                prop_assert!(is_invalidated(&peer, value) || !was_requested(&requests[..received], value));
            }
        }
    }
}

#[test]
fn f5_a_collected_invalidation_is_dropped_and_does_not_return() {
    let mut table = InvalidationTable::new(UNLIMITED);
    let requests = [(Target::Tag(1), 10), (Target::Prefix(vec![1]), 20), (Target::Tag(2), 30)];
    for request in &requests {
        merge(&mut table, request);
    }
    table.merge(&Invalidation { ns: ns(), target: InvalidationTarget::Collected, time: Hlc(20) });
    for request in &requests {
        merge(&mut table, request);
    }
    assert_eq!(table.pending_count(), 1);
    assert!(!table.has_prefixes(&ns()));
    assert!(is_invalidated(&table, &Value { key: vec![0], tags: vec![2], written: 29 }));
}
