//! Write leases (E15). In a namespace with `write_lease`, a daemon accepts writes only while a majority of the council's voters hears from it.
//!
//! ```text
//!   every member, twice a second ──renew──> each voter ──> the members that it has not heard from for a lease's length
//!   a majority responds:          the lease lasts from when the request was sent
//!   a majority lists a member:    that member held no lease when the request was sent, so reads need not wait for its watermark
//! ```
//!
//! The two majorities intersect. That needs clocks that run at about the same rate, but not clocks that agree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::Refusal;
use isochrone_gossip::{Call, PeerBytes};
use isochrone_ident::{Hlc, Namespace, NodeId, WallMicros, lock};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::cluster::clock::millis;
use crate::cluster::home_state::poll_until;
use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::options::Mutation;
use crate::wire;
use crate::wire::error::ExchangeError;

/// How long a lease lasts. It outlives three lost renewals on a slow link.
const LEASE: Duration = Duration::from_millis(2_500);
/// The same as a voter counts it, with a margin for the rates of the clocks.
const LEASE_AT_VOTER: Duration = Duration::from_millis(2_750);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// For this long after a start, or after the setting was applied, writes wait for the first lease.
const FIRST_LEASE_WAIT: Duration = Duration::from_secs(3);

/// A call of [`wire::WRITE_LEASE`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LeaseRequest {
    /// The voters as the sender knows them. A voter that knows others refuses, because their majorities may not intersect.
    voters: BTreeSet<NodeId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LeaseResponse {
    /// The members whose last grant has expired, each with the milliseconds since then.
    expired: Vec<(NodeId, u64)>,
}

/// What a voter has granted since the voters last changed. It knows nothing of earlier grants, so they count as made at that time.
struct Grants {
    voters: BTreeSet<NodeId>,
    latest: BTreeMap<NodeId, Instant>,
}

/// This daemon's lease, and those that it grants as a voter.
pub(crate) struct WriteLeases {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) state: LeaseState,
}

#[derive(Default)]
pub(crate) struct LeaseState {
    /// The wall time at which this daemon's lease ends, in microseconds.
    held_until: AtomicU64,
    /// Since when the cluster file has needed leases.
    needed_since: Mutex<Option<Instant>>,
    grants: Mutex<Option<Grants>>,
}

impl WriteLeases {
    fn is_held(&self, now: WallMicros) -> bool {
        now.0 < self.state.held_until.load(Ordering::Acquire) || self.local.options.has_planted_bug(Mutation::WriteWithoutLease)
    }

    /// Fails if the namespace needs a lease that this daemon does not hold.
    pub(crate) fn check(&self, view: &ClusterView, ns: &Namespace, now: WallMicros) -> Result<(), Refusal> {
        if !view.needs_write_lease(ns) || self.is_held(now) {
            return Ok(());
        }
        metrics::counter!("isochrone_node_refused_total", "reason" => "write_lease").increment(1);
        Err(Refusal::NoQuorum {
            detail: format!("namespace {ns} has `write_lease`, and this daemon reaches no majority of the council").into(),
        })
    }

    /// Waits for a lease that has only just become necessary. A write fails at once if one has been lost.
    pub(crate) async fn await_first(&self, view: &ClusterView, ns: &Namespace) {
        if view.needs_write_lease(ns) && !self.is_held(self.local.now()) {
            let until = lock(&self.state.needed_since).unwrap_or_else(Instant::now) + FIRST_LEASE_WAIT;
            Box::pin(poll_until(until, || self.is_held(self.local.now()))).await;
        }
    }

    /// Renews the lease while a namespace needs one. Runs forever.
    pub(crate) async fn keep_renewing(self: Arc<Self>) {
        let mut changed = self.local.view_changed.subscribe();
        while changed.wait_for(|_| self.local.view.load().has_write_leases).await.is_ok() {
            *lock(&self.state.needed_since) = Some(Instant::now());
            while self.local.view.load().has_write_leases {
                self.local.spawn(Arc::clone(&self).renew());
                sleep(RENEW_INTERVAL).await;
            }
            *lock(&self.state.needed_since) = None;
        }
    }

    async fn renew(self: Arc<Self>) {
        let request = LeaseRequest { voters: self.local.council.state().voters.clone() };
        let majority = request.voters.len() / 2 + 1;
        let sent = Instant::now();
        let sent_wall = self.local.now();
        let mut responses = FuturesUnordered::from_iter(request.voters.iter().map(|voter| self.request_grant(*voter, &request)));
        let mut grants = 0;
        let mut reports: BTreeMap<NodeId, usize> = BTreeMap::new();
        while let Some(response) = responses.next().await {
            let Ok(response) = response else { continue };
            grants += 1;
            if grants == majority {
                self.state.held_until.fetch_max(sent_wall.plus_millis(millis(LEASE)).0, Ordering::AcqRel);
            }
            // A grant that has expired since the request was sent says nothing about that time.
            for (member, _) in response.expired.into_iter().filter(|(_, expired_ms)| *expired_ms > millis(sent.elapsed())) {
                let count = reports.entry(member).or_default();
                *count += 1;
                if *count == majority && member != self.local.id() {
                    self.watermarks.record_expired_lease(member, Hlc::at(sent_wall));
                    // In a sparse mesh the watermarks come as a minimum, which that member holds back (E14).
                    self.local.others().into_iter().for_each(|other| self.watermarks.request_heartbeats(other));
                }
            }
        }
    }

    async fn request_grant(&self, voter: NodeId, request: &LeaseRequest) -> Result<LeaseResponse, ExchangeError> {
        if voter == self.local.id() {
            return self.grant(voter, request);
        }
        let call = Call { retries: false, ..Call::new(wire::WRITE_LEASE, wire::encode(request), LEASE - RENEW_INTERVAL) };
        wire::read(&self.local.mesh.ask(voter, call).await?)
    }

    /// Serves [`wire::WRITE_LEASE`].
    pub(crate) fn serve(&self, from: NodeId, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        Ok(wire::encode(&self.grant(from, &wire::read(body)?)?))
    }

    fn grant(&self, to: NodeId, request: &LeaseRequest) -> Result<LeaseResponse, ExchangeError> {
        let state = self.local.council.state();
        if request.voters != state.voters {
            return Err(ExchangeError::Unavailable("this daemon knows other voters"));
        }
        let now = Instant::now();
        let mut grants = lock(&self.state.grants);
        grants.take_if(|grants| grants.voters != state.voters);
        let grants = grants.get_or_insert_with(|| Grants { voters: state.voters.clone(), latest: BTreeMap::new() });
        grants.latest.insert(to, now);
        grants.latest.retain(|member, _| state.members.contains_key(member));
        let mut expired = Vec::new();
        for &member in state.members.keys() {
            let granted = *grants.latest.entry(member).or_insert(now);
            if let Some(since) = (now - granted).checked_sub(LEASE_AT_VOTER) {
                expired.push((member, millis(since)));
            }
        }
        Ok(LeaseResponse { expired })
    }
}
