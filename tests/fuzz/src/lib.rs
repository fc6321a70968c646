//! Fuzz targets for the hand-written parsers of bytes from clients, origins and other caches.
//!
//! ```text
//!   seeds/NAME/*.bin ──> cargo test: the seeds and seeded mutations of them ──┐
//!          └───────────> cargo fuzz: fuzz_targets/NAME.rs, guided by coverage ┴──> NAME(input)
//! ```
//!
//! A target panics when the code under test does, or when a property does not hold.
//! It returns `Some` if the input was valid enough to reach its main checks. Every seed has to, unless its name starts with `invalid`.

mod api;
mod codec;
mod credentials;
mod freshness;
mod http1;
mod http2;
mod http3;
mod input;
mod proxy;
mod redis;
mod route;
#[cfg(test)]
mod seeded;
mod values;

pub use api::api_request;
pub use codec::{http1_chunked, http1_request, http1_response};
pub use credentials::{jwks, jwt, signed_url};
pub use freshness::{freshness, http_date};
pub use http1::{api_fast_path, proxy_protocol};
pub use http2::{fragment_http2, fragment_path};
pub use http3::http3_frames;
pub use proxy::{origin_response, peer_message};
pub use redis::redis_request;
pub use route::{purge_request, purge_tag_regex, route};
pub use values::{accept_encoding, cache_tags, esi_template, percent_encoding, range, session_token, text_encoding};
