//! Distributed tracing over OTLP. Only this module uses OpenTelemetry, and none of it runs unless `traces.endpoint` is set.
//!
//! ```text
//!   API, proxy ──traceparent──> one span per request ──bounded queue──> exporter thread ──HTTP──> collector
//! ```

mod export;
mod sites;
mod span;

pub(crate) use export::TraceExport;
pub(crate) use sites::TracedProxy;
pub(crate) use span::RequestSpans;
