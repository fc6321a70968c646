//! One upstream server: its connections, health and load.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use isochrone_config::TransferSpec;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::balance::SmoothedLatency;
use super::capacity::{ConnectionPermit, UpstreamCapacity};
use super::connections::{ConnectionFacts, ConnectionNeed, UpstreamConnection, UpstreamConnections};
use super::health::ServerHealth;
use super::http2::SHARED_UPLOAD_BYTES;
use super::meter::UpstreamMeter;
use super::open::ConnectionOpener;
use super::pinned::ConnectionOwner;
use super::reachability::Reachability;
use super::task::BackgroundTask;
use super::url::{UpstreamProtocol, UpstreamUrl};

/// An upstream of an origin. It survives configuration changes that do not affect its connections.
pub(super) struct UpstreamServer {
    /// As configured. The allocation also identifies this server.
    pub(super) url: Arc<str>,
    pub(super) opener: ConnectionOpener,
    pub(super) connections: UpstreamConnections,
    pub(super) capacity: Arc<UpstreamCapacity>,
    pub(super) health: ServerHealth,
    pub(super) reachability: Reachability,
    pub(super) latency: SmoothedLatency,
    pub(super) in_flight: AtomicUsize,
    /// Held while opening a connection that the waiting requests may be able to share.
    pub(super) opening: AsyncMutex<()>,
    /// TLS connections turned out to speak HTTP/1.1.
    pub(super) is_http1: AtomicBool,
    /// Permits for the large HTTP/2 receive window, shared by all origins.
    pub(super) large_windows: Arc<Semaphore>,
    pub(super) meter: Arc<UpstreamMeter>,
    /// Refreshes its DNS records.
    pub(super) _names: Option<BackgroundTask>,
    /// Runs its health checks.
    pub(super) probe: OnceLock<BackgroundTask>,
}

/// Why a request got no connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NoConnection {
    /// The upstream cannot be reached.
    Unreachable(String),
    /// A configured limit, which the text names.
    Full(String),
}

/// Counts a request at an upstream until it is dropped.
pub(super) struct RequestInFlight(Arc<UpstreamServer>);

impl Drop for RequestInFlight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection held for one request. Dropping it closes an HTTP/1.1 connection and releases an HTTP/2 one.
pub(super) struct ConnectionLease {
    request: RequestInFlight,
    connection: Option<(UpstreamConnection, ConnectionFacts)>,
    owner: ConnectionOwner,
    /// The connection was already open.
    pub(super) is_reused: bool,
    _large_window: Option<OwnedSemaphorePermit>,
}

impl ConnectionLease {
    /// The connection and the URL of its upstream.
    pub(super) fn parts(&mut self) -> (&mut UpstreamConnection, &UpstreamUrl) {
        (&mut self.connection.as_mut().expect("only methods that consume the lease take it").0, &self.request.0.opener.url)
    }

    pub(super) fn server(&self) -> &Arc<UpstreamServer> {
        &self.request.0
    }

    /// The response was read to its end, so the connection can be reused.
    pub(super) fn finish(mut self) {
        self.release();
    }

    /// Takes the connection for good, after an upgrade.
    pub(super) fn into_connection(mut self) -> UpstreamConnection {
        self.connection.take().expect("only methods that consume the lease take it").0
    }

    /// The upstream failed in the middle of its response.
    pub(super) fn fail(self, reason: &str) {
        self.server().meter.broken.increment(1);
        self.server().health.fail(reason);
    }

    fn release(&mut self) {
        let Some((connection, facts)) = self.connection.take() else { return };
        let server = &self.request.0;
        match &self.owner {
            ConnectionOwner::Pool => {
                server.connections.put_back(connection, facts);
                server.capacity.release();
            }
            ConnectionOwner::Client(pinned, client) => pinned.put(&server.url, *client, connection, facts),
            ConnectionOwner::Unknown => {}
        }
    }
}

impl Drop for ConnectionLease {
    fn drop(&mut self) {
        if matches!(self.connection, Some((UpstreamConnection::Http2(_), _))) {
            self.release();
        }
    }
}

impl UpstreamServer {
    /// Starts counting a request.
    pub(super) fn begin(self: &Arc<Self>) -> RequestInFlight {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        RequestInFlight(Arc::clone(self))
    }

    /// Obtains a connection: the client's own, an idle one, a new one, or the next one that becomes free.
    pub(super) async fn connect(
        self: &Arc<Self>,
        mut need: ConnectionNeed,
        transfer: &TransferSpec,
    ) -> Result<ConnectionLease, NoConnection> {
        let request = self.begin();
        let mut large_window = None;
        if self.capacity.is_bounded() {
            // A separate connection for a large window or upload could be one that `max_connections` never allows.
            need.upload_bytes = 0;
        } else if self.may_share(&need) {
            large_window = Arc::clone(&self.large_windows).try_acquire_owned().ok();
            need.has_large_window = large_window.is_some();
        }
        let (connection, is_reused) = loop {
            let (mut connection, is_reused) = self.obtain(&need, transfer).await?;
            if !is_reused || need.is_idempotent || !connection.0.has_just_closed().await {
                break (connection, is_reused);
            }
        };
        if is_reused { &self.meter.reused } else { &self.meter.opened }.increment(1);
        let _large_window = large_window.filter(|_| matches!(connection.0, UpstreamConnection::Http2(_)));
        Ok(ConnectionLease { request, connection: Some(connection), owner: need.owner, is_reused, _large_window })
    }

