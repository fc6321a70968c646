//! One upstream: its connections, and what is known of it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard};
use tokio::time::{Instant, timeout};

use super::balance::SmoothedLatency;
use super::capacity::{ConnectionPermit, UpstreamCapacity};
use super::connections::{ConnectionFacts, ConnectionNeed, UpstreamConnection, UpstreamConnections};
use super::direct::DirectConnection;
use super::health::ServerHealth;
use super::meter::UpstreamMeter;
use super::open::ConnectionOpener;
use super::task::BackgroundTask;
use super::url::{UpstreamProtocol, UpstreamUrl};
use super::wire::WireNotes;

/// An upstream of an origin. Outlives changes of settings that do not concern its connections.
pub(super) struct UpstreamServer {
    /// As it is set.
    pub(super) url: Arc<str>,
    pub(super) opener: ConnectionOpener,
    pub(super) connections: UpstreamConnections,
    pub(super) capacity: Arc<UpstreamCapacity>,
    pub(super) health: ServerHealth,
    pub(super) latency: SmoothedLatency,
    pub(super) in_flight: AtomicUsize,
    /// How long a request waits for one of `max_connections`.
    pub(super) patience: Duration,
    /// Held while the first HTTP/2 connection of a thread is being opened, which all will share.
    pub(super) opening: AsyncMutex<()>,
    /// Whether TLS connections turned out to speak HTTP/1.1.
    pub(super) is_http1: AtomicBool,
    pub(super) meter: Arc<UpstreamMeter>,
    /// Follows its name.
    pub(super) _names: Option<BackgroundTask>,
    /// Asks for its health.
    pub(super) probe: OnceLock<BackgroundTask>,
}

/// Why a request could not even begin.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NoConnection {
    /// The upstream cannot be reached.
    Unreachable(String),
    /// A bound of the settings, which the text names.
    Full(String),
}

/// A request that is under way at an upstream.
pub(super) struct FetchInFlight(Arc<UpstreamServer>);

impl Drop for FetchInFlight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection for one request. Dropping it closes the connection, unless others share it.
pub(super) struct ConnectionLease {
    request: Option<FetchInFlight>,
    server: Arc<UpstreamServer>,
    connection: Option<(UpstreamConnection, ConnectionFacts)>,
    /// Whether it had served others before.
    pub(super) was_used: bool,
}

impl ConnectionLease {
    pub(super) fn connection(&mut self) -> &mut UpstreamConnection {
        &mut self.connection.as_mut().expect("it is given back by value").0
    }

    /// The connection where whoever asks can speak over it, and the upstream's URL.
    pub(super) fn direct(&mut self) -> Option<(&mut DirectConnection, &WireNotes, &UpstreamUrl)> {
        let Some((UpstreamConnection::Http1(connection), _)) = &mut self.connection else { return None };
        connection.direct().map(|(connection, notes)| (connection, notes, &self.server.opener.url))
    }

    /// Whose connection it is.
    pub(super) fn server(&self) -> Arc<UpstreamServer> {
        Arc::clone(&self.server)
    }

    /// The answer was read to its end: the connection can serve others.
    pub(super) fn finish(mut self) {
        self.give_back();
    }

    /// The connection leaves HTTP.
    pub(super) fn upgrade(mut self) {
        match (&self.connection, self.request.take()) {
            (Some((UpstreamConnection::Http1(connection), _)), Some(request)) => connection.upgrade(request),
            (Some((UpstreamConnection::Dedicated(_, notes), _)), Some(request)) => notes.upgrade(request),
            _ => {}
        }
    }

    /// The upstream broke off in mid-answer.
    pub(super) fn fail(self, reason: &str) {
        self.server.meter.broken.increment(1);
        self.server.health.fail(reason);
    }

    fn give_back(&mut self) {
        if let Some((connection, about)) = self.connection.take() {
            self.server.connections.put_back(connection, about);
            self.server.capacity.release();
        }
    }
}

