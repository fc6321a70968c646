//! Exports spans to the OTLP collector.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use isochrone_config::NodeSettings;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, SpanData, SpanExporter};

use super::span::RequestSpans;

const PATH: &str = "/v1/traces";

/// Exports spans in batches, and flushes them when dropped. Creating and dropping it both block, so do that outside any async runtime.
pub(crate) struct TraceExport {
    provider: SdkTracerProvider,
    timeout: Duration,
}

impl TraceExport {
    /// Returns `None` if no endpoint is set. The collector need not be up.
    pub(crate) fn start(settings: &NodeSettings) -> anyhow::Result<Option<Self>> {
        let traces = &settings.traces;
        let Some(endpoint) = &traces.endpoint else { return Ok(None) };
        let timeout = traces.timeout.duration();
        let collector = CollectorLink::new(endpoint, timeout).context("traces.endpoint")?;
        let batches = BatchConfigBuilder::default().with_max_queue_size(traces.queue).with_scheduled_delay(traces.interval.duration());
        let name = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "isochrone".to_owned());
        let resource = Resource::builder().with_service_name(name).with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.namespace", settings.node.cluster.to_string()),
            KeyValue::new("cloud.region", settings.node.region.to_string()),
            KeyValue::new("host.name", rustix::system::uname().nodename().to_string_lossy().into_owned()),
        ]);
        let provider = SdkTracerProvider::builder()
            .with_span_processor(BatchSpanProcessor::builder(collector).with_batch_config(batches.build()).build())
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(traces.sample))))
            .with_resource(resource.build())
            .build();
        Ok(Some(Self { provider, timeout }))
    }

    pub(crate) fn spans(&self) -> Arc<RequestSpans> {
        Arc::new(RequestSpans(self.provider.tracer("isochrone")))
    }
}

impl Drop for TraceExport {
    fn drop(&mut self) {
        if let Err(error) = self.provider.shutdown_with_timeout(self.timeout) {
            tracing::warn!(%error, "cannot flush the last spans");
        }
    }
}

/// Wraps the exporter to count spans, and to log when the collector starts failing and when it recovers.
#[derive(Debug)]
struct CollectorLink {
    exporter: opentelemetry_otlp::SpanExporter,
    url: String,
    is_failing: AtomicBool,
}

impl CollectorLink {
    fn new(endpoint: &str, timeout: Duration) -> anyhow::Result<Self> {
        ensure!(!endpoint.starts_with("h2c:"), "it must start with http:// or https://; OTLP over gRPC is not supported");
        let url = format!("{}{PATH}", endpoint.trim_end_matches('/').trim_end_matches(PATH));
        isochrone_crypto::install_provider();
        let client = reqwest::blocking::Client::builder().timeout(timeout).no_proxy().redirect(reqwest::redirect::Policy::none());
        // Plain HTTP must work on a machine that has no root certificates.
        let client = if url.starts_with("http:") { client.tls_certs_only([]) } else { client };
        let exporter = opentelemetry_otlp::SpanExporter::builder().with_http().with_http_client(client.build()?);
        Ok(Self { exporter: exporter.with_endpoint(&url).with_timeout(timeout).build()?, url, is_failing: AtomicBool::new(false) })
    }
}

impl SpanExporter for CollectorLink {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let count = batch.len() as u64;
        let sent = self.exporter.export(batch).await;
        metrics::counter!("isochrone_trace_spans_total", "how" => if sent.is_ok() { "taken" } else { "failed" }).increment(count);
        match (&sent, self.is_failing.swap(sent.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => {
                tracing::warn!(%error, url = self.url, "dropping spans until the collector accepts OTLP over HTTP at this URL")
            }
            (Ok(()), true) => tracing::info!("the collector accepts spans again"),
            _ => {}
        }
        sent
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
