//! Keeps a connection to every neighbor, dials other connections on demand, and dials the seeds until they are reached.
//!
//! A daemon's *neighbors* are the members of its region and, if it is a gateway, all other gateways (M16).

use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::{NodeId, lock};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use crate::handshake::{self, HandshakeError};
use crate::links::PeerLink;
use crate::peers::Liveness;
use crate::shared::MeshCore;
use crate::wire::{CloseCode, Traffic};

/// The additional pause before a dead neighbor is dialed again, by all members of its region except the gateways. A daemon
/// that restarts dials its neighbors itself.
const DEAD_NEIGHBOR_PAUSE: Duration = Duration::from_secs(10);
/// The additional pause before a seed is dialed again, if it need not be a neighbor and other peers are connected.
const SPARE_SEED_PAUSE: Duration = Duration::from_secs(30);

/// Exponential backoff with jitter between dial attempts.
struct DialBackoff {
    rng: StdRng,
    backoff: isochrone_ident::Backoff,
}

impl DialBackoff {
    fn new(seed: u64, bounds: &crate::Bounds) -> Self {
        Self { rng: StdRng::seed_from_u64(seed), backoff: isochrone_ident::Backoff::new(bounds.backoff_min, bounds.backoff_max) }
    }

    fn reset(&mut self) {
        self.backoff.reset();
    }

    /// Returns the next pause, scaled by a random factor from 0.5 to 1.
    fn wait(&mut self) -> Duration {
        self.backoff.next_pause().mul_f64(self.rng.random_range(0.5..=1.0))
    }
}

fn seed_for(core: &MeshCore, target: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(target, core.process)
}

/// Resolves `name` and dials its addresses in order until one succeeds.
pub(crate) async fn dial_name(
    core: &Arc<MeshCore>,
    name: &str,
    traffic: Traffic,
    expect: Option<NodeId>,
) -> Result<Arc<PeerLink>, HandshakeError> {
    let addresses = core.sockets.resolve(name).await.map_err(|e| HandshakeError::Address(format!("{name}: {e}")))?;
    let mut outcome = Err(HandshakeError::Address(format!("{name} does not resolve to any address other than this daemon's own")));
    let ours = core.endpoint.local_addr().ok();
    for address in addresses.into_iter().filter(|address| Some(*address) != ours) {
        outcome = handshake::dial(core, address, traffic, expect).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Spawns a [`maintain_connection`] task for every neighbor that has none.
pub(crate) fn maintain_connections(core: &Arc<MeshCore>) {
    let table = core.table.load();
    let mut dialing = lock(&core.dialing);
    for node in table.peers.iter().filter(|(_, peer)| table.is_neighbor(peer, &core.me.identity.region)).map(|(node, _)| node) {
        if dialing.maintained.insert(*node) {
            let (mut left, maintained) = (core.left.subscribe(), maintain_connection(core.clone(), *node));
            // The task holds the socket, so it must not finish a pause after this daemon has left.
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = left.wait_for(|left| *left) => {}
                    () = maintained => {}
                }
            });
        }
    }
}

/// Keeps a peer connected for as long as it is a neighbor. An inbound connection from the peer counts too.
///
/// A peer that shut down gracefully is still dialed. It may return with an empty disk, and then has no peer addresses to dial (M14).
async fn maintain_connection(core: Arc<MeshCore>, node: NodeId) {
    let mut backoff = DialBackoff::new(seed_for(&core, &node.0.to_le_bytes()), &core.options.bounds);
    while !core.has_left() {
        let known = core.table.load().get(node).map(|peer| peer.address.clone());
        let Some(address) = known.filter(|_| core.is_neighbor(node)) else { break };
        if let Some(link) = core.best(node, Traffic::Foreground) {
            link.connection.closed().await;
            backoff.reset();
            // The pause lets the peer dial first about half of the time, and gives a replacement link time to be registered.
            sleep(backoff.wait()).await;
            continue;
        }
        match dial_name(&core, &address, Traffic::Foreground, Some(node)).await {
            Ok(_) => backoff.reset(),
            Err(error) => {
                record_failure(&core, node, &error);
                sleep(backoff.wait()).await;
                pause_if_dead(&core, node).await;
            }
        }
    }
    let mut dialing = lock(&core.dialing);
    dialing.maintained.remove(&node);
    dialing.failures.remove(&node);
    drop(dialing);
    // A call that waits for this task has to dial on demand now.
    core.notify_link_change();
}

/// Waits for up to [`DEAD_NEIGHBOR_PAUSE`], while it applies.
async fn pause_if_dead(core: &MeshCore, node: NodeId) {
    let mut changed = core.changed.subscribe();
    let applies = || {
        let table = core.table.load();
        !table.gateway && table.get(node).is_some_and(|peer| matches!(peer.liveness, Liveness::Down | Liveness::Left))
    };
    drop(timeout(DEAD_NEIGHBOR_PAUSE, async { while applies() && changed.changed().await.is_ok() {} }).await);
}

