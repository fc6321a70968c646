//! Cluster-wide checks: which daemons respond, whether their views agree, and when their certificates expire.

use std::collections::BTreeSet;

use isochrone_edge::HealthLevel;
use isochrone_ident::WallMicros;
use isochrone_server::survey::messages::ReportedView;

use super::finding::FindingLevel::{self, Problem, Warning};
use super::finding::{CheckOutcome, ExaminedCluster};

pub(super) fn daemons(cluster: &ExaminedCluster) -> CheckOutcome {
    let mut outcome = CheckOutcome::new("daemons", Some(format!("{} of {} respond", cluster.reports().count(), cluster.0.len())));
    for daemon in &cluster.0 {
        let (name, unexamined) =
            (cluster.name(&daemon.node), format!("not examined: {}", daemon.error.as_deref().unwrap_or("no response")));
        match &daemon.report {
            None if cluster.sends_heartbeats(&daemon.node) => {
                outcome.add(Problem, &name, unexamined, "It is running. See `mtu` and `routes`, and pass its admin URL with --also.");
            }
            None if cluster.responds_to_probes(&daemon.node) => {
                let advice = "It is running, but has no link. Look for a rejected certificate in its log, and for an MTU below 1280 \
                              on the path from it. Pass its admin URL with --also.";
                outcome.add(Problem, &name, unexamined, advice);
            }
            None => outcome.add(Problem, &name, unexamined, "Start it. If it is already running, pass its admin URL with --also."),
            Some(report) if report.level == "good" => {}
            Some(report) => outcome.add(FindingLevel::problem_if(report.level == "bad"), &name, report.sentence.clone(), ""),
        }
    }
    outcome
}

pub(super) fn views(cluster: &ExaminedCluster) -> CheckOutcome {
    let text = |view: &ReportedView| {
        let leader = view.leader.as_ref().map_or_else(|| "no leader".to_owned(), |node| format!("leader {}", cluster.name(node)));
        format!(
            "{leader}, members {}, cluster file {}, epochs {} and {}",
            view.members.len(),
            view.revision,
            view.epochs[0],
            view.epochs[1]
        )
    };
    let views: BTreeSet<&ReportedView> = cluster.reports().map(|(_, report)| &report.view).collect();
    let mut outcome = CheckOutcome::new("views", views.first().map(|view| text(view)));
    let bootstrapped = || views.iter().filter(|view| !view.members.is_empty());
    let are_disjoint =
        bootstrapped().any(|view| bootstrapped().any(|other| !view.members.iter().any(|member| other.members.contains(member))));
    let advice = match views.len() {
        _ if are_disjoint => {
            "These are separate clusters. Keep one, export the other's keys, and join its daemons to the first with peer.join."
        }
        1 if bootstrapped().next().is_none() => "It has not joined. Check peer.join, and that one daemon has bootstrapped the cluster.",
        1 => "The cluster cannot be reconfigured. Bring back a majority of its voters; if they are lost, see `isochrone council recover`.",
        _ => "The views are split. Restore the network between these daemons, and they will catch up automatically.",
    };
    for (name, report) in cluster.reports().filter(|(_, report)| views.len() > 1 || report.view.leader.is_none()) {
        outcome.add(Problem, &name, text(&report.view), advice);
    }
    outcome
}

pub(super) fn size(cluster: &ExaminedCluster) -> CheckOutcome {
    let members = cluster.0.len();
    let mut outcome = CheckOutcome::new("size", Some(format!("members: {members}")));
    if members != 2 {
        return outcome;
    }
    for daemon in &cluster.0 {
        let description = "a cluster of two has no majority while either member is down".to_owned();
        let advice = "Add a third member, in a third region if you can. Until then, losing one stops strong keys, locks and changes.";
        outcome.add(Warning, &cluster.name(&daemon.node), description, advice);
    }
    outcome
}

pub(super) fn seeds(cluster: &ExaminedCluster) -> CheckOutcome {
    let mut outcome = CheckOutcome::new("seeds", (cluster.0.len() > 1).then(|| "no daemon reports missing seeds".to_owned()));
    for (name, _) in cluster.reports().filter(|(_, report)| report.lacks_seeds) {
        let advice = "List the other members in its `peer.join`. Otherwise it would bootstrap a second cluster after losing its disk in a \
                      network partition.";
        outcome.add(Warning, &name, "`peer.join` is empty although the cluster has other members".to_owned(), advice);
    }
    outcome
}

pub(super) fn certificates(cluster: &ExaminedCluster, now: WallMicros) -> CheckOutcome {
    let first = cluster.reports().flat_map(|(_, report)| &report.certificates).min_by_key(|dates| dates.ends);
    let mut outcome = CheckOutcome::new("certificates", first.map(|dates| format!("the first expires on {}", dates.expiry_date())));
    for (name, report) in cluster.reports() {
        for concern in report.certificates.iter().filter_map(|dates| dates.concern(now)) {
            let advice = "Replace the file; no restart is needed. `isochrone certs` issues the cluster's own certificates.";
            outcome.add(FindingLevel::problem_if(concern.level == HealthLevel::Bad), &name, concern.sentence, advice);
        }
    }
    outcome
}

pub(super) fn site_certificates(cluster: &ExaminedCluster) -> CheckOutcome {
    let names = cluster.reports().map(|(_, report)| report.acme_names).max().filter(|names| *names > 0);
    let mut outcome = CheckOutcome::new("https", names.map(|names| format!("names with a certificate from ACME: {names}")));
    for (name, report) in cluster.reports() {
        for problem in &report.certificate_problems {
            let advice = "Remove the cause. The daemons try again by themselves, and at once after `isochrone acme renew NAME`.";
            outcome.add(FindingLevel::problem_if(problem.is_outage), &name, problem.description.clone(), advice);
        }
    }
    outcome
}
