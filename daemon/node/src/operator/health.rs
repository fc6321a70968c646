//! Whether this daemon is ready, and the one sentence that says what is wrong and what to do.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use isochrone_council::Member;
use isochrone_edge::{Check, HealthLevel, HealthSummary, Refusal, ServingState};
use isochrone_ident::{Hlc, Slot, lock};

use crate::membership::bootstrap;
use crate::operator::OperatorDesk;

const ALL_ANSWER: &str = "all members answer";

impl OperatorDesk {
    /// The checks behind `/readyz`.
    pub(crate) fn readiness(&self) -> Vec<Check> {
        let check = |name: &str, ok: bool, detail: String| Check { name: name.to_owned(), ok, detail };
        let (leader, view) = (self.local.council.status().leader, self.local.view.load_full());
        let seconds = |ms: u64| ms as f64 / 1e3;
        let member = view.members.contains_key(&self.local.id());
        let member_text = match (member, self.local.is_parting()) {
            _ if self.local.is_out() => "it is no longer a member of its cluster (see its log)",
            (false, _) => "not a member yet: asking the seeds",
            (true, true) => crate::cluster::local::WHY,
            (true, false) => "in the cluster",
        };
        let placed = !view.placement.eventual.read_set(Slot::of_hash(0)).is_empty();
        let is_linked = member && self.strong_path.strong.has_met_quorums();
        let clock = self.local.check_stamps();
        let clock_text = match &clock {
            Ok(()) => "agrees with the members".to_owned(),
            Err(Refusal::ClockSkew { off_ms, .. }) => format!(
                "{} s {} the cluster's, so no writes are taken: see to this machine's time service",
                seconds(off_ms.unsigned_abs()),
                if *off_ms > 0 { "ahead of" } else { "behind" }
            ),
            Err(other) => other.to_string(),
        };
        let council_text = leader.map_or_else(
            || "no leader heard: data is served, the cluster can't be changed".to_owned(),
            |leader| format!("led by {leader}"),
        );
        let mut checks = vec![
            check("member", member && !self.local.is_parting(), member_text.to_owned()),
            check(
                "placement",
                placed && is_linked,
                format!("epoch {}{}", view.epoch(), if is_linked { "" } else { ", connecting to replicas" }),
            ),
            check("clock", clock.is_ok(), clock_text),
            // Information, never a failure: no read or write of data waits for the council, and who is cut off goes on with its own.
            check("council", true, council_text),
            check("peers", true, self.absence().map_or_else(|| ALL_ANSWER.to_owned(), |absence| absence.sentence)),
            check("certificate", true, self.local.certificate_text()),
        ];
        if member && !self.activation.has_caught_up() {
            checks.push(check("origins", false, "the cluster file's origins are being activated".to_owned()));
        }
        if bootstrap::lacks_seeds(&self.local) {
            checks.push(check("seeds", true, bootstrap::NO_SEEDS.to_owned()));
        }
        if self.survey.is_draining.load(Ordering::Relaxed) {
            checks.insert(0, check("draining", false, "it is about to stop, so send its clients elsewhere".to_owned()));
        }
        checks
    }

    /// Whether clients should be sent here. Where a few replica sets have lost their quorum, no other daemon would do better.
    pub(crate) fn serving_state(&self) -> ServingState {
        if self.survey.is_draining.load(Ordering::Relaxed) || self.local.is_parting() {
            return ServingState::Draining;
        }
        if self.readiness().iter().any(|check| !check.ok) {
            return ServingState::NotReady;
        }
        let is_anybody_away = self.local.others().into_iter().any(|node| self.strong_path.strong.micros_to(node).is_none());
        match is_anybody_away.then(|| self.lost_quorums()) {
            Some((lost, sets)) if 2 * lost > sets => ServingState::CutOff,
            _ => ServingState::Serving,
        }
    }

    /// How many replica sets have no quorum within reach, and how many there are.
    fn lost_quorums(&self) -> (usize, usize) {
        let sets = self.strong_path.strong.distinct_configurations();
        (sets.iter().filter(|set| self.strong_path.strong.majority_micros(set).is_none()).count(), sets.len())
    }

    /// The worst that is wrong. Of two that are as bad, the likelier cause is told.
    pub(crate) fn health(&self) -> HealthSummary {
        let say = |level, sentence| HealthSummary { level, sentence };
        if let Some(failed) = self.readiness().into_iter().find(|check| !check.ok) {
            return say(HealthLevel::Bad, format!("not ready ({}): {}", failed.name, failed.detail));
        }
        let jump_ms = self.local.clock.jump_micros() / 1000;
        let full = "the strong store is full and refuses writes: delete keys, or raise `store.disk_bytes`";
        let jumped = || format!("this machine's clock has jumped by {} s and is not followed: see to its time service", jump_ms / 1000);
        let troubles = [
            self.absence(),
            self.strong_path.strong.is_used_up().then(|| say(HealthLevel::Bad, full.to_owned())),
            (jump_ms.unsigned_abs() > self.local.options.clock.ahead_ms_max).then(|| say(HealthLevel::Warn, jumped())),
            self.local.is_certificate_due().then(|| say(HealthLevel::Warn, self.local.certificate_text())),
            lock(&self.survey.concern).clone(),
        ];
        match (troubles.iter().flatten().min_by_key(|trouble| trouble.level != HealthLevel::Bad), &troubles[0]) {
            // Absent members may be the cause of what is worse.
            (Some(worst), Some(absence)) if worst != absence => say(worst.level, format!("{}; also {}", worst.sentence, absence.sentence)),
            (Some(worst), _) => worst.clone(),
            (None, _) => say(HealthLevel::Good, ALL_ANSWER.to_owned()),
        }
    }

    /// Which members do not answer, and what that means here.
    fn absence(&self) -> Option<HealthSummary> {
        let view = self.local.view.load_full();
        let (away, there): (Vec<&Member>, Vec<&Member>) =
            view.members.values().partition(|member| self.strong_path.strong.micros_to(member.node).is_none());
        let heard = away.iter().map(|member| lock(&self.watermarks.horizon).heard(member.node).sent_through).max()?;
        let name = |member: &&Member| match there.iter().any(|other| other.region == member.region) {
            true => format!("node {:.8} in {}", member.node.to_string(), member.region),
            false => member.region.to_string(),
        };
        let mut who = Vec::from_iter(away.iter().map(name).collect::<BTreeSet<_>>()).join(" and ");
        if heard > Hlc::ZERO {
            who += &format!(" for {} s", self.local.now().millis().saturating_sub(heard.wall().millis()) / 1000);
        }
        let (level, what) = match self.lost_quorums() {
            (0, _) => (HealthLevel::Warn, format!("no answer from {who}: strong keys go on, and writes are kept for the absent")),
            (lost, sets) if lost < sets => (HealthLevel::Bad, format!("cut off from {who}: some strong keys and locks are refused here")),
            _ => (HealthLevel::Bad, format!("cut off from {who}: strong keys and locks are refused here")),
        };
        Some(HealthSummary { level, sentence: format!("{what}; check that those daemons run and that UDP reaches their peer port") })
    }
}
