//! `[traces]` in the node file.

use serde::Deserialize;

use crate::key_spec::{KeySpec, Kind, count, span};
use crate::shape::Shape;
use crate::units::Span;

/// `[traces]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceSettings {
    /// The collector's URL. `None` disables tracing.
    pub endpoint: Option<String>,
    /// The fraction of requests without `traceparent` that start a trace, from 0 to 1.
    pub sample: f64,
    /// The maximum number of spans queued for export.
    pub queue: usize,
    /// How long spans are batched before export.
    pub interval: Span,
    /// The timeout for one export.
    pub timeout: Span,
}

pub(crate) const TRACES: &[KeySpec] = &[
    KeySpec::new(
        "traces.endpoint",
        Kind::Text(Shape::PublicUrl),
        "The URL of a collector that accepts OTLP over HTTP (not gRPC). /v1/traces is appended unless the URL already ends with it. If \
         unset, tracing is off. Put the collector's credentials in OTEL_EXPORTER_OTLP_HEADERS.",
    )
    .example("http://127.0.0.1:4318"),
    KeySpec::new(
        "traces.sample",
        Kind::Number { min: 0.0, max: 1.0 },
        "The fraction of requests without a traceparent header that start a trace. A request with the header is traced if its sender \
         sampled it.",
    )
    .default("0.01"),
    KeySpec::new(
        "traces.queue",
        count(1, 1_000_000),
        "The maximum number of spans queued for export. Further spans are dropped, so requests never wait for the collector.",
    )
    .default("4096"),
    KeySpec::new("traces.interval", span(Span::millis(10), Span::secs(60)), "How long spans are batched before they are exported.")
        .default("1s"),
    KeySpec::new(
        "traces.timeout",
        span(Span::millis(100), Span::secs(60)),
        "The timeout for exporting a batch, after which it is dropped. At shutdown, the daemon waits this long to export its last spans.",
    )
    .default("5s"),
];
