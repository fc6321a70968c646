//! The hooks for tracing requests. The binary decides what a span contains and where it is exported.

use http::{HeaderMap, HeaderName, StatusCode, request};

/// The header that links a request to the client's trace (W3C Trace Context, section 3.2).
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Observes every request, except simple reads from memory in HTTP/1.1 that have no [`TRACEPARENT`]. It must not block.
pub trait RequestTracer: Send + Sync + 'static {
    /// Starts a span, or returns `None` if the request is not sampled. `route` is the matching route's path template, if there is one.
    fn begin(&self, head: &request::Parts, route: Option<&str>) -> Option<Box<dyn RequestSpan>>;
}

/// The span of a request. If the client disconnects, it is dropped without a call to [`RequestSpan::answered`].
pub trait RequestSpan: Send {
    /// Ends the span when the response headers are ready.
    fn answered(self: Box<Self>, status: StatusCode, headers: &HeaderMap);
}
