//! Streaming request and response bodies.

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full};

/// A request body from the client, including trailers.
pub type RequestBody = UnsyncBoxBody<Bytes, BodyError>;

/// A response body for the client, including trailers.
pub type ResponseBody = UnsyncBoxBody<Bytes, BodyError>;

/// Why a body was truncated. Code that forwards the body must abort too, so that the receiver does not treat it as complete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// The client aborted the request or disconnected.
    #[error("the client aborted the request: {0}")]
    Visitor(String),
    /// The origin aborted, or sent an invalid body.
    #[error("the origin's response body failed: {0}")]
    Origin(String),
    /// The file changed at the origin, so the partly sent old version cannot be completed.
    #[error("the file changed while it was being sent")]
    Changed,
    /// A read timed out: no data arrived within the idle timeout.
    #[error("timed out reading the body")]
    Silent,
    /// A stored body could not be read back.
    #[error("cannot read the cached response: {0}")]
    Store(String),
}

/// An empty body.
#[must_use]
pub fn empty() -> ResponseBody {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

/// A body that consists of `bytes`.
#[must_use]
pub fn whole(bytes: Bytes) -> ResponseBody {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}
