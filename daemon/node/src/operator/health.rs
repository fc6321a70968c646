//! The daemon's readiness checks, and the one-sentence health summary that says what is wrong and what to do.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_command::Refusal;
use isochrone_command::admin::{Check, HealthLevel, HealthSummary, ServingState};
use isochrone_council::Member;
use isochrone_ident::{Hlc, Slot, lock};

use crate::cluster::view::{MissingRedundancy, voter_count};
use crate::membership::bootstrap;
use crate::operator::AdminService;

/// A new member has heard from every living member after this long.
const DEAD_AFTER: Duration = Duration::from_secs(10);
const ALL_REACHABLE: &str = "all members are reachable";

impl AdminService {
    /// The checks behind `/readyz`.
    pub(crate) fn readiness(&self) -> Vec<Check> {
        let check = |name: &str, ok: bool, detail: String| Check { name: name.to_owned(), ok, detail };
        let (leader, view) = (self.local.council.status().leader, self.local.view.load_full());
        let seconds = |ms: u64| ms as f64 / 1e3;
        let member = view.members.contains_key(&self.local.id());
        let member_text = match (member, self.local.is_leaving()) {
            _ if self.local.mesh.refused_as_clone().borrow().is_some() => crate::membership::rollback::CLONE_ADVICE,
            _ if self.local.is_out_of_cluster() => "it is no longer a member of its cluster (see its log)",
            (false, _) => "not a member yet: contacting the seeds",
            (true, true) => crate::cluster::local::LEAVING_REASON,
            (true, false) => "in the cluster",
        };
        let placed = !view.placement.eventual.read_set(Slot::of_hash(0)).is_empty();
        let is_linked = member && self.strong_path.strong.has_reached_quorums();
        let clock = self.local.check_stamps(self.local.now());
        let clock_text = match &clock {
            Ok(()) => "agrees with the members".to_owned(),
            Err(Refusal::ClockSkew { off_ms, .. }) => format!(
                "{} s {} the cluster's, so writes are rejected: check this machine's time synchronization (NTP)",
                seconds(off_ms.unsigned_abs()),
                if *off_ms > 0 { "ahead of" } else { "behind" }
            ),
            Err(other) => other.to_string(),
        };
        let council_text = leader.map_or_else(
            || "no leader is reachable: data is served, but the cluster cannot be changed".to_owned(),
            |leader| format!("led by {leader}"),
        );
        let mut checks = vec![
            check("member", member && !self.local.is_leaving(), member_text.to_owned()),
            check(
                "placement",
                placed && is_linked,
                format!("epoch {}{}", view.epoch(), if is_linked { "" } else { ", connecting to replicas" }),
            ),
            check("clock", clock.is_ok(), clock_text),
            // These checks are informational and never fail. Reads and writes do not go through the council's log, so they continue without
            // a leader. A partitioned daemon keeps serving its own data.
            check("council", true, council_text),
            check(
                "peers",
                true,
                self.unreachable_members().map_or_else(|| ALL_REACHABLE.to_owned(), |unreachable_members| unreachable_members.sentence),
            ),
            check("certificate", true, self.local.certificate_text()),
        ];
        if member && !self.activation.has_caught_up() {
            checks.push(check("origins", false, "the cluster file's origins are being activated".to_owned()));
        }
        // Only new members wait, or a growing cluster would have no ready daemon.
        if let Some(missing) = view.missing_redundancy {
            let must_wait = self.is_new.load(Ordering::Relaxed) && !self.is_due_to_dead_members(missing);
            checks.push(check("redundancy", !must_wait, missing.to_string()));
        } else if member {
            self.is_new.store(false, Ordering::Relaxed);
        }
        if self.local.home.phase().is_starting() {
            checks.push(check("catch-up", false, "receiving the writes that it missed while it was down".to_owned()));
        }
        if bootstrap::lacks_seeds(&self.local) {
            checks.push(check("seeds", true, bootstrap::NO_SEEDS.to_owned()));
        }
        if self.survey.is_draining.load(Ordering::Relaxed) {
            checks.insert(0, check("draining", false, "this daemon is about to stop, so send its clients elsewhere".to_owned()));
        }
        checks
    }

    /// Whether the council has all the voters that its living members can provide. Waiting longer would not help.
    fn is_due_to_dead_members(&self, missing: MissingRedundancy) -> bool {
        let MissingRedundancy::Voters { present, .. } = missing else { return false };
        let council = self.local.council.status();
        let view = self.local.view.load();
        let is_dead = |node| council.away.get(&node).is_some_and(|away| *away >= DEAD_AFTER);
        let candidates = view.members.values().filter(|member| council.voters.contains(&member.node) || !is_dead(member.node));
        present >= voter_count(&Vec::from_iter(candidates))
    }

