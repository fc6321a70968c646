//! A daemon's view of the cluster's upgrade state. This module does no I/O.

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use crate::cluster::format::SCOPED_KEYS;

/// The upgrade state, which is stored and sent to the other members. Each field only grows, so members converge in any message order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UpgradeStage {
    /// The cluster format that may be written.
    pub(super) format: u32,
    /// When an operator raised the format. 0 if the cluster was bootstrapped with it.
    pub(super) finished_at: WallMicros,
    /// Whether a member was seen running the first release, which does not scope an `Idempotency-Key` to its token.
    pub(super) has_met_first_release: bool,
}

/// The form in which the `Idempotency-Key` of a request with a token is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyScope {
    /// Unscoped, unless the request is already recorded under the scoped key.
    PreferUnscoped,
    /// Scoped to the token, unless the request is already recorded under the unscoped key.
    PreferScoped,
    /// Always scoped to the token.
    Scoped,
}

impl UpgradeStage {
    /// The stage of a store that records none, because an older release wrote it or the daemon has not joined yet.
    pub(super) const UNKNOWN: Self = Self { format: 1, finished_at: WallMicros(0), has_met_first_release: false };

    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            format: self.format.max(other.format),
            finished_at: self.finished_at.max(other.finished_at),
            has_met_first_release: self.has_met_first_release || other.has_met_first_release,
        }
    }

    /// Chooses the key form for a daemon that started at `started`. Requests are remembered for `window_ms`.
    pub(super) fn key_scope(self, started: WallMicros, now: WallMicros, window_ms: u64) -> KeyScope {
        let last_unscoped = match self.format {
            SCOPED_KEYS.. => self.finished_at,
            _ if self.has_met_first_release => return KeyScope::PreferUnscoped,
            // A store does not record which release last ran on it.
            _ => started,
        };
        if now < last_unscoped.plus_millis(window_ms) { KeyScope::PreferScoped } else { KeyScope::Scoped }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::format::FORMAT_MAX;

    #[test]
    fn unscoped_keys_are_used_only_while_a_request_may_be_stored_under_one() {
        let key_scope =
            |stage: UpgradeStage| [105_000, 205_000, 305_000].map(|now| stage.key_scope(WallMicros(100_000), WallMicros(now), 10));
        let mixed = UpgradeStage { has_met_first_release: true, ..UpgradeStage::UNKNOWN };
        let founded = UpgradeStage { format: FORMAT_MAX, ..UpgradeStage::UNKNOWN };
        let finished = UpgradeStage { finished_at: WallMicros(200_000), ..founded };
        assert_eq!(key_scope(UpgradeStage::UNKNOWN), [KeyScope::PreferScoped, KeyScope::Scoped, KeyScope::Scoped]);
        assert_eq!(key_scope(mixed), [KeyScope::PreferUnscoped; 3]);
        assert_eq!(key_scope(finished.merge(mixed)), [KeyScope::PreferScoped, KeyScope::PreferScoped, KeyScope::Scoped]);
        assert_eq!(key_scope(mixed.merge(founded)), [KeyScope::Scoped; 3]);
    }
}
