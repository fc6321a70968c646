//! `[traces]` in the node file.

use serde::Deserialize;

use crate::kind::Kind;
use crate::node_keys::{count, span};
use crate::schema::KeySpec;
use crate::shape::Shape;
use crate::units::Span;

/// `[traces]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceSettings {
    /// The collector. `None`: nothing is traced.
    pub endpoint: Option<String>,
    /// The share of requests without `traceparent` that begin a trace, from 0 to 1.
    pub sample: f64,
    /// Spans that may wait for the collector.
    pub queue: usize,
    /// How long a span waits for others to be sent with.
    pub interval: Span,
    /// How long the collector may take.
    pub timeout: Span,
}

pub(crate) const TRACES: &[KeySpec] = &[
    KeySpec::new(
        "traces.endpoint",
        Kind::Text(Shape::UpstreamUrl),
        "A collector that takes OTLP over HTTP, not gRPC. /v1/traces is added unless it ends so. Unset, nothing is traced. \
         Its credentials go in OTEL_EXPORTER_OTLP_HEADERS.",
    )
    .example("http://127.0.0.1:4318"),
    KeySpec::new(
        "traces.sample",
        Kind::Number { min: 0.0, max: 1.0 },
        "The share of requests without a traceparent that begin a trace. A request with one is traced if its sender sampled it.",
    )
    .default("0.01"),
    KeySpec::new("traces.queue", count(1, 1_000_000), "Spans that wait for the collector. Further ones are dropped: no request waits.")
        .default("4096"),
    KeySpec::new("traces.interval", span(Span::millis(10), Span::secs(60)), "How long a span waits for others to be sent with.")
        .default("1s"),
    KeySpec::new(
        "traces.timeout",
        span(Span::millis(100), Span::secs(60)),
        "How long the collector may take before a batch is dropped. A daemon that ends waits as long for its last spans.",
    )
    .default("5s"),
];
