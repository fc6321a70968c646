//! The caching reverse proxy.
//!
//! ```text
//!   client ──> front ──────────> pipeline ─────────────────> upstream ──> origin
//!              HTTP/1.1, 2, 3    │ route: site, rule, key    pools, health, retries
//!              TLS               │ freshness: RFC 9111
//!                                │ cache: entries, purges, the memory budget, the disk tier
//!                                └ cluster: purges and misses between daemons
//! ```
//!
//! [`front`] reads a request from a connection and passes it to [`Proxy::handle`], which tests and simulations call directly. Every request
//! then passes the same phases: route, cache key, access, lookup, fetch, store, body filters, respond and log. `docs/proxy-pipeline.md`
//! follows a hit and a miss through them, and rules I1 to I8 of `docs/rules.md` say what they guarantee.
//!
//! A proxy works alone until [`Proxy::join`].

// The rig names this crate as the integration tests do.
#[cfg(test)]
extern crate self as isochrone_proxy;

pub mod account;
pub mod body;
pub mod cache;
pub mod client_info;
pub mod cluster;
pub mod compat;
mod deprecated;
mod details;
pub mod front;
mod jwks;
mod message;
mod pipeline;
#[doc(hidden)] // public for the simulations only
pub mod planted;
mod redaction;
mod rendezvous;
#[cfg(test)]
#[path = "../tests/rig/mod.rs"]
mod rig;
pub mod route;
mod service_client;
pub mod upstream;

#[allow(deprecated)]
pub use crate::deprecated::{AnsweredBy, Visitor, visitor};
pub use body::{BodyError, RequestBody, ResponseBody};
pub use client_info::{ClientInfo, Interim, NoInterim, NotUpgraded, UpgradeEnd};
#[doc(hidden)]
pub use isochrone_http::http1;
pub use jwks::{JwksSource, TokenError};
pub use pipeline::{BodyEnd, CacheResult, NoObserver, Observer, Outcome, Proxy, ProxyParts, Why, WhyNotStored, WhyVariant};
pub use pipeline::{PurgeListener, TailError, explain_not_stored};
pub use service_client::ServiceClient;

/// Plumbing for the daemon. Unsupported.
#[doc(hidden)]
pub mod internal {
    pub use crate::pipeline::{CacheHandover, DaemonHealth, LAST_REQUEST_WAIT, report_daemon_health, take_over_cache};
}

/// Describes this crate's metrics to the installed recorder.
pub fn describe() {
    metrics::describe_gauge!("isochrone_proxy_tls_not_after_seconds", "When a site's certificate expires, in seconds since 1970");
    metrics::describe_counter!("isochrone_proxy_access_refused_total", "Requests that a site's access settings did not admit, by reason");
    metrics::describe_counter!("isochrone_jwks_fetches_total", "Fetches of JWT issuers' keys, by result: ok or failed");
    upstream::describe();
    account::describe();
    cluster::describe();
}
