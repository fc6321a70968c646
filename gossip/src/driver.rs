//! The mesh's background tasks: accepting connections, running membership timers and sampling path statistics.

use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use crate::activity::FrameCounts;
use crate::health::PathSample;
use crate::links::PeerLink;
use crate::peers::Liveness;
use crate::shared::MeshCore;
use crate::wire::{CloseCode, Traffic};
use crate::{dial, handshake, linger, metrics};

/// How often path statistics are sampled (M6). An unhealthy link must be detected within a second.
const PATHS_EVERY: Duration = Duration::from_millis(200);
/// How often admission is rechecked and gauges are updated, in multiples of [`PATHS_EVERY`].
const SLOW_EVERY: u64 = 5;
/// That interval grows by itself for each this many peers.
const SLOW_PEERS: u64 = 100;

/// A connection that was dialed on demand is closed after this long without a call or a channel (M16).
const IDLE_CLOSE: Duration = Duration::from_secs(30);

/// How long to wait for membership's last datagrams to be sent before closing the connections.
const LEAVE_FLUSH_DELAY: Duration = Duration::from_millis(20);

/// Accepts incoming connections until this daemon leaves the mesh.
pub(crate) async fn accept(core: Arc<MeshCore>) {
    while let Some(incoming) = core.endpoint.accept().await {
        if core.has_left() {
            incoming.refuse();
            continue;
        }
        let Ok(permit) = core.inbound.handshakes.clone().try_acquire_owned() else {
            core.record_refusal("too-many-handshakes", &incoming.remote_address().ip().to_string(), "too many handshakes at once");
            incoming.refuse();
            continue;
        };
        let core = core.clone();
        tokio::spawn(async move {
            handshake::accept(&core, incoming).await;
            drop(permit);
        });
    }
}

/// Runs membership timers and samples path statistics until this daemon leaves the mesh.
pub(crate) async fn run(core: Arc<MeshCore>) {
    let mut left = core.left.subscribe();
    let mut rounds = interval(PATHS_EVERY);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut round, mut dialed_for) = (0, None);
    loop {
        let due = core.started + lock(&core.peers).next_timeout();
        tokio::select! {
            biased;
            _ = left.wait_for(|left| *left) => return,
            () = sleep_until(due) => fire_timers(&core),
            _ = rounds.tick() => {
                round += 1;
                sample_links(&core);
                if round % SLOW_EVERY == 0 {
                    renew_links(&core);
                }
                // These take time for each member.
                if round % (SLOW_EVERY * (1 + core.table.load().peers.len() as u64 / SLOW_PEERS)) == 0 {
                    recheck_admission(&core);
                    update_gauges(&core);
                    dialed_for = None;
                }
            }
            () = core.timer_moved.notified() => {}
        }
        let version = Some(*core.changed.borrow());
        if std::mem::replace(&mut dialed_for, version) != version {
            dial::maintain_connections(&core);
        }
    }
}

fn fire_timers(core: &Arc<MeshCore>) {
    let wall = (core.options.wall)();
    let dials: Vec<_> = core.with_peers(|peers, now| {
        peers.timeout(now, wall);
        std::iter::from_fn(|| peers.poll_dial()).collect()
    });
    dials.into_iter().for_each(|node| dial::dial_once(core, node, Traffic::Foreground));
}

/// Passes each link's QUIC statistics and call outcomes to membership (M6).
fn sample_links(core: &MeshCore) {
    let now = core.now();
    // Superseded links are sampled too, because they may still carry a lot of traffic.
    let links: Vec<_> = lock(&core.links).all().filter(|link| !link.is_quiet || link.activity.is_worth_sampling(now)).cloned().collect();
    let mut samples: Vec<_> = links.iter().map(|link| (link, sample(core, link))).collect();
    samples.retain(|(link, _)| link.traffic == Traffic::Foreground && lock(&core.links).is_active(link));
    let call_outcomes = std::mem::take(&mut *lock(&core.call_outcomes));
    core.with_peers(|peers, now| {
        for (link, sample) in &samples {
            peers.path(now, link.node(), *sample);
        }
        for (node, tally) in &call_outcomes {
            tally.outcomes.iter().for_each(|outcome| peers.call_ended(now, *node, *outcome));
        }
    });
}

/// Closes the idle connections that were dialed on demand, and replaces those whose settings are from before the tuning changed (M16).
fn renew_links(core: &Arc<MeshCore>) {
    let now = core.now();
    let is_quiet = core.is_quiet();
    let links: Vec<_> = lock(&core.links).all().cloned().collect();
    for link in links {
        let is_needed = || link.traffic == Traffic::Foreground && core.is_neighbor(link.node());
        // The other end waits a little longer, in case the dialer's close was lost.
        let idle_max = if link.claim.dialer == core.me.identity.node { IDLE_CLOSE } else { IDLE_CLOSE + IDLE_CLOSE / 6 };
        if is_quiet && link.activity.idle_time(now) >= idle_max && !is_needed() {
            link.activity.close_as_idle();
            link.close(CloseCode::Superseded, "idle");
        } else if link.is_quiet != is_quiet && (!is_quiet || is_needed()) && lock(&core.links).is_active(&link) {
            dial::spawn_dial(core, link.node(), link.traffic);
        }
    }
}

