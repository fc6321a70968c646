//! Checks that a healed cluster has converged, and that its final state is consistent with the history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isochrone_edge::ReplicationReport;
use isochrone_ident::{Kind, Version};
use isochrone_replica::Record;

use crate::history::{History, Name, ObservedValue};
use crate::model::typed::TypedKey;
use crate::shared::{Report, Shared, StoredRecord, lock};
use crate::violation::{RunViolation, ViolationKind};

/// Returns why the cluster has not converged, or `None` if it has. Converged means that every node is ready, has accepted a write and knows
/// all members. There is no replication backlog and no slot is moving. All tombstones and expired values are collected (E7, E8). Every
/// key is held by exactly its replicas, all with the same version.
#[must_use]
pub fn unconverged(shared: &Shared) -> Option<RunViolation> {
    let reports = lock(&shared.reports);
    if let Some(node) = lock(&shared.pending_removals).first() {
        return Some(ViolationKind::NoProgress.because(format!("node {node} was not removed yet")));
    }
    if *lock(&shared.changes_policies) {
        return Some(ViolationKind::NoProgress.because("the last placement policy was not applied yet".to_owned()));
    }
    match reports.iter().enumerate().find_map(|(n, report)| unconverged_node(n, report, reports.len())) {
        Some(why) => Some(ViolationKind::NoProgress.because(why)),
        None => differing(shared, &reports)
            .map(|why| ViolationKind::Divergence.because(why))
            .or_else(|| crate::redis::verify::uncollected(shared, &reports)),
    }
}

/// Records since when all daemons have been ready with nothing left to send.
pub fn record_delivery(shared: &Shared, now: Duration) {
    let reports = lock(&shared.reports);
    let has_sent_all = |report: &Report| {
        report.ready && report.wrote && report.members == reports.len() && report.backlog + report.slots_moving == 0 && !report.is_lapsed()
    };
    let mut since = lock(&shared.delivered_since);
    *since = reports.iter().all(has_sent_all).then(|| since.unwrap_or(now));
}

/// Returns why a daemon other than the `excused` ones has not recovered.
#[must_use]
pub fn stalled_beside(shared: &Shared, excused: &[usize]) -> Option<String> {
    let reports = lock(&shared.reports);
    reports.iter().enumerate().filter(|(n, _)| !excused.contains(n)).find_map(|(n, report)| stalled(n, report, reports.len()))
}

fn stalled(n: usize, report: &Report, nodes: usize) -> Option<String> {
    if !report.ready {
        return Some(format!("daemon {n} is not ready: {}", report.failing.join("; ")));
    }
    if report.members != nodes {
        return Some(format!("daemon {n} knows {} members of {nodes}", report.members));
    }
    if !report.wrote {
        return Some(format!("daemon {n} accepts no writes"));
    }
    if report.backlog > 0 {
        return Some(format!("daemon {n} has a backlog of {} writes", report.backlog));
    }
    None
}

fn unconverged_node(n: usize, report: &Report, nodes: usize) -> Option<String> {
    if report.slots_moving > 0 {
        return Some(format!("daemon {n} sees {} slots moving", report.slots_moving));
    }
    stalled(n, report, nodes).or_else(|| unconverged_replication(n, &report.replication)).or_else(|| {
        let holds = report.holds.as_ref()?;
        let (place, held, what) = holds.iter().find_map(|(place, held)| Some((place, held, held.collectable?)))?;
        Some(format!("daemon {n} still holds {what} {} of {place}", held.version))
    })
}

/// Returns a problem from the daemon's own replication report: under-replicated keys, divergence, or lapsed peers (E5, E6).
fn unconverged_replication(n: usize, replication: &ReplicationReport) -> Option<String> {
    if replication.under_replicated_keys > 0 {
        return Some(format!("daemon {n} counts {} keys with too few replicas", replication.under_replicated_keys));
    }
    if let Some(differing) = replication.divergence.first() {
        return Some(format!("daemon {n} found {} keys to differ in slot {}", differing.keys, differing.slot));
    }
    let lapsed = replication.peers.iter().find(|peer| peer.lapsed_since.is_some())?;
    Some(format!("daemon {n} keeps no hints for {}, which has lapsed", lapsed.node))
}

