//! Replication watermarks: up to which time all members' writes have arrived here, and up to which time they are stable (E7).

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use isochrone_command::internal::MissTime;
use isochrone_gossip::Call;
use isochrone_ident::Hlc;
use isochrone_ident::Namespace;
use isochrone_ident::NodeId;
use isochrone_ident::WallMicros;
use isochrone_ident::lock;
use isochrone_replica::{Horizon, Position, copy_age_ms};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::clock::millis;
use crate::cluster::local::LocalNode;
use crate::cluster::stable_holds::StableHolds;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;
use crate::wire::{self, PartialWatermarks, WatermarkRequest};

/// The shortest interval between two requests for a member's heartbeats, and the timeout of one.
const REQUEST_EVERY: Duration = Duration::from_secs(2);

/// A member lags once its watermark is this old.
const LAG_MIN_MICROS: u64 = 1_000_000;
/// The most members that [`PartialWatermarks`] lists.
const LAGGING_MAX: usize = 64;

/// The watermarks that the members have reported in their heartbeats.
pub(crate) struct MemberWatermarks {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) horizon: Mutex<Horizon>,
    pub(crate) heard_from_all: AtomicU64,
    /// The same, if a member counts as heard for as long as it held no write lease (E15).
    pub(crate) heard_from_lease_holders: AtomicU64,
    /// For each member whose write lease has expired, the latest time at which it certainly held none.
    pub(crate) expired_leases: Mutex<BTreeMap<NodeId, Hlc>>,
    pub(crate) stable_through: AtomicU64,
    pub(crate) highest_stable: AtomicU64,
    /// The settled time (R2).
    pub(crate) settled: AtomicU64,
    /// The stable time that this node has promised. No other node's stable time exceeds it.
    pub(crate) promised: AtomicU64,
    /// The highest promise that this node has made in any run. After a start, `promised` is only an upper bound of it.
    pub(crate) delivered: AtomicU64,
    /// The cache may lack writes after this time, until it has recovered (C10).
    pub(crate) verified_through: AtomicU64,
    /// The stable time at the start of each pull that is in flight.
    pub(crate) pulls: Mutex<Vec<Weak<Hlc>>>,
    pub(crate) holds: StableHolds,
    /// Notified whenever a member's watermarks are updated.
    pub(crate) heard: watch::Sender<()>,
    /// When the heartbeats of each member were last requested.
    pub(crate) requested: Mutex<BTreeMap<NodeId, Instant>>,
}

impl MemberWatermarks {
    /// An upper bound on the staleness of a read of the namespace from this node's store, in milliseconds. Lock-free, because every read
    /// calls it.
    pub(crate) fn age_ms(&self, view: &ClusterView, ns: &Namespace) -> Option<u64> {
        self.age_ms_at(view, ns, self.local.now())
    }

    /// Like `age_ms`, with a wall time that the caller has just read.
    pub(crate) fn age_ms_at(&self, view: &ClusterView, ns: &Namespace, now: WallMicros) -> Option<u64> {
        copy_age_ms(if view.needs_write_lease(ns) { self.leased_through() } else { self.current_through() }, now)
    }

    /// Like [`Self::current_through`], for a namespace with write leases (E15).
    pub(crate) fn leased_through(&self) -> Hlc {
        Hlc(self.heard_from_lease_holders.load(Ordering::Acquire)).min(Hlc(self.verified_through.load(Ordering::Acquire)))
    }

    /// Records that `member` held no write lease at the time `at`.
    pub(crate) fn record_expired_lease(&self, member: NodeId, at: Hlc) {
        self.with_horizon(|_| {
            let mut expired = lock(&self.expired_leases);
            let known = expired.entry(member).or_default();
            *known = at.max(*known);
        });
    }

    /// The watermarks of each member, if some lag so far that the minimum says little. The caller sets the position.
    pub(crate) fn partial(&self) -> Option<PartialWatermarks> {
        let recent = Hlc::at(WallMicros(self.local.now().0.saturating_sub(LAG_MIN_MICROS)));
        if self.complete_through() >= recent {
            return None;
        }
        let leased = self.leased_through();
        let view = self.local.view.load();
        let horizon = lock(&self.horizon);
        if !horizon.members().eq(view.members.keys().copied()) {
            return None;
        }
        let verified = Hlc(self.verified_through.load(Ordering::Acquire));
        let heard = horizon.members().map(|member| (member, horizon.heard(member).sent_through.min(verified)));
        let (lagging, current): (Vec<_>, Vec<_>) = heard.partition(|(_, through)| *through < recent);
        let others = current.into_iter().map(|(_, through)| through).min()?;
        (lagging.len() <= LAGGING_MAX).then(|| PartialWatermarks {
            position: Position(0),
            view: view.fingerprint(),
            lagging,
            others,
            leased,
        })
    }

    /// The time up to which this node's store has every write that any member accepted, for the keys that it replicates.
    pub(crate) fn complete_through(&self) -> Hlc {
        Hlc(self.heard_from_all.load(Ordering::Acquire))
    }

    /// The same, but no later than the time since which the cache may have missed writes (C10).
    pub(crate) fn current_through(&self) -> Hlc {
        self.complete_through().min(Hlc(self.verified_through.load(Ordering::Acquire)))
    }