/// Updates the membership and per-peer gauges.
fn update_gauges(core: &MeshCore) {
    let table = core.table.load();
    crate::peers::notice::update_gauges(&table);
    for liveness in [Liveness::Alive, Liveness::Suspect, Liveness::Down, Liveness::Left] {
        let count = table.peers.values().filter(|peer| peer.liveness == liveness).count();
        metrics::members(liveness, count);
    }
    for (node, peer) in table.peers.iter().filter(|(node, _)| core.is_neighbor(**node) || core.is_linked(**node)) {
        let name = node.to_string();
        if let Some(offset_ms) = peer.clock_offset_ms {
            metrics::clock_offset(&name, offset_ms);
        }
        if let Some(round_trip) = peer.round_trip {
            metrics::round_trip(&name, round_trip);
        }
    }
    for link in lock(&core.links).in_use() {
        metrics::window(&link.node().to_string(), link.traffic, link.connection.stats().path.cwnd);
    }
}

/// Samples a link's statistics and counts its traffic. Closes the link if it has no keep-alives and its peer has stopped responding.
fn sample(core: &MeshCore, link: &PeerLink) -> PathSample {
    let stats = link.connection.stats();
    let [sent, received, lost] = link.take_counts(&stats);
    metrics::bytes([sent, received]);
    metrics::lost(lost);
    let counts =
        FrameCounts { eliciting: stats.frame_tx.stream + stats.frame_tx.datagram + stats.frame_tx.ping, acks: stats.frame_rx.acks };
    // QUIC's own idle timeout is at least three probe timeouts (RFC 9000 section 10.1).
    if link.is_quiet && link.activity.unacknowledged_time(core.now(), counts) >= core.options.bounds.idle_timeout.max(4 * stats.path.rtt) {
        close_unresponsive(core, link);
    }
    PathSample { rtt: stats.path.rtt, sent_packets: stats.path.sent_packets, lost_packets: stats.path.lost_packets, link: link.number }
}

/// Closes a link whose peer has stopped responding. The peer's unused links go with its active one, because each would otherwise take over
/// and need a timeout of its own.
fn close_unresponsive(core: &MeshCore, link: &PeerLink) {
    let unused: Vec<_> = {
        let links = lock(&core.links);
        let is_unused =
            |other: &&Arc<PeerLink>| other.node() == link.node() && other.is_quiet && !other.activity.is_worth_sampling(core.now());
        links.all().filter(is_unused).filter(|_| link.traffic == Traffic::Foreground && links.is_active(link)).cloned().collect()
    };
    for link in unused.iter().map(Arc::as_ref).chain([link]) {
        link.close(CloseCode::Malformed, "timed out waiting for an acknowledgement");
    }
}

/// Drops peers that the council has removed since they connected, and closes their connections (M2).
fn recheck_admission(core: &MeshCore) {
    for (node, peer) in &core.table.load_full().peers {
        if let Err(reason) = core.admission.admit(&peer.identity) {
            core.expel(*node, &reason);
        }
    }
    let links: Vec<_> = lock(&core.links).all().cloned().collect();
    for link in links {
        if let Err(reason) = core.admission.admit_store(&link.profile.identity, link.profile.store) {
            core.expel(link.node(), &reason);
        }
    }
}

/// Leaves the mesh: notifies the peers, then closes all connections. Takes at most `leave_timeout`.
pub(crate) async fn leave(core: &MeshCore) {
    let until = Instant::now() + core.options.bounds.leave_timeout;
    if !say_farewell(core).await {
        return;
    }
    core.endpoint.close(CloseCode::Leaving.code(), b"leaving");
    let _ = tokio::time::timeout_at(until, core.endpoint.wait_idle()).await;
}

/// Leaves the mesh for the next process, and keeps the connections that have lasting channels.
pub(crate) async fn leave_for_successor(core: &Arc<MeshCore>) {
    say_farewell(core).await;
    linger::keep_lasting_links(core);
    for link in lock(&core.links).all() {
        link.close(CloseCode::Leaving, "leaving");
    }
}

/// Returns false if this daemon has left already.
async fn say_farewell(core: &MeshCore) -> bool {
    if core.left.send_replace(true) {
        return false;
    }
    core.with_peers(|peers, now| peers.leave(now));
    // A closed connection sends nothing, so let the datagrams go out first.
    sleep(LEAVE_FLUSH_DELAY).await;
    true
}
