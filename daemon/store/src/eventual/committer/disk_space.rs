//! Disk space for a commit (E11). If the volume is short of it, the committer checkpoints early, then gives up cache files, and only then
//! rejects new durable data.

use std::sync::atomic::Ordering;

use super::EventualCommitter;
use crate::eventual::job::CommitJob;
use crate::eventual::work::durable_bytes;
use crate::log::checkpoint::StorageFailure;
use crate::log::reserve::CheckpointDebt;

impl EventualCommitter {
    pub(super) fn debt(&self) -> CheckpointDebt {
        let layers = self.shared.layers();
        let mut debt = CheckpointDebt { stored_bytes: self.state.ledger.durable_bytes(), ..CheckpointDebt::default() };
        for layer in layers.checkpointing.as_deref().into_iter().chain([&layers.fresh]) {
            debt.rows += layer.rows() as u64;
            debt.row_bytes += layer.bytes();
        }
        debt
    }

    /// Returns how much durable data the jobs may add.
    pub(super) async fn reserve_disk_space(&mut self, jobs: &[CommitJob]) -> Result<u64, StorageFailure> {
        if self.shared.wants_disk_space.swap(false, Ordering::Relaxed) {
            self.keeper.drop_oldest_file();
        }
        let sets = || jobs.iter().filter_map(CommitJob::write_set);
        let written_bytes = sets().map(durable_bytes).sum();
        if self.reserve.cover(self.debt(), written_bytes) {
            if written_bytes > 0 {
                self.report_disk(false);
            }
            return Ok(u64::MAX);
        }
        let adding = sets().filter(|set| set.entries.iter().any(|placed| !placed.evictable && !placed.write.frees()));
        let added_bytes = adding.map(durable_bytes).sum();
        let debt = self.debt();
        let fits_after_checkpoint =
            added_bytes > self.reserve.allowance_bytes(debt) && added_bytes <= self.reserve.allowance_bytes(debt.repaid());
        if fits_after_checkpoint || self.reserve.is_overdrawn(debt) {
            while !self.checkpoints.is_waiting_for_space() && (self.checkpoints.is_in_progress() || self.segment_started.is_some()) {
                self.free_wal_space().await?;
            }
        }
        loop {
            self.reserve.cover(self.debt(), added_bytes);
            let allowance_bytes = self.reserve.allowance_bytes(self.debt());
            let is_short = added_bytes > allowance_bytes || self.reserve.is_low();
            if !is_short || !self.keeper.drop_oldest_file() {
                if added_bytes > allowance_bytes {
                    self.report_disk(true);
                }
                return Ok(allowance_bytes);
            }
        }
    }

    fn report_disk(&mut self, is_full: bool) {
        match (std::mem::replace(&mut self.is_disk_full, is_full), is_full) {
            (false, true) => tracing::warn!("the store's disk is full: new durable data is rejected; reads, deletes and caches continue"),
            (true, false) => tracing::info!("the store's disk has free space again"),
            _ => {}
        }
    }
}