    /// The time of a miss that a client is about to learn of (F1). A member has either promised to write only later than `safe`, or its
    /// clock cannot be that far behind.
    pub(crate) fn miss_time(&self) -> MissTime {
        let now = self.local.now();
        let clock = self.local.stamps.issue_untracked(now).hlc;
        let has_no_margin = self.local.options.has_planted_bug(Mutation::FillWithoutMargin);
        if self.local.view.load().members.len() == 1 || has_no_margin {
            return MissTime { safe: clock, clock };
        }
        let mut safe = self.complete_through();
        if self.local.check_clock().is_ok() {
            safe = safe.max(Hlc::at(WallMicros(now.0.saturating_sub(self.local.options.clock.ahead_ms_max * 1000))));
        }
        MissTime { safe, clock }
    }

    /// The latest time that may become stable, because of the fills that clients may still make (F3) and the invalidations that members
    /// lack (F5).
    pub(crate) fn held_at(&self) -> Option<Hlc> {
        let guard = self.local.view.load().fill_guard_max;
        let of_guard = guard.map(|guard| Hlc::at(WallMicros(self.local.now().0.saturating_sub(millis(guard) * 1000))));
        self.holds.oldest().into_iter().chain(of_guard).min()
    }

    /// Applies `change` to the members' watermarks, and publishes the result.
    pub(crate) fn with_horizon(&self, change: impl FnOnce(&mut Horizon)) {
        let mut horizon = lock(&self.horizon);
        change(&mut horizon);
        self.heard_from_all.store(horizon.heard_from_all().0, Ordering::Release);
        self.heard_from_lease_holders.store(self.heard_from_lease_holders(&horizon).0, Ordering::Release);
        let stable = horizon.stable_through().0;
        self.highest_stable.fetch_max(stable, Ordering::AcqRel);
        self.stable_through.store(stable, Ordering::Release);
        let own = horizon.heard(self.local.id()).stable_through.0;
        self.promised.fetch_max(own, Ordering::AcqRel);
        self.delivered.fetch_max(own, Ordering::AcqRel);
        drop(horizon);
        self.heard.send_replace(());
    }

    fn heard_from_lease_holders(&self, horizon: &Horizon) -> Hlc {
        let mut expired = lock(&self.expired_leases);
        expired.retain(|member, _| horizon.is_member(*member));
        if expired.is_empty() {
            return horizon.heard_from_all();
        }
        let heard = |member| horizon.heard(member).sent_through.max(expired.get(&member).copied().unwrap_or_default());
        horizon.members().map(heard).min().unwrap_or_default()
    }

    /// Asks a member to open its replication stream, if it may be closed. Its watermark would otherwise take seconds to arrive (E14).
    pub(crate) fn request_heartbeats(&self, member: NodeId) {
        if self.local.mesh.tuning().keeps_idle_streams || !self.local.view.load().members.contains_key(&member) {
            return;
        }
        let mut requested = lock(&self.requested);
        if requested.get(&member).is_none_or(|at| at.elapsed() >= REQUEST_EVERY) {
            requested.retain(|_, at| at.elapsed() < REQUEST_EVERY);
            requested.insert(member, Instant::now());
            let (mesh, call) =
                (self.local.mesh.clone(), Call::new(wire::WATERMARKS, wire::encode(&WatermarkRequest::Heartbeats), REQUEST_EVERY));
            // A connection that the call opens must live on the mesh's runtime.
            self.local.runtime.spawn(async move { mesh.call(member, call).await });
        }
    }

    /// Every replica has the writes that this node accepted up to this time. No replica has dropped a later tombstone (E7).
    pub(crate) fn delivered_through(&self) -> Hlc {
        Hlc(self.delivered.load(Ordering::Acquire))
    }

    /// Keeps the cache's tombstones that a peer may lack until the result is dropped. Call it before requesting states (E7).
    pub(crate) fn hold_tombstones(&self) -> Arc<Hlc> {
        let mut pulls = lock(&self.pulls);
        let hold = Arc::new(self.stable());
        pulls.retain(|pull| pull.strong_count() > 0);
        pulls.push(Arc::downgrade(&hold));
        hold
    }

    /// The time up to which the cache may collect its tombstones.
    pub(crate) fn collectable_through(&self) -> Hlc {
        lock(&self.pulls).iter().filter_map(Weak::upgrade).map(|stable| *stable).fold(self.settled(), Hlc::min)
    }

    /// The settled time: no state that lacks a write up to it can still arrive (R2).
    pub(crate) fn settled(&self) -> Hlc {
        Hlc(self.settled.load(Ordering::Acquire))
    }

    /// The stable time: no write at or before it can still arrive at any replica. Lock-free, because every read calls it.
    pub(crate) fn stable(&self) -> Hlc {
        Hlc(self.stable_through.load(Ordering::Acquire))
    }

    /// A record up to this time that a replica lacks was deleted (E7). The stable time cannot tell, because it falls to zero at a start and
    /// when a member joins.
    pub(crate) fn highest_stable(&self) -> Hlc {
        if self.local.options.has_planted_bug(Mutation::ForgetStableTime) {
            return self.stable();
        }
        Hlc(self.highest_stable.load(Ordering::Acquire))
    }
}
