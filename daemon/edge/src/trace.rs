//! Who is told of requests for the sake of traces. What a span is made of, and where it goes, is the binary's business.

use http::{HeaderMap, HeaderName, StatusCode, request};

/// The field by which a request belongs to its sender's trace (W3C Trace Context, section 3.2).
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Is told of every request but those without [`TRACEPARENT`] that memory answers. It must not block.
pub trait RequestTracer: Send + Sync + 'static {
    /// A request has come. `route` is its path with the parameters in braces, if there is such a path. `None`: it is not sampled.
    fn begin(&self, head: &request::Parts, route: Option<&str>) -> Option<Box<dyn RequestSpan>>;
}

/// A request that is being traced. It is dropped unanswered when the client goes away.
pub trait RequestSpan: Send {
    /// The header of its answer is ready.
    fn answered(self: Box<Self>, status: StatusCode, headers: &HeaderMap);
}
