//! One try to have a request answered by one upstream.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::{Response, StatusCode};
use isochrone_config::TransferSpec;
use tokio::time::{Instant, sleep_until};

use super::UpstreamError;
use super::answer_body::{AnswerSource, answer};
use super::connections::UpstreamConnection;
use super::extended_connect::upgrade;
use super::fault::ExchangeFault;
use super::outgoing::OutgoingRequest;
use super::retry::is_worth_another;
use super::server::{ConnectionLease, NoConnection, UpstreamServer};
use crate::body::ResponseBody;

/// What came of a try.
pub(super) struct AttemptEnd {
    pub(super) result: Result<Response<ResponseBody>, TryFault>,
    /// How long it took to have a connection; zero for one that was there.
    pub(super) connected: Duration,
    pub(super) took: Duration,
    /// Whether the connection had served others before.
    pub(super) was_used: bool,
}

/// Why a try failed.
pub(super) enum TryFault {
    /// The request never left.
    NoConnection(NoConnection),
    /// It did, or was about to.
    Exchange(ExchangeFault),
}

/// Sends the request to that upstream, over a connection opened after that moment if there is one.
pub(super) async fn try_once(
    server: &Arc<UpstreamServer>,
    transfer: &TransferSpec,
    outgoing: &mut OutgoingRequest<'_>,
    opened_after: Option<Instant>,
) -> AttemptEnd {
    let began = Instant::now();
    server.meter.tries.increment(1);
    let need = outgoing.need(&server.opener.url, transfer.send_proxy > 0, opened_after, began);
    let mut lease = match server.connect(&need).await {
        Ok(lease) => lease,
        Err(fault) => {
            if let NoConnection::Unreachable(reason) = &fault {
                server.meter.refused.increment(1);
                server.health.fail(reason);
            }
            let took = began.elapsed();
            return AttemptEnd { result: Err(TryFault::NoConnection(fault)), connected: took, took, was_used: false };
        }
    };
    let was_used = lease.was_used;
    let connected = if was_used { Duration::ZERO } else { began.elapsed() };
    let result = match lease.direct().filter(|_| outgoing.has_answer_alone()) {
        Some((connection, notes, url)) => {
            let sent = if was_used && !server.capacity.is_bounded() { began } else { Instant::now() };
            let asked = wait(pin!(connection.ask(outgoing, url, notes)), outgoing, sent, transfer.first_byte_timeout).await;
            asked.flatten().map(|response| answer(response.map(AnswerSource::Direct), lease, transfer.between_bytes_timeout))
        }
        None => Box::pin(exchange(lease, transfer, outgoing)).await,
    };
    let now = Instant::now();
    let took = now - began;
    match &result {
        Ok(response) if transfer.retry_on_5xx && is_worth_another(&outgoing.method, response.status()) => {
            server.health.fail(&format!("it answered {}", response.status()));
        }
        Ok(_) => server.succeed(took, now),
        Err(fault) => note(server, fault, was_used),
    }
    AttemptEnd { result: result.map_err(TryFault::Exchange), connected, took, was_used }
}

/// Counts a failure; it tells of the upstream's health unless an idle connection had died or the visitor left.
fn note(server: &UpstreamServer, fault: &ExchangeFault, was_used: bool) {
    let (counter, says_something) = match fault {
        ExchangeFault::Unsent(_) => (&server.meter.unsent, !was_used),
        ExchangeFault::Silent(_) => (&server.meter.broken, !was_used),
        ExchangeFault::Broken(_) => (&server.meter.broken, true),
        ExchangeFault::Garbage(_) => (&server.meter.garbage, true),
        ExchangeFault::Late => (&server.meter.late, true),
        ExchangeFault::Visitor(_) => return,
    };
    counter.increment(1);
    if says_something {
        server.health.fail(&fault.to_string());
    }
}

