//! Outbound calls and channels: deadlines, retries within the budget, and classification of failures (rules M7, M8).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{NodeId, lock};
use tokio::time::{Instant, timeout_at};

use crate::channel::{Channel, ChannelHold};
use crate::health::CallOutcome;
use crate::links::PeerLink;
use crate::peers::Liveness;
use crate::shared::MeshCore;
use crate::wire::{FrameError, OpeningFrame, ResponseFrame, Traffic, frame_of, length_of, read_frame, read_header};
use crate::{Call, CallError, PeerBytes, PeerIdentity, ServiceId, dial, metrics};

/// The initial backoff before a retry. It doubles with each attempt.
const RETRY_WAIT: Duration = Duration::from_millis(10);

/// Calls a peer. If the call allows retries, retries it while the deadline and the budget permit.
pub(crate) async fn call(core: &Arc<MeshCore>, to: NodeId, call: &Call) -> Result<PeerBytes, CallError> {
    let started = Instant::now();
    let deadline = started + call.deadline.min(core.options.bounds.deadline_max);
    core.budget.deposit();
    let mut wait = RETRY_WAIT;
    // An earlier attempt may have sent the request, even if the last one did not.
    let mut sent = false;
    let outcome = loop {
        let error = match attempt(core, to, call, deadline).await {
            Ok(response) => break Ok(response),
            Err(error) => error,
        };
        sent |= !error.is_unsent();
        let time_left = Instant::now() + wait < deadline;
        if !(call.retries && error.is_transient() && time_left && may_retry(core)) {
            break Err(if sent && error.is_unsent() { CallError::Broken { to, reason: error.to_string() } } else { error });
        }
        tokio::time::sleep(wait).await;
        wait *= 2;
    };
    match &outcome {
        Ok(_) => core.calls.answered(call.service, started.elapsed()),
        Err(error) => core.calls.failed(call.service, error),
    }
    outcome
}

fn may_retry(core: &MeshCore) -> bool {
    let allowed = core.budget.withdraw();
    metrics::retry(allowed);
    allowed
}

async fn attempt(core: &Arc<MeshCore>, to: NodeId, call: &Call, deadline: Instant) -> Result<PeerBytes, CallError> {
    check_body(core, &call.body)?;
    if to == core.me.identity.node {
        return call_self(core, call, deadline).await;
    }
    let link = link_to(core, to, call.class, deadline).await?;
    call_over(core, &link, call, deadline).await
}

fn check_body(core: &MeshCore, body: &Bytes) -> Result<(), CallError> {
    let bytes_max = core.options.bounds.frame_bytes_max;
    if body.len() > bytes_max {
        return Err(CallError::TooLarge { bytes: body.len(), bytes_max });
    }
    if core.has_left() { Err(CallError::Left) } else { Ok(()) }
}

async fn call_self(core: &MeshCore, call: &Call, deadline: Instant) -> Result<PeerBytes, CallError> {
    let response = core.service.answer(&core.me.identity, call.service, PeerBytes::own(call.body.clone()), deadline);
    match timeout_at(deadline, response).await {
        Ok(response) => response.map(PeerBytes::own).map_err(|refused| CallError::Refused(refused.0)),
        Err(_) => Err(CallError::Deadline { sent: true }),
    }
}

/// Calls the daemon at an address, connecting first if necessary.
pub(crate) async fn call_addr(core: &Arc<MeshCore>, addr: &str, call: &Call) -> Result<(PeerIdentity, Bytes), CallError> {
    check_body(core, &call.body)?;
    let deadline = Instant::now() + call.deadline.min(core.options.bounds.deadline_max);
    let known = lock(&core.links).at(addr);
    let link = match known {
        Some(link) => link,
        None => match timeout_at(deadline, dial::dial_name(core, addr, Traffic::Foreground, None)).await {
            Ok(dialed) => dialed.map_err(|error| CallError::Unreachable { to: addr.to_owned(), reason: error.to_string() })?,
            Err(_) => return Err(CallError::Deadline { sent: false }),
        },
    };
    let response = call_over(core, &link, call, deadline).await?;
    Ok((link.profile.identity.clone(), response.bytes))
}

/// Opens a channel. If the peer rejects it, the first receive fails.
pub(crate) async fn open(core: &Arc<MeshCore>, to: NodeId, service: ServiceId, class: Traffic) -> Result<Channel, CallError> {
    check_body(core, &Bytes::new())?;
    let deadline = Instant::now() + core.connect_wait(to);
    let link = link_to(core, to, class, deadline).await?;
    let hold = ChannelHold::new(core, &link, service, None);
    let (mut send, receive) = open_stream(&link, deadline).await?;
    let opening = frame_of(&OpeningFrame::Channel { service });
    send.write_all(&opening).await.map_err(|e| CallError::Broken { to, reason: e.to_string() })?;
    Ok(Channel::opened(send, receive, link.version, core.options.bounds.frame_bytes_max, hold))
}

