//! What a daemon knows of its cluster's upgrade. Pure.

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

/// The cluster format from which the write-ahead log holds patches, and an `Idempotency-Key` belongs to its token.
pub(super) const PATCHES_AND_OWN_KEYS: u32 = 2;
/// The highest cluster format that this build can write.
pub(super) const FORMAT_MAX: u32 = 2;

/// Stored, and told to the other members. Each field only grows, so they agree in whatever order they hear of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UpgradeStage {
    /// The cluster format that may be written.
    pub(super) format: u32,
    /// When an operator raised it; 0 where the cluster was founded with it.
    pub(super) finished_at: WallMicros,
    /// Whether a member was seen running the first release, which keeps an `Idempotency-Key` as it was sent.
    pub(super) has_met_first_release: bool,
}

/// Under which name a request with a token and an `Idempotency-Key` is remembered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyNaming {
    /// As it was sent, unless it is known as its token's own.
    PreferSent,
    /// As its token's own, unless it is known as it was sent.
    PreferOwn,
    /// As its token's own.
    Own,
}

impl UpgradeStage {
    /// Of a store that says nothing: an older release wrote it, or it is about to join.
    pub(super) const UNKNOWN: Self = Self { format: 1, finished_at: WallMicros(0), has_met_first_release: false };

    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            format: self.format.max(other.format),
            finished_at: self.finished_at.max(other.finished_at),
            has_met_first_release: self.has_met_first_release || other.has_met_first_release,
        }
    }

    /// How a daemon that `started` then names requests, which are remembered for `window_ms`.
    pub(super) fn naming(self, started: WallMicros, now: WallMicros, window_ms: u64) -> KeyNaming {
        let last_as_sent = match self.format {
            PATCHES_AND_OWN_KEYS.. => self.finished_at,
            _ if self.has_met_first_release => return KeyNaming::PreferSent,
            // A store does not tell which release ran on it last.
            _ => started,
        };
        if now < last_as_sent.plus_millis(window_ms) { KeyNaming::PreferOwn } else { KeyNaming::Own }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_count_as_they_were_sent_only_while_a_request_may_be_remembered_so() {
        let naming = |stage: UpgradeStage| [105_000, 205_000, 305_000].map(|now| stage.naming(WallMicros(100_000), WallMicros(now), 10));
        let mixed = UpgradeStage { has_met_first_release: true, ..UpgradeStage::UNKNOWN };
        let founded = UpgradeStage { format: FORMAT_MAX, ..UpgradeStage::UNKNOWN };
        let finished = UpgradeStage { finished_at: WallMicros(200_000), ..founded };
        assert_eq!(naming(UpgradeStage::UNKNOWN), [KeyNaming::PreferOwn, KeyNaming::Own, KeyNaming::Own]);
        assert_eq!(naming(mixed), [KeyNaming::PreferSent; 3]);
        assert_eq!(naming(finished.merge(mixed)), [KeyNaming::PreferOwn, KeyNaming::PreferOwn, KeyNaming::Own]);
        assert_eq!(naming(mixed.merge(founded)), [KeyNaming::Own; 3]);
    }
}
