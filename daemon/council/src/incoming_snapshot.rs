//! Assembles an incoming snapshot from its chunks, and validates it before the engine installs it.

use crate::message::{InstallError, InstallRequest};
use crate::raft::{CouncilVote, Snapshot, SnapshotMeta};
use crate::storage;

/// What to do with a chunk.
pub(crate) enum ChunkVerdict {
    /// More chunks follow.
    Part,
    /// The snapshot is complete and valid.
    Whole(Snapshot),
    /// The chunk does not continue the buffered snapshot, so the sender must restart.
    Mismatch(InstallError),
    /// The snapshot is rejected.
    Refused(&'static str),
}

/// The snapshot that is being received. There is at most one at a time.
#[derive(Default)]
pub(crate) struct IncomingSnapshot {
    from: Option<(CouncilVote, SnapshotMeta)>,
    bytes: Vec<u8>,
}

impl IncomingSnapshot {
    /// Appends a chunk. The buffer never exceeds `bytes_max`.
    pub(crate) fn take(&mut self, chunk: InstallRequest, bytes_max: usize) -> ChunkVerdict {
        let source = (chunk.vote, chunk.meta);
        if chunk.offset == 0 {
            *self = Self { from: Some(source.clone()), bytes: Vec::new() };
        }
        let expected = if self.from.as_ref() == Some(&source) { self.bytes.len() as u64 } else { 0 };
        if self.from.as_ref() != Some(&source) || chunk.offset != expected {
            return ChunkVerdict::Mismatch(InstallError::mismatch(expected, chunk.offset));
        }
        if self.bytes.len() + chunk.data.len() > bytes_max {
            *self = Self::default();
            return ChunkVerdict::Refused("the snapshot is too large");
        }
        self.bytes.extend_from_slice(&chunk.data);
        if chunk.done { self.finish(source.1) } else { ChunkVerdict::Part }
    }

    fn finish(&mut self, meta: SnapshotMeta) -> ChunkVerdict {
        let bytes = std::mem::take(self).bytes;
        if storage::is_valid_snapshot(&bytes) {
            ChunkVerdict::Whole(Snapshot { meta, snapshot: bytes })
        } else {
            ChunkVerdict::Refused("the snapshot doesn't decode")
        }
    }
}
