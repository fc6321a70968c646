//! How a daemon stops (M13).
//!
//! ```text
//!   not ready ─> watches end ─> client and proxy listeners drain ─> purges are delivered ─> node ─> admin listener
//! ```

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::future::join_all;
use isochrone_node::Node;
use sd_notify::NotifyState;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::daemon::{Listeners, RunningDaemon};
use super::handover::ReplacedProcess;
use super::{DaemonEnd, settings, systemd};

/// How long a replaced process may take to exit after it has drained.
const EXIT_ALLOWANCE: Duration = Duration::from_secs(3);
/// How long a daemon that fails before its commit drains. The previous one waits for the store meanwhile.
const GIVE_BACK_DRAIN: Duration = Duration::from_secs(1);

/// Why a daemon shuts down.
#[derive(Debug, Clone)]
pub(super) enum ShutdownReason {
    /// A signal, or an operator's request.
    Requested,
    /// A fatal error.
    Fatal(String),
    /// Its store was retired (E7). After a restart it rejoins with an empty one.
    StartOver,
}

/// Triggers the shutdown.
pub(super) type ShutdownSender = watch::Sender<Option<ShutdownReason>>;

impl RunningDaemon {
    pub(super) async fn stop(mut self, reason: ShutdownReason) -> anyhow::Result<()> {
        let drain = settings::drain_timeout(&self.loaded.settings);
        let Listeners { survey, audit, mut sites, api, admin } = self.listeners;
        systemd::notify(&[NotifyState::Stopping]);
        survey.announce_drain(matches!(reason, ShutdownReason::Requested)).await;
        self.node.end_watches();
        drop(self.sockets);
        let drain_sites = async {
            let Some((_, listeners)) = &mut sites else { return 0 };
            listeners.drain(drain).await
        };
        let (api_cut, sites_cut, ()) = tokio::join!(api.drain(drain), drain_sites, stop_replaced(&mut self.replaced, drain));
        tracing::info!(cut = api_cut + sites_cut, "connections drained");
        if let Some((sites, listeners)) = sites {
            if timeout(drain, sites.proxy.flush()).await.is_err() {
                tracing::warn!("timed out flushing the cache's disk tier; the unwritten responses will be fetched again");
            }
            drop(listeners);
            sites.proxy.close_tails();
            sites.proxy.close_purges().await;
        }
        audit.flush().await;
        let node = &self.node;
        let data_dir = self.loaded.settings.node.data_dir;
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
        admin.drain(Duration::from_secs(1)).await;
        match (reason, starts_over) {
            (_, Some(starts_over)) => Err(starts_over.into()),
            (ShutdownReason::Fatal(reason), _) => Err(anyhow!(reason)),
            (ShutdownReason::Requested | ShutdownReason::StartOver, None) => Ok(()),
        }
    }

    /// Fails before the commit, and leaves the sockets and the store to the previous daemon.
    pub(super) async fn give_back(self, reason: String) -> anyhow::Result<DaemonEnd> {
        let Listeners { mut sites, api, admin, .. } = self.listeners;
        self.node.end_watches();
        let drain_sites = join_all(sites.as_mut().map(|(_, listeners)| listeners.drain(GIVE_BACK_DRAIN)));
        tokio::join!(api.drain(GIVE_BACK_DRAIN), admin.drain(GIVE_BACK_DRAIN), drain_sites);
        self.node.release().await;
        self.peer_sockets.close();
        Err(anyhow!(reason))
    }
}

/// Makes the earlier processes drain, and waits for them.
pub(super) async fn stop_replaced(replaced: &mut [ReplacedProcess], drain: Duration) {
    let stop = async |process: &mut ReplacedProcess| {
        process.stop().await;
        let _ = timeout(drain + EXIT_ALLOWANCE, process.detached()).await;
    };
    join_all(replaced.iter_mut().map(stop)).await;
}

/// Exports the writes that only a removed daemon has.
pub(super) async fn save_if_removed(node: &Node, data_dir: PathBuf) -> anyhow::Result<()> {
    if node.is_removed() {
        let node = node.clone();
        spawn_blocking(move || node.keep_unacknowledged(&data_dir)).await.context("saving the unacknowledged writes")?;
    }
    Ok(())
}
