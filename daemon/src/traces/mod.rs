//! Traces by OTLP. This folder alone knows OpenTelemetry, and nothing of it runs unless `traces.endpoint` is set.
//!
//! ```text
//!   API, proxy ──traceparent──> a span a request ──bounded queue──> a thread of its own ──HTTP──> collector
//! ```

mod export;
mod sites;
mod span;

pub(crate) use export::TraceExport;
pub(crate) use sites::TracedProxy;
pub(crate) use span::SpanMaker;
