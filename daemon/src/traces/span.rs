//! A request as a span, named as OpenTelemetry's conventions for HTTP servers say. Keys and queries stay out of it: they may be secrets.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, request};
use isochrone_edge::{RequestSpan, RequestTracer, TRACEPARENT};
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, Span};

/// Others are `_OTHER`, so that clients cannot make up names of spans.
const METHODS: &[&str] = &["GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS", "CONNECT", "LOCK", "UNLOCK", "PURGE", "BAN"];

/// Fields of an answer, and the attributes that they become.
const ANSWER_FIELDS: &[(&str, &str)] = &[
    ("cache-status", "isochrone.cache_status"),
    ("isochrone-consistency", "isochrone.consistency"),
    ("isochrone-region", "isochrone.served_by"),
    ("isochrone-path", "isochrone.path"),
];

/// Longer texts are cut, so that a queue of spans is bounded in bytes too.
const TEXT_CHARS_MAX: usize = 512;

/// Begins spans.
pub(crate) struct SpanMaker(pub(super) SdkTracer);

/// A sampled request. It ends when it is dropped.
pub(super) struct ServerSpan(Span);

impl SpanMaker {
    pub(super) fn sampled(&self, head: &request::Parts, route: Option<&str>) -> Option<ServerSpan> {
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &TraceFields(&head.headers));
        let method = METHODS.iter().copied().find(|method| head.method == *method).unwrap_or("_OTHER");
        let span = self.0.span_builder(method).with_kind(SpanKind::Server).start_with_context(&self.0, &parent);
        let mut span = span.is_recording().then_some(ServerSpan(span))?;
        span.note("http.request.method", method);
        if let Some(route) = route {
            span.0.update_name(format!("{method} {route}"));
            span.note("http.route", route);
        }
        Some(span)
    }
}

impl RequestTracer for SpanMaker {
    fn begin(&self, head: &request::Parts, route: Option<&str>) -> Option<Box<dyn RequestSpan>> {
        let mut span = self.sampled(head, route)?;
        let mut segments = route.unwrap_or_default().split('/').zip(head.uri.path().split('/'));
        if let Some((_, namespace)) = segments.find(|(name, _)| *name == "{ns}") {
            span.note("isochrone.namespace", namespace);
        }
        Some(Box::new(span))
    }
}

impl ServerSpan {
    pub(super) fn note(&mut self, name: &'static str, text: &str) {
        self.0.set_attribute(KeyValue::new(name, text.chars().take(TEXT_CHARS_MAX).collect::<String>()));
    }

    /// Makes this span the parent of whoever gets these fields.
    pub(super) fn hand_on(&self, headers: &mut HeaderMap) {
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
            self.note("error.type", status.as_str());
        }
        for (field, attribute) in ANSWER_FIELDS {
            // The last is this daemon's own.
            if let Some(text) = headers.get_all(*field).iter().next_back().and_then(|value| value.to_str().ok()) {
                self.note(attribute, text);
            }
        }
    }
}

struct TraceFields<'a>(&'a HeaderMap);

impl Extractor for TraceFields<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.to_str().ok().filter(|text| text.len() <= TEXT_CHARS_MAX)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}
