//! The request and error types of a call, and the traits that the mesh's owner implements.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{NodeId, StoreId};
use tokio::time::Instant;

use crate::channel::Channel;
use crate::{PeerBytes, PeerIdentity, Profile, ServiceId, Traffic};

/// One request.
#[derive(Debug, Clone)]
pub struct Call {
    /// The service on the peer that handles the request.
    pub service: ServiceId,
    /// Which of the peer's two connections to use (M7).
    pub class: Traffic,
    /// How long the caller waits, over all attempts. The peer drops a request whose deadline has passed (M8).
    pub deadline: Duration,
    /// The request body.
    pub body: Bytes,
    /// Whether the request may be retried when its outcome is unknown. Set this only for idempotent requests. Retries are limited by the
    /// retry budget (M8).
    pub retries: bool,
}

impl Call {
    /// A foreground call that is sent once.
    #[must_use]
    pub fn new(service: ServiceId, body: Bytes, deadline: Duration) -> Self {
        Self { service, class: Traffic::Foreground, deadline, body, retries: false }
    }

    /// Sends the call over the bulk connection.
    #[must_use]
    pub fn bulk(self) -> Self {
        Self { class: Traffic::Bulk, ..self }
    }

    /// Retries the call after a failed attempt, if the budget allows it.
    #[must_use]
    pub fn with_retries(self) -> Self {
        Self { retries: true, ..self }
    }
}

/// Why a call failed. [`CallError::is_unsent`] says whether the peer may have executed it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No peer has this id. Nothing was sent.
    #[error("unknown peer {0}")]
    NoSuchPeer(NodeId),
    /// There is no connection to the peer. Nothing was sent.
    #[error("not connected to {to}: {reason}")]
    Unreachable {
        /// The peer or address.
        to: String,
        /// The cause, as far as it is known.
        reason: String,
    },
    /// The body exceeds the frame size limit. Nothing was sent.
    #[error("request body of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    TooLarge {
        /// The length of the body.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The peer is at its limit of concurrent requests. Its service did not see this one.
    #[error("{0} is busy")]
    Busy(NodeId),
    /// The deadline passed in transit. The peer's service did not see the request.
    #[error("the deadline passed before {0} could start the request")]
    Late(NodeId),
    /// The deadline passed.
    #[error("no response within the deadline{}", if *sent { "" } else { "; nothing was sent" })]
    Deadline {
        /// Whether the request had been sent. If so, the outcome is unknown.
        sent: bool,
    },
    /// The peer's service refused the request with this reason. The service defines whether a refused request has side effects.
    #[error("refused: {0}")]
    Refused(String),
    /// The connection or stream failed after the request was sent. The outcome is unknown.
    #[error("the connection to {to} failed: {reason}")]
    Broken {
        /// The peer.
        to: NodeId,
        /// The QUIC error.
        reason: String,
    },
    /// This daemon has left the mesh. Nothing was sent.
    #[error("this daemon has left the mesh")]
    Left,
}

impl CallError {
    /// Whether it is certain that the peer's service never saw the request.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        match self {
            Self::NoSuchPeer(_) | Self::Unreachable { .. } | Self::TooLarge { .. } | Self::Busy(_) | Self::Late(_) | Self::Left => true,
            Self::Deadline { sent } => !sent,
            Self::Refused(_) | Self::Broken { .. } => false,
        }
    }

    /// Whether a retry could succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Busy(_) | Self::Broken { .. })
    }

    /// The `outcome` label in metrics.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::NoSuchPeer(_) => "no-such-peer",
            Self::Unreachable { .. } => "unreachable",
            Self::TooLarge { .. } => "too-large",
            Self::Busy(_) => "busy",
            Self::Late(_) => "late",
            Self::Deadline { .. } => "deadline",
            Self::Refused(_) => "refused",
            Self::Broken { .. } => "broken",
            Self::Left => "left",
        }
    }
}

/// A service's refusal, with a reason for the caller. The reason is truncated to 512 bytes when it is sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refused(pub String);

/// Handles incoming calls and channels. Every peer that reaches it is authenticated and admitted (M2).
pub trait Service: Send + Sync {
    /// Handles one request. The future is dropped at the deadline.
    fn call(&self, from: &PeerIdentity, service: ServiceId, body: Bytes, deadline: Instant) -> BoxFuture<'static, Result<Bytes, Refused>>;

    /// Like [`Service::call`], but with the negotiated wire version. The mesh calls this method. A service whose decoding depends on the
    /// version overrides it.
    fn answer(
        &self,
        from: &PeerIdentity,
        service: ServiceId,
        body: PeerBytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        self.call(from, service, body.bytes, deadline)
    }

    /// Accepts a channel that a peer opened. Must not block: spawn a task to read it. The channel counts against the limit on inbound
    /// channels until both of its halves are dropped.
    fn stream(&self, from: PeerIdentity, service: ServiceId, channel: Channel);

    /// Whether the bulk channels of this service continue while either daemon restarts. Both must agree on that.
    #[doc(hidden)]
    fn is_lasting(&self, service: ServiceId) -> bool {
        let _ = service;
        false
    }
}

/// Decides which holders of a valid cluster certificate may connect. Members that the council has removed are refused (M2).
pub trait Admission: Send + Sync {
    /// Checks a peer's identity. Called for each new connection, and periodically afterwards.
    ///
    /// # Errors
    /// The reason for the refusal, which is sent to the peer.
    fn admit(&self, peer: &PeerIdentity) -> Result<(), String>;

    /// Checks the store that an admitted peer named in its greeting. Called before anything else is decoded, and periodically afterwards. A
    /// refused peer receives [`crate::CloseCode::StoreRetired`], which its [`crate::Mesh::disowned`] reports.
    ///
    /// # Errors
    /// The reason for the refusal, which is sent to the peer.
    fn admit_store(&self, peer: &PeerIdentity, store: StoreId) -> Result<(), String> {
        let _ = (peer, store);
        Ok(())
    }

    /// Returns up to 4,000 bytes to send with the greeting. The peer passes them to its [`Admission::admit_note`].
    fn note_for(&self, peer: &PeerIdentity) -> Bytes {
        let _ = peer;
        Bytes::new()
    }

    /// The last check of a handshake that started at `began`. `note` is empty if the peer sent none. A refused peer receives
    /// [`crate::CloseCode::NodeIdTaken`].
    ///
    /// # Errors
    /// The reason for the refusal, which is sent to the peer.
    fn admit_note(&self, peer: &Profile, note: &[u8], began: Instant) -> Result<(), String> {
        let _ = (peer, note, began);
        Ok(())
    }

    /// Whether a refused note is that of a clone of a running daemon. The peer's [`crate::Mesh::refused_as_clone`] then reports that.
    #[doc(hidden)]
    fn is_clone(&self, peer: NodeId, note: &[u8]) -> bool {
        let _ = (peer, note);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_outcome_that_is_certain_counts_as_unsent() {
        let node = NodeId(1);
        assert!(CallError::Busy(node).is_unsent());
        assert!(CallError::Deadline { sent: false }.is_unsent());
        assert!(!CallError::Deadline { sent: true }.is_unsent());
        assert!(!CallError::Broken { to: node, reason: String::new() }.is_unsent());
        assert!(!CallError::Refused(String::new()).is_unsent());
    }
}
