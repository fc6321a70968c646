//! How a daemon gives way to a new process (M17).
//!
//! ```text
//!   APIs drain ─> node ─> proxy listeners, disk tier ─> cache ─> commit ─> the proxy's long responses finish
//!                   └───────── the successor fails ─────────┘
//!                                       └─> a new daemon in this process is the successor
//! ```

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::future::{FutureExt, join_all};
use isochrone_config::Loaded;
use isochrone_ident::lock;
use isochrone_node::Node;
use isochrone_proxy::internal::CacheHandover;
use isochrone_store::internal::ReplicaStore;
use rustix::process::{Signal, getpid, kill_process};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::daemon::{Listeners, RunningDaemon, StartKind, StopSignals};
use super::handover::{CurrentProcess, HandoverFailure, HandoverStep, Order, ReplacedProcess, Successor};
use super::peer_socket::PeerSockets;
use super::shutdown::{save_if_removed, stop_replaced};
use super::sockets::{ListeningSockets, is_for};
use super::{DaemonEnd, Process, run_daemon, settings, systemd};
use crate::sites::SiteListeners;

/// How long a handover waits for the APIs' requests. It allows a strong write across continents. Later ones get 503.
const API_GRACE: Duration = Duration::from_millis(400);
/// How long the cache still serves the last request of each connection. The new process connects to its peers meanwhile.
const CACHE_GRACE: Duration = Duration::from_millis(200);
/// Closing the store writes back this much in a few milliseconds.
const DIRTY_BYTES_MAX: u64 = 1 << 20;
/// The failed successor needs a moment to release the store. The pause doubles after each attempt, and they take a minute in all.
const RESUME_PAUSE: Duration = Duration::from_millis(50);
const RESUME_ATTEMPTS: u32 = 10;
/// As large as that of the main thread.
const STACK_BYTES: usize = 8 << 20;

/// A daemon whose node has stopped.
struct ReleasedDaemon {
    process: Arc<Process>,
    loaded: Loaded,
    node: Node,
    sites: Option<(CacheHandover, SiteListeners)>,
    /// `None` after the commit.
    sockets: Option<ListeningSockets>,
    peer_sockets: Arc<PeerSockets>,
    signals: StopSignals,
    replaced: Vec<ReplacedProcess>,
}

impl RunningDaemon {
    /// Gives up everything but the connections, which get up to `--linger` to finish.
    pub(super) async fn hand_over(self, successor: Successor) -> anyhow::Result<DaemonEnd> {
        tracing::info!("a new process is taking over");
        let watchdog = tokio::spawn(systemd::feed_watchdog());
        let (mut released, apis) = self.release_node(successor.shares_ports()).await?;
        let mut resumed = None;
        let current = match released.complete_handover(successor).await {
            Ok(current) => Ok(current),
            Err(failure) => {
                tracing::warn!(%failure, "the new process has failed to take over; this one goes on");
                released.resume(&mut resumed).await
            }
        };
        watchdog.abort();
        released.sockets = None;
        let (current, outcome) = match current {
            Ok(current) => (current, Ok(resumed.map_or(DaemonEnd::Final, DaemonEnd::Resumed))),
            Err(error) => (None, Err(error)),
        };
        released.linger(current).await;
        drop(apis.await);
        outcome
    }

    /// Carries out [`HandoverStep::Node`]. Also returns the task in which the HTTP APIs drain.
    async fn release_node(self, shares_ports: bool) -> anyhow::Result<(ReleasedDaemon, tokio::task::JoinHandle<()>)> {
        let Self { process, live, mut loaded, node, listeners, mut sockets, peer_sockets, signals, mut replaced } = self;
        let Listeners { audit, sites, mut api, admin, .. } = listeners;
        let drain = settings::drain_timeout(&loaded.settings);
        let _ = timeout(loaded.settings.store.write_back_deadline.duration(), write_back(&node)).await;
        node.prepare_release().await;
        sockets.set_shared(true);
        let api_address = api.http.address();
        for socket in sockets.udp.iter().filter(|udp| is_for(api_address, udp.socket().local_addr())) {
            socket.hand_over();
        }
        node.end_watches();
        if let Some((sites, _)) = &sites {
            sites.proxy.close_tails();
        }
        let redis = api.drain_redis(API_GRACE);
        let (is_drained, drained) = tokio::sync::oneshot::channel::<()>();
        let apis = tokio::spawn(async move {
            tokio::join!(api.drain(drain), admin.drain(drain));
            drop(is_drained);
        });
        drop(tokio::join!(timeout(API_GRACE, drained), redis));
        let mut handover = None;
        if let Some((proxied, listeners)) = sites {
            handover = Some((CacheHandover::begin(&proxied.proxy), listeners));
            proxied.proxy.close_purges().await;
        }
        audit.summarize().await;
        save_if_removed(&node, loaded.settings.node.data_dir.clone()).await?;
        if !shares_ports {
            join_all(replaced.iter_mut().map(ReplacedProcess::order_close_peer_port)).await;
        }
        node.release().await;
        if let Some(peer) = &sockets.peer {
            peer.hand_over();
        }
        if !shares_ports {
            sockets.release_ports(api_address);
            peer_sockets.close();
        }
        tracing::info!("released the store");
        let closed = node.clone();
        spawn_blocking(move || closed.store().free_memory());
        // A reload has also stored settings that need a restart, and one of them may be why the successor fails.
        let reloaded = lock(&live.loaded).settings.clone();
        loaded.settings.auth.token = reloaded.auth.token;
        loaded.settings.emulation.links = reloaded.emulation.links;
        let released = ReleasedDaemon { process, loaded, node, sites: handover, sockets: Some(sockets), peer_sockets, signals, replaced };
        Ok((released, apis))
    }
}

