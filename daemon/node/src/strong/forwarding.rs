//! Forwards a proposal to another daemon, which runs it (Q12, Q13).
//!
//! Forwarded proposals share a channel with acceptor requests, and are batched into frames with them. If the channel breaks, both ends
//! abandon the proposals that were forwarded on it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::{NodeId, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{Failure, FailureReason, KeyName, OperationStats, Outcome, Proposal, ProposalKind};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::QuorumEngine;
use super::in_flight::Waiter;
use super::links::{BULK_BYTES, LinkMessage, QuorumLink};
use super::operate::{FinishedOperation, ProposalOutcome, StrongRequest};
use super::outbox::LinkOutbox;
use super::write_patterns::WritePattern;
use crate::cluster::format::OUTBID_OWNERS;
use crate::cluster::forward_targets::ForwardTicket;
use crate::strong::path::StrongPath;
use crate::wire;

/// Added to the timeout of a liveness probe. If the probe times out, the proposal continues locally.
const GRACE: Duration = Duration::from_millis(60);
/// The minimum delay before the first liveness probe to a daemon that runs a forwarded proposal. `PROBE_INTERVAL` is the interval after
/// that.
const PROBE_DELAY: Duration = Duration::from_millis(25);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The time allowed for the result of a forwarded proposal, in addition to the round trip.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);

/// The message that forwards a proposal.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ForwardedProposal {
    /// Matches the response to this request on the channel.
    number: u64,
    /// The key.
    key: KeyName,
    /// The proposal.
    wish: Proposal,
    /// How long the receiver may run it, in milliseconds.
    patience_ms: u64,
}

/// The response to a forwarded proposal.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ForwardedResult {
    /// The number of the request.
    number: u64,
    result: Result<Outcome, Failure>,
    /// The protocol steps that the remote proposer took.
    course: OperationStats,
    /// The key's write pattern, as the owner sees it. After a failure it is set only if rounds were lost to other writers, since cluster
    /// format 8.
    habit: Option<WritePattern>,
    /// The highest ballot counter that the remote proposer has seen. A later write of the key from elsewhere must exceed it.
    counter: u64,
}

impl ForwardedResult {
    /// The response to a proposal that was not started.
    fn refused(number: u64, reason: FailureReason) -> Self {
        Self { number, result: Err(Failure::NothingHappened(reason)), course: OperationStats::default(), habit: None, counter: 0 }
    }
}

/// A channel on which a peer forwards proposals to this daemon.
#[derive(Debug)]
pub(super) struct ForwardingChannel {
    pub(super) from: NodeId,
    pub(super) outbox: Arc<LinkOutbox>,
}

/// The peer that waits for a proposal that it forwarded.
#[derive(Debug)]
pub(super) struct RemoteWaiter {
    channel: Arc<ForwardingChannel>,
    number: u64,
    key: KeyName,
    pattern: Option<WritePattern>,
}

/// The tasks that wait for proposals forwarded on one channel.
#[derive(Debug, Default)]
pub(crate) struct PendingForwards {
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<ForwardedResult>>>,
    /// When the peer last responded to any request on the channel.
    responded_at: Mutex<Option<Instant>>,
}

impl PendingForwards {
    /// Records that the peer is alive.
    pub(crate) fn record_response(&self) {
        *lock(&self.responded_at) = Some(Instant::now());
    }

    fn has_recent_response(&self) -> bool {
        lock(&self.responded_at).is_some_and(|at| at.elapsed() < PROBE_DELAY)
    }

    /// Delivers a response. The waiting task may be gone.
    pub(crate) fn end(&self, back: ForwardedResult) {
        if let Some(waiting) = lock(&self.waiting).remove(&back.number) {
            let _ = waiting.send(back);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.waiting).is_empty()
    }

    /// Fails all waiting tasks, because the channel has closed.
    pub(crate) fn close(&self) {
        lock(&self.waiting).clear();
    }
}

/// A proposal that is in flight at another daemon.
pub(super) struct PendingForward {
    link: Arc<QuorumLink>,
    number: u64,
    back: oneshot::Receiver<ForwardedResult>,
    _ticket: ForwardTicket,
}

impl PendingForward {
    /// Waits until `until` for a late result.
    pub(super) async fn result(mut self, until: Instant) -> Option<Result<Outcome, Failure>> {
        if self.back.is_terminated() {
            return None;
        }
        Some(timeout_at(until, &mut self.back).await.ok()?.ok()?.result)
    }

    /// Sends the proposal. Returns `None` if it cannot be queued.
    fn new(link: Arc<QuorumLink>, number: u64, message: &[u8], ticket: ForwardTicket) -> Option<Self> {
        let (sender, back) = oneshot::channel();
        lock(&link.pending_forwards.waiting).insert(number, sender);
        let pending = Self { link, number, back, _ticket: ticket };
        pending.link.outbox.push(message).then_some(pending)
    }
}

