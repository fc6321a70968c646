//! The age of the cluster's last backup.

use isochrone_edge::{HealthLevel, HealthSummary};
use isochrone_ident::WallMicros;
use isochrone_node::Node;

use super::messages::LastBackup;

/// `None` until the node has joined.
pub(super) fn last(node: &Node) -> Option<LastBackup> {
    Some(node.cluster_history()?.last_backup().map_or_else(LastBackup::default, |last| LastBackup {
        at: Some(last.at.millis() / 1000),
        stale_after: last.stale_after.as_secs(),
        is_partial: last.is_partial,
    }))
}

impl LastBackup {
    fn age_seconds(&self, now: WallMicros) -> Option<u64> {
        Some((now.millis() / 1000).saturating_sub(self.at?))
    }

    /// A sentence with its age. `None` if no backup is recorded.
    pub fn age_text(&self, now: WallMicros) -> Option<String> {
        let age = match self.age_seconds(now)? {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ 120..7200 => format!("{} min", seconds / 60),
            seconds @ 7200..259_200 => format!("{} h", seconds / 3600),
            seconds => format!("{} days", seconds / 86_400),
        };
        Some(format!("the last backup{} is {age} old", if self.is_partial { ", of some namespaces only," } else { "" }))
    }

    /// Whether a newer one is overdue.
    pub fn is_stale(&self, now: WallMicros) -> bool {
        self.stale_after > 0 && self.age_seconds(now).is_some_and(|age| age > self.stale_after)
    }

    pub(super) fn concern(&self, now: WallMicros) -> Option<HealthSummary> {
        let age = self.age_text(now).filter(|_| self.is_stale(now))?;
        Some(HealthSummary { level: HealthLevel::Warn, sentence: format!("{age}: check the job that runs `isochrone backup`") })
    }
}
