//! Why an exchange with a peer came to nothing.

use isochrone_edge::Refusal;
use isochrone_gossip::{CallError, ChannelError};
use isochrone_ident::{Epoch, Namespace, NodeId};
use isochrone_replica::{ClockAhead, Lack};
use isochrone_store::{ReadError, WriteError};

use super::NO_SERVICE;

/// Why a call or a stream failed, at either end. What was committed before stays, and the exchange may be tried again.
/// A peer is sent the text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    // The way there.
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error("the time for this request ran out")]
    Deadline,
    #[error("{0}: {1}")]
    At(NodeId, Box<Self>),
    #[error("{}", if .0.is_empty() { "none is known to be alive".to_owned() } else { .0.join("; ") })]
    NobodyAnswered(Vec<String>),

    // The peer's fault, or another release's.
    #[error("not a message of this version: {0}")]
    Undecodable(#[from] postcard::Error),
    #[error("{0}")]
    Protocol(&'static str),
    #[error("no decoder for wire version {0}")]
    UnknownVersion(u16),
    #[error("{NO_SERVICE} {0:?}")]
    NoService(isochrone_gossip::ServiceId),
    #[error("a state is more than {0} times as long as `peer.frame_bytes_max`")]
    TooLong(usize),
    #[error(transparent)]
    ClockAhead(#[from] ClockAhead),
    #[error("the write of `{0}` names causes that are later than itself")]
    LateCauses(isochrone_ident::Key),
    #[error("{REFUSED}: {0}")]
    BatchRefused(String),

    // Passes by itself.
    #[error("namespace `{0}` is not known here yet")]
    UnknownNamespace(Namespace),
    #[error("not a replica of this key; the epochs differ")]
    NotReplica,
    #[error("this node is at placement {here}, the request is of {asked}")]
    OtherPlacement { here: Epoch, asked: Epoch },
    #[error("{0}")]
    Behind(Lack),
    #[error("{0}")]
    NotNow(&'static str),
    #[error(transparent)]
    NotReady(Box<Refusal>),

    // This node's own store.
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl ExchangeError {
    /// The same, with the node that it happened at.
    pub(crate) fn at(self, node: NodeId) -> Self {
        Self::At(node, Box::new(self))
    }
}

/// How the reason begins when a peer would not take something.
pub(crate) const REFUSED: &str = "the peer did not take a batch";
