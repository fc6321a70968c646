//! Calls to all caches (U9).
//!
//! ```text
//!   caller ──> a relay of its region ──> a relay of the target region ──> each cache there
//! ```
//!
//! All of these hops use connections that stay open. The caller makes one call for each region, so a far region does not delay the
//! responses of a near one. A relay needs no hops to a region in which all caches are relays.

use std::cell::LazyCell;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_ident::NodeId;

use super::wire::{CacheCall, FlushReport, PurgeEntry, RelayRequest, RelayedResponse, decode, encode};
use super::{CacheCluster, PeerFault, SyncState};

impl CacheCluster {
    /// Sends a call to every other cache once, and ignores the responses.
    pub(crate) fn notify_all(self: &Arc<Self>, call: &CacheCall) {
        let state = self.state();
        let body = encode(call);
        for node in self.direct_caches(&state) {
            self.background.spawn(self.peers.call(node, body.clone(), self.options.lease / 2, false));
        }
        self.call_through_relays(&state, call, false, |_, _, _| ());
    }

    /// Pushes locally accepted purges to all caches, and records their confirmations.
    pub(super) fn push_to_all(self: &Arc<Self>, state: &SyncState, entries: Vec<Arc<PurgeEntry>>) {
        let body = encode(&CacheCall::Push(entries.clone()));
        for node in self.direct_caches(state) {
            self.push_to(node, body.clone());
        }
        self.call_through_relays(state, &CacheCall::RelayedPush(entries), true, |cluster, node, response| {
            if let Some(report) = decode(response) {
                cluster.confirm(&mut cluster.state(), node, &report);
            }
        });
    }

    /// Sends an encoded [`CacheCall::Push`] to one cache, and records its confirmation.
    pub(super) fn push_to(self: &Arc<Self>, node: NodeId, body: Bytes) {
        let cluster = self.clone();
        self.background.spawn(async move {
            match cluster.call(node, body, cluster.options.lease / 2).await {
                Ok(report) => cluster.confirm(&mut cluster.state(), node, &report),
                Err(PeerFault::NoCache) => drop(cluster.record_no_cache(node, None)),
                Err(PeerFault::Unanswered) => {}
            }
        });
    }

    /// The other caches that this one calls itself.
    fn direct_caches(&self, state: &SyncState) -> impl Iterator<Item = NodeId> {
        let direct = state.topology.relays.iter().filter(|(region, _)| state.topology.is_direct(region));
        direct.flat_map(|(_, relays)| relays).copied().filter(|node| *node != self.me.node)
    }

    /// Sends a call to the remaining regions, through all relays if it `is_idempotent`.
    fn call_through_relays(
        self: &Arc<Self>,
        state: &SyncState,
        call: &CacheCall,
        is_idempotent: bool,
        on_response: fn(&Self, NodeId, &[u8]),
    ) {
        let topology = &state.topology;
        let body = LazyCell::new(|| encode(call));
        let own_relays = topology.relays.get(&self.me.region).map_or(1, Vec::len);
        for (region, relays) in topology.relays.iter().filter(|(region, _)| !topology.is_direct(region)) {
            for lane in (0..).take(if is_idempotent { own_relays.max(relays.len()) } else { 1 }) {
                let cluster = self.clone();
                let request = RelayRequest { caller: self.me.node, region: region.clone(), lane, body: body.clone() };
                self.background.spawn(async move {
                    for (node, response) in cluster.pass_to_relay(&cluster.me.region, request).await {
                        match response {
                            Ok(response) => on_response(&cluster, node, &response),
                            Err(incarnation) => drop(cluster.record_no_cache(node, Some(incarnation))),
                        }
                    }
                });
            }
        }
    }

    /// Sends a request to the relay of `region` in its lane. One that turns out to have no cache is replaced by the next.
    async fn pass_to_relay(self: &Arc<Self>, region: &str, request: RelayRequest) -> Vec<RelayedResponse> {
        let (lane, call, mut responses) = (usize::from(request.lane), encode(&CacheCall::Relay(request)), Vec::new());
        let relay = || {
            let state = self.state();
            let relays = state.topology.relays.get(region)?;
            relays.get(lane % relays.len().max(1)).copied()
        };
        while let Some(relay) = relay().filter(|relay| responses.iter().all(|(tried, _)| tried != relay)) {
            match self.call::<Vec<RelayedResponse>>(relay, call.clone(), self.options.lease / 2).await {
                Ok(more) => return [responses, more].concat(),
                Err(PeerFault::Unanswered) => break,
                Err(PeerFault::NoCache) => responses.push((relay, Err(self.record_no_cache(relay, None)))),
            }
        }
        responses
    }

    /// Handles a request as a relay: passes it to the target region, or to this region's caches.
    pub(crate) async fn handle_relay(self: &Arc<Self>, request: RelayRequest) -> Vec<RelayedResponse> {
        // The caller learns from the responses which members have no cache.
        let (mut responses, mut caches) = (Vec::new(), vec![self.me.node]);
        for other in self.state().others.values().filter(|other| other.member.region == request.region) {
            match (other.has_cache, other.is_reachable) {
                (false, _) => responses.push((other.member.node, Err(other.incarnation))),
                (true, true) => caches.push(other.member.node),
                (true, false) => {}
            }
        }
        if request.region != self.me.region {
            return [responses, self.pass_to_relay(&request.region.clone(), request).await].concat();
        }
        caches.retain(|node| *node != request.caller);
        let results = join_all(caches.iter().map(|node| self.peers.call(*node, request.body.clone(), self.options.lease / 4, false))).await;
        for (node, result) in caches.into_iter().zip(results) {
            match result {
                Ok(response) => responses.push((node, Ok(response))),
                Err(PeerFault::Unanswered) => {}
                Err(PeerFault::NoCache) => responses.push((node, Err(self.record_no_cache(node, None)))),
            }
        }
        responses
    }

    /// Handles a push that came through a relay. The relay collects the reports of a whole region, so they have to be small.
    pub(crate) async fn handle_relayed_push(&self, entries: Vec<Arc<PurgeEntry>>) -> Option<FlushReport> {
        let source = entries.first()?.source;
        self.handle_push(entries).await.map(|report| FlushReport { flushed: report.flushed.only(source), ..report })
    }
}
