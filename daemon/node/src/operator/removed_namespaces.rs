//! What `apply` requires of the members before a name leaves `removed_namespaces` (N3).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_command::admin::OperatorRefusal;
use isochrone_council::Member;
use isochrone_gossip::CallError;
use isochrone_ident::Namespace;
use tokio::time::{Instant, sleep};

use super::AdminService;
use super::apply::name;
use crate::erasure::Erasure;

/// The longest wait for erasure. With the default deadlines, it is enough for a namespace that was empty.
const ERASURE_WAIT: Duration = Duration::from_secs(12);
const POLL_PAUSE: Duration = Duration::from_millis(250);

type Reports = Vec<(Member, Result<Erasure, CallError>)>;

impl AdminService {
    /// Waits until no member has anything left of these namespaces.
    pub(super) async fn require_erased(&self, namespaces: &[Namespace]) -> Result<(), OperatorRefusal> {
        let end = Instant::now() + ERASURE_WAIT;
        for ns in namespaces {
            while let Some(why) = why_not_erased(&self.reports_on(ns).await) {
                if Instant::now() >= end {
                    return Err(OperatorRefusal::Conflict(format!(
                        "namespace {ns} is still being erased, so it has to stay in `removed_namespaces`: {why}; try again in half a minute"
                    )));
                }
                sleep(POLL_PAUSE).await;
            }
        }
        Ok(())
    }

    async fn reports_on(&self, ns: &Namespace) -> Reports {
        let state = self.local.council.state();
        join_all(state.members.values().map(async |member| (member.clone(), self.eraser.progress_at(member.node, ns).await))).await
    }
}

fn why_not_erased(reports: &Reports) -> Option<String> {
    // Under different epochs, a strong key could have moved from a member that reported late to one that reported early.
    let epochs: BTreeSet<_> = reports.iter().filter_map(|(_, report)| report.as_ref().ok().copied()).collect();
    obstacles(reports).or_else(|| (epochs.len() > 1).then(|| "slots are moving".to_owned()))
}

fn obstacles(reports: &Reports) -> Option<String> {
    let describe = |(member, report): &(Member, Result<Erasure, CallError>)| {
        let state = match report {
            Ok(Erasure::Done(..)) => return None,
            Ok(Erasure::NotListed) => "has not activated the cluster file",
            Ok(Erasure::HoldsKeys) => "still holds keys",
            Ok(Erasure::SlotsMoving) => "is moving slots",
            Ok(Erasure::Draining) => "is waiting for writes in flight",
            Err(CallError::Refused(reason)) => return Some(format!("{} failed: {reason}", name(member))),
            Err(_) => "is unreachable",
        };
        Some(format!("{} {state}", name(member)))
    };
    Some(reports.iter().filter_map(describe).collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
}
