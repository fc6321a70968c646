//! A daemon's view of the cluster's upgrade state. This module does no I/O.

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use crate::cluster::format::{FORMAT_MIN, SCOPED_KEYS};

/// The upgrade state, which is stored and sent to the other members. Each field only grows, so members converge in any message order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UpgradeStage {
    /// The cluster format that may be written.
    pub(super) format: u32,
    /// Until when a daemon may have recorded an `Idempotency-Key` without its token.
    #[serde(rename = "finished_at")]
    unscoped_keys_until: WallMicros,
    /// Part of the stored and sent layout.
    #[serde(rename = "has_met_first_release")]
    unused: bool,
}

impl UpgradeStage {
    /// The stage of a store that records none, because an older release wrote it or the daemon has not joined yet.
    pub(super) const UNKNOWN: Self = Self::of(1);

    pub(super) const fn of(format: u32) -> Self {
        Self { format, unscoped_keys_until: WallMicros(0), unused: false }
    }

    pub(super) fn merge(self, other: Self) -> Self {
        let unscoped_keys_until = self.unscoped_keys_until.max(other.unscoped_keys_until);
        Self { unscoped_keys_until, ..Self::of(self.format.max(other.format)) }
    }

    pub(super) fn at_most(self, format: u32) -> Self {
        Self { format: self.format.min(format), ..self }
    }

    /// This stage with at least [`FORMAT_MIN`]. A cluster has less if its earlier upgrades were never finished.
    pub(super) fn supported(self, now: WallMicros) -> Self {
        let unscoped_keys_until = if self.format < SCOPED_KEYS { now } else { WallMicros(0) };
        self.merge(Self { unscoped_keys_until, ..Self::of(FORMAT_MIN) })
    }

    /// Whether a request may still be recorded under an unscoped key. Requests are remembered for `window_ms`.
    pub(super) fn may_have_unscoped_keys(self, now: WallMicros, window_ms: u64) -> bool {
        now < self.unscoped_keys_until.plus_millis(window_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::format::FORMAT_MAX;

    #[test]
    fn unscoped_keys_are_looked_up_only_while_a_request_may_be_stored_under_one() {
        let opened_at = WallMicros(100_000);
        let looks_up = |stage: UpgradeStage| [105_000, 205_000].map(|now| stage.may_have_unscoped_keys(WallMicros(now), 10));
        let first_release = UpgradeStage::UNKNOWN.supported(opened_at);
        assert_eq!(looks_up(first_release), [true, false]);
        assert_eq!(looks_up(first_release.supported(WallMicros(200_000))), [true, false], "a restart");
        assert_eq!(looks_up(UpgradeStage::of(FORMAT_MAX).merge(first_release)), [true, false], "another member");
        assert_eq!(looks_up(UpgradeStage::of(SCOPED_KEYS).supported(opened_at)), [false, false]);
    }

    #[test]
    fn every_stage_is_raised_to_the_format_of_0_5_0_and_no_further() {
        let formats = [1, 3, FORMAT_MIN, FORMAT_MAX].map(|format| UpgradeStage::of(format).supported(WallMicros(1)).format);
        assert_eq!(formats, [7, 7, 7, 8]);
    }
}
