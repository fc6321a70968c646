//! Errors in exchanges with peers.

use std::convert::Infallible;

use isochrone_command::Refusal;
use isochrone_gossip::{CallError, ChannelError};
use isochrone_ident::{Epoch, Namespace, NodeId};
use isochrone_replica::{ClockAhead, MissingWrites};
use isochrone_store::{ReadError, WriteError};

use super::refusal::NO_SERVICE;

/// Why a call or stream failed, at either end. Earlier commits remain, and the exchange can be retried. The error's text is sent to the
/// peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    // Transport errors.
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error("the request timed out")]
    Deadline,
    #[error("{0}: {1}")]
    At(NodeId, Box<Self>),
    #[error("{}", if .0.is_empty() { "no replica is known to be alive".to_owned() } else { .0.join("; ") })]
    NoResponse(Vec<String>),

    // Protocol errors, caused by the peer or by a different release.
    #[error("not a message of this version: {0:?}")]
    Undecodable(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>),
    #[error("{0}")]
    Protocol(&'static str),
    #[error("no decoder for wire version {0}")]
    UnknownVersion(u16),
    #[error("{NO_SERVICE} {0:?}")]
    NoService(isochrone_gossip::ServiceId),
    #[error("a key's state is larger than {0} times `peer.frame_bytes_max`")]
    TooLong(usize),
    #[error(transparent)]
    ClockAhead(#[from] ClockAhead),
    #[error("the write of `{0}` has causal dependencies that are later than the write itself")]
    LateCauses(isochrone_ident::Key),
    #[error("the peer refused a batch: {0}")]
    BatchRefused(String),

    // Transient errors.
    #[error("namespace `{0}` is not known here yet")]
    UnknownNamespace(Namespace),
    #[error("not a replica of this key; the placement epochs differ")]
    NotReplica,
    #[error("this node is at placement {here}, but the request is for placement {asked}")]
    OtherPlacement { here: Epoch, asked: Epoch },
    #[error("the key is a large collection")]
    LargeCollection,
    #[error("{0}")]
    Behind(MissingWrites),
    #[error("{0}")]
    Unavailable(&'static str),
    #[error(transparent)]
    NotReady(Box<Refusal>),

    // Errors of the local store.
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl ExchangeError {
    /// Attaches the node at which the error occurred.
    pub(crate) fn at(self, node: NodeId) -> Self {
        Self::At(node, Box::new(self))
    }
}
