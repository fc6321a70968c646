//! The detour of an origin that this daemon cannot reach: a second pool, whose connections are tunnels through other daemons.
//!
//! ```text
//!   direct ──no upstream can be reached, and a tunnel works──> detour ──a direct connection succeeds, or no tunnel does──> direct
//! ```

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_ident::lock;
use tokio::time::Instant;

use super::outgoing::OutgoingRequest;
use super::probe::is_any_reachable;
use super::{FetchFailure, Fetched, Io, Pool, PoolSpec, UpstreamError, Upstreams};

/// The prefix of an upstream that was reached through a tunnel, among a request's tries.
const PEER_SCHEME: &str = "peer:";
/// How often the other way is tried again. An origin that is down for everyone then delays few requests.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The address that the other daemon has connected to, and the stream.
pub(crate) type Tunnel = (SocketAddr, Box<dyn Io>);

/// Connects to upstreams from other daemons.
pub(crate) trait Tunnels: Send + Sync + 'static {
    fn open(&self, site: &str, url: &str) -> BoxFuture<'static, Result<Tunnel, String>>;
}

/// A pool's detour.
pub(super) struct Detour {
    /// Set once the daemon is in a cluster.
    upstreams: Arc<OnceLock<Upstreams>>,
    spec: PoolSpec,
    is_active: Arc<AtomicBool>,
    /// When the way that is not in use may be tried.
    retry_at: Mutex<Option<Instant>>,
}

impl Detour {
    pub(super) fn new(upstreams: Arc<OnceLock<Upstreams>>, direct: &PoolSpec) -> Self {
        let spec = PoolSpec { health: None, may_detour: false, ..direct.clone() };
        Self { upstreams, spec, is_active: Arc::default(), retry_at: Mutex::default() }
    }

    pub(super) fn pool(&self) -> Option<Arc<Pool>> {
        Some(self.upstreams.get()?.pool_for(&self.spec))
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Sends a request after `direct` has failed to, or without trying `direct` if the detour is active. Returns `None` if the request was
    /// not sent.
    pub(super) async fn fetch(&self, direct: &Pool, outgoing: &OutgoingRequest<'_>) -> Option<Result<Fetched, FetchFailure>> {
        let is_due = lock(&self.retry_at).is_none_or(|at| Instant::now() >= at);
        let was_active = self.is_active();
        match (was_active, is_due) {
            (true, true) => self.probe(direct),
            (false, false) => return None,
            _ => {}
        }
        let mut result = self.pool()?.fetch_direct(outgoing).await;
        let is_unreachable = matches!(result, Err(FetchFailure { error: UpstreamError::Unreachable(_), .. }));
        if is_unreachable {
            self.is_active.store(false, Ordering::Relaxed);
            self.postpone_retry();
        } else if !was_active && !self.is_active.swap(true, Ordering::Relaxed) {
            tracing::warn!(site = self.spec.name, "cannot reach the origin; connecting through other daemons");
            self.postpone_retry();
        }
        if is_unreachable && outgoing.can_retry() {
            return None;
        }
        let (Ok(Fetched { tries, .. }) | Err(FetchFailure { tries, .. })) = &mut result;
        for tried in tries {
            tried.upstream = format!("{PEER_SCHEME}{}", tried.upstream).into();
        }
        Some(result)
    }

    fn postpone_retry(&self) {
        *lock(&self.retry_at) = Some(Instant::now() + RETRY_INTERVAL);
    }

    /// Tries the direct way in the background, so that no client waits for a connection that times out.
    fn probe(&self, direct: &Pool) {
        self.postpone_retry();
        let servers = direct.members.iter().map(|member| Arc::clone(&member.server)).collect();
        let timeout = direct.transfer.connect_timeout;
        let is_active = Arc::clone(&self.is_active);
        let site = Arc::clone(&direct.name);
        tokio::spawn(async move {
            if is_any_reachable(servers, timeout).await && is_active.swap(false, Ordering::Relaxed) {
                tracing::info!(%site, "the origin can be reached directly again");
            }
        });
    }
}
