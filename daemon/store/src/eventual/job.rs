//! Jobs for the committer, and their responses.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use isochrone_ident::{Key, Kind, Namespace, Slot, Version};
use isochrone_replica::Record;
use tokio::sync::oneshot;

use super::shared::EventualShared;
use super::work::CommitWork;
use super::write_set::{Committed, Durability, Placed, WriteSet};
use crate::{OnEnded, WriteError};

/// The channel for a job's result. The receiver may have been dropped.
pub(super) type JobReply<T> = oneshot::Sender<Result<T, WriteError>>;

/// A record to remove if it still has this version.
pub(crate) type ForgottenRecord = (Slot, Namespace, Kind, Key, Version);

/// A request to the committer.
pub(crate) enum CommitJob {
    Write {
        set: WriteSet,
        _permit: QueuePermit,
        ended: CommitListener,
        reply: JobReply<Committed>,
    },
    Forget {
        records: Vec<ForgottenRecord>,
        reply: JobReply<u64>,
    },
    Replace {
        records: Vec<(Placed, Record)>,
        reply: JobReply<u64>,
    },
    DropOfSlot {
        slot: Slot,
        reply: JobReply<u64>,
    },
    /// Sync all outstanding writes.
    Sync {
        reply: JobReply<()>,
    },
    /// Reopen the tables, because redb rejects reads.
    Reopen,
    Close {
        reply: oneshot::Sender<()>,
    },
}

/// A callback that always receives the result of a write, even if the job is dropped.
pub(crate) struct CommitListener(Option<OnEnded>);

impl CommitListener {
    pub(crate) const fn of(ended: OnEnded) -> Self {
        Self(Some(ended))
    }

    /// Returns a listener without a callback.
    pub(crate) const fn none() -> Self {
        Self(None)
    }

    /// Calls the callback, at most once. Returns whether there was one to call.
    pub(crate) fn notify(&mut self, result: &Result<Committed, WriteError>) -> bool {
        self.0.take().map(|ended| ended(result)).is_some()
    }
}

impl Drop for CommitListener {
    /// A listener that has not been notified by now belongs to an abandoned job.
    fn drop(&mut self) {
        self.notify(&Err(WriteError::Closed));
    }
}

/// A reservation of bytes in the queue. It is released when the job is dropped.
pub(crate) struct QueuePermit {
    shared: Arc<EventualShared>,
    bytes: u64,
}

impl QueuePermit {
    /// Reserves `bytes`, or returns `None` if the queue is full. An empty queue accepts any size.
    pub(crate) fn take(shared: &Arc<EventualShared>, bytes: u64, bytes_max: u64) -> Option<Self> {
        let before = shared.queue_bytes.fetch_add(bytes, Ordering::AcqRel);
        let permit = Self { shared: Arc::clone(shared), bytes };
        (before == 0 || before + bytes <= bytes_max).then_some(permit)
    }
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        self.shared.queue_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// A job's response, held back until its batch is committed.
pub(super) enum JobResponse {
    Written(CommitListener, JobReply<Committed>, Result<Committed, WriteError>),
    Counted(JobReply<u64>, u64),
    Synced(JobReply<()>),
}

impl JobResponse {
    pub(super) fn send(self) {
        // The caller may have stopped waiting, so ignore send errors.
        let _ = match self {
            Self::Written(mut ended, reply, result) => {
                ended.notify(&result);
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
                ended.notify(&refused);
                reply.send(refused).map_err(drop)
            }
            Self::Forget { reply, .. } | Self::Replace { reply, .. } | Self::DropOfSlot { reply, .. } => {
                reply.send(Err(error)).map_err(drop)
            }
            Self::Sync { reply } => reply.send(Err(error)).map_err(drop),
            Self::Close { reply } => reply.send(()).map_err(drop),
            Self::Reopen => Ok(()),
        };
    }

    /// Whether the response must wait for a sync.
    pub(super) fn wants_sync(&self) -> bool {
        match self {
            Self::Write { set, .. } => set.durability == Durability::AtOnce,
            Self::Sync { .. } => true,
            Self::Forget { .. } | Self::Replace { .. } | Self::DropOfSlot { .. } | Self::Reopen | Self::Close { .. } => false,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Write { set, .. } => set.bytes(),
            _ => 0,
        }
    }

    pub(super) const fn write_set(&self) -> Option<&WriteSet> {
        match self {
            Self::Write { set, .. } => Some(set),
            _ => None,
        }
    }

    /// The writes that the job may make.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Placed> {
        let (written, replaced) = match self {
            Self::Write { set, .. } => (set.entries.as_slice(), [].as_slice()),
            Self::Replace { records, .. } => ([].as_slice(), records.as_slice()),
            _ => Default::default(),
        };
        written.iter().chain(replaced.iter().map(|(placed, _)| placed))
    }

    pub(super) fn is_close(&self) -> bool {
        matches!(self, Self::Close { .. })
    }

    /// Applies the job to the commit in progress.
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
            Self::Replace { records, .. } => {
                let mut count = 0;
                for (placed, expected) in records {
                    count += u64::from(work.replace(placed, expected)?);
                }
                AppliedJob::Counted(count)
            }
            Self::DropOfSlot { slot, .. } => AppliedJob::Counted(work.drop_of_slot(*slot)?),
            Self::Sync { .. } | Self::Reopen | Self::Close { .. } => AppliedJob::Nothing,
        })
    }

    pub(super) fn into_response(self, applied: AppliedJob) -> Option<JobResponse> {
        match (self, applied) {
            (Self::Write { ended, reply, .. }, AppliedJob::Written(result)) => Some(JobResponse::Written(ended, reply, result)),
            (Self::Forget { reply, .. } | Self::Replace { reply, .. } | Self::DropOfSlot { reply, .. }, AppliedJob::Counted(count)) => {
                Some(JobResponse::Counted(reply, count))
            }
            (Self::Sync { reply }, _) => Some(JobResponse::Synced(reply)),
            _ => None,
        }
    }
}

pub(super) enum AppliedJob {
    Written(Result<Committed, WriteError>),
    Counted(u64),
    Nothing,
}
