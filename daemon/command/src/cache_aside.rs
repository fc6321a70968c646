//! Commands for clients that cache what they read from a database: fill tokens, stale windows, tags and invalidations (rules F1 to F6).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Namespace, NodeId};
use serde::Serialize;
use tokio::time::Instant;

use crate::{Served, SessionToken, WriteCommand, WriteOp};

/// The permission to fill one key once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FillToken {
    /// The daemon that issued it.
    pub coordinator: NodeId,
    /// It increases with each token of that daemon.
    pub id: Hlc,
}

/// The error for a string that is not a [`FillToken`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid fill token; send the value of the `Isochrone-Fill` response header unchanged")]
pub struct InvalidFillToken;

impl fmt::Display for FillToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.id.0, self.coordinator.0)
    }
}

impl FromStr for FillToken {
    type Err = InvalidFillToken;

    fn from_str(text: &str) -> Result<Self, InvalidFillToken> {
        let (id, coordinator) = text.split_once('-').ok_or(InvalidFillToken)?;
        let id = u64::from_str_radix(id, 16).map_err(|_| InvalidFillToken)?;
        let coordinator = u128::from_str_radix(coordinator, 16).map_err(|_| InvalidFillToken)?;
        Ok(Self { coordinator: NodeId(coordinator), id: Hlc(id) })
    }
}

/// Asks for the token of a key that a read has found missing or stale.
#[derive(Debug, Clone)]
pub struct FillRequest {
    /// An eventual namespace.
    pub ns: Namespace,
    /// The key.
    pub key: Key,
    /// The session token of that read.
    pub session: Option<SessionToken>,
    /// For how long the token is valid.
    pub fill_time: Duration,
    /// How long to wait while another client has the token.
    pub wait: Duration,
    /// Whether the client has a stale value. It then never waits, and is never refused.
    pub has_stale_value: bool,
}

impl FillRequest {
    /// The `fill_time` of a client that names none.
    pub const FILL_TIME_DEFAULT: Duration = Duration::from_secs(10);
    /// The longest `fill_time`.
    pub const FILL_TIME_MAX: Duration = Duration::from_secs(600);
    /// The longest `wait`.
    pub const WAIT_MAX: Duration = Duration::from_secs(60);
}

/// The result of a [`FillRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FillOutcome {
    /// This client fills the key.
    Token(FillToken),
    /// The key has a value now.
    Value(Served),
    /// Another client still has the token, or the cluster cannot issue one yet.
    Neither,
}

/// A put with cache options.
#[derive(Debug, Clone)]
pub struct CachePut {
    /// The put. Its TTL includes the stale window.
    pub write: WriteCommand,
    /// At most [`Self::TAGS_MAX`] tags.
    pub tags: Vec<Bytes>,
    /// For how long before its deadline the value is stale.
    pub stale_window: Duration,
    /// With a token, the put loses to every write after the miss.
    pub token: Option<FillToken>,
}

impl CachePut {
    /// The most tags of a value.
    pub const TAGS_MAX: usize = 256;

    /// The plain put, for a cluster that cannot store the options. Its value expires where it would have become stale.
    #[must_use]
    pub fn without_options(mut self) -> WriteCommand {
        if let WriteOp::Put { ttl: Some(ttl), .. } = &mut self.write.op {
            *ttl = ttl.saturating_sub(self.stale_window);
        }
        self.write
    }
}

/// Gives a token back unused, so that the next client gets one.
#[derive(Debug, Clone)]
pub struct FillRelease {
    /// The namespace.
    pub ns: Namespace,
    /// The key.
    pub key: Key,
    /// The token.
    pub token: FillToken,
    /// When the request times out.
    pub deadline: Instant,
}

/// Invalidates values of an evictable namespace in all regions.
#[derive(Debug, Clone)]
pub struct InvalidateCommand {
    /// The namespace.
    pub ns: Namespace,
    /// The values with any of these tags.
    pub tags: Vec<Bytes>,
    /// And those whose keys start with this. An empty prefix stands for all.
    pub prefix: Option<Bytes>,
    /// How long to wait for the other regions.
    pub wait: Duration,
    /// The invalidation is ordered after everything that it covers.
    pub session: Option<SessionToken>,
}

impl InvalidateCommand {
    /// The most tags of one command.
    pub const TAGS_MAX: usize = 1024;
    /// The longest `wait`.
    pub const WAIT_MAX: Duration = Duration::from_secs(60);
}

/// Which regions have applied an invalidation. It has the fields of a purge's receipt.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct InvalidationReceipt {
    /// Whether all have.
    pub settled: bool,
    /// In the order of their names.
    pub regions: Vec<RegionConfirmation>,
}

/// One region of an [`InvalidationReceipt`].
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RegionConfirmation {
    /// Its name.
    pub region: String,
    /// Whether all of its daemons have the invalidation on disk.
    pub applied: bool,
    /// The time until the last of them confirmed that, or until the wait ended.
    pub ms: f64,
    /// Its daemons.
    pub daemons: usize,
    /// Those that have confirmed.
    pub confirmed: usize,
}

/// When a Redis connection missed a key (F6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissTime {
    /// Every write that any member makes after the miss is later than this.
    pub safe: Hlc,
    /// The clock of the client's daemon. A later change was certainly not seen.
    pub clock: Hlc,
}