    async fn obtain(
        &self,
        need: &ConnectionNeed,
        transfer: &TransferSpec,
    ) -> Result<((UpstreamConnection, ConnectionFacts), bool), NoConnection> {
        if let ConnectionOwner::Client(pinned, client) = &need.owner
            && let Some(taken) = pinned.take(&self.url, *client, &need.identity)
        {
            Ok((taken, true))
        } else if self.capacity.is_bounded() {
            let connection = Box::pin(timeout(transfer.first_byte_timeout, self.queue(need, transfer.connect_timeout))).await;
            connection.unwrap_or_else(|_| Err(NoConnection::Full(self.capacity.exhausted())))
        } else if let Some(taken) = self.connections.take(need, &self.opener.names, false, need.since) {
            Ok((taken, true))
        } else {
            self.open(need, self.capacity.slot().expect("there is no bound"), transfer.connect_timeout).await
        }
    }

    /// Obtains a connection under `max_connections`, first come, first served.
    async fn queue(
        &self,
        need: &ConnectionNeed,
        connect_timeout: Duration,
    ) -> Result<((UpstreamConnection, ConnectionFacts), bool), NoConnection> {
        let mut place = None;
        loop {
            if place.is_some() || !self.capacity.has_queue() {
                if let Some(taken) = self.connections.take(need, &self.opener.names, true, Instant::now()) {
                    // There may be more, so the next request in the queue looks too.
                    self.capacity.release();
                    return Ok((taken, true));
                }
                if let Some(slot) = self.capacity.slot() {
                    self.capacity.release();
                    return self.open(need, slot, connect_timeout).await;
                }
                // An idle connection with another identity may be using up the limit.
                self.connections.evict();
            }
            let queued = match place.take() {
                Some(place) => place,
                None => self.capacity.queue().map_err(NoConnection::Full)?,
            };
            queued.wait().await;
            place = Some(queued);
        }
    }

    /// Opens a connection, unless another request has just opened one that both can share.
    async fn open(
        &self,
        need: &ConnectionNeed,
        slot: ConnectionPermit,
        connect_timeout: Duration,
    ) -> Result<((UpstreamConnection, ConnectionFacts), bool), NoConnection> {
        Box::pin(self.opener.names.first_lookup()).await;
        // Boxed, or the state of a TLS handshake would enlarge every request's future.
        let opened = Box::pin(timeout(connect_timeout, async {
            let opening = self.wait_for_shared(need).await;
            if opening.is_some()
                && let Some(taken) = self.connections.take(need, &self.opener.names, false, Instant::now())
            {
                return Ok((taken, true));
            }
            let (connection, facts) = self.opener.open(need, slot, connect_timeout).await?;
            match &connection {
                _ if need.needs_own_connection() => {}
                UpstreamConnection::ExtendedConnect(..) => {}
                UpstreamConnection::Http1(_) => self.is_http1.store(true, Ordering::Relaxed),
                UpstreamConnection::Http2(shared) => self.connections.share(shared, &facts),
            }
            Ok(((connection, facts), false))
        }));
        let timed_out = || {
            let cause = if self.opener.names.is_looked_up() { "" } else { ": the name servers have not responded yet" };
            format!("no connection within connect_timeout = {connect_timeout:?}{cause}")
        };
        opened.await.unwrap_or_else(|_| Err(timed_out())).map_err(NoConnection::Unreachable)
    }

    /// Whether the request may end up on a shared HTTP/2 connection.
    fn may_share(&self, need: &ConnectionNeed) -> bool {
        self.opener.url.protocol != UpstreamProtocol::Plain && !need.needs_own_connection() && !self.is_http1.load(Ordering::Relaxed)
    }

    /// Requests that can share a connection wait for the first one to open it. Larger uploads do not, because few of them can share one.
    async fn wait_for_shared(&self, need: &ConnectionNeed) -> Option<AsyncMutexGuard<'_, ()>> {
        let is_worth_waiting = self.may_share(need) && need.upload_bytes <= SHARED_UPLOAD_BYTES / 16;
        let opening = if is_worth_waiting { Some(self.opening.lock().await) } else { None };
        opening.filter(|_| self.may_share(need))
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// Records a successful request.
    pub(super) fn succeed(&self, took: Duration, now: Instant) {
        self.latency.record(took, now);
        self.health.succeed();
        self.meter.took(took);
    }
}
