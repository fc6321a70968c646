//! The two ways in which a daemon ends: it stops (M13), or a new process takes over (M17).
//!
//! ```text
//!   stop:       not ready ─> watches end ─> client and proxy listeners drain ─> purges are delivered ─> node ─> admin listener
//!   hand over:  APIs drain ─> node ─> proxy listeners, disk tier ─> cache ─> the proxy's long responses finish
//! ```

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::future::{FutureExt, OptionFuture, maybe_done};
use isochrone_config::NodeSettings;
use isochrone_edge::AdminListener;
use isochrone_node::Node;
use isochrone_proxy::internal::CacheHandover;
use isochrone_store::internal::ReplicaStore;
use sd_notify::NotifyState;
use tokio::signal::unix::SignalKind;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::api_listeners::ApiListeners;
use super::handover::{HandoverStep, Predecessor, Successor, SuccessorControl};
use super::peer_socket::PeerSockets;
use super::sockets::{ListeningSockets, is_for};
use super::{ShutdownReason, handle_signal, settings, systemd};
use crate::audit::ClusterAudit;
use crate::sites::{ProxiedSites, SiteListeners};
use crate::survey::DaemonSurvey;

/// How long a handover waits for the APIs' requests. It allows a strong write across continents. Later ones get 503.
const API_GRACE: Duration = Duration::from_millis(400);
/// How long the cache still serves the last request of each connection. The new process connects to its peers meanwhile.
const CACHE_GRACE: Duration = Duration::from_millis(200);
/// How long the new process may take to open the store.
const OPEN_TIMEOUT: Duration = Duration::from_secs(600);
/// Closing the store writes back this much in a few milliseconds.
const DIRTY_BYTES_MAX: u64 = 1 << 20;
/// How long a predecessor may take to exit after it has drained.
const EXIT_ALLOWANCE: Duration = Duration::from_secs(3);

/// The parts of a daemon that serves.
pub(super) struct RunningDaemon {
    pub(super) settings: NodeSettings,
    pub(super) node: Node,
    pub(super) survey: Arc<DaemonSurvey>,
    pub(super) audit: Arc<ClusterAudit>,
    pub(super) sites: Option<(Arc<ProxiedSites>, SiteListeners)>,
    pub(super) api: ApiListeners,
    pub(super) admin: AdminListener,
    pub(super) sockets: ListeningSockets,
    pub(super) peer_sockets: Arc<PeerSockets>,
    /// It may still be finishing its responses.
    pub(super) predecessor: Option<Predecessor>,
}

impl RunningDaemon {
    pub(super) async fn stop(mut self, reason: ShutdownReason) -> anyhow::Result<()> {
        let drain = settings::drain_timeout(&self.settings);
        systemd::notify(&[NotifyState::Stopping]);
        self.survey.announce_drain(matches!(reason, ShutdownReason::Requested)).await;
        self.node.end_watches();
        drop(self.sockets);
        let sites = async {
            let Some((_, listeners)) = &mut self.sites else { return 0 };
            listeners.drain(drain).await
        };
        let (api, sites, ()) = tokio::join!(self.api.drain(drain), sites, stop_predecessor(&mut self.predecessor, drain));
        tracing::info!(cut = api + sites, "connections drained");
        if let Some((sites, listeners)) = self.sites {
            if timeout(drain, sites.proxy.flush()).await.is_err() {
                tracing::warn!("timed out flushing the cache's disk tier; the unwritten responses will be fetched again");
            }
            drop(listeners);
            sites.proxy.close_tails();
            sites.proxy.close_purges().await;
        }
        self.audit.flush().await;
        let node = &self.node;
        let data_dir = self.settings.node.data_dir;
        // This runs after draining, so that the last accepted writes are saved with the other unreplicated ones.
        let mut starts_over = None;
        if matches!(reason, ShutdownReason::StartOver) {
            let decide = {
                let node = node.clone();
                let data_dir = data_dir.clone();
                move || node.decide_to_start_over(&data_dir)
            };
            starts_over = Some(spawn_blocking(decide).await.context("starting over")??);
        }
        save_if_removed(node, data_dir).await?;
        node.wait_until_departure_is_reported().await;
        node.stop().await;
        self.admin.drain(Duration::from_secs(1)).await;
        match (reason, starts_over) {
            (_, Some(starts_over)) => Err(starts_over.into()),
            (ShutdownReason::Fatal(reason), _) => Err(anyhow!(reason)),
            (ShutdownReason::Requested | ShutdownReason::StartOver, None) => Ok(()),
        }
    }

