//! What is asked of the committer, and how it is answered.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use isochrone_ident::{Key, Kind, Namespace, Slot, Version};
use tokio::sync::oneshot;

use super::shared::EventualShared;
use super::words::{Committed, Durability, WriteSet};
use super::work::CommitWork;
use crate::{OnEnded, WriteError};

/// Gets the result of a job; whoever asked may be gone.
pub(super) type JobReply<T> = oneshot::Sender<Result<T, WriteError>>;

/// A record to forget, if it has that version still.
pub(crate) type ForgottenRecord = (Slot, Namespace, Kind, Key, Version);

/// What is asked of the committer.
pub(crate) enum CommitJob {
    Write {
        set: WriteSet,
        _room: QueueRoom,
        ended: CommitListener,
        reply: JobReply<Committed>,
    },
    Forget {
        records: Vec<ForgottenRecord>,
        reply: JobReply<u64>,
    },
    DropOfSlot {
        slot: Slot,
        reply: JobReply<u64>,
    },
    /// Sync what is not synced yet.
    Sync {
        reply: JobReply<()>,
    },
    /// The engine refuses to read.
    Reopen,
    Close {
        reply: oneshot::Sender<()>,
    },
}

/// Somebody who is told how a write ended, in any case.
pub(crate) struct CommitListener(Option<OnEnded>);

impl CommitListener {
    pub(crate) const fn of(ended: OnEnded) -> Self {
        Self(Some(ended))
    }

    /// Nobody wants to know.
    pub(crate) const fn nobody() -> Self {
        Self(None)
    }

    /// Tells it once. Says whether there was somebody to tell.
    pub(crate) fn tell(&mut self, result: &Result<Committed, WriteError>) -> bool {
        self.0.take().map(|ended| ended(result)).is_some()
    }
}

impl Drop for CommitListener {
    /// Only a job that nobody looks at any more goes untold.
    fn drop(&mut self) {
        self.tell(&Err(WriteError::Closed));
    }
}

/// Room taken in the queue, in bytes; given back when the job is done.
pub(crate) struct QueueRoom {
    shared: Arc<EventualShared>,
    bytes: u64,
}

impl QueueRoom {
    /// Takes room for `bytes`, or says that there is none. An empty queue takes anything.
    pub(crate) fn take(shared: &Arc<EventualShared>, bytes: u64, bytes_max: u64) -> Option<Self> {
        let before = shared.queue_bytes.fetch_add(bytes, Ordering::AcqRel);
        let room = Self { shared: Arc::clone(shared), bytes };
        (before == 0 || before + bytes <= bytes_max).then_some(room)
    }
}

impl Drop for QueueRoom {
    fn drop(&mut self) {
        self.shared.queue_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// The answer to a job, kept back until its transaction is committed.
pub(super) enum JobAnswer {
    Written(CommitListener, JobReply<Committed>, Result<Committed, WriteError>),
    Counted(JobReply<u64>, u64),
    Synced(JobReply<()>),
}

impl JobAnswer {
    pub(super) fn give(self) {
        // Whoever asked may have stopped waiting: then nobody is told.
        let _ = match self {
            Self::Written(mut ended, reply, result) => {
                ended.tell(&result);
                reply.send(result).map_err(drop)
            }
            Self::Counted(reply, count) => reply.send(Ok(count)).map_err(drop),
            Self::Synced(reply) => reply.send(Ok(())).map_err(drop),
        };
    }
}

impl CommitJob {
    pub(super) fn refuse(self, error: WriteError) {
        let _ = match self {
            Self::Write { mut ended, reply, .. } => {
                let refused = Err(error);
                ended.tell(&refused);
                reply.send(refused).map_err(drop)
            }
            Self::Forget { reply, .. } | Self::DropOfSlot { reply, .. } => reply.send(Err(error)).map_err(drop),
            Self::Sync { reply } => reply.send(Err(error)).map_err(drop),
            Self::Close { reply } => reply.send(()).map_err(drop),
            Self::Reopen => Ok(()),
        };
    }

    /// Whether it is answered only after a sync.
    pub(super) fn wants_sync(&self) -> bool {
        match self {
            Self::Write { set, .. } => set.durability == Durability::AtOnce,
            Self::Sync { .. } => true,
            Self::Forget { .. } | Self::DropOfSlot { .. } | Self::Reopen | Self::Close { .. } => false,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Write { set, .. } => set.bytes(),
            _ => 0,
        }
    }

    pub(super) fn is_close(&self) -> bool {
        matches!(self, Self::Close { .. })
    }

    /// Applies it to the transaction.
    pub(super) fn apply<'j>(&'j self, work: &mut CommitWork<'j>, shared: &EventualShared) -> Result<AppliedJob, redb::Error> {
        Ok(match self {
            Self::Write { set, .. } => AppliedJob::Written(work.apply(set, (shared.wall)())?),
            Self::Forget { records, .. } => {
                let mut count = 0;
                for (slot, ns, kind, key, version) in records {
                    count += u64::from(work.forget(*slot, ns, *kind, key, *version)?);
                }
                AppliedJob::Counted(count)
            }
            Self::DropOfSlot { slot, .. } => AppliedJob::Counted(work.drop_of_slot(*slot)?),
            Self::Sync { .. } | Self::Reopen | Self::Close { .. } => AppliedJob::Nothing,
        })
    }

    pub(super) fn answered(self, applied: AppliedJob) -> Option<JobAnswer> {
        match (self, applied) {
            (Self::Write { ended, reply, .. }, AppliedJob::Written(result)) => Some(JobAnswer::Written(ended, reply, result)),
            (Self::Forget { reply, .. } | Self::DropOfSlot { reply, .. }, AppliedJob::Counted(count)) => {
                Some(JobAnswer::Counted(reply, count))
            }
            (Self::Sync { reply }, _) => Some(JobAnswer::Synced(reply)),
            _ => None,
        }
    }
}

pub(super) enum AppliedJob {
    Written(Result<Committed, WriteError>),
    Counted(u64),
    Nothing,
}