/// Writes back most cached values while the daemon still serves.
async fn write_back(node: &Node) {
    while node.store().prepare_close() > DIRTY_BYTES_MAX {
        sleep(Duration::from_millis(20)).await;
    }
}

impl ReleasedDaemon {
    /// Carries out the other steps, each of which may have been done for an earlier successor, and waits for the commit.
    async fn complete_handover(&mut self, mut successor: Successor) -> Result<Option<CurrentProcess>, HandoverFailure> {
        successor.complete(HandoverStep::Node).await?;
        let cache_until = Instant::now() + CACHE_GRACE;
        for socket in self.sockets.iter().flat_map(|sockets| &sockets.udp) {
            socket.hand_over();
        }
        if let Some((handover, listeners)) = &mut self.sites {
            // The first poll stops accepting.
            listeners.drain(self.process.linger.unwrap_or_default()).now_or_never();
            handover.stop_accepting().await;
        }
        successor.complete(HandoverStep::Listeners).await?;
        let cache = successor.cache.take();
        if let Some(((handover, _), stream)) = self.sites.as_ref().zip(cache) {
            sleep_until(cache_until).await;
            handover.attach(stream).await;
        }
        successor.complete(HandoverStep::Cache).await?;
        Ok(Some(successor.into_current()))
    }

    /// Starts a daemon in this process, and hands over to it. `None` if this process was signalled to stop instead.
    async fn resume(&mut self, resumed: &mut Option<JoinHandle<anyhow::Result<DaemonEnd>>>) -> anyhow::Result<Option<CurrentProcess>> {
        let mut error = anyhow!("no attempt was made");
        for attempt in 0..RESUME_ATTEMPTS {
            sleep(RESUME_PAUSE * 2_u32.pow(attempt)).await;
            if self.signals.take_pending().is_some() {
                return Ok(None);
            }
            let (control, far_control) = UnixStream::pair()?;
            let kind = StartKind::Resumption(far_control.into_std()?);
            let process = Arc::clone(&self.process);
            let loaded = self.loaded.clone();
            let thread = std::thread::Builder::new().name("daemon".to_owned()).stack_size(STACK_BYTES);
            let thread = thread.spawn(move || run_daemon(process, loaded, kind))?;
            if let Ok(current) = self.hand_over_within_process(control).await {
                // It may have installed its handlers only after the signal.
                if let Some(signal) = self.signals.take_pending() {
                    kill_process(getpid(), signal)?;
                }
                *resumed = Some(thread);
                return Ok(current);
            }
            if let Ok(Err(cause)) = spawn_blocking(move || thread.join()).await? {
                tracing::warn!(error = format!("{cause:#}"), "cannot serve again yet");
                error = cause;
            }
        }
        Err(error).context("cannot serve again after the failed restart")
    }

    async fn hand_over_within_process(&mut self, control: UnixStream) -> Result<Option<CurrentProcess>, HandoverFailure> {
        let Some(sockets) = &self.sockets else { return Ok(None) };
        let successor = Successor::offer(control, sockets).await?.wait_until_prepared().await?;
        self.complete_handover(successor).await
    }

    /// Waits for this daemon's connections. Once no process serves any more, only `http.drain_timeout` is left for them.
    async fn linger(mut self, current: Option<CurrentProcess>) {
        let linger = self.process.linger.unwrap_or_default();
        let drain = settings::drain_timeout(&self.loaded.settings);
        let (handover, mut listeners) = self.sites.unzip();
        let mut cut = None;
        // It stays connected until this process exits.
        let mut current = current;
        if let Some(current) = &mut current {
            if current.adopts_others {
                join_all(self.replaced.iter_mut().map(ReplacedProcess::order_move)).await;
            }
            let finished = async {
                let others = async {
                    self.node.mesh().wait_for_lasting_channels().await;
                    join_all(self.replaced.iter_mut().map(ReplacedProcess::detached)).await;
                };
                let (cut, _) = tokio::join!(drain_sites(&mut listeners, linger), timeout(linger, others));
                cut
            };
            let follow = follow_orders(current, &self.loaded, &self.peer_sockets, handover.as_ref());
            tokio::select! {
                biased;
                () = follow => {}
                _ = self.signals.terminate.recv() => {}
                finished = finished => cut = Some(finished),
            }
        }
        let cut = match cut {
            Some(cut) => cut,
            None => {
                // The next daemon has to bind it.
                self.peer_sockets.close();
                tokio::join!(drain_sites(&mut listeners, drain), stop_replaced(&mut self.replaced, drain)).0
            }
        };
        tracing::info!(cut, "connections drained");
        if let Some(handover) = handover {
            drop(timeout(drain, handover.finish()).await);
        }
        self.peer_sockets.close();
    }
}

async fn drain_sites(listeners: &mut Option<SiteListeners>, within: Duration) -> usize {
    match listeners {
        Some(listeners) => listeners.drain(within).await,
        None => 0,
    }
}

/// Returns when no process serves any more.
async fn follow_orders(current: &mut CurrentProcess, loaded: &Loaded, peer_sockets: &PeerSockets, handover: Option<&CacheHandover>) {
    loop {
        match current.next_order().await {
            Order::Stop => return,
            Order::ClosePeerPort => peer_sockets.close(),
            Order::Move => {
                let Some(relay) = current.move_on(&loaded.settings.node.data_dir).await else { return };
                if let Some(handover) = handover {
                    handover.attach(relay).await;
                }
            }
        }
    }
}

impl StopSignals {
    fn take_pending(&mut self) -> Option<Signal> {
        if self.terminate.recv().now_or_never().is_some() {
            return Some(Signal::TERM);
        }
        self.interrupt.recv().now_or_never().map(|_| Signal::INT)
    }
}
