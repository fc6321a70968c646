//! One attempt to get a response from one upstream.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{HeaderMap, Response, StatusCode};
use isochrone_config::TransferSpec;
use tokio::time::{Instant, sleep_until};

use super::connections::UpstreamConnection;
use super::error::ExchangeError;
use super::outgoing::OutgoingRequest;
use super::response_body::{BodySource, attach_body};
use super::retry::is_retryable_status;
use super::server::{ConnectionLease, NoConnection, UpstreamServer};
use super::url::UpstreamUrl;
use super::{extended_connect, upgrade};
use crate::body::{ResponseBody, empty};

/// The outcome of an attempt.
pub(super) struct Attempt {
    pub(super) result: Result<Response<ResponseBody>, AttemptError>,
    /// How long it took to get a connection. Zero for a reused one.
    pub(super) connected: Duration,
    pub(super) took: Duration,
    /// The connection was already open.
    pub(super) is_reused: bool,
}

/// Why an attempt failed.
pub(super) enum AttemptError {
    NoConnection(NoConnection),
    Exchange(ExchangeError),
}

/// The headers of a response, with the protocol's body type if it is the final one.
pub(super) enum Received<B> {
    Interim(StatusCode, HeaderMap),
    Final(Response<B>),
}

/// Sends the request to this upstream and records the outcome in its health and metrics. `opened_after` rules out older connections.
pub(super) async fn try_once(
    server: &Arc<UpstreamServer>,
    transfer: &TransferSpec,
    outgoing: &OutgoingRequest<'_>,
    opened_after: Option<Instant>,
) -> Attempt {
    let began = Instant::now();
    server.meter.tries.increment(1);
    let mut lease = match server.connect(outgoing.need(&server.opener.url, transfer.send_proxy > 0, opened_after, began), transfer).await {
        Ok(lease) => lease,
        Err(error) => {
            if let NoConnection::Unreachable(reason) = &error {
                server.meter.refused.increment(1);
                server.health.fail(reason);
                server.reachability.record_no_connection();
            }
            let took = began.elapsed();
            return Attempt { result: Err(AttemptError::NoConnection(error)), connected: took, took, is_reused: false };
        }
    };
    let is_reused = lease.is_reused;
    let may_have_waited = !is_reused || server.capacity.is_bounded() || server.opener.tls.is_some();
    let sent = if may_have_waited { Instant::now() } else { began };
    let connected = if is_reused { Duration::ZERO } else { sent - began };
    let (connection, url) = lease.parts();
    let result = match exchange(connection, url, outgoing, sent, transfer.first_byte_timeout, transfer.between_bytes_timeout).await {
        Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => Box::pin(switch_protocols(response, lease)).await,
        Ok(response) => Ok(attach_body(response, lease, outgoing.body.progress(), transfer.between_bytes_timeout)),
        Err(error) => Err(error),
    };
    let now = Instant::now();
    let took = now - began;
    if result.is_ok() {
        server.reachability.record_response();
    }
    match &result {
        Ok(response) if transfer.retry_on_5xx && is_retryable_status(outgoing.method(), response.status()) => {
            server.health.fail(&format!("it responded with {}", response.status()));
        }
        Ok(_) => server.succeed(took, now),
        Err(_) if outgoing.body.progress().is_some_and(|upload| upload.is_client_at_fault()) => {}
        Err(error) => record_failure(server, error, is_reused),
    }
    Attempt { result: result.map_err(AttemptError::Exchange), connected, took, is_reused }
}

/// Counts a failure. It affects the upstream's health unless an idle connection had died.
fn record_failure(server: &UpstreamServer, error: &ExchangeError, is_reused: bool) {
    let (counter, affects_health) = match error {
        ExchangeError::NotSent(_) => (&server.meter.unsent, !is_reused),
        ExchangeError::NoResponse(_) => (&server.meter.broken, !is_reused),
        ExchangeError::Reset(_) => (&server.meter.broken, true),
        ExchangeError::Invalid(_) => (&server.meter.invalid, true),
        ExchangeError::Timeout => (&server.meter.timed_out, true),
        ExchangeError::Client(_) => return,
    };
    counter.increment(1);
    if affects_health {
        server.health.fail(&error.to_string());
        server.reachability.record_no_response();
    }
}