impl Drop for PendingForward {
    fn drop(&mut self) {
        lock(&self.link.pending_forwards.waiting).remove(&self.number);
    }
}

/// The result of forwarding a proposal.
pub(super) enum ForwardOutcome {
    /// It finished at the other daemon.
    Ended(FinishedOperation),
    /// The other daemon is not running it. It must continue locally, and is not forwarded again.
    Returned(Proposal),
    /// The same, because it kept losing there to other writers. A local attempt would be one more of them (Q13).
    Outbid(Proposal),
    /// It must continue locally, but may still be in flight at the other daemon.
    Lost(Proposal, PendingForward),
}

impl StrongPath {
    /// Forwards a proposal to `to`. If that fails, returns the proposal, marked with whether an accept may have been sent (Q10).
    pub(super) async fn forward_proposal(&self, to: NodeId, key: &KeyName, mut proposal: Proposal, until: Instant) -> ForwardOutcome {
        proposal.handed_over = true;
        lock(&self.strong.proposer).cool(key);
        let Some(mut pending) = self.strong.send_proposal(to, key, &proposal, until) else {
            return self.count_returned(ForwardOutcome::Returned(proposal));
        };
        let sent_at = Instant::now();
        let back = match timeout_at(until.min(sent_at + PROBE_DELAY), &mut pending.back).await {
            Ok(back) => back.ok(),
            Err(_) => tokio::select! {
                biased;
                back = timeout_at(until, &mut pending.back) => back.ok().and_then(Result::ok),
                () = Box::pin(self.wait_until_unresponsive(to, &pending.link, sent_at, key, proposal.bytes())) => None,
            },
        };
        if let Some(back) = &back {
            lock(&self.strong.proposer).exceed_counter(back.counter);
        }
        match back {
            Some(ForwardedResult { result: Ok(outcome), course, habit, .. }) => {
                habit.into_iter().for_each(|habit| self.strong.record_write_pattern(key, habit));
                ForwardOutcome::Ended(FinishedOperation::new(Ok(outcome), course, Some(to)))
            }
            Some(ForwardedResult { result: Err(failure), habit, .. }) => {
                // The other daemon has stopped working on it, even if the outcome is unknown.
                if failure == Failure::OutcomeUnknown {
                    proposal = proposal.lost();
                }
                if habit.is_some() && self.local.has_format(OUTBID_OWNERS) {
                    return ForwardOutcome::Outbid(proposal);
                }
                self.count_returned(ForwardOutcome::Returned(proposal))
            }
            None => self.count_returned(ForwardOutcome::Lost(proposal.lost(), pending)),
        }
    }

    /// Resolves when the daemon that runs a forwarded proposal stops responding to liveness probes.
    ///
    /// A fixed timeout would not work. A proposal on a contended key can take long, but if the daemon has died, the proposal should
    /// continue locally soon after it would normally have finished.
    async fn wait_until_unresponsive(&self, of: NodeId, link: &QuorumLink, sent_at: Instant, key: &KeyName, bytes: usize) {
        let late = |micros: u64| Duration::from_micros(micros + micros / 4);
        let configuration = self.strong.configuration(slot_of(&key.namespace, key.key.as_bytes()), key);
        let quorum_micros = configuration.and_then(|configuration| self.majority_micros_of(&configuration, of)).unwrap_or(0);
        let mut probe_at = sent_at + late(quorum_micros);
        while let Some(trip) = self.strong.round_trip_micros(of) {
            tokio::time::sleep_until(probe_at).await;
            // Under load every proposal is slow, and a probe for each would add to that load. Or the peer is still being dialed.
            if link.pending_forwards.has_recent_response() || !self.local.mesh.has_open_connection(of) {
                probe_at = Instant::now() + PROBE_DELAY;
                continue;
            }
            // The probe may be queued behind the value.
            let timeout = late(trip) + GRACE + self.strong.transfer_time_of(key, bytes);
            if self.call_strong(of, &StrongRequest::Sign, Instant::now() + timeout).await.is_err() {
                return;
            }
            probe_at = Instant::now() + PROBE_INTERVAL;
        }
    }

    fn count_returned(&self, outcome: ForwardOutcome) -> ForwardOutcome {
        self.strong.meters.returned.increment(1);
        outcome
    }

