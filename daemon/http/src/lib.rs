//! HTTP connections, for any handler. The APIs and the proxy both serve their requests with these parts.
//!
//! ```text
//!   TCP ──> transport ──> activity, guard ──> protocol ──> http1 (codec, buffers) ──> sendfile
//!                         (timeouts, draining)       └───> fragment ──> the caller's HTTP/2
//!   UDP ──> http3 ──> Http3Handler
//! ```
//!
//! `isochrone_edge` re-exports the supported names, and any other may change.

pub mod activity;
pub mod fragment;
pub mod guard;
pub mod http1;
pub mod http3;
pub mod limits;
pub mod protocol;
pub mod sendfile;
mod stream_limit;
pub mod system_clock;
pub mod tag_headers;
pub mod transport;
pub mod unread_body;
