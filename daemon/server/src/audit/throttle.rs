//! Keeps purges and restores, which programs send by the thousand, from filling the audit log.

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_edge::AuditRecord;
use tokio::time::Instant;

pub(super) const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// A daemon records this many purges one by one, and then one for each interval. The others are counted.
const PURGE_BURST: u32 = 1000;
const PURGE_INTERVAL: Duration = Duration::from_secs(10);
/// The most actors that get a count of their own.
const ACTORS_MAX: usize = 20;

pub(super) struct Throttle {
    /// When the whole burst is available again.
    refilled_at: Instant,
    /// By actor: the purges that were only counted.
    counted: BTreeMap<String, u64>,
    /// The last step of a restore that was recorded, and when.
    last_restore: Option<(AuditRecord, Instant)>,
}

impl Throttle {
    pub(super) const fn new(now: Instant) -> Self {
        Self { refilled_at: now, counted: BTreeMap::new(), last_restore: None }
    }

    /// Whether a record gets an event of its own.
    pub(super) fn admit(&mut self, record: &AuditRecord, now: Instant) -> bool {
        match record.action {
            "purge" if self.refilled_at < now + PURGE_INTERVAL * PURGE_BURST => {
                self.refilled_at = self.refilled_at.max(now) + PURGE_INTERVAL
            }
            "purge" => {
                let has_room = self.counted.len() < ACTORS_MAX || self.counted.contains_key(&record.actor);
                *self.counted.entry(if has_room { record.actor.clone() } else { "others".to_owned() }).or_default() += 1;
                return false;
            }
            "restore" if self.last_restore.as_ref().is_some_and(|(last, at)| last == record && now < *at + SUMMARY_INTERVAL) => {
                return false;
            }
            "restore" => self.last_restore = Some((record.clone(), now)),
            _ => {}
        }
        true
    }

    /// A record for each actor whose purges were counted since the last call.
    pub(super) fn take_summaries(&mut self) -> Vec<AuditRecord> {
        let summary = |(actor, count)| AuditRecord::new(actor, "purge", vec![format!("{count} further purges in the last minute")]);
        std::mem::take(&mut self.counted).into_iter().map(summary).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_purges_is_counted_and_does_not_hide_other_changes() {
        let (now, record) = (Instant::now(), |action| AuditRecord::new("cms".to_owned(), action, Vec::new()));
        let mut throttle = Throttle::new(now);
        let mut admitted = |action, at| (0..5000).filter(|_| throttle.admit(&record(action), at)).count();
        assert_eq!([admitted("purge", now), admitted("purge", now + PURGE_INTERVAL * 3)], [1000, 3]);
        assert_eq!([admitted("apply", now), admitted("restore", now), admitted("restore", now + SUMMARY_INTERVAL)], [5000, 1, 1]);
        assert_eq!(throttle.take_summaries()[0].details, ["8997 further purges in the last minute"]);
        assert!(throttle.take_summaries().is_empty());
    }
}