/// Sends the request over a connection that a task of its own drives, and gives the answer with its body still to come.
async fn exchange(
    mut lease: ConnectionLease,
    transfer: &TransferSpec,
    outgoing: &mut OutgoingRequest<'_>,
) -> Result<Response<ResponseBody>, ExchangeFault> {
    let server = lease.server();
    let was_used = lease.was_used;
    let unsent = |error: UpstreamError| ExchangeFault::Unsent(error.to_string());
    let limit = transfer.first_byte_timeout;
    let response = match lease.connection() {
        UpstreamConnection::Http1(connection) => {
            let may_be_repeated = outgoing.is_idempotent() && (was_used || transfer.retry_on_5xx);
            let mut request = outgoing.http1(&server.opener.url, may_be_repeated).map_err(unsent)?;
            outgoing.interim.listen(&mut request);
            let sent = wait(pin!(connection.send(request)), outgoing, Instant::now(), limit).await?;
            sent.map(|response| response.map(AnswerSource::Http1)).map_err(|(fault, head)| {
                if let Some(head) = head {
                    outgoing.restore(head);
                }
                fault
            })?
        }
        UpstreamConnection::Http2(connection) => {
            let request = outgoing.http2(&server.opener.url, true).map_err(unsent)?;
            let interim = Arc::clone(&outgoing.interim);
            let sent = wait(pin!(connection.send(request, &interim)), outgoing, Instant::now(), limit).await??;
            AnswerSource::http2(sent.response, sent.upload)
        }
        UpstreamConnection::Dedicated(wire, _) => {
            let protocol = outgoing.upgrade.clone().ok_or_else(|| ExchangeFault::Garbage("no protocol was asked for".to_owned()))?;
            let request = outgoing.http2(&server.opener.url, true).map_err(unsent)?;
            let wire = wire.take().ok_or_else(|| ExchangeFault::Unsent("the connection was used before".to_owned()))?;
            wait(pin!(upgrade(wire, request, &protocol)), outgoing, Instant::now(), limit).await??.map(AnswerSource::Http1)
        }
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        lease.upgrade();
        return Ok(response.map(|_| crate::body::empty()));
    }
    Ok(answer(response, lease, transfer.between_bytes_timeout))
}

/// Waits for the head of an answer, and passes interim ones on meanwhile. An upload that moves is no silence.
async fn wait<T>(
    mut answer: Pin<&mut impl Future<Output = T>>,
    outgoing: &OutgoingRequest<'_>,
    mut heard: Instant,
    limit: Duration,
) -> Result<T, ExchangeFault> {
    let mut silence = pin!(sleep_until(heard + limit));
    loop {
        let event = poll_fn(|cx| {
            if let Some((status, fields)) = outgoing.interim.poll_next(cx) {
                return Poll::Ready(AttemptEvent::Interim(status, fields));
            }
            if let Poll::Ready(answer) = answer.as_mut().poll(cx) {
                return Poll::Ready(AttemptEvent::Answer(answer));
            }
            Pin::new(&mut silence).as_mut().poll(cx).map(|()| AttemptEvent::Silence)
        });
        match event.await {
            AttemptEvent::Answer(answer) => {
                while let Some((status, fields)) = outgoing.interim.take() {
                    outgoing.pass(status, fields).await;
                }
                return Ok(answer);
            }
            AttemptEvent::Interim(status, fields) => outgoing.pass(status, fields).await,
            AttemptEvent::Silence => {
                heard = outgoing.body.moved_since(heard).ok_or(ExchangeFault::Late)?;
                silence.as_mut().reset(heard + limit);
            }
        }
    }
}

enum AttemptEvent<T> {
    Answer(T),
    Interim(StatusCode, http::HeaderMap),
    Silence,
}

impl fmt::Display for TryFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoConnection(NoConnection::Unreachable(text) | NoConnection::Full(text)) => f.write_str(text),
            Self::Exchange(fault) => fault.fmt(f),
        }
    }
}
