//! How small entries, large entries and bodies outside the index share one budget.

/// Small entries never take the last 16th. It is kept free from the start: memory that small entries release later is fragmented,
/// and the allocator cannot reuse it for large ones.
const KEPT_SHARE: u64 = 16;

/// What each kind may take, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemoryShares {
    pub(super) small: u64,
    pub(super) large: u64,
}

/// The most that large entries can claim.
pub(super) const fn claim_max(total: u64) -> u64 {
    total - total / KEPT_SHARE
}

/// Divides `total`, of which small entries now take `small` and bodies outside the index `others`. Large entries get what they have
/// `claimed` by being used, and borrow what small entries leave.
pub(super) fn shares(total: u64, claimed: u64, small: u64, others: u64) -> MemoryShares {
    let kept = claimed.clamp(total / KEPT_SHARE, claim_max(total));
    MemoryShares { small: total.saturating_sub(others.max(kept)), large: kept.max(total.saturating_sub(small)).saturating_sub(others) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn large_entries_get_the_memory_that_small_ones_leave() {
        let cases = [
            ((800, 0, 0), (750, 800)),
            ((800, 300, 0), (750, 500)),
            ((800, 750, 0), (750, 50)),
            // Bodies outside the index reduce the share of large entries first.
            ((800, 750, 30), (750, 20)),
            ((800, 750, 200), (600, 0)),
        ];
        for ((total, small, others), (small_max, large_max)) in cases {
            assert_eq!(shares(total, 0, small, others), MemoryShares { small: small_max, large: large_max }, "{small} {others}");
        }
    }

    proptest! {
        /// If each kind evicts down to its share, the total is within the budget after two rounds.
        #[test]
        fn shares_never_exceed_the_budget(total in 0..1_000_u64, claimed in 0..1_000_u64, mut small in 0..2_000_u64, mut large in 0..2_000_u64, others in 0..1_000_u64) {
            for _ in 0..2 {
                let shares = shares(total, claimed, small, others);
                (small, large) = (small.min(shares.small), large.min(shares.large));
            }
            prop_assert!(small + large + others <= total.max(others), "{small} {large}");
        }
    }
}
