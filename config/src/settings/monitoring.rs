//! What a daemon reports about itself: its status, log and traces.

use serde::Deserialize;

use crate::declaration::declare_settings;
use crate::key_spec::{HOUR, Kind, count, span};
use crate::shape::Shape;
use crate::units::Span;

declare_settings! {
    /// `[survey]`.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct SurveySettings;
    SURVEY = "" {
        "survey.public_url" {
            doc: "The public URL of this daemon's API, or of its region's. /v1/regions shows it to every client. If unset, the daemon is \
                  listed without a URL.",
            kind: Kind::Text(Shape::PublicUrl),
            with: example("https://eu.example.net:8080"),
            /// It has no trailing slash.
            field public_url: Option<String>,
        },
        "survey.drain_notice" {
            doc: "How long /v1/health and /readyz fail after SIGTERM while requests are still served, so that DNS and load balancers can \
                  move traffic away. Keep the sum of this and http.drain_timeout below the service manager's stop timeout (90s with \
                  systemd).",
            kind: span(Span::millis(0), HOUR),
            with: default("0s"),
            field drain_notice: Span,
        },
        "survey.interval" {
            doc: "How often the other daemons are polled for their state and load.",
            kind: span(Span::millis(100), HOUR),
            with: default("2s"),
            field interval: Span,
        },
        "survey.timeout" {
            doc: "The timeout for polling another daemon. The measurements of `isochrone doctor` use up to half of it.",
            kind: span(Span::secs(1), Span::secs(20)),
            with: default("4s"),
            field timeout: Span,
        },
    }

    /// `[log]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Log;
    LOG = "" {
        "log.filter" {
            doc: "The log level (error, warn, info, debug, trace), or levels per module such as \"info,isochrone_gossip=debug\". The \
                  default quiets the Raft library, which logs every heartbeat at info, and four lines for each heartbeat that a dead \
                  member misses.",
            kind: Kind::Text(Shape::Label),
            with: default("info,openraft=warn,openraft::replication=off,openraft::engine::handler=error").live(),
            field filter: String,
        },
        "log.format" {
            doc: "The log format: \"text\" for people, or \"json\" for log collectors, with one object per line.",
            kind: Kind::Choice(&["text", "json"]),
            with: default("text"),
            field format: LogFormat,
        },
    }

    /// `[traces]`.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct TraceSettings;
    TRACES = "" {
        "traces.endpoint" {
            doc: "The URL of a collector that accepts OTLP over HTTP (not gRPC). /v1/traces is appended unless the URL already ends with \
                  it. If unset, tracing is off. Put the collector's credentials in OTEL_EXPORTER_OTLP_HEADERS.",
            kind: Kind::Text(Shape::PublicUrl),
            with: example("http://127.0.0.1:4318"),
            field endpoint: Option<String>,
        },
        "traces.sample" {
            doc: "The fraction of requests without a traceparent header that start a trace. A request with the header is traced if its \
                  sender sampled it.",
            kind: Kind::Number { min: 0.0, max: 1.0 },
            with: default("0.01"),
            field sample: f64,
        },
        "traces.queue" {
            doc: "The maximum number of spans queued for export. Further spans are dropped, so requests never wait for the collector.",
            kind: count(1, 1_000_000),
            with: default("4096"),
            field queue: usize,
        },
        "traces.interval" {
            doc: "How long spans are batched before they are exported.",
            kind: span(Span::millis(10), Span::secs(60)),
            with: default("1s"),
            field interval: Span,
        },
        "traces.timeout" {
            doc: "The timeout for exporting a batch, after which it is dropped. At shutdown, the daemon waits this long to export its last \
                  spans.",
            kind: span(Span::millis(100), Span::secs(60)),
            with: default("5s"),
            field timeout: Span,
        },
    }
}

/// The format of the daemon's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}
