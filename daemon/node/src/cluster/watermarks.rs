//! How far the writes of all members have arrived here, and how far they are stable (E7).

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use isochrone_ident::Hlc;
use isochrone_ident::WallMicros;
use isochrone_ident::lock;
use isochrone_replica::Horizon;
use tokio::sync::watch;

use crate::cluster::local::LocalNode;

/// What the members have said in their heartbeats.
pub(crate) struct MemberWatermarks {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) horizon: Mutex<Horizon>,
    pub(crate) heard_from_all: AtomicU64,
    pub(crate) stable_through: AtomicU64,
    /// What this node itself has promised to be stable; what others take for stable is at most that.
    pub(crate) promised: AtomicU64,
    /// The highest promise that this node has made in any run. After a start, `promised` is only an upper bound of it.
    pub(crate) delivered: AtomicU64,
    /// Changes whenever a member has been heard.
    pub(crate) heard: watch::Sender<()>,
}

impl MemberWatermarks {
    /// How old a read of this node's own store may be, in milliseconds. On the path of every read: no lock.
    pub(crate) fn age_ms(&self) -> Option<u64> {
        self.age_ms_at(self.local.now())
    }

    /// The same at that time, which was read a moment ago.
    pub(crate) fn age_ms_at(&self, now: WallMicros) -> Option<u64> {
        let oldest = self.shown_through();
        (oldest > Hlc::ZERO).then(|| now.0.saturating_sub(oldest.wall().0).div_ceil(1000))
    }

    /// Up to when this node's own store shows every write that any member took, of keys that it is a replica of.
    pub(crate) fn shown_through(&self) -> Hlc {
        Hlc(self.heard_from_all.load(Ordering::Acquire))
    }

    /// Changes what is known of the members' watermarks.
    pub(crate) fn with_horizon(&self, change: impl FnOnce(&mut Horizon)) {
        let mut horizon = lock(&self.horizon);
        change(&mut horizon);
        self.heard_from_all.store(horizon.heard_from_all().0, Ordering::Release);
        self.stable_through.store(horizon.stable_through().0, Ordering::Release);
        let own = horizon.heard(self.local.id()).stable_through.0;
        self.promised.fetch_max(own, Ordering::AcqRel);
        self.delivered.fetch_max(own, Ordering::AcqRel);
        drop(horizon);
        self.heard.send_replace(());
    }

    /// Every replica has the writes that this node accepted up to this time. No replica has dropped a later tombstone (E7).
    pub(crate) fn delivered_through(&self) -> Hlc {
        Hlc(self.delivered.load(Ordering::Acquire))
    }

    /// No write at or before this time can still arrive at any replica. On the path of every read: no lock.
    pub(crate) fn stable(&self) -> Hlc {
        Hlc(self.stable_through.load(Ordering::Acquire))
    }
}
