//! Why a step of a backup or a restore failed.

use std::convert::Infallible;

use isochrone_command::Refusal;
use isochrone_command::admin::OperatorRefusal;
use isochrone_gossip::CallError;
use isochrone_ident::{Key, Namespace, NodeId, Slot};
use isochrone_store::{ReadError, WriteError};

use crate::wire::error::ExchangeError;

/// A failed read step has changed nothing. A failed write step may be partly applied, and can be retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error("not a message of this version ({0:?}); run the command with the daemon's own binary")]
    Decode(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error("node {0}: {1}")]
    Peer(NodeId, CallError),
    #[error(transparent)]
    Store(#[from] ReadError),
    #[error("cannot store the cluster's history: {0}")]
    History(#[from] WriteError),
    #[error("a record fails its checksum: the daemon's log names it, and `isochrone repair` or a new write fixes it")]
    Corrupt,
    #[error("too few replicas of slot {0} respond; `isochrone members` shows which are down")]
    TooFewReplicas(Slot),
    #[error("strong writes could not be paused everywhere at once: slots are moving, or a round trip takes longer than --pause-max")]
    NoCut,
    #[error("slots are moving, or the daemon has not joined yet; `isochrone placement` shows the progress")]
    Moving,
    #[error("the snapshot of the strong keys is gone: the daemon has restarted, or newer backups have replaced it")]
    ImageGone,
    #[error("there is no namespace `{0}`")]
    NoNamespace(Namespace),
    #[error("namespace `{0}` stays in its regions, and this daemon is outside them: restore it through a daemon in one of its `regions`")]
    Outside(Namespace),
    #[error("the content of key {0} does not match its type or its namespace's mode")]
    TypeMismatch(Key),
    #[error("the value of {0} is longer than `limits.value_bytes`")]
    TooLong(Key),
    #[error("the key {0} could not be written: {1}")]
    WriteFailed(Key, isochrone_quorum::Failure),
    #[error("the write to key {0} was rejected: {1}")]
    WriteRejected(Key, isochrone_quorum::Refusal),
    #[error("node {0} has not acknowledged the restored keys in time")]
    Undelivered(NodeId),
    #[error(transparent)]
    Refused(Box<Refusal>),
    #[error("the daemon is stopping")]
    Stopping,
}

impl From<Refusal> for BackupError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(Box::new(refusal))
    }
}

impl From<BackupError> for OperatorRefusal {
    fn from(error: BackupError) -> Self {
        let text = error.to_string();
        match error {
            BackupError::Decode(_) | BackupError::TypeMismatch(_) | BackupError::TooLong(_) => Self::Invalid(text),
            BackupError::ImageGone | BackupError::Outside(_) => Self::Conflict(text),
            BackupError::Refused(refusal) if matches!(*refusal, Refusal::StoreFull { .. }) => Self::Conflict(text),
            _ => Self::Unfinished(text),
        }
    }
}
