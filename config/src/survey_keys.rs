//! `[survey]` in the node file: what a daemon reports about itself to other daemons, clients and DNS services.

use serde::Deserialize;

use crate::key_spec::{HOUR, KeySpec, Kind, span};
use crate::schema::Section;
use crate::shape::Shape;
use crate::units::Span;

pub(crate) const SURVEY: Section = Section {
    name: "survey",
    doc: "The status that daemons report about themselves, for /v1/regions, /v1/health, the status page and `isochrone doctor`.",
    keys: &[
        KeySpec::new(
            "survey.public_url",
            Kind::Text(Shape::PublicUrl),
            "The public URL of this daemon's API, or of its region's. /v1/regions shows it to every client. If unset, the daemon is \
             listed without a URL.",
        )
        .example("https://eu.example.net:8080"),
        KeySpec::new(
            "survey.drain_notice",
            span(Span::millis(0), HOUR),
            "How long /v1/health and /readyz fail after SIGTERM while requests are still served, so that DNS and load balancers can move \
             traffic away. Keep the sum of this and http.drain_timeout below the service manager's stop timeout (90s with systemd).",
        )
        .default("0s"),
        KeySpec::new("survey.interval", span(Span::millis(100), HOUR), "How often the other daemons are polled for their state and load.")
            .default("2s"),
        KeySpec::new(
            "survey.timeout",
            span(Span::secs(1), Span::secs(20)),
            "The timeout for polling another daemon. The measurements of `isochrone doctor` use up to half of it.",
        )
        .default("4s"),
    ],
};

/// `[survey]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SurveySettings {
    /// The public URL of the API, without a trailing slash.
    pub public_url: Option<String>,
    /// How long health checks fail before the listeners close.
    pub drain_notice: Span,
    /// The interval between polls of another daemon.
    pub interval: Span,
    /// The timeout for one poll.
    pub timeout: Span,
}
