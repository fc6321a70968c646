//! The messages of [`crate::wire::RELAY_FILL`] and [`crate::wire::INVALIDATIONS`].

use std::time::Duration;

use bytes::Bytes;
use isochrone_command::internal::{CachePut, FillToken};
use isochrone_command::{Served, WriteCommand};
use isochrone_ident::{Epoch, Hlc, Key, Namespace, NodeId};
use isochrone_replica::Session;
use isochrone_replica::internal::Invalidation;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::wire::mirror::{Mirrored, Wire, mirror};

/// Asks a key's coordinator for its value or its token, on behalf of all clients that wait at one daemon.
#[derive(Clone)]
pub(crate) struct FillPoll {
    pub(super) ns: Namespace,
    pub(super) key: Key,
    /// What those clients have seen.
    pub(super) session: Session,
    pub(super) fill_time: Duration,
    pub(super) deadline: Instant,
}

pub(crate) enum PollResult {
    Token {
        token: FillToken,
        finished: Option<FinishedFill>,
    },
    Value(Served),
    /// Another client has the token `latest`, or has just stored its value.
    Busy {
        latest: FillToken,
        finished: Option<FinishedFill>,
    },
}

/// The value of a recent fill, which may have lost.
#[derive(Clone)]
pub(crate) struct FinishedFill {
    pub(super) token: FillToken,
    pub(super) served: Served,
}

pub(crate) enum RelayedFill {
    /// The response is a [`PollResult`].
    Poll(FillPoll),
    /// The response is an optional `Written`.
    Put(Box<CachePut>),
    Release {
        ns: Namespace,
        key: Key,
        token: FillToken,
    },
}

impl RelayedFill {
    pub(super) const fn namespace(&self) -> &Namespace {
        match self {
            Self::Poll(FillPoll { ns, .. }) | Self::Release { ns, .. } => ns,
            Self::Put(put) => &put.write.ns,
        }
    }
}

mirror! { struct FillToken as WireToken { coordinator: NodeId, id: Hlc } }
mirror! { struct FillPoll as WirePoll { ns: Namespace, key: Key, session: Session, fill_time: Duration, deadline: Instant } }
mirror! { struct FinishedFill as WireFinished { token: FillToken, served: Served } }
mirror! { enum PollResult as WirePollResult {
    Token { token: FillToken, finished: Option<FinishedFill> },
    Value(served: Served),
    Busy { latest: FillToken, finished: Option<FinishedFill> },
} }
mirror! { struct CachePut as WirePut { write: WriteCommand, tags: Vec<Bytes>, stale_window: Duration, token: Option<FillToken> } }
mirror! { enum RelayedFill as WireFill { Poll(poll: FillPoll), Put(put: Box<CachePut>), Release { ns: Namespace, key: Key, token: FillToken } } }

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum InvalidationRequest {
    /// The receiver responds once it has these on disk.
    Merge(Vec<Invalidation>),
    /// The response is a [`SweepReport`].
    Swept(Vec<Namespace>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SweepReport {
    pub(super) phase: Epoch,
    /// For each namespace of the request, the time up to which the sender needs no invalidation any more.
    pub(super) through: Vec<Hlc>,
    /// The sender's evictions are not later than this.
    pub(super) clock: Hlc,
}