/// Returns the connection to use, waiting up to `connect_wait` for one to be established.
async fn link_to(core: &Arc<MeshCore>, to: NodeId, class: Traffic, deadline: Instant) -> Result<Arc<PeerLink>, CallError> {
    if let Some(link) = core.best(to, class) {
        return Ok(link);
    }
    if core.table.load().get(to).is_none_or(|peer| peer.liveness == Liveness::Left) {
        return Err(CallError::NoSuchPeer(to));
    }
    let until = deadline.min(Instant::now() + core.connect_wait(to));
    // Subscribe before checking the links again, so that no change is missed.
    let mut changes = core.link_changes.subscribe();
    loop {
        if let Some(link) = core.best(to, class) {
            return Ok(link);
        }
        // The last dial attempt failed. Report that instead of waiting for the next attempt.
        if let Some(reason) = lock(&core.dialing).failures.get(&to).cloned() {
            return Err(CallError::Unreachable { to: to.to_string(), reason });
        }
        dial::dial_once(core, to, class);
        if timeout_at(until, changes.changed()).await.is_err() {
            return Err(CallError::Unreachable { to: to.to_string(), reason: "still connecting".to_owned() });
        }
    }
}

async fn open_stream(link: &PeerLink, deadline: Instant) -> Result<(quinn::SendStream, quinn::RecvStream), CallError> {
    match timeout_at(deadline, link.connection.open_bi()).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(CallError::Unreachable { to: link.node().to_string(), reason: error.to_string() }),
        Err(_) => Err(CallError::Deadline { sent: false }),
    }
}

/// Sends one request and reads its response, on a new stream of `link`.
async fn call_over(core: &MeshCore, link: &PeerLink, call: &Call, deadline: Instant) -> Result<PeerBytes, CallError> {
    let (started, _in_use) = (Instant::now(), link.activity.begin_call(core.now()));
    let (send, receive) = open_stream(link, deadline).await?;
    let outcome = match timeout_at(deadline, exchange(core, link, call, deadline, send, receive)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(CallError::Deadline { sent: true }),
    };
    // Bulk transfers do not reflect how quickly a peer responds.
    if link.traffic == Traffic::Foreground {
        match &outcome {
            Ok(_) | Err(CallError::Refused(_)) => core.record_call(link.node(), CallOutcome::Answered(started.elapsed())),
            Err(CallError::Deadline { .. }) => core.record_call(link.node(), CallOutcome::TimedOut),
            Err(_) => core.record_call(link.node(), CallOutcome::Failed),
        }
    }
    outcome
}

async fn exchange(
    core: &MeshCore,
    link: &PeerLink,
    call: &Call,
    deadline: Instant,
    mut send: quinn::SendStream,
    mut receive: quinn::RecvStream,
) -> Result<PeerBytes, CallError> {
    let to = link.node();
    let left = deadline.saturating_duration_since(Instant::now());
    let deadline_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
    let opening = frame_of(&OpeningFrame::Call { service: call.service, deadline_ms });
    let length = Bytes::copy_from_slice(&length_of(&call.body));
    let written = send.write_all_chunks(&mut [opening, length, call.body.clone()]).await;
    // A busy peer stops reading the request, but its `Busy` response can still be read.
    if let Err(error) = written
        && !matches!(error, quinn::WriteError::Stopped(_))
    {
        return Err(CallError::Broken { to, reason: error.to_string() });
    }
    let _ = send.finish();
    let broken = |error: FrameError| CallError::Broken { to, reason: error.to_string() };
    match read_header(&mut receive, "response").await.map_err(broken)? {
        ResponseFrame::Done => {}
        ResponseFrame::Refused(reason) => return Err(CallError::Refused(reason)),
        ResponseFrame::Busy => return Err(CallError::Busy(to)),
        ResponseFrame::Late => return Err(CallError::Late(to)),
        ResponseFrame::Overran => return Err(CallError::Deadline { sent: true }),
        ResponseFrame::Open => return Err(broken(FrameError::Malformed("response"))),
    }
    let body = read_frame(&mut receive, core.options.bounds.frame_bytes_max).await.map_err(broken)?;
    body.map(|bytes| PeerBytes { version: link.version, bytes }).ok_or_else(|| broken(FrameError::Malformed("response without a body")))
}
