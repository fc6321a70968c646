//! The input and the result of a check.

use isochrone_server::survey::SurveyedDaemon;
use isochrone_server::survey::messages::{DaemonReport, MachineFacts};
use serde::Serialize;

/// All daemons, with the reports of those that responded.
pub(super) struct ExaminedCluster(pub(super) Vec<SurveyedDaemon>);

impl ExaminedCluster {
    /// A daemon's display name: its region, plus a prefix of its id if the region has several daemons.
    pub(super) fn name(&self, node: &str) -> String {
        match self.0.iter().find(|daemon| daemon.node == node) {
            Some(daemon) if self.0.iter().filter(|other| other.region == daemon.region).count() == 1 => daemon.region.clone(),
            Some(daemon) => format!("{}/{node:.8}", daemon.region),
            None => format!("{node:.8}"),
        }
    }

    /// The reports, each with its daemon's display name.
    pub(super) fn reports(&self) -> impl Iterator<Item = (String, &DaemonReport)> {
        self.0.iter().filter_map(|daemon| Some((self.name(&daemon.node), daemon.report.as_ref()?)))
    }

    /// Whether another daemon currently receives this one's heartbeats.
    pub(super) fn sends_heartbeats(&self, node: &str) -> bool {
        let mut links = self.reports().flat_map(|(_, report)| &report.links);
        links.any(|link| link.node == node && matches!(link.state.as_str(), "healthy" | "lossy" | "failing"))
    }

    /// Whether its peer port responded to another daemon's probe.
    pub(super) fn responds_to_probes(&self, node: &str) -> bool {
        self.reports().flat_map(|(_, report)| &report.knocks).any(|probe| probe.node.as_deref() == Some(node) && probe.error.is_none())
    }

    pub(super) fn machines(&self) -> impl Iterator<Item = (String, &MachineFacts)> {
        self.reports().filter_map(|(name, report)| Some((name, report.machine.as_ref()?)))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FindingLevel {
    /// Degrades performance, or will become a problem later.
    Warning,
    /// Requests fail, or data is at risk.
    Problem,
}

impl FindingLevel {
    pub(super) fn problem_if(is_problem: bool) -> Self {
        if is_problem { Self::Problem } else { Self::Warning }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct DoctorFinding {
    pub(super) level: FindingLevel,
    /// The daemons that have this finding.
    pub(super) daemons: Vec<String>,
    /// What is wrong.
    pub(super) what: String,
    /// Empty if `what` already includes the advice.
    pub(super) advice: String,
}

#[derive(Debug, Serialize)]
pub(super) struct CheckOutcome {
    pub(super) check: &'static str,
    /// `None`: there was nothing to measure.
    pub(super) measured: Option<String>,
    pub(super) findings: Vec<DoctorFinding>,
}

impl CheckOutcome {
    pub(super) fn new(check: &'static str, measured: Option<String>) -> Self {
        Self { check, measured, findings: Vec::new() }
    }

    pub(super) fn add(&mut self, level: FindingLevel, daemon: &str, description: String, advice: &str) {
        match self.findings.iter_mut().find(|known| known.what == description && known.advice == advice && known.level == level) {
            Some(known) => known.daemons.push(daemon.to_owned()),
            None => {
                self.findings.push(DoctorFinding { level, daemons: vec![daemon.to_owned()], what: description, advice: advice.to_owned() });
            }
        }
    }

    pub(super) fn text(&self) -> String {
        let line = |mark: &str, check: &str, text: &str| format!("{mark:<8} {check:<13} {text}\n");
        if self.findings.is_empty() {
            return self
                .measured
                .as_ref()
                .map_or_else(|| line("-", self.check, "nothing to measure"), |measured| line("ok", self.check, measured));
        }
        let mut text = String::new();
        for same_advice in self.findings.chunk_by(|a, b| a.advice == b.advice) {
            for finding in same_advice {
                let mark = if finding.level == FindingLevel::Problem { "PROBLEM" } else { "WARNING" };
                text += &line(mark, self.check, &format!("{}: {}", finding.daemons.join(", "), finding.what));
            }
            if !same_advice[0].advice.is_empty() {
                text += &line("", "", &format!("-> {}", same_advice[0].advice));
            }
        }
        text
    }
}
