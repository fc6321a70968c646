//! The detour of an origin that this daemon cannot reach: a second pool, whose connections are tunnels through other daemons.
//!
//! A request takes it after it has failed to connect, and takes it first while no upstream is [reachable](super::reachability).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_ident::lock;
use tokio::time::Instant;

use super::outgoing::OutgoingRequest;
use super::probe::probe_any;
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
    /// Whether a request has taken it since the last direct response.
    is_in_use: AtomicBool,
    /// When the direct way was last probed.
    probed_at: Mutex<Option<Instant>>,
}

impl Detour {
    pub(super) fn new(upstreams: Arc<OnceLock<Upstreams>>, direct: &PoolSpec) -> Self {
        let spec = PoolSpec { health: None, may_detour: false, ..direct.clone() };
        Self { upstreams, spec, is_in_use: AtomicBool::default(), probed_at: Mutex::default() }
    }

    pub(super) fn pool(&self) -> Option<Arc<Pool>> {
        Some(self.upstreams.get()?.pool_for(&self.spec))
    }

    /// Sends a request in place of `direct`. Returns `None` if the request was not sent.
    pub(super) async fn fetch(&self, direct: &Pool, outgoing: &OutgoingRequest<'_>) -> Option<Result<Fetched, FetchFailure>> {
        let pool = self.pool()?;
        if !pool.members.iter().any(|member| member.server.reachability.is_worth_trying(RETRY_INTERVAL)) {
            return None;
        }
        if self.is_in_use.load(Ordering::Relaxed) {
            self.probe_if_due(direct, outgoing);
        }
        let mut result = pool.fetch_direct(outgoing).await;
        let is_unreachable = matches!(result, Err(FetchFailure { error: UpstreamError::Unreachable(_), .. }));
        if !is_unreachable && !self.is_in_use.swap(true, Ordering::Relaxed) {
            tracing::warn!(site = self.spec.name, "cannot reach the origin; connecting through other daemons");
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

    /// Logs the end of the detour, after a direct request has succeeded.
    pub(super) fn record_direct_response(&self) {
        if self.is_in_use.load(Ordering::Relaxed) && self.is_in_use.swap(false, Ordering::Relaxed) {
            tracing::info!(site = self.spec.name, "the origin can be reached directly again");
        }
    }

    /// Tries the direct way in the background, so that no client waits for a connection that times out.
    fn probe_if_due(&self, direct: &Pool, outgoing: &OutgoingRequest<'_>) {
        let mut probed_at = lock(&self.probed_at);
        if probed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return;
        }
        *probed_at = Some(Instant::now());
        let servers = direct.servers();
        let host = outgoing.host_header().cloned();
        let timeout = direct.transfer.connect_timeout;
        tokio::spawn(async move { probe_any(&servers, host.as_ref(), timeout).await });
    }
}
