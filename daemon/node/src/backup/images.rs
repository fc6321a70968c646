//! The snapshots of the strong store that this daemon holds for running backups.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use isochrone_ident::{Slot, lock};
use isochrone_quorum::{KeyName, Member, SlotTables};
use isochrone_store::StrongImage;
use tokio::time::Instant;

use super::register::ImagedRegister;
use super::{BackupError, IMAGE_LEASE};

/// At this limit, a new snapshot replaces the one whose lease expires first.
const IMAGES_MAX: usize = 4;

/// A snapshot, with each slot's configuration at the time it was taken.
pub(super) struct LeasedImage {
    pub(super) image: StrongImage,
    pub(super) slots: Vec<Arc<SlotTables>>,
    pub(super) me: Member,
}

impl LeasedImage {
    /// Visits the accepted values in a slot, like [`StrongImage::walk`].
    pub(super) fn walk(
        &self,
        slot: Slot,
        from: &KeyName,
        mut visit: impl FnMut(&KeyName, ImagedRegister) -> bool,
    ) -> Result<(), BackupError> {
        let configuration = self.slots.get(slot.index()).ok_or(BackupError::Moving)?.of_key(from);
        if configuration.joined(self.me).is_none() {
            return Err(BackupError::Moving);
        }
        // Q4: skip data from an earlier membership of the slot, which was about to be wiped.
        if self.image.slot(slot).is_some_and(|state| configuration.keeps_keys(self.me, &state)) {
            self.image
                .walk(slot, from, &mut |name, state| state.accepted.as_ref().is_none_or(|held| visit(name, ImagedRegister::of(held))))?;
        }
        Ok(())
    }
}

/// Snapshots by cut id, each with the expiry of its lease.
#[derive(Default)]
pub(super) struct LeasedImages(Mutex<BTreeMap<u128, (Arc<LeasedImage>, Instant)>>);

impl LeasedImages {
    pub(super) fn hold(self: &Arc<Self>, cut: u128, image: LeasedImage) {
        let mut held = lock(&self.0);
        let idlest = held.iter().min_by_key(|(_, (_, until))| *until).map(|(cut, _)| *cut);
        if let Some(idlest) = idlest.filter(|_| held.len() >= IMAGES_MAX) {
            held.remove(&idlest);
        }
        held.insert(cut, (Arc::new(image), Instant::now() + IMAGE_LEASE));
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(until) = this.upgrade().and_then(|this| this.expire(cut)) {
                tokio::time::sleep_until(until).await;
            }
        });
    }

    /// Drops a snapshot if its lease has expired. Otherwise returns when it will expire.
    fn expire(&self, cut: u128) -> Option<Instant> {
        let until = lock(&self.0).get(&cut)?.1;
        if Instant::now() < until {
            return Some(until);
        }
        tracing::warn!("a backup or restore was abandoned; dropping its snapshot of the strong keys");
        self.release(cut);
        None
    }

    /// Renews a snapshot's lease, and returns the snapshot.
    pub(super) fn renew(&self, cut: u128) -> Result<Arc<LeasedImage>, BackupError> {
        let mut held = lock(&self.0);
        let (image, until) = held.get_mut(&cut).ok_or(BackupError::ImageGone)?;
        *until = Instant::now() + IMAGE_LEASE;
        Ok(Arc::clone(image))
    }

    pub(super) fn release(&self, cut: u128) {
        lock(&self.0).remove(&cut);
    }
}
