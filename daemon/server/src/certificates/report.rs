//! The state of the certificates for the admin API, the health summary and the metrics.

use std::fmt::Write;

use futures_util::future::BoxFuture;
use isochrone_acme::{CertificateState, CertificateStatus, StoreError};
use isochrone_edge::{CertificateOperator, HealthLevel, HealthSummary, Refusal};
use metrics_exporter_prometheus::formatting::{sanitize_label_value, write_help_line, write_type_line};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ManagedCertificates;

/// The most problems in a daemon's report, and the most names in its metrics. The most urgent ones are kept.
const PROBLEMS_MAX: usize = 20;
const SERIES_MAX: usize = 10_000;

/// A gauge's name, help text and value. They are rendered here, because the exporter would keep the series of a removed name forever.
type NameGauge = (&'static str, &'static str, fn(&CertificateStatus) -> Option<i64>);

const GAUGES: [NameGauge; 3] = [
    (
        "isochrone_acme_certificate_expiry_timestamp_seconds",
        "When a name's certificate from ACME expires, in seconds since 1970",
        |status| status.not_after,
    ),
    ("isochrone_acme_certificate_renewal_timestamp_seconds", "When its renewal is due, in seconds since 1970", |status| status.renew_at),
    (
        "isochrone_acme_certificate_failing",
        "1 if the last attempt to get a name's certificate failed; `isochrone acme status` says why",
        |status| Some(status.error.is_some().into()),
    ),
];

/// Describes the metrics to the installed recorder.
pub(crate) fn describe() {
    isochrone_acme::describe();
    for (name, help, _) in GAUGES {
        metrics::describe_gauge!(name, help);
    }
}

/// A certificate that is missing, cannot be renewed or cannot be read.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateProblem {
    /// Whether clients fail already.
    pub is_outage: bool,
    /// What is wrong, in one sentence.
    pub description: String,
}

impl CertificateProblem {
    /// A customer's domain that points elsewhere is not the daemon's problem, so names on demand are never an outage.
    fn of(status: &CertificateStatus) -> Option<Self> {
        let (name, error) = (&status.name, status.error.as_deref());
        let description = match (status.state, error) {
            (CertificateState::Expired, _) => {
                format!("the certificate for {name} has expired: {}", error.unwrap_or("its renewal is in progress"))
            }
            (CertificateState::Valid, Some(error)) => format!("the certificate for {name} cannot be renewed: {error}"),
            (_, Some(error)) if !status.on_demand => format!("there is no certificate for {name}: {error}"),
            _ => return None,
        };
        Some(Self { is_outage: status.state != CertificateState::Valid && !status.on_demand, description })
    }

    pub(crate) fn concern(&self) -> HealthSummary {
        HealthSummary { level: if self.is_outage { HealthLevel::Bad } else { HealthLevel::Warn }, sentence: self.description.clone() }
    }
}

impl ManagedCertificates {
    /// The number of names, and the problems with the worst first.
    pub(crate) fn problems(&self) -> (usize, Vec<CertificateProblem>) {
        let names = self.acme.status();
        let mut problems: Vec<_> = names.iter().filter_map(CertificateProblem::of).collect();
        problems.sort_by_key(|problem| !problem.is_outage);
        problems.truncate(PROBLEMS_MAX);
        (names.len(), problems)
    }

    /// The gauges of each name, in the Prometheus text format.
    pub(crate) fn render_metrics(&self) -> String {
        let (mut names, mut text) = (self.acme.status(), String::new());
        names.sort_by_key(|status| (status.on_demand, status.error.is_none(), status.not_after));
        names.truncate(SERIES_MAX);
        for (metric, help, value) in GAUGES.into_iter().filter(|_| !names.is_empty()) {
            write_help_line(&mut text, metric, None, None, help);
            write_type_line(&mut text, metric, None, None, "gauge");
            for (status, value) in names.iter().filter_map(|status| Some((status, value(status)?))) {
                let _ = writeln!(
                    text,
                    "{metric}{{name=\"{}\",on_demand=\"{}\"}} {value}",
                    sanitize_label_value(&status.name),
                    status.on_demand
                );
            }
        }
        text
    }
}

impl CertificateOperator for ManagedCertificates {
    fn report(&self) -> Value {
        json!({ "certificates": self.acme.status() })
    }

    fn renew<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, Refusal>> {
        Box::pin(async {
            self.acme.renew_now(name).await.map_err(|error| match error {
                StoreError::Conflict => Refusal::NotReady { detail: "another daemon is working on this certificate".into() },
                StoreError::Unavailable(why) => Refusal::NotReady { detail: why.into() },
            })
        })
    }
}
