//! Memory sizes: the bytes that the allocator takes, not those that were requested.

/// The fixed cost of an index entry: moka's nodes, queues and table. Measured over a million entries.
pub(super) const ENTRY_BYTES: u64 = 288;

/// The overhead of a shared `Bytes`, or of the counts of an `Arc`.
pub(super) const SHARED_BYTES: usize = 32;

/// The bytes that an allocation of that length takes: mimalloc's size classes, four to each doubling.
pub(super) const fn allocated(length: usize) -> u64 {
    let length = length as u64;
    if length == 0 {
        return 0;
    }
    if length <= 64 {
        return length.next_multiple_of(16);
    }
    let step = 1 << ((length - 1).ilog2() - 2);
    length.next_multiple_of(step)
}

/// The bytes of a hash table with this capacity: a power of two of buckets, at most 7 in 8 of them used, each with a control byte.
pub(super) const fn table_bytes(capacity: usize, entry_bytes: usize) -> u64 {
    if capacity == 0 { 0 } else { ((capacity * 8 / 7).next_power_of_two() * (entry_bytes + 1)) as u64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_come_in_classes() {
        let cases = [(0, 0), (1, 16), (50, 64), (65, 80), (128, 128), (129, 160), (1025, 1280), (65_536, 65_536), (65_537, 81_920)];
        for (length, taken) in cases {
            assert_eq!(allocated(length), taken, "{length}");
        }
    }
}
