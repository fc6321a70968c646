//! Checks that the cluster is being backed up.

use isochrone_ident::WallMicros;

use super::finding::FindingLevel::Warning;
use super::finding::{CheckOutcome, ExaminedCluster};

/// A daemon that holds keys may run for this long before the lack of any backup is a warning.
const FIRST_BACKUP_WITHIN_MS: u64 = 48 * 3_600_000;

pub(super) fn backups(cluster: &ExaminedCluster, now: WallMicros) -> CheckOutcome {
    let reports = || cluster.reports().filter_map(|(name, report)| Some((name, report, report.backup.as_ref()?)));
    // A member that has just returned may not have heard of the last backup yet.
    let Some((_, _, last)) = reports().max_by_key(|(_, _, last)| last.at) else { return CheckOutcome::new("backups", None) };
    let text = last.age_text(now).unwrap_or_else(|| "no backup is recorded yet".to_owned());
    let mut outcome = CheckOutcome::new("backups", Some(text.clone()));
    for (name, report, _) in reports() {
        if last.is_stale(now) {
            outcome.add(Warning, &name, text.clone(), "Check the job that runs `isochrone backup`. Its --stale-after sets this limit.");
        } else if last.at.is_none() && report.keys > 0 && report.uptime_ms > FIRST_BACKUP_WITHIN_MS {
            outcome.add(Warning, &name, text.clone(), "Run `isochrone backup` regularly, for example from isochrone-backup.timer.");
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_stale_backup_is_a_warning_and_so_is_none_after_two_days() {
        let mark = |backup: Value, uptime_hours: u64| {
            let report = json!({ "keys": 1, "uptime_ms": uptime_hours * 3_600_000, "backup": backup });
            let daemons = serde_json::from_value(json!([{ "node": "a", "region": "a", "report": report, "is_older": false }]));
            let text = backups(&ExaminedCluster(daemons.expect("daemons")), WallMicros(100_000_000)).text();
            text.split_whitespace().next().expect("a mark").to_owned()
        };
        assert_eq!(mark(json!({ "at": 40, "stale_after": 60 }), 49), "ok");
        assert_eq!(mark(json!({ "at": 39, "stale_after": 60 }), 1), "WARNING");
        assert_eq!(mark(json!({ "at": 1, "stale_after": 0 }), 49), "ok");
        assert_eq!((mark(json!({}), 47), mark(json!({}), 49)), ("ok".to_owned(), "WARNING".to_owned()));
        assert_eq!(mark(Value::Null, 49), "-");
    }
}
