//! The caching reverse proxy: visitors are answered by the daemon nearby, the origin is asked once.
//!
//! ```text
//!   visitor ──> front ──────────> exchange ──────────────────> upstream ──> origin
//!               h1, h2, h3, TLS   │  route: host, rule, key    pool, health, retries
//!               hits at a glance  │  freshness: reuse or not
//!                                 │  fill: one for all who wait
//!                                 └─ cache: pages and their variants, purges, one budget, the disk tier
//! ```
//!
//! - What comes in: a request with its [`Visitor`]. `front` reads it from a connection; tests and the simulator call [`Proxy::answer`] themselves.
//! - What is decided: the route, by an immutable table that `apply` replaces whole; whether a stored answer is given, by the freshness room.
//! - What goes out: an answer with `Cache-Status`, whose words are closed lists.
//!
//! What other daemons have to do with it is in [`cluster`]; a proxy is by itself until [`Proxy::join`].

pub mod account;
pub mod body;
pub mod cache;
pub mod cluster;
pub mod compat;
mod exchange;
pub mod front;
#[doc(hidden)] // public for the fuzz targets only
pub mod http1;
mod message;
mod planted;
pub mod route;
pub mod upstream;
pub mod visitor;

pub use body::{BodyError, RequestBody, ResponseBody};
pub use exchange::{AnsweredBy, BodyEnd, NoObserver, Observer, Outcome, Proxy, ProxyParts, Why, WhyNotStored, WhyVariant};
pub use visitor::{Interim, NoInterim, NotUpgraded, UpgradeEnd, Visitor};

/// Describes this room's metrics to the recorder that is installed.
pub fn describe() {
    upstream::describe();
    account::describe();
    cluster::describe();
}