impl Drop for ConnectionLease {
    fn drop(&mut self) {
        if matches!(self.connection, Some((UpstreamConnection::Http2(_), _))) {
            self.give_back();
        }
    }
}

impl UpstreamServer {
    /// Counts a request from now on.
    pub(super) fn begin(self: &Arc<Self>) -> FetchInFlight {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        FetchInFlight(Arc::clone(self))
    }

    /// A connection that serves that need: an idle one, or a new one, or one that comes free.
    pub(super) async fn connect(self: &Arc<Self>, need: &ConnectionNeed) -> Result<ConnectionLease, NoConnection> {
        let request = self.begin();
        let (connection, was_used) = loop {
            let (mut connection, was_used) = self.obtain(need).await?;
            if !was_used || need.is_idempotent || !connection.0.closes_now().await {
                break (connection, was_used);
            }
        };
        if was_used { &self.meter.reused } else { &self.meter.opened }.increment(1);
        Ok(ConnectionLease { request: Some(request), server: Arc::clone(self), connection: Some(connection), was_used })
    }

    async fn obtain(&self, need: &ConnectionNeed) -> Result<((UpstreamConnection, ConnectionFacts), bool), NoConnection> {
        if self.capacity.is_bounded() {
            let connection = Box::pin(timeout(self.patience, self.queue(need))).await;
            connection.unwrap_or_else(|_| Err(NoConnection::Full(self.capacity.exhausted())))
        } else if let Some(taken) = self.connections.take(need, &self.opener.names, false, need.since) {
            Ok((taken, true))
        } else {
            self.open(need, self.capacity.slot().expect("there is no bound")).await
        }
    }

    /// The same where connections are bounded: first come, first served.
    async fn queue(&self, need: &ConnectionNeed) -> Result<((UpstreamConnection, ConnectionFacts), bool), NoConnection> {
        let mut place = None;
        loop {
            if place.is_some() || !self.capacity.has_queue() {
                if let Some(taken) = self.connections.take(need, &self.opener.names, true, Instant::now()) {
                    // Where there was one there may be more: the next in the queue looks as well.
                    self.capacity.release();
                    return Ok((taken, true));
                }
                if let Some(slot) = self.capacity.slot() {
                    self.capacity.release();
                    return self.open(need, slot).await;
                }
                // An idle connection that serves others only is in the way.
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
    ) -> Result<((UpstreamConnection, ConnectionFacts), bool), NoConnection> {
        // Apart: the state of a TLS handshake would else be part of every request's future, and be copied with it.
        let opened = Box::pin(timeout(self.opener.connect_timeout, async {
            let opening = self.wait_for_shared(need).await;
            if opening.is_some()
                && let Some(taken) = self.connections.take(need, &self.opener.names, false, Instant::now())
            {
                return Ok((taken, true));
            }
            let (connection, about) = self.opener.open(need, slot).await?;
            match &connection {
                UpstreamConnection::Http1(_) if !need.needs_http1 => self.is_http1.store(true, Ordering::Relaxed),
                UpstreamConnection::Http1(_) | UpstreamConnection::Dedicated(..) => {}
                UpstreamConnection::Http2(shared) => self.connections.share(shared, &about),
            }
            Ok(((connection, about), false))
        }));
        let late = || format!("no connection within connect_timeout = {:?}", self.opener.connect_timeout);
        opened.await.unwrap_or_else(|_| Err(late())).map_err(NoConnection::Unreachable)
    }

    /// Where many requests can share one connection, they wait for the first to open it.
    async fn wait_for_shared(&self, need: &ConnectionNeed) -> Option<AsyncMutexGuard<'_, ()>> {
        let may_share = || self.opener.url.speech != UpstreamProtocol::Plain && !need.needs_http1 && !self.is_http1.load(Ordering::Relaxed);
        let opening = if may_share() { Some(self.opening.lock().await) } else { None };
        opening.filter(|_| may_share())
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// A request was answered well.
    pub(super) fn succeed(&self, took: Duration, now: Instant) {
        self.latency.record(took, now);
        self.health.succeed();
        self.meter.took(took);
    }
}
