//! The size of a strong slot's replica set (P6).

/// The maximum number of replicas of a strong slot. More would make every write wait for more disks, with no benefit in three to five
/// regions.
const REPLICAS_MAX: u8 = 5;

/// The number of replicas per strong slot, given the number `requested` in the cluster file and the number of `nodes`.
///
/// It is the smallest of 1, 3 and 5 that is at least `requested`, as far as there are enough nodes, and 0 without nodes. An even set
/// tolerates no more failures than the odd one below it, and has larger quorums.
///
/// The exception is a cluster of two, which uses both nodes. A single replica would lose its data with its disk, whereas each of two has
/// every committed write. The price is that both must be up until a third node joins.
#[must_use]
pub fn strong_width(requested: u8, nodes: usize) -> u8 {
    odd_within((requested.max(1) | 1).min(REPLICAS_MAX), nodes)
}

/// `wanted`, or with fewer nodes the largest odd number of them. Two nodes are both used.
pub(crate) fn odd_within(wanted: u8, nodes: usize) -> u8 {
    match u8::try_from(nodes) {
        Ok(nodes) if nodes < wanted && nodes > 2 => (nodes - 1) | 1,
        Ok(nodes) => nodes.min(wanted),
        Err(_) => wanted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p6_strong_sets_are_odd_except_with_two_nodes() {
        let widths = |requested| [0, 1, 2, 3, 4, 5, 6, 300].map(|nodes| strong_width(requested, nodes));
        assert_eq!(widths(1), [0, 1, 1, 1, 1, 1, 1, 1]);
        assert_eq!(widths(2), widths(3), "at least the requested number");
        assert_eq!(widths(3), [0, 1, 2, 3, 3, 3, 3, 3]);
        assert_eq!(widths(5), [0, 1, 2, 3, 3, 5, 5, 5]);
        assert_eq!(widths(7), widths(4), "at most five");
    }
}
