//! Whether this daemon is ready, and the one sentence that says what is wrong and what to do.

use std::collections::BTreeSet;

use isochrone_council::Member;
use isochrone_edge::{Check, HealthLevel, HealthSummary, Refusal};
use isochrone_ident::{Hlc, Slot, lock};

use crate::core::Core;

const ALL_ANSWER: &str = "all members answer";

impl Core {
    /// The checks behind `/readyz`.
    pub(crate) fn readiness(&self) -> Vec<Check> {
        let check = |name: &str, ok: bool, detail: String| Check { name: name.to_owned(), ok, detail };
        let (leader, view) = (self.council.status().leader, self.view.load_full());
        let seconds = |ms: u64| ms as f64 / 1e3;
        let member = view.members.contains_key(&self.id());
        let member_text = match (member, self.is_parting()) {
            (false, _) => "not a member yet: asking the seeds",
            (true, true) => crate::membership::part::WHY,
            (true, false) => "in the cluster",
        };
        let placed = !view.placement.eventual.read_set(Slot::of_hash(0)).is_empty();
        let is_linked = member && self.strong.has_met_quorums();
        let clock = self.check_stamps();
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
        vec![
            check("member", member && !self.is_parting(), member_text.to_owned()),
            check(
                "placement",
                placed && is_linked,
                format!("epoch {}{}", view.epoch(), if is_linked { "" } else { ", connecting to replicas" }),
            ),
            check("clock", clock.is_ok(), clock_text),
            // Information, never a failure: no read or write of data waits for the council, and who is cut off goes on with its own.
            check("council", true, council_text),
            check("peers", true, self.absence().map_or_else(|| ALL_ANSWER.to_owned(), |absence| absence.sentence)),
            check("certificate", true, self.certificate_text()),
        ]
    }

    /// The worst that is wrong.
    pub(crate) fn health(&self) -> HealthSummary {
        let say = |level, sentence| HealthSummary { level, sentence };
        if let Some(failed) = self.readiness().into_iter().find(|check| !check.ok) {
            return say(HealthLevel::Bad, format!("not ready ({}): {}", failed.name, failed.detail));
        }
        let jump_ms = self.clock.jump_micros() / 1000;
        match self.absence() {
            Some(absence) => absence,
            None if self.strong.is_used_up() => {
                say(HealthLevel::Bad, "the strong store is full and refuses writes: delete keys, or raise `store.disk_bytes`".to_owned())
            }
            None if jump_ms.unsigned_abs() > self.options.clock.ahead_ms_max => say(
                HealthLevel::Warn,
                format!("this machine's clock has jumped by {} s and is not followed: see to its time service", jump_ms / 1000),
            ),
            None if self.is_certificate_due() => say(HealthLevel::Warn, self.certificate_text()),
            None => say(HealthLevel::Good, ALL_ANSWER.to_owned()),
        }
    }

    /// Which members do not answer, and what that means here.
    fn absence(&self) -> Option<HealthSummary> {
        let view = self.view.load_full();
        let (away, there): (Vec<&Member>, Vec<&Member>) =
            view.members.values().partition(|member| self.strong.micros_to(member.node).is_none());
        let heard = away.iter().map(|member| lock(&self.horizon).heard(member.node).sent_through).max()?;
        let name = |member: &&Member| match there.iter().any(|other| other.region == member.region) {
            true => format!("node {:.8} in {}", member.node.to_string(), member.region),
            false => member.region.to_string(),
        };
        let mut who = Vec::from_iter(away.iter().map(name).collect::<BTreeSet<_>>()).join(" and ");
        if heard > Hlc::ZERO {
            who += &format!(" for {} s", self.now().millis().saturating_sub(heard.wall().millis()) / 1000);
        }
        let sets = self.strong.distinct_configurations();
        let (level, what) = match sets.iter().filter(|set| self.strong.majority_micros(set).is_none()).count() {
            0 => (HealthLevel::Warn, format!("no answer from {who}: strong keys go on, and writes are kept for the absent")),
            lost if lost < sets.len() => (HealthLevel::Bad, format!("cut off from {who}: some strong keys and locks are refused here")),
            _ => (HealthLevel::Bad, format!("cut off from {who}: strong keys and locks are refused here")),
        };
        Some(HealthSummary { level, sentence: format!("{what}; check that those daemons run and that UDP reaches their peer port") })
    }
}
