//! What Redis clients may not notice: commands that were refused, and locks that do not exclude other regions.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::FindingLevel::Warning;
use super::finding::{CheckOutcome, ExaminedCluster};

/// What all daemons have reported of one namespace.
#[derive(Default)]
struct EventualLocks<'a> {
    daemons: Vec<String>,
    patterns: BTreeSet<&'a str>,
    strong_keys: BTreeSet<&'a str>,
}

pub(super) fn clients(cluster: &ExaminedCluster) -> CheckOutcome {
    let mut outcome = CheckOutcome::new("redis", Some("no command was refused, and no eventual key looks like a lock".to_owned()));
    let mut by_namespace = BTreeMap::<_, EventualLocks<'_>>::new();
    for (name, report) in cluster.reports() {
        for refused in &report.refused_commands {
            let description =
                format!("calls of {} since the daemon started: {}. {}", refused.name.to_uppercase(), refused.calls, refused.error);
            let advice = "Some libraries ignore the error, and lose data. Find the client, and see docs/redis.md#errors.";
            outcome.add(Warning, &name, description, advice);
        }
        for found in &report.lock_patterns {
            let locks = by_namespace.entry(&found.namespace).or_default();
            locks.daemons.push(name.clone());
            locks.patterns.extend(found.patterns.iter().map(String::as_str));
            locks.strong_keys.extend(found.strong_keys.iter().map(String::as_str));
        }
    }
    for (namespace, locks) in by_namespace {
        let description = format!("keys in `{namespace}` look like locks, which two regions can hold at once: {}", quoted(&locks.patterns));
        let advice = format!(
            "See docs/redis.md#locks-across-regions, and set this in their [[redis_database]] table: strong_keys = [{}]",
            quoted(&(&locks.strong_keys | &locks.patterns))
        );
        for daemon in &locks.daemons {
            outcome.add(Warning, daemon, description.clone(), &advice);
        }
    }
    outcome
}

/// TOML accepts the escapes of JSON.
fn quoted(patterns: &BTreeSet<&str>) -> String {
    Vec::from_iter(patterns.iter().map(|pattern| serde_json::Value::from(*pattern).to_string())).join(", ")
}