    /// Gives up everything but the connections, which get up to `linger` to finish.
    pub(super) async fn hand_over(mut self, successor: Successor, linger: Duration) -> anyhow::Result<()> {
        let Successor { mut control, cache, links } = successor;
        let drain = settings::drain_timeout(&self.settings);
        let node = self.node;
        tracing::info!("a new process is taking over");
        systemd::detach();
        let _ = timeout(self.settings.store.write_back_deadline.duration(), write_back(&node)).await;
        node.prepare_release().await;
        self.sockets.hand_over();
        let api_address = self.api.http.address();
        let (api_links, site_links): (Vec<_>, Vec<_>) =
            links.into_iter().partition(|(udp, _)| is_for(api_address, udp.socket().local_addr()));
        for (socket, link) in api_links {
            socket.hand_over(link);
        }
        node.end_watches();
        if let Some((sites, _)) = &self.sites {
            sites.proxy.close_tails();
        }
        let mut apis = pin!(maybe_done(tokio::spawn(async move { tokio::join!(self.api.drain(drain), self.admin.drain(drain)) })));
        let _ = timeout(API_GRACE, &mut apis).await;
        let mut sites = None;
        if let Some((proxied, listeners)) = self.sites {
            let handover = CacheHandover::begin(&proxied.proxy, cache);
            proxied.proxy.close_purges().await;
            sites = Some((handover, listeners));
        } else {
            drop(cache);
        }
        self.audit.summarize().await;
        save_if_removed(&node, self.settings.node.data_dir).await?;
        node.release().await;
        self.peer_sockets.close();
        tracing::info!("released the store");
        spawn_blocking(move || node.store().free_memory());
        let _ = timeout(OPEN_TIMEOUT, control.complete(HandoverStep::Node)).await;
        for (socket, link) in site_links {
            socket.hand_over(link);
        }
        let (mut handover, mut listeners) = sites.unzip();
        if let Some(listeners) = &mut listeners {
            // The first poll stops accepting.
            listeners.drain(linger).now_or_never();
        }
        release_cache(handover.as_mut(), &mut control).await;
        let cut = linger_until_done(listeners.as_mut(), &mut control, &mut self.predecessor, linger, drain).await?;
        apis.await;
        tracing::info!(cut, "connections drained");
        if let Some(handover) = handover {
            drop(timeout(drain, handover.finish()).await);
        }
        Ok(())
    }
}

/// Writes back most cached values while the daemon still serves.
async fn write_back(node: &Node) {
    while node.store().prepare_close() > DIRTY_BYTES_MAX {
        sleep(Duration::from_millis(20)).await;
    }
}

/// Carries out [`HandoverStep::Listeners`], and [`HandoverStep::Cache`] without reporting it.
async fn release_cache(handover: Option<&mut CacheHandover>, control: &mut SuccessorControl) {
    let Some(handover) = handover else {
        let _ = timeout(OPEN_TIMEOUT, control.complete(HandoverStep::Listeners)).await;
        return;
    };
    let grace = sleep(CACHE_GRACE);
    handover.close_disk().await;
    let _ = timeout(OPEN_TIMEOUT, control.complete(HandoverStep::Listeners)).await;
    grace.await;
    handover.retire();
}

/// Waits for the connections, and for the predecessor, whose HTTP/3 packets pass through this process. Once the successor stops, only
/// `drain` is left. Returns how many connections were closed.
async fn linger_until_done(
    mut listeners: Option<&mut SiteListeners>,
    control: &mut SuccessorControl,
    predecessor: &mut Option<Predecessor>,
    linger: Duration,
    drain: Duration,
) -> anyhow::Result<usize> {
    let mut terminate = handle_signal(SignalKind::terminate())?;
    let finished = async {
        let cut = OptionFuture::from(listeners.as_mut().map(|listeners| listeners.drain(linger))).await;
        let _ = timeout(linger, OptionFuture::from(predecessor.as_mut().map(Predecessor::exited))).await;
        cut.unwrap_or(0)
    };
    tokio::select! {
        biased;
        _ = control.complete(HandoverStep::Cache) => {}
        _ = terminate.recv() => {}
        cut = finished => return Ok(cut),
    }
    let sites = OptionFuture::from(listeners.map(|listeners| listeners.drain(drain)));
    let (cut, ()) = tokio::join!(sites, stop_predecessor(predecessor, drain));
    Ok(cut.unwrap_or(0))
}

async fn stop_predecessor(predecessor: &mut Option<Predecessor>, drain: Duration) {
    if let Some(predecessor) = predecessor {
        predecessor.stop().await;
        let _ = timeout(drain + EXIT_ALLOWANCE, predecessor.exited()).await;
    }
}

/// Exports the writes that only a removed daemon has.
async fn save_if_removed(node: &Node, data_dir: PathBuf) -> anyhow::Result<()> {
    if node.is_removed() {
        let node = node.clone();
        spawn_blocking(move || node.keep_unacknowledged(&data_dir)).await.context("saving the unacknowledged writes")?;
    }
    Ok(())
}
