//! One connection: its requests side by side, and how it ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h3::server::{Connection, RequestResolver};
use quinn::crypto::rustls::HandshakeData;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::answerer::Http3Answerer;
use super::request;
use super::transport::{QuicTransport, RequestArrivals};
use crate::{ConnectionMeter, EdgeLimits};

/// The longest header section that is decoded, in bytes as RFC 9114 section 4.2.2 counts them: 33 or more for each header. h3 collects
/// headers in an `http::HeaderMap`, which panics above 24,576 names, and from 6,554 if their hashes collide. This size holds fewer.
const HEADER_BYTES_MAX: usize = 208 << 10;

/// How far a listener is with its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Http3Phase {
    Serving,
    /// What was accepted is answered, nothing new is accepted.
    Draining,
    /// Everything is cut.
    Aborted,
}

/// What the connections of a listener share.
pub(super) struct Http3Shared {
    pub(super) answerer: Box<dyn Http3Answerer>,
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
    // A client that lets nobody open a stream would hold it up for ever.
    let Ok(Ok(h3)) = timeout(limits.tls_handshake, builder.build(transport)).await else { return };
    let handshake = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    let server_name = handshake.and_then(|data| data.server_name).map(Arc::from);
    let mut conversation = Http3Connection {
        h3,
        requests: JoinSet::new(),
        arrivals,
        quiet_since: Instant::now(),
        is_used: false,
        is_draining: false,
        quic: connection,
        counted: (0, 0),
        server_name,
        shared,
    };
    conversation.go_on(&mut phase).await;
    conversation.count_bytes();
}

struct Http3Connection {
    /// Before the requests: when it is dropped, the connection is closed, and no answer that is cut off passes for whole.
    h3: Connection<QuicTransport, Bytes>,
    /// As many as the client may have open at most.
    requests: JoinSet<()>,
    arrivals: Arc<RequestArrivals>,
    /// When the last request ended.
    quiet_since: Instant,
    is_used: bool,
    is_draining: bool,
    quic: quinn::Connection,
    /// Bytes received and sent that the metrics know of.
    counted: (u64, u64),
    /// The host that TLS was asked for.
    server_name: Option<Arc<str>>,
    shared: Arc<Http3Shared>,
}

impl Http3Connection {
    async fn go_on(&mut self, phase: &mut watch::Receiver<Http3Phase>) {
        // It may have been accepted while the listener was draining already.
        phase.mark_changed();
        loop {
            let quiet_until = self.quiet_since + self.quiet_max();
            tokio::select! {
                biased;
                changed = phase.changed() => match changed.map_or(Http3Phase::Aborted, |()| *phase.borrow()) {
                    Http3Phase::Serving => {}
                    Http3Phase::Draining => self.drain().await,
                    Http3Phase::Aborted => return,
                },
                Some(_) = self.requests.join_next(), if !self.requests.is_empty() => {
                    self.quiet_since = Instant::now();
                    self.count_bytes();
                }
                accepted = self.h3.accept() => match accepted {
                    Ok(Some(request)) => self.take(request).await,
                    Ok(None) => return self.part().await,
                    Err(error) => return tracing::debug!(%error, "a connection of HTTP/3 ended"),
                },
                () = sleep_until(quiet_until), if self.requests.is_empty() => return self.part().await,
            }
        }
    }

    /// How long it is kept with nothing to do; while draining, for a request that may be on its way.
    fn quiet_max(&self) -> Duration {
        if self.is_draining { self.shared.limits.drain_idle } else { self.shared.limits.idle }
    }

    async fn take(&mut self, request: RequestResolver<QuicTransport, Bytes>) {
        // Invariant: whatever h3 accepts was announced just before.
        let Some(ended) = self.arrivals.take_newest() else { return };
        self.requests.spawn(request::answer(request, ended, self.quic.clone(), self.server_name.clone(), Arc::clone(&self.shared)));
        if !self.is_used && self.is_draining {
            self.is_used = true;
            self.announce_end().await;
        }
        self.is_used = true;
    }

    async fn drain(&mut self) {
        self.is_draining = true;
        self.quiet_since = Instant::now();
        // h3 names the last request that it accepted. Where there was none it would name the first one, which may be on its way.
        if self.is_used {
            self.announce_end().await;
        }
    }

    /// GOAWAY, beyond every request that may be on its way: the client may have no more of them open than this.
    async fn announce_end(&mut self) {
        // A connection that is lost shows at the next accept.
        let _ = timeout(self.shared.limits.drain_idle, self.h3.shutdown(self.shared.limits.h2_streams as usize + 1)).await;
    }

    /// The last GOAWAY says exactly which requests were looked at, so that a client may send any other one again elsewhere. It has a round trip to get
    /// there, since closing takes back what is under way.
    async fn part(&mut self) {
        self.arrivals.close();
        let last_words = async {
            if self.h3.shutdown(usize::from(self.is_used)).await.is_ok() {
                while let Ok(Some(_refused)) = self.h3.accept().await {}
            }
        };
        let _ = timeout((self.quic.rtt() * 2).min(self.shared.limits.drain_idle), last_words).await;
    }

    fn count_bytes(&mut self) {
        let stats = self.quic.stats();
        let (received, sent) = std::mem::replace(&mut self.counted, (stats.udp_rx.bytes, stats.udp_tx.bytes));
        self.shared.meter.received.increment(stats.udp_rx.bytes - received);
        self.shared.meter.sent.increment(stats.udp_tx.bytes - sent);
    }
}