fn record_failure(core: &MeshCore, node: NodeId, error: &HandshakeError) {
    debug!(peer = %node, %error, "not connected");
    if matches!(
        error,
        HandshakeError::ByPeer(CloseCode::NodeIdTaken | CloseCode::NotAdmitted | CloseCode::StoreRetired | CloseCode::WrongCluster)
    ) {
        core.record_refusal("by-peer", &node.to_string(), &error.to_string());
    }
    if core.best(node, Traffic::Foreground).is_none() {
        lock(&core.dialing).failures.insert(node, error.to_string());
        core.with_peers(|peers, now| peers.unreachable(now, node));
        core.notify_link_change();
    }
}

/// Starts dialing a connection that is needed now, unless an attempt is already in progress or a task maintains it.
pub(crate) fn dial_once(core: &Arc<MeshCore>, node: NodeId, traffic: Traffic) {
    let is_maintained = traffic == Traffic::Foreground && (core.is_neighbor(node) || lock(&core.dialing).maintained.contains(&node));
    if !is_maintained {
        spawn_dial(core, node, traffic);
    }
}

/// Starts dialing a connection, which supersedes the existing one if there is any.
pub(crate) fn spawn_dial(core: &Arc<MeshCore>, node: NodeId, traffic: Traffic) {
    let Some(address) = core.table.load().get(node).map(|peer| peer.address.clone()) else { return };
    if !lock(&core.dialing).on_demand.insert((node, traffic)) {
        return;
    }
    let core = core.clone();
    tokio::spawn(async move {
        match (dial_name(&core, &address, traffic, Some(node)).await, traffic) {
            (Ok(_), _) => drop(lock(&core.dialing).on_demand.remove(&(node, traffic))),
            (Err(error), Traffic::Bulk) => {
                debug!(peer = %node, %error, "no bulk connection");
                lock(&core.dialing).on_demand.remove(&(node, traffic));
                sleep(core.options.bounds.backoff_min).await;
                core.notify_link_change();
            }
            // Calls fail at once during the pause. The next call after it dials again.
            (Err(error), Traffic::Foreground) => {
                record_failure(&core, node, &error);
                sleep(core.options.bounds.backoff_max).await;
                let mut dialing = lock(&core.dialing);
                dialing.on_demand.remove(&(node, traffic));
                if !dialing.maintained.contains(&node) {
                    dialing.failures.remove(&node);
                }
            }
        }
    });
}

/// Dials a seed until it is connected, and again whenever the connection is lost. The seed may turn out to be:
///
/// - a peer. It is then in the table, and [`maintain_connection`] reconnects to it. This task dials again only if that fails for a while.
/// - this daemon. It is then retried rarely, because the name may later resolve to another daemon.
pub(crate) async fn seed(core: Arc<MeshCore>, name: String) {
    let mut backoff = DialBackoff::new(seed_for(&core, name.as_bytes()), &core.options.bounds);
    let redial_delay = core.options.bounds.idle_timeout + core.options.bounds.backoff_max;
    let mut logged = false;
    // The same list of seeds is often given to all daemons.
    let is_own_address = name == core.me.address;
    let is_spare = || !core.tuning().all_are_gateways && lock(&core.links).all().next().is_some();
    while !is_own_address && !core.has_left() {
        match dial_name(&core, &name, Traffic::Foreground, None).await {
            Ok(link) => {
                let node = link.node();
                drop(link);
                logged = false;
                backoff.reset();
                while let Some(link) = core.best(node, Traffic::Foreground) {
                    link.connection.closed().await;
                    sleep(redial_delay).await;
                }
                // Every daemon has the same seeds, which must not end up with a connection from each.
                while is_spare() && !core.has_left() {
                    sleep(redial_delay).await;
                }
            }
            Err(HandshakeError::Refused { code: CloseCode::OwnNodeId, .. }) => sleep(core.options.bounds.deadline_max).await,
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    info!(seed = name, %error, "cannot reach the seed; retrying until it responds");
                }
                sleep(backoff.wait() + if is_spare() { SPARE_SEED_PAUSE } else { Duration::ZERO }).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_with_jitter_up_to_the_bound() {
        let bounds = crate::Bounds::default();
        let mut backoff = DialBackoff::new(1, &bounds);
        let waits: Vec<Duration> = (0..10).map(|_| backoff.wait()).collect();
        assert!(waits[0] >= bounds.backoff_min / 2 && waits[0] <= bounds.backoff_min);
        assert!(waits[9] >= bounds.backoff_max / 2 && waits[9] <= bounds.backoff_max);
        backoff.reset();
        assert!(backoff.wait() <= bounds.backoff_min);
    }
}