/// Sends the request on this connection and waits for the headers of the final response.
pub(super) async fn exchange(
    connection: &mut UpstreamConnection,
    url: &UpstreamUrl,
    outgoing: &OutgoingRequest<'_>,
    sent: Instant,
    first_byte_timeout: Duration,
    stall_timeout: Duration,
) -> Result<Response<BodySource>, ExchangeError> {
    match connection {
        UpstreamConnection::Http1(connection) => {
            let mut exchange = connection.send(outgoing, url, stall_timeout);
            Ok(final_response(|cx| exchange.poll_response(cx), outgoing, sent, first_byte_timeout).await?.map(BodySource::Http1))
        }
        UpstreamConnection::Http2(connection) => {
            let mut exchange = connection.send(outgoing.http2_head(url)?, outgoing.send_body())?;
            let response = final_response(|cx| exchange.poll_response(cx), outgoing, sent, first_byte_timeout).await;
            if matches!(response, Err(ExchangeError::Timeout)) {
                connection.retire();
            }
            Ok(response?.map(BodySource::Http2))
        }
        UpstreamConnection::ExtendedConnect(wire, _) => {
            let (Some(wire), Some(protocol)) = (wire.take(), &outgoing.upgrade) else {
                return Err(ExchangeError::NotSent("the connection is reserved for one upgrade".to_owned()));
            };
            let mut response = Box::pin(extended_connect::upgrade(wire, outgoing.http2_head(url)?, protocol));
            let poll = |cx: &mut Context<'_>| response.as_mut().poll(cx).map_ok(Received::Final);
            Ok(final_response(poll, outgoing, sent, first_byte_timeout).await?.map(BodySource::ExtendedConnect))
        }
    }
}

/// Waits for the final response and forwards interim ones. The timeout runs only while the origin is the one being waited for.
async fn final_response<B>(
    mut poll_response: impl FnMut(&mut Context<'_>) -> Poll<Result<Received<B>, ExchangeError>>,
    outgoing: &OutgoingRequest<'_>,
    mut since: Instant,
    limit: Duration,
) -> Result<Response<B>, ExchangeError> {
    let mut timer = pin!(sleep_until(since + limit));
    loop {
        let next = poll_fn(|cx| match poll_response(cx) {
            Poll::Ready(received) => Poll::Ready(received.map(Some)),
            Poll::Pending => timer.as_mut().poll(cx).map(|()| Ok(None)),
        });
        let interim = match next.await? {
            Some(Received::Final(response)) => return Ok(response),
            Some(Received::Interim(status, headers)) => Some(Box::pin(outgoing.forward_interim(status, headers))),
            None => None,
        };
        if let Some(interim) = interim {
            interim.await;
        }
        // Also checked after an interim response, because an endless stream of them would keep the timer from being polled.
        if Instant::now() >= since + limit {
            since = outgoing.body.progress_since(since).ok_or(ExchangeError::Timeout)?;
            timer.as_mut().reset(since + limit);
        }
    }
}

/// Hands the connection over in the extensions of the 101. The request counts as in flight until the connection closes.
async fn switch_protocols(response: Response<BodySource>, lease: ConnectionLease) -> Result<Response<ResponseBody>, ExchangeError> {
    let mut response = response.map(|_| empty());
    let request = lease.server().begin();
    match lease.into_connection() {
        UpstreamConnection::Http1(connection) => {
            let (wire, read_ahead) = connection.into_parts();
            wire.state.upgrade(request);
            response.extensions_mut().insert(upgrade::on_upgrade(wire, &read_ahead).await?);
        }
        UpstreamConnection::ExtendedConnect(_, state) => state.upgrade(request),
        // `h2` reports every 1xx as an interim response.
        UpstreamConnection::Http2(_) => {}
    }
    Ok(response)
}

impl fmt::Display for AttemptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoConnection(NoConnection::Unreachable(text) | NoConnection::Full(text)) => f.write_str(text),
            Self::Exchange(error) => error.fmt(f),
        }
    }
}
