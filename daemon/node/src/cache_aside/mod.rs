//! Cache-aside without stampedes or old values: fill tokens, and invalidation by tag and prefix (rules F1 to F5).
//!
//! ```text
//!   a miss ──> waiters (one poll per daemon and key) ──> the region's coordinator ──> tokens
//!   a put with the token ───────────────────────────────> that coordinator ──> a write that is dated back to the miss
//!
//!   an invalidation ──> the table of every member (spread) ──> evictions (sweep) ──> dropped from the tables (collect)
//! ```

mod coordinator;
mod invalidate;
mod messages;
#[cfg(test)]
mod pinned;
mod spread;
mod sweep;
mod tokens;
mod waiters;

use std::sync::Arc;

use isochrone_ident::{Key, Namespace};
use isochrone_store::Store;

pub(crate) use self::spread::SpreadState;
pub(crate) use self::tokens::FillTokens;
pub(crate) use self::waiters::FillWaiters;
use crate::cluster::local::LocalNode;
use crate::cluster::sessions::SessionTokens;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::read::ReadPath;
use crate::eventual::write::WritePath;
use crate::watch::WatchService;

type KeyName = (Namespace, Key);

/// Issues fill tokens, and stores the values of cache clients.
pub(crate) struct FillService {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) sessions: Arc<SessionTokens>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) writes: Arc<WritePath>,
    /// Those that this daemon has issued as a coordinator.
    pub(crate) tokens: FillTokens,
    /// This daemon's clients that wait for a token or a value.
    pub(crate) waiters: FillWaiters,
}

/// Accepts invalidations by tag and prefix, and applies them in the whole cluster.
pub(crate) struct Invalidator {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) watching: Arc<WatchService>,
    pub(crate) fills: Arc<FillService>,
    pub(crate) spread: SpreadState,
    pub(crate) store: Store,
}

/// Registers the descriptions of the metrics.
pub(crate) fn describe() {
    metrics::describe_counter!("isochrone_fill_requests_total", "Misses that asked for a fill token, by what they got (`outcome`)");
    metrics::describe_counter!("isochrone_fills_total", "Fills by how they ended (`outcome`): stored, lost, released or expired");
    metrics::describe_counter!("isochrone_invalidations_total", "Tags and prefixes that this daemon's clients have invalidated");
    metrics::describe_gauge!("isochrone_invalidations_pending", "Invalidated tags and prefixes whose values may not all be evicted yet");
}
