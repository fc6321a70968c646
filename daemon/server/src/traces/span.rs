//! One span per request, following OpenTelemetry's conventions for HTTP servers. Keys and query strings are left out, because they may be
//! secret.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, request};
use isochrone_edge::{RequestSpan, RequestTracer, TRACEPARENT};
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, Span};

/// Other methods are recorded as `_OTHER`, so that clients cannot invent span names.
const METHODS: &[&str] = &["GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS", "CONNECT", "LOCK", "UNLOCK", "PURGE", "BAN"];

/// Response headers, and the span attributes that they map to.
const RESPONSE_HEADERS: &[(&str, &str)] = &[
    ("cache-status", "isochrone.cache_status"),
    ("isochrone-consistency", "isochrone.consistency"),
    ("isochrone-region", "isochrone.served_by"),
    ("isochrone-path", "isochrone.path"),
];

/// Longer attribute values are truncated, so that the span queue is bounded in bytes too.
const TEXT_CHARS_MAX: usize = 512;

/// Starts spans for sampled requests.
pub(crate) struct RequestSpans(pub(super) SdkTracer);

/// The span of a sampled request. It ends when it is dropped.
pub(super) struct ServerSpan(Span);

impl RequestSpans {
    pub(super) fn sampled(&self, head: &request::Parts, route: Option<&str>) -> Option<ServerSpan> {
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &HeaderExtractor(&head.headers));
        let method = METHODS.iter().copied().find(|method| head.method == *method).unwrap_or("_OTHER");
        let span = self.0.span_builder(method).with_kind(SpanKind::Server).start_with_context(&self.0, &parent);
        let mut span = span.is_recording().then_some(ServerSpan(span))?;
        span.set_text("http.request.method", method);
        if let Some(route) = route {
            span.0.update_name(format!("{method} {route}"));
            span.set_text("http.route", route);
        }
        Some(span)
    }
}

impl RequestTracer for RequestSpans {
    fn begin(&self, head: &request::Parts, route: Option<&str>) -> Option<Box<dyn RequestSpan>> {
        let mut span = self.sampled(head, route)?;
        let mut segments = route.unwrap_or_default().split('/').zip(head.uri.path().split('/'));
        if let Some((_, namespace)) = segments.find(|(name, _)| *name == "{ns}") {
            span.set_text("isochrone.namespace", namespace);
        }
        Some(Box::new(span))
    }
}

impl ServerSpan {
    pub(super) fn set_text(&mut self, name: &'static str, text: &str) {
        self.0.set_attribute(KeyValue::new(name, text.chars().take(TEXT_CHARS_MAX).collect::<String>()));
    }

    /// Sets `traceparent` in `headers`, so that this span is the parent of the next hop's.
    pub(super) fn inject(&self, headers: &mut HeaderMap) {
        let own = self.0.span_context();
        let parent = HeaderValue::try_from(format!("00-{}-{}-{:02x}", own.trace_id(), own.span_id(), own.trace_flags()));
        headers.insert(TRACEPARENT, parent.expect("digits and hyphens"));
    }
}

impl RequestSpan for ServerSpan {
    fn answered(mut self: Box<Self>, status: StatusCode, headers: &HeaderMap) {
        self.0.set_attribute(KeyValue::new("http.response.status_code", i64::from(status.as_u16())));
        if status.is_server_error() {
            self.0.set_status(Status::error(""));
            self.set_text("error.type", status.as_str());
        }
        for (field, attribute) in RESPONSE_HEADERS {
            // The last value is the one that this daemon added.
            if let Some(text) = headers.get_all(*field).iter().next_back().and_then(|value| value.to_str().ok()) {
                self.set_text(attribute, text);
            }
        }
    }
}

struct HeaderExtractor<'a>(&'a HeaderMap);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.to_str().ok().filter(|text| text.len() <= TEXT_CHARS_MAX)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}
