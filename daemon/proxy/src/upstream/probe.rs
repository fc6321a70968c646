//! Active health checks: a periodic GET to each upstream, on its own connection.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use http::{HeaderValue, Request, header};
use isochrone_config::HealthSpec;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

use super::Sending;
use super::attempt::exchange;
use super::capacity::UpstreamCapacity;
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
            let response = timeout(self.spec.timeout, self.check(&server)).await;
            let timed_out = || format!("no response within {:?}", self.spec.timeout);
            let response = response.unwrap_or_else(|_| Err(timed_out()));
            server.health.check(response.map_err(|reason| format!("GET {}: {reason}", self.spec.path)));
            pause = self.spec.every.saturating_sub(began.elapsed()).max(Duration::from_millis(100));
        }
    }

    async fn check(&self, server: &UpstreamServer) -> Result<(), String> {
        let mut request = Request::get(self.spec.path.as_str()).body(crate::body::empty()).map_err(|error| error.to_string())?;
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static("isochrone-health"));
        if let Some(host) = &self.host {
            request.headers_mut().insert(header::HOST, host.clone());
        }
        let sending = Sending { client: IpAddr::V4(Ipv4Addr::UNSPECIFIED), interim: Arc::new(NoInterim) };
        let outgoing = OutgoingRequest::new(request, sending);
        let url = &server.opener.url;
        let need = outgoing.need(url, false, None, Instant::now());
        // Health checks do not count against `max_connections`.
        let slot = UpstreamCapacity::new(0, 0).slot().expect("there is no bound");
        let (mut connection, _) = server.opener.open(&need, slot, self.spec.timeout).await?;
        let response = exchange(&mut connection, url, &outgoing, Instant::now(), self.spec.timeout, self.spec.timeout).await;
        let status = response.map_err(|error| error.to_string())?.status();
        if status.is_success() || status.is_redirection() { Ok(()) } else { Err(format!("it responded with {status}")) }
    }
}

/// Whether one of these upstreams accepts a connection in time.
pub(super) async fn is_any_reachable(servers: Vec<Arc<UpstreamServer>>, within: Duration) -> bool {
    let attempts: FuturesUnordered<_> = servers.iter().map(|server| server.opener.reach(within)).collect();
    timeout(within, attempts.any(|reached| std::future::ready(reached.is_ok()))).await.unwrap_or(false)
}
