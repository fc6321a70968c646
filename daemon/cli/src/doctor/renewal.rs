//! The check of automatic certificate renewal.

use isochrone_node::SigningState;
use isochrone_server::survey::renewal::MemberSigners;

use super::finding::FindingLevel::{Problem, Warning};
use super::finding::{CheckOutcome, ExaminedCluster};

pub(super) fn check(cluster: &ExaminedCluster) -> CheckOutcome {
    // A daemon that is down signs nothing.
    let reports = cluster.0.iter().filter_map(|daemon| daemon.report.as_ref());
    let states = MemberSigners(reports.map(|report| report.brief.signing).collect());
    let (signers, members) = (states.count(SigningState::Signer), cluster.0.len());
    let measured = match signers {
        0 => (states.count(SigningState::NotDelegated) > 0).then(|| "manual; `isochrone certs delegate` makes it automatic".to_owned()),
        _ => Some(format!("automatic; {signers} of {members} members can sign")),
    };
    let mut outcome = CheckOutcome::new("renewal", measured);
    let is_certain = states.0.len() == members && states.count(SigningState::Unknown) == 0;
    for (name, report) in cluster.reports() {
        if let Some(fault) = states.fault() {
            outcome.add(Problem, &name, fault.to_owned(), "");
            continue;
        }
        if report.is_renewal_overdue {
            let description = "its certificate is past half of its lifetime and was not renewed".to_owned();
            outcome.add(Problem, &name, description, "Run `isochrone certs renew` with its --admin-url, which prints the reason.");
        }
        let (description, advice) = match report.brief.signing {
            SigningState::WrongSealKey => {
                ("its seal.key does not decrypt the issuer", "Copy the one that `isochrone certs delegate` used.")
            }
            SigningState::UntrustedIssuer => {
                ("the issuer's CA is not in its `peer.ca`", "Add that CA, or delegate again with the current one.")
            }
            SigningState::Signer if signers == 1 && members > 1 && is_certain => {
                ("it is the only member that can renew certificates", "Copy seal.key beside the peer key of a second member.")
            }
            _ => continue,
        };
        outcome.add(Warning, &name, description.to_owned(), advice);
    }
    outcome
}