    /// Starts a proposal that a peer forwarded. Whichever thread ends it sends the result back.
    pub(super) fn start_forwarded(&self, channel: &Arc<ForwardingChannel>, forwarded: ForwardedProposal) {
        let ForwardedProposal { number, key, wish: mut proposal, patience_ms } = forwarded;
        let refuse = |reason| self.strong.send_forwarded_result(&channel.outbox, ForwardedResult::refused(number, reason));
        // Each proposal in flight holds a reference.
        if Arc::strong_count(channel) > self.local.options.strong.channel_queue {
            return refuse(FailureReason::Busy);
        }
        self.strong.meters.forwarded.increment(1);
        if self.local.check_clock().is_err() {
            // Expiry and retry windows depend on the clock.
            return refuse(FailureReason::NoQuorum);
        }
        let slot = slot_of(&key.namespace, key.key.as_bytes());
        let mut pattern = None;
        if let (ProposalKind::Change(_), Some(configuration)) = (&proposal.want, self.strong.configuration(slot, &key)) {
            pattern = Some(self.strong.record_writer(&key, channel.from));
            if self.strong.owner(&configuration) == self.local.id() {
                self.strong.acquire_if_default(&configuration);
            }
        }
        proposal.handed_over = true;
        let timeout = Duration::from_millis(patience_ms).min(self.strong.deadline_for(&key, proposal.bytes()));
        let waiter = Waiter::Peer(RemoteWaiter { channel: Arc::clone(channel), number, key: key.clone(), pattern });
        self.strong.start(waiter, slot, key, proposal, Instant::now() + timeout);
    }
}

impl QuorumEngine {
    /// Sends the result of a forwarded proposal back.
    pub(super) fn end_forwarded(&self, waiter: &RemoteWaiter, ended: ProposalOutcome) {
        let (result, course, habit) = match ended {
            ProposalOutcome::Done { result: Err(failure), course } => {
                (Err(failure), course, self.has_lost_round(&waiter.key).then_some(WritePattern::Shared))
            }
            ProposalOutcome::Done { result, course } => (result, course, waiter.pattern),
            // A proposal is forwarded at most once.
            ProposalOutcome::Forward { proposal, .. } => {
                (Err(proposal.left.failure(FailureReason::NoQuorum)), OperationStats::default(), None)
            }
        };
        let counter = lock(&self.proposer).counter();
        self.send_forwarded_result(&waiter.channel.outbox, ForwardedResult { number: waiter.number, result, course, habit, counter });
    }

    /// Cancels the proposals that were forwarded on a channel that has broken.
    pub(super) fn cancel_forwarded(&self, outbox: &Arc<LinkOutbox>) {
        self.cancel_where(|waiter| matches!(waiter, Waiter::Peer(remote) if Arc::ptr_eq(&remote.channel.outbox, outbox)));
    }

    /// Whether a daemon can be a slot's owner or an arbiter: it is reachable, and is not about to stop.
    pub(super) fn can_forward_to(&self, node: NodeId) -> bool {
        !self.forward_targets.is_stopping(node) && self.round_trip_micros(node).is_some()
    }

    /// Sends a proposal to another daemon. Returns `None` if it could not be sent, in which case nothing has happened.
    fn send_proposal(&self, to: NodeId, key: &KeyName, proposal: &Proposal, until: Instant) -> Option<PendingForward> {
        let ticket = self.forward_targets.ticket(to)?;
        let number = self.last_operation.fetch_add(1, Ordering::Relaxed);
        // The peer gives up early enough for its response to arrive. Without one, no later rejection would be certain (Q10).
        let round_trip = Duration::from_micros(self.round_trip_micros(to).unwrap_or(0));
        let remaining = until.saturating_duration_since(Instant::now());
        let timeout = remaining.saturating_sub(round_trip + RESPONSE_MARGIN).max(remaining / 2);
        let patience_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let message = LinkMessage::<(), _>::Wish(ForwardedProposal { number, key: key.clone(), wish: proposal.clone(), patience_ms });
        let pending = wire::with_encoded(&message, |message| {
            self.link_for(to, message.len() > BULK_BYTES).and_then(|link| PendingForward::new(link, number, message, ticket))
        });
        self.meters.sent(pending.is_some());
        pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(messages_max: usize) -> Arc<QuorumLink> {
        QuorumLink::new(LinkOutbox::new(messages_max, 1000))
    }

    fn pending(link: &Arc<QuorumLink>, number: u64) -> Option<PendingForward> {
        PendingForward::new(Arc::clone(link), number, b"a proposal", ForwardTicket::default())
    }

    fn back(number: u64) -> ForwardedResult {
        ForwardedResult { number, result: Ok(Outcome::Read(None)), course: OperationStats::default(), habit: None, counter: 0 }
    }

    #[tokio::test]
    async fn each_caller_gets_its_own_result_and_a_broken_channel_fails_the_rest() {
        let link = link(2);
        let (mut first, mut second) = (pending(&link, 1).expect("there is room"), pending(&link, 2).expect("there is room"));
        assert!(pending(&link, 3).is_none(), "there is no room");
        link.pending_forwards.end(back(2));
        assert_eq!((&mut second.back).await.map(|back| back.number), Ok(2));
        link.outbox.close();
        link.pending_forwards.close();
        assert!((&mut first.back).await.is_err());
        assert!(pending(&link, 4).is_none(), "it is closed");
        assert!(lock(&link.pending_forwards.waiting).is_empty());
    }

    #[test]
    fn a_dropped_forward_is_removed_and_its_result_is_ignored() {
        let link = link(2);
        drop(pending(&link, 1));
        assert!(lock(&link.pending_forwards.waiting).is_empty());
        link.pending_forwards.end(back(1));
    }
}
