//! Health checks: each upstream is asked for a path from time to time, over a connection of its own.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::{HeaderValue, Request, StatusCode, header};
use isochrone_config::HealthSpec;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

use super::Sending;
use super::capacity::UpstreamCapacity;
use super::connections::UpstreamConnection;
use super::outgoing::OutgoingRequest;
use super::server::UpstreamServer;
use crate::visitor::NoInterim;

/// How one upstream is asked.
#[derive(Debug, Clone)]
pub(super) struct HealthProbe {
    pub(super) spec: HealthSpec,
    /// The `Host` that it sees; `None`: its own name.
    pub(super) host: Option<HeaderValue>,
    pub(super) seed: u64,
}

impl HealthProbe {
    /// Asks until the upstream is gone. The first question comes after a part of the interval, so that those of many daemons spread.
    pub(super) async fn run(self, server: Weak<UpstreamServer>) {
        let mut pause = self.spec.every.mul_f64(SmallRng::seed_from_u64(self.seed).random());
        loop {
            sleep(pause).await;
            let Some(server) = server.upgrade() else { return };
            let began = Instant::now();
            let answer = timeout(self.spec.timeout, self.ask(&server)).await;
            let late = || format!("no answer within {:?}", self.spec.timeout);
            let answer = answer.unwrap_or_else(|_| Err(late()));
            server.health.check(answer.map_err(|reason| format!("GET {}: {reason}", self.spec.path)));
            pause = self.spec.every.saturating_sub(began.elapsed()).max(Duration::from_millis(100));
        }
    }

    async fn ask(&self, server: &UpstreamServer) -> Result<(), String> {
        let mut request = Request::get(self.spec.path.as_str()).body(crate::body::empty()).map_err(|error| error.to_string())?;
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static("isochrone-health"));
        if let Some(host) = &self.host {
            request.headers_mut().insert(header::HOST, host.clone());
        }
        let sending = Sending { client: IpAddr::V4(Ipv4Addr::UNSPECIFIED), interim: Arc::new(NoInterim) };
        let mut outgoing = OutgoingRequest::new(request, sending, Instant::now());
        let url = &server.opener.url;
        let need = outgoing.need(url, false, None, Instant::now());
        // What a busy upstream may have is not taken from its visitors.
        let slot = UpstreamCapacity::new(0, 0).slot().expect("there is no bound");
        let (connection, _) = server.opener.open(&need, slot).await?;
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let status = match connection {
            UpstreamConnection::Http1(mut connection) => {
                let request = outgoing.http1(url, false).map_err(|error| text(&error))?;
                connection.send(request).await.map_err(|(fault, _)| text(&fault))?.status()
            }
            UpstreamConnection::Http2(connection) => {
                let request = outgoing.http2(url, false).map_err(|error| text(&error))?;
                connection.send(request, &outgoing.interim).await.map_err(|fault| text(&fault))?.response.status()
            }
            UpstreamConnection::Dedicated(..) => return Err("a health check asks for no upgrade".to_owned()),
        };
        verdict(status)
    }
}

fn verdict(status: StatusCode) -> Result<(), String> {
    if status.is_success() || status.is_redirection() { Ok(()) } else { Err(format!("it answered {status}")) }
}
