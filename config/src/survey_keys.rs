//! `[survey]` in the node file: what a daemon tells the others, clients and DNS services of itself.

use serde::Deserialize;

use crate::kind::Kind;
use crate::node_keys::{HOUR, span};
use crate::schema::{KeySpec, Section};
use crate::shape::Shape;
use crate::units::Span;

pub(crate) const SURVEY: Section = Section {
    name: "survey",
    doc: "What daemons tell of themselves: for /v1/regions, /v1/health, the status page and `isochrone doctor`.",
    keys: &[
        KeySpec::new(
            "survey.public_url",
            Kind::Text(Shape::PublicUrl),
            "Where clients reach the API of this daemon, or of its region. /v1/regions shows it to everybody. Unset, the daemon is listed without one.",
        )
        .example("https://eu.example.net:8080"),
        KeySpec::new(
            "survey.drain_notice",
            span(Span::millis(0), HOUR),
            "At SIGTERM: how long /v1/health and /readyz fail while everything is still served, so that DNS and load balancers can turn away. \
             Together with http.drain_timeout, keep it below the service manager's limit (90s with systemd).",
        )
        .default("0s"),
        KeySpec::new("survey.interval", span(Span::millis(100), HOUR), "How often the other daemons are asked for their state and load.")
            .default("2s"),
        KeySpec::new(
            "survey.timeout",
            span(Span::secs(1), Span::secs(20)),
            "How long an answer of another daemon is waited for. The measurements of `isochrone doctor` take up to half of it.",
        )
        .default("4s"),
    ],
};

/// `[survey]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SurveySettings {
    /// Where clients reach the API, without a slash at its end.
    pub public_url: Option<String>,
    /// How long health checks fail before the listeners close.
    pub drain_notice: Span,
    /// Between two questions to another daemon.
    pub interval: Span,
    /// Longest wait for its answer.
    pub timeout: Span,
}
