//! The proxy's own attempts at an upstream, each on its own connection: periodic health checks, and probes of its reachability.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use http::{HeaderValue, Method, Request, StatusCode, header};
use isochrone_config::HealthSpec;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout_at};

use super::Sending;
use super::attempt::exchange;
use super::capacity::UpstreamCapacity;
use super::connections::UpstreamConnection;
use super::outgoing::OutgoingRequest;
use super::server::UpstreamServer;
use crate::client_info::NoInterim;

/// The health check of one upstream.
#[derive(Debug, Clone)]
pub(super) struct HealthProbe {
    pub(super) spec: HealthSpec,
    /// The `Host` to send. With `None`, the upstream's own name.
    pub(super) host: Option<HeaderValue>,
    pub(super) seed: u64,
}

impl HealthProbe {
    /// Runs until the upstream is dropped. The first check comes after a random part of the interval, which spreads those of many daemons.
    pub(super) async fn run(self, server: Weak<UpstreamServer>) {
        let mut pause = self.spec.every.mul_f64(SmallRng::seed_from_u64(self.seed).random());
        loop {
            sleep(pause).await;
            let Some(server) = server.upgrade() else { return };
            let began = Instant::now();
            let response = self.check(&server).await;
            server.health.check(response.map_err(|reason| format!("GET {}: {reason}", self.spec.path)));
            pause = self.spec.every.saturating_sub(began.elapsed()).max(Duration::from_millis(100));
        }
    }

    async fn check(&self, server: &UpstreamServer) -> Result<(), String> {
        let attempt = OwnAttempt::new(server, Method::GET, &self.spec.path, self.host.as_ref(), self.spec.timeout)?;
        let status = attempt.send(attempt.connect().await?).await?;
        if status.is_success() || status.is_redirection() { Ok(()) } else { Err(format!("it responded with {status}")) }
    }
}

/// Updates the reachability of these upstreams, until one turns out to be reachable. Returns whether one has.
pub(super) async fn probe_any(servers: &[Arc<UpstreamServer>], host: Option<&HeaderValue>, timeout: Duration) -> bool {
    let probes: FuturesUnordered<_> = servers.iter().map(|server| probe(server, host, timeout)).collect();
    probes.any(|result| std::future::ready(result.is_ok())).await
}

/// Connects as a request for this `Host` would. It sends a request only if connections have not been enough lately.
async fn probe(server: &UpstreamServer, host: Option<&HeaderValue>, timeout: Duration) -> Result<(), String> {
    server.opener.names.first_lookup().await;
    let attempt = OwnAttempt::new(server, Method::OPTIONS, "/", host, timeout)?;
    let connection = attempt.connect().await?;
    if server.reachability.needs_response() {
        attempt.send(connection).await?;
    }
    Ok(())
}

/// A request that no client has sent. Each step records its result in the upstream's reachability.
struct OwnAttempt<'a> {
    server: &'a UpstreamServer,
    outgoing: OutgoingRequest<'static>,
    began: Instant,
    /// For both steps together.
    timeout: Duration,
}

impl<'a> OwnAttempt<'a> {
    fn new(server: &'a UpstreamServer, method: Method, path: &str, host: Option<&HeaderValue>, timeout: Duration) -> Result<Self, String> {
        let mut request = Request::builder().method(method).uri(path).header(header::USER_AGENT, "isochrone-health");
        if let Some(host) = host {
            request = request.header(header::HOST, host);
        }
        let request = request.body(crate::body::empty()).map_err(|error| error.to_string())?;
        let sending = Sending { client: IpAddr::V4(Ipv4Addr::UNSPECIFIED), interim: Arc::new(NoInterim) };
        Ok(Self { server, outgoing: OutgoingRequest::new(request, sending), began: Instant::now(), timeout })
    }

    async fn connect(&self) -> Result<UpstreamConnection, String> {
        let UpstreamServer { opener, reachability, .. } = self.server;
        let need = self.outgoing.need(&opener.url, false, None, self.began);
        // It does not count against `max_connections`.
        let slot = UpstreamCapacity::new(0, 0).slot().expect("there is no bound");
        let opened = self.in_time(opener.open(&need, slot, self.timeout)).await;
        let (connection, _) = opened.inspect_err(|_| reachability.record_no_connection())?;
        reachability.record_connection();
        Ok(connection)
    }

    async fn send(&self, mut connection: UpstreamConnection) -> Result<StatusCode, String> {
        let UpstreamServer { opener, reachability, .. } = self.server;
        let response =
            self.in_time(exchange(&mut connection, &opener.url, &self.outgoing, Instant::now(), self.timeout, self.timeout)).await;
        let status = response.inspect_err(|_| reachability.record_no_response())?.status();
        reachability.record_response();
        Ok(status)
    }

    async fn in_time<T>(&self, step: impl Future<Output = Result<T, impl ToString>>) -> Result<T, String> {
        match timeout_at(self.began + self.timeout, Box::pin(step)).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {:?}", self.timeout)),
        }
    }
}
