//! One HTTP/3 connection: its concurrent requests, and its graceful shutdown.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h3::server::{Connection, RequestResolver};
use isochrone_listener::meter::ConnectionMeter;
use quinn::crypto::rustls::HandshakeData;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::handler::Http3Handler;
use super::request;
use super::transport::{QuicTransport, RequestArrivals};
use crate::limits::EdgeLimits;
use crate::stream_limit::admit_stream;

/// The longest header section that is decoded, in bytes as RFC 9114 section 4.2.2 counts them: 33 or more for each header. h3 collects
/// headers in an `http::HeaderMap`, which panics above 24,576 names, and from 6,554 if their hashes collide. This size holds fewer.
const HEADER_BYTES_MAX: usize = 208 << 10;

/// A listener's stage of shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Http3Phase {
    Serving,
    /// Accepted connections are served, and no new ones are accepted.
    Draining,
    /// All connections are closed immediately.
    Aborted,
}

/// What the connections of a listener share.
pub(super) struct Http3Shared {
    pub(super) handler: Box<dyn Http3Handler>,
    pub(super) limits: EdgeLimits,
    pub(super) meter: ConnectionMeter,
}

/// Serves a connection until it ends.
pub(super) async fn serve(connection: quinn::Connection, shared: Arc<Http3Shared>, mut phase: watch::Receiver<Http3Phase>) {
    let limits = &shared.limits;
    let arrivals = Arc::new(RequestArrivals::default());
    let header_bytes = limits.header_bytes.saturating_mul(2).min(HEADER_BYTES_MAX) as u64;
    let transport = QuicTransport::new(&connection, Arc::clone(&arrivals), header_bytes.saturating_mul(2));
    let mut builder = h3::server::builder();
    builder.max_field_section_size(header_bytes).send_grease(false);
    // A client that grants no unidirectional streams would otherwise block this forever.
    let Ok(Ok(h3)) = timeout(limits.tls_handshake, builder.build(transport)).await else { return };
    let handshake = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    let server_name = handshake.and_then(|data| data.server_name).map(Arc::from);
    let mut connection = Http3Connection {
        h3,
        requests: JoinSet::new(),
        arrivals,
        idle_since: Instant::now(),
        is_used: false,
        is_draining: false,
        quic: connection,
        counted: (0, 0),
        server_name,
        shared,
    };
    connection.run(&mut phase).await;
    connection.count_bytes();
}

struct Http3Connection {
    /// Declared before `requests`, so that it is dropped first. That closes the connection, and no truncated response appears complete.
    h3: Connection<QuicTransport, Bytes>,
    /// Bounded by the client's stream limit.
    requests: JoinSet<()>,
    arrivals: Arc<RequestArrivals>,
    /// When the last request ended.
    idle_since: Instant,
    is_used: bool,
    is_draining: bool,
    quic: quinn::Connection,
    /// The received and sent bytes that have been added to the metrics.
    counted: (u64, u64),
    /// The server name (SNI) of the TLS handshake.
    server_name: Option<Arc<str>>,
    shared: Arc<Http3Shared>,
}

impl Http3Connection {
    async fn run(&mut self, phase: &mut watch::Receiver<Http3Phase>) {
        // The listener may already have been draining when the connection was accepted.
        phase.mark_changed();
        loop {
            let idle_until = self.idle_since + self.idle_timeout();
            tokio::select! {
                biased;
                changed = phase.changed() => match changed.map_or(Http3Phase::Aborted, |()| *phase.borrow()) {
                    Http3Phase::Serving => {}
                    Http3Phase::Draining => self.drain().await,
                    Http3Phase::Aborted => return,
                },
                Some(_) = self.requests.join_next(), if !self.requests.is_empty() => {
                    self.idle_since = Instant::now();
                    self.count_bytes();
                }
                accepted = self.h3.accept() => match accepted {
                    Ok(Some(request)) => self.take(request).await,
                    Ok(None) => return self.close().await,
                    Err(error) => return tracing::debug!(%error, "an HTTP/3 connection ended"),
                },
                () = sleep_until(idle_until), if self.requests.is_empty() => return self.close().await,
            }
        }
    }

    /// The idle timeout. While draining, it only allows for a request that may be in transit.
    fn idle_timeout(&self) -> Duration {
        if self.is_draining { self.shared.limits.drain_idle } else { self.shared.limits.idle }
    }

    async fn take(&mut self, request: RequestResolver<QuicTransport, Bytes>) {
        // The transport announces every stream just before h3 accepts it.
        let Some(ended) = self.arrivals.take_newest() else { return };
        let permit = admit_stream(self.requests.is_empty());
        self.requests.spawn(request::serve(request, permit, ended, self.quic.clone(), self.server_name.clone(), Arc::clone(&self.shared)));
        if !self.is_used && self.is_draining {
            self.is_used = true;
            self.send_goaway().await;
        }
        self.is_used = true;
    }

    async fn drain(&mut self) {
        self.is_draining = true;
        self.idle_since = Instant::now();
        // h3 bases GOAWAY on the last request that it accepted. Without one it would name the first request, which may be in transit.
        if self.is_used {
            self.send_goaway().await;
        }
    }

    /// Sends a GOAWAY with an id beyond every request that may be in transit. The stream limit bounds their number.
    async fn send_goaway(&mut self) {
        // The next accept reports a lost connection.
        let _ = timeout(self.shared.limits.drain_idle, self.h3.shutdown(self.shared.limits.h2_streams as usize + 1)).await;
    }

    /// Sends the final GOAWAY, which says exactly which requests were processed, so that the client can retry the others elsewhere. It gets
    /// time for a round trip, because closing the connection discards data in flight.
    async fn close(&mut self) {
        self.arrivals.close();
        let goaway = async {
            if self.h3.shutdown(usize::from(self.is_used)).await.is_ok() {
                while let Ok(Some(_refused)) = self.h3.accept().await {}
            }
        };
        let _ = timeout((self.quic.rtt() * 2).min(self.shared.limits.drain_idle), goaway).await;
    }

    fn count_bytes(&mut self) {
        let stats = self.quic.stats();
        let (received, sent) = std::mem::replace(&mut self.counted, (stats.udp_rx.bytes, stats.udp_tx.bytes));
        self.shared.meter.received.increment(stats.udp_rx.bytes - received);
        self.shared.meter.sent.increment(stats.udp_tx.bytes - sent);
    }
}