pub(crate) fn differing(shared: &Shared, reports: &[Report]) -> Option<String> {
    if let Some(n) = reports.iter().position(|r| r.holds.is_none()) {
        return Some(format!("daemon {n}'s store can't be read"));
    }
    all_names(reports).into_iter().find_map(|place| {
        let holders = holders(reports, &place);
        let wanted = shared.replicas(&place.name.0);
        if are_equal(shared, &holders, wanted) {
            return None;
        }
        let text = |(n, held): (&usize, &StoredRecord)| match held.record.as_object() {
            Some(object) => format!("daemon {n} {} {object:?}", held.version),
            None => format!("daemon {n} {} {:032x}", held.version, held.canonical),
        };
        Some(format!("{place} should be equal at {wanted} replicas: {}", holders.iter().map(text).collect::<Vec<_>>().join(", ")))
    })
}

/// Whether `wanted` replicas hold the same state and no others hold the key. The exception is a non-replica whose own dots are in the state.
/// It keeps the record to derive its next dot (E3).
fn are_equal(shared: &Shared, holders: &BTreeMap<usize, StoredRecord>, wanted: usize) -> bool {
    let mut records = holders.values().map(|held| held.record.clone());
    let Some(first) = records.next() else { return true };
    let Ok(all) = records.try_fold(first, Record::merge) else { return false };
    let keeps = |n: usize, held: &StoredRecord| {
        let own = isochrone_simulator::host::node_id(&shared.shape, n, shared.disks_lost_by(n));
        !held.is_replica && held.record.as_typed().is_some_and(|typed| typed.has_dots_of(own))
    };
    let equal = holders.values().filter(|held| held.is_replica && held.record.state == all.state).count();
    let differ_rightly = holders.iter().all(|(&n, held)| held.record.state == all.state || keeps(n, held));
    let kept = holders.iter().filter(|&(&n, held)| keeps(n, held)).count();
    differ_rightly && equal >= wanted && holders.len() <= wanted + kept
}

fn all_names(reports: &[Report]) -> BTreeSet<TypedKey> {
    reports.iter().filter_map(|r| r.holds.as_ref()).flat_map(|holds| holds.keys().cloned()).collect()
}

fn holders(reports: &[Report], name: &TypedKey) -> BTreeMap<usize, StoredRecord> {
    let held = |(n, report): (usize, &Report)| Some((n, report.holds.as_ref()?.get(name)?.clone()));
    reports.iter().enumerate().filter_map(held).collect()
}

/// Checks the stores' final state against the history. Returns the version of every durable key that clients must read again.
pub fn check_end(shared: &Shared) -> BTreeMap<Name, Option<Version>> {
    let reports = lock(&shared.reports).clone();
    let mut history = lock(&shared.history);
    let mut names: BTreeSet<Name> = history.names().into_iter().filter(|(ns, _)| crate::cluster::is_durable(ns)).collect();
    let places = all_names(&reports);
    contradictions(&reports, &places).into_iter().for_each(|text| history.violate(ViolationKind::Contradiction, text));
    names.extend(places.into_iter().filter(|p| p.kind == Kind::Value && crate::cluster::is_durable(&p.name.0)).map(|place| place.name));
    names.retain(|name| !lock(&shared.redis).has_key(name));
    let mut end = BTreeMap::new();
    for name in names {
        let held = holders(&reports, &TypedKey { kind: Kind::Value, name: name.clone() }).into_values().next();
        let shown = held.map(|held| ObservedValue { version: held.version, value: held.value });
        check_key(&mut history, &name, shown.as_ref());
        if !name.1.starts_with(crate::clients::unique_keys::PREFIX) {
            end.insert(name, shown.map(|s| s.version));
        }
    }
    end
}

/// Finds states of a key that cannot be merged because a version or a dot was issued twice (E3).
fn contradictions(reports: &[Report], places: &BTreeSet<TypedKey>) -> Vec<String> {
    let contradicts = |place: &&TypedKey| {
        let mut records = holders(reports, place).into_values().map(|held| held.record);
        let first = records.next()?;
        records.try_fold(first, Record::merge).err()
    };
    let found = places.iter().filter_map(|place| contradicts(&place).map(|conflict| (place, conflict)));
    found.map(|(place, conflict)| format!("replicas hold conflicting states of {place}: {conflict}")).collect()
}

fn check_key(history: &mut History, name: &Name, shown: Option<&ObservedValue>) {
    let before = history.violations().len();
    history.check_end(name, shown);
    if history.violations().len() > before {
        history.explain(name);
    }
}
