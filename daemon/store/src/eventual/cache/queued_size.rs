//! What an eviction queue knows of an entry without looking it up.

/// An entry's cost, rounded down by up to a third, and the passes that it skips before it is examined. It fits in a ticket's padding.
///
/// ```text
///   skips (2 bits) | exponent (5 bits) | the cost's second bit
/// ```
#[derive(Debug, Clone, Copy)]
pub(super) struct QueuedSize(u8);

impl QueuedSize {
    pub(super) const SKIPS_MAX: u8 = 3;
    const SIZE_BITS: u32 = 6;
    const SIZE: u8 = (1 << Self::SIZE_BITS) - 1;
    /// Sizes are counted in this unit, so that the sum of their squares cannot overflow.
    const UNIT_BYTES: u32 = 32;

    pub(super) fn of(cost: u32) -> Self {
        let units = (cost / Self::UNIT_BYTES).max(2);
        let exponent = units.ilog2() - 1;
        Self((exponent << 1 | (units >> exponent) & 1) as u8)
    }

    pub(super) const fn units(self) -> u64 {
        (2 | self.0 as u64 & 1) << ((self.0 & Self::SIZE) >> 1)
    }

    pub(super) const fn skips(self) -> u8 {
        self.0 >> Self::SIZE_BITS
    }

    pub(super) fn with_skips(self, skips: u8) -> Self {
        Self(self.0 & Self::SIZE | skips.min(Self::SKIPS_MAX) << Self::SIZE_BITS)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_size_is_at_most_a_third_below_its_cost(cost in 64_u32.., shift in 0..26_u32, skips in 0..=QueuedSize::SKIPS_MAX) {
            let units = u64::from((cost >> shift).max(64) / QueuedSize::UNIT_BYTES);
            let size = QueuedSize::of((cost >> shift).max(64)).with_skips(skips);
            prop_assert!(size.units() <= units && 3 * size.units() > 2 * units);
            prop_assert_eq!(size.skips(), skips);
        }
    }
}
