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
//! [`front`] reads a request from a connection and passes it to [`Proxy::answer`], which tests and simulations call directly. Every request
//! then passes the same phases: route, cache key, access, lookup, fetch, store, body filters, respond and log. `docs/proxy-pipeline.md`
//! follows a hit and a miss through them, and rules I1 to I7 of `docs/rules.md` say what they guarantee.
//!
//! A proxy works alone until [`Proxy::join`].

pub mod account;
pub mod body;
pub mod cache;
pub mod cluster;
pub mod compat;
mod deprecated;
mod details;
pub mod front;
#[doc(hidden)] // public for the fuzz targets only
pub mod http1;
mod message;
mod pipeline;
#[doc(hidden)] // public for the simulations only
pub mod planted;
pub mod route;
pub mod upstream;
pub mod visitor;

pub use body::{BodyError, RequestBody, ResponseBody};
pub use pipeline::{AnsweredBy, BodyEnd, NoObserver, Observer, Outcome, Proxy, ProxyParts, Why, WhyNotStored, WhyVariant};
pub use visitor::{Interim, NoInterim, NotUpgraded, UpgradeEnd, Visitor};

/// Describes this room's metrics to the recorder that is installed.
pub fn describe() {
    upstream::describe();
    account::describe();
    cluster::describe();
}