    /// Whether a load balancer should send clients here. The daemon counts as partitioned only if it has lost the quorum of most replica
    /// sets. If it has lost only a few, no other daemon would do better.
    pub(crate) fn serving_state(&self) -> ServingState {
        if self.survey.is_draining.load(Ordering::Relaxed) || self.local.is_leaving() {
            return ServingState::Draining;
        }
        if self.readiness().iter().any(|check| !check.ok) {
            return ServingState::NotReady;
        }
        let is_any_unreachable = self.local.others().into_iter().any(|node| self.strong_path.strong.round_trip_micros(node).is_none());
        match is_any_unreachable.then(|| self.lost_quorums()) {
            Some((lost, sets)) if 2 * lost > sets => ServingState::CutOff,
            _ => ServingState::Serving,
        }
    }

    /// Returns the number of replica sets without a reachable quorum, and the total number of sets.
    fn lost_quorums(&self) -> (usize, usize) {
        let sets = self.strong_path.strong.distinct_configurations();
        (sets.iter().filter(|set| self.strong_path.strong.majority_micros(set).is_none()).count(), sets.len())
    }

    /// Summarizes the most severe problem. Of two equally severe ones, it reports the likelier root cause.
    pub(crate) fn health(&self) -> HealthSummary {
        let summary = |level, sentence| HealthSummary { level, sentence };
        if let Some(failed) = self.readiness().into_iter().find(|check| !check.ok) {
            return summary(HealthLevel::Bad, format!("not ready ({}): {}", failed.name, failed.detail));
        }
        let jump_ms = self.local.clock.jump_micros() / 1000;
        let full = "the strong store is full and refuses writes: delete keys, free disk space, or raise `store.disk_bytes`";
        let jumped = || {
            format!(
                "this machine's clock has jumped by {} s and the daemon ignores the jump: check its time synchronization (NTP)",
                jump_ms / 1000
            )
        };
        let problems = [
            self.unreachable_members(),
            self.strong_path.strong.is_store_full().then(|| summary(HealthLevel::Bad, full.to_owned())),
            self.nearly_full_budget(),
            self.nearly_full_volume(),
            (jump_ms.unsigned_abs() > self.local.options.clock.ahead_ms_max).then(|| summary(HealthLevel::Warn, jumped())),
            self.local.is_certificate_due().then(|| summary(HealthLevel::Warn, self.local.certificate_text())),
            self.local.view.load().missing_redundancy.map(|missing| summary(HealthLevel::Warn, missing.to_string())),
            lock(&self.survey.concern).clone(),
        ];
        match (problems.iter().flatten().min_by_key(|problem| problem.level != HealthLevel::Bad), &problems[0]) {
            // Unreachable members may be the cause of the more severe problem.
            (Some(worst), Some(unreachable_members)) if worst != unreachable_members => {
                summary(worst.level, format!("{}; also {}", worst.sentence, unreachable_members.sentence))
            }
            (Some(worst), _) => worst.clone(),
            (None, _) => summary(HealthLevel::Good, ALL_REACHABLE.to_owned()),
        }
    }

    /// Describes which members are unreachable, and the effect on this daemon. `None` if all are reachable.
    fn unreachable_members(&self) -> Option<HealthSummary> {
        let view = self.local.view.load_full();
        let (away, reachable): (Vec<&Member>, Vec<&Member>) =
            view.members.values().partition(|member| self.strong_path.strong.round_trip_micros(member.node).is_none());
        let heard = away.iter().map(|member| lock(&self.watermarks.horizon).heard(member.node).sent_through).max()?;
        let name = |member: &&Member| match reachable.iter().any(|other| other.region == member.region) {
            true => format!("node {:.8} in {}", member.node.to_string(), member.region),
            false => member.region.to_string(),
        };
        let mut who = Vec::from_iter(away.iter().map(name).collect::<BTreeSet<_>>()).join(" and ");
        if heard > Hlc::ZERO {
            who += &format!(" for {} s", self.local.now().millis().saturating_sub(heard.wall().millis()) / 1000);
        }
        let (level, problem) = match self.lost_quorums() {
            (0, _) => (
                HealthLevel::Warn,
                format!("no response from {who}: strong keys still have a quorum, and writes are queued for the unreachable members"),
            ),
            (lost, sets) if lost < sets => {
                (HealthLevel::Bad, format!("partitioned from {who}: some strong keys and locks are unavailable here"))
            }
            _ => (HealthLevel::Bad, format!("partitioned from {who}: strong keys and locks are unavailable here")),
        };
        Some(HealthSummary {
            level,
            sentence: format!("{problem}; check that those daemons are running and that UDP traffic reaches their peer port"),
        })
    }
}
