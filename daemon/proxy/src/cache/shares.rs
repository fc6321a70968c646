//! How small pages, large objects and bodies under way share one budget.

/// The part that small pages never take, for what is large and what is under way: one in 16. It is kept from the beginning: what small pages leave later is full of holes, and the allocator
/// cannot give it to others.
const KEPT_SHARE: u64 = 16;

/// What each of both kinds may take, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemoryShares {
    pub(super) small: u64,
    pub(super) large: u64,
}

/// Shares `total` out, of which small pages take `small` now, and bodies under way `others`. Small pages come first, so that files passing by cost them nothing. What is large gets all that
/// they leave, and has a share of its own, in which the popular stays.
pub(super) fn shares(total: u64, small: u64, others: u64) -> MemoryShares {
    let kept = total / KEPT_SHARE;
    MemoryShares { small: total.saturating_sub(others.max(kept)), large: kept.max(total.saturating_sub(small)).saturating_sub(others) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_is_large_gets_what_small_pages_leave() {
        let cases = [
            ((800, 0, 0), (750, 800)),
            ((800, 300, 0), (750, 500)),
            ((800, 750, 0), (750, 50)),
            // Bodies under way are at the cost of what is large first.
            ((800, 750, 30), (750, 20)),
            ((800, 750, 200), (600, 0)),
        ];
        for ((total, small, others), (small_max, large_max)) in cases {
            assert_eq!(shares(total, small, others), MemoryShares { small: small_max, large: large_max }, "{small} {others}");
        }
    }

    proptest! {
        /// Whoever goes back to their share whenever it shrinks is soon within the budget with the others.
        #[test]
        fn shares_never_exceed_the_budget(total in 0..1_000_u64, mut small in 0..2_000_u64, mut large in 0..2_000_u64, others in 0..1_000_u64) {
            for _ in 0..2 {
                let shares = shares(total, small, others);
                (small, large) = (small.min(shares.small), large.min(shares.large));
            }
            prop_assert!(small + large + others <= total.max(others), "{small} {large}");
        }
    }
}
