//! The transaction API (T1 to T3).
//!
//! A transaction that may write runs in its own task, so a client that disconnects neither interrupts it nor leaves intents behind. A
//! daemon that dies does leave intents. They remain until another operation meets one and finds that the record's heartbeat has stopped.
#![expect(clippy::result_large_err, reason = "`TransactionFailure` is released")]

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::poll_immediate;
use futures_util::stream::FuturesUnordered;
use isochrone_command::{
    KeyRequirement, Level, Object, Refusal, TransactionAct, TransactionCommand, TransactionDone, TransactionOp, TransactionResult,
};
use isochrone_ident::{Hlc, Key, Namespace, NodeId, WallMicros};
use isochrone_quorum::{
    ActionResult, Committed, Condition, Envelope, Expect, FailureReason, Fence, KeyName, Operation, Revision, TransactionAction,
    TransactionFailure, TransactionId, TransactionOptions, TransactionRequest, Value, is_outdated, retire, transact,
};
use tokio::sync::oneshot;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout, timeout_at};

use super::fences::CheckedFence;
use super::turns::{QueueEntry, QueueGuard};
use super::values::{revision_of, version_of};
use crate::cluster::clock::millis;
use crate::options::Mutation;
use crate::strong::path::StrongPath;

/// The retry window of a request without an idempotency key is its deadline plus this.
const ANONYMOUS_MARGIN: Duration = Duration::from_secs(6);
/// How long the coordinator tries to settle intents after a commit. Any that remain are settled by the next operation that meets them.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a transaction waits for those ahead of it without a place in the queues. With a place, it would hold up its other keys in the
/// meantime, although its conditions usually fail when it gets its turn. It then takes a place, so that it cannot starve.
const UNQUEUED_WAITS: usize = 2;
/// Behind more entries than this, it takes a place at once, or is refused at once if a queue is full.
const UNQUEUED_AHEAD_MAX: usize = 8;

impl StrongPath {
    /// Runs a transaction.
    pub(crate) async fn transact(self: &Arc<Self>, command: TransactionCommand) -> Result<TransactionDone, Refusal> {
        self.transact_from(command, None).await
    }

    /// The same, with TTLs that count from `ttl_origin` instead of from now.
    pub(crate) async fn transact_from(
        self: &Arc<Self>,
        command: TransactionCommand,
        ttl_origin: Option<WallMicros>,
    ) -> Result<TransactionDone, Refusal> {
        self.check_strong_write()?;
        let Some(mut shown) = self.check_fence(command.fence.clone(), command.idempotency_key.is_some(), command.deadline).await? else {
            return self.transact_fenced(command, None, ttl_origin).await;
        };
        loop {
            match self.transact_fenced(command.clone(), Some(&shown), ttl_origin).await {
                Err(refusal) => shown = Box::pin(self.lift_fence(shown, refusal, command.deadline)).await?,
                done => return done,
            }
        }
    }

    async fn transact_fenced(
        self: &Arc<Self>,
        command: TransactionCommand,
        shown: Option<&CheckedFence>,
        ttl_origin: Option<WallMicros>,
    ) -> Result<TransactionDone, Refusal> {
        let mut session = self.sessions.session_of(command.session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        let began = Instant::now();
        let deadline = command.deadline;
        let request = self.transaction_request(command, shown.map(CheckedFence::fence), ttl_origin, deadline);
        if places_intents(&request) {
            // The record and the intents need space, even if the transaction only deletes.
            self.check_strong_room()?;
        }
        let ended = self.dispatch(request, deadline).await;
        let how = match &ended {
            Ok(committed) if committed.answer.held => "then",
            Ok(_) => "else",
            Err(TransactionFailure::NothingHappened(_)) => "nothing_happened",
            Err(TransactionFailure::OutcomeUnknown) => "outcome_unknown",
            Err(TransactionFailure::TooLarge { .. } | TransactionFailure::Refused { .. }) => "refused",
        };
        metrics::counter!("isochrone_transactions_total", "how" => how).increment(1);
        metrics::histogram!("isochrone_transactions_seconds").record(began.elapsed().as_secs_f64());
        let committed = ended.map_err(|failure| self.refusal_of_transaction(failure, shown))?;
        // If nothing was written, no register has checked the token.
        if let Some(stale) = shown.and_then(CheckedFence::stale).filter(|_| !committed.is_repeat) {
            return Err(stale);
        }
        session.note_strong(Hlc::at(self.local.now()));
        Ok(TransactionDone {
            committed: committed.answer.held,
            results: committed.answer.given.iter().map(result_of).collect(),
            receipt: self.strong_receipt(Level::Strong, None, session, None),
            repeated: committed.is_repeat,
        })
    }

    /// Queues a transaction for its keys and coordinates it here, for a client of the daemon `requester`. With `yields`, it fails as busy
    /// if it conflicts with another transaction.
    pub(super) async fn coordinate(
        self: &Arc<Self>,
        requester: NodeId,
        request: TransactionRequest,
        deadline: Instant,
        yields: bool,
    ) -> Result<Committed, TransactionFailure> {
        let keys = request.keys();
        keys.iter().filter(|_| request.may_write()).for_each(|key| self.strong.contended_keys.record_requester(key, requester));
        let is_cached_read = !places_intents(&request) && keys.iter().all(|key| self.strong.recall(key).is_some());
        if is_cached_read && !self.local.options.has_planted_bug(Mutation::NoPipelining) {
            match self.read_ahead_of_writers(&request, deadline).await {
                Err(TransactionFailure::NothingHappened(FailureReason::Busy)) if !yields => {}
                ended => return ended,
            }
        }
        let turn = self.take_turn(&request, deadline).await?;
        let options = TransactionOptions { yields, ..self.transaction_options() };
        let (context, (sender, ended)) = (Arc::clone(self), oneshot::channel());
        self.local.spawn(async move {
            let mut ended = transact(&*context, &options, &request, context.elapsed_at(deadline)).await;
            let rest = ended.as_mut().map(|committed| std::mem::take(&mut committed.rest)).unwrap_or_default();
            turn.iter().for_each(QueueGuard::decide);
            // The client may have disconnected.
            let _ = sender.send(ended);
            let until = context.elapsed_at(Instant::now() + RESOLVE_TIMEOUT);
            let settling = rest.record(&*context, until).await.settle(&*context, until);
            if context.local.options.has_planted_bug(Mutation::NoPipelining) {
                settling.await
            } else {
                release_once_started(turn, settling).await
            }
        });
        ended.await.unwrap_or(Err(TransactionFailure::OutcomeUnknown))
    }

    /// Runs a read-only transaction that needs one round trip, without making later writers wait for it (T7). It fails as busy if its keys
    /// keep changing.
    async fn read_ahead_of_writers(&self, request: &TransactionRequest, deadline: Instant) -> Result<Committed, TransactionFailure> {
        let turn = self.take_turn(request, deadline).await?;
        let options = TransactionOptions { yields: true, ..self.transaction_options() };
        release_once_started(turn, Box::pin(transact(self, &options, request, self.elapsed_at(deadline)))).await
    }

    /// Joins the queues of the request's keys, and waits for its turn. Returns `None` if the request is certain to be rejected.
    async fn take_turn(&self, request: &TransactionRequest, deadline: Instant) -> Result<Option<QueueGuard>, TransactionFailure> {
        let (marks, busy) = (places_intents(request), || TransactionFailure::NothingHappened(FailureReason::Busy));
        // A transaction that started just before its deadline would end with an unknown outcome.
        let last_start = deadline.checked_sub(self.strong.step()).unwrap_or(deadline);
        let (keys, turns, mut is_stuck) = (request.keys(), &self.strong.turns, false);
        for _ in 0..UNQUEUED_WAITS {
            let ahead = turns.ahead(&keys, marks);
            if is_stuck || ahead.len() > UNQUEUED_AHEAD_MAX {
                break;
            }
            is_stuck = timeout_at(last_start, self.wait_for_turn(request, marks, ahead)).await.map_err(|_| busy())?.is_err();
        }
        let (turn, ahead) = turns.join(keys, marks, self.local.options.strong.queue).ok_or_else(busy)?;
        if !is_stuck {
            // It passes a stuck transaction, and resolves their conflict like any other.
            let _ = timeout_at(last_start, self.wait_for_turn(request, marks, ahead)).await.map_err(|_| busy())?;
        }
        Ok((!is_outdated(self, request)).then_some(turn))
    }

    /// Waits until the transactions in `ahead` are decided. If this one writes intents (`marks`), also waits until their commits are
    /// recorded. Returns early if the request is certain to be rejected. Fails if one of them is stuck, and passing it may help.
    async fn wait_for_turn(&self, request: &TransactionRequest, marks: bool, ahead: Vec<QueueEntry>) -> Result<(), Elapsed> {
        // What delays a transaction on the same keys would delay this one too, and then both would conflict as well.
        let keys = request.keys();
        let may_pass = !marks || ahead.iter().any(|entry| entry.has_other_keys(&keys));
        for until_gone in [false, marks] {
            let mut waiting: FuturesUnordered<_> = ahead.iter().map(|entry| entry.clone().passed(until_gone)).collect();
            while !waiting.is_empty() && !is_outdated(self, request) {
                if may_pass {
                    timeout(self.strong.deadline(), waiting.next()).await?;
                } else {
                    waiting.next().await;
                }
            }
        }
        Ok(())
    }

    /// Reads a contended key through the arbiter, which knows the state of the transactions on it. Returns `None` if that fails.
    pub(super) async fn read_contended(self: &Arc<Self>, key: &KeyName, deadline: Instant) -> Option<Option<(Revision, Value)>> {
        let request = TransactionRequest {
            name: None,
            until: self.local.now().plus_millis(millis(ANONYMOUS_MARGIN)),
            conditions: Vec::new(),
            then: vec![Operation { key: key.clone(), deed: TransactionAction::Get }],
            or_else: Vec::new(),
            fence: None,
            read_bytes_max: self.local.options.transaction_bytes,
        };
        let read = timeout_at(deadline, Box::pin(self.dispatch(request, deadline))).await.ok()?.ok()?;
        if let Some(ActionResult::Got(value)) = read.answer.given.first() { Some(value.clone()) } else { None }
    }

    fn transaction_request(
        &self,
        command: TransactionCommand,
        fence: Option<Fence>,
        ttl_origin: Option<WallMicros>,
        deadline: Instant,
    ) -> TransactionRequest {
        let now = self.local.now();
        let name = command.idempotency_key.as_ref().map(super::request_names::of_transaction);
        let window = match name {
            Some(_) => self.local.options.idempotency_ttl,
            None => deadline.saturating_duration_since(Instant::now()) + ANONYMOUS_MARGIN,
        };
        let operations = |ops: Vec<TransactionOp>| ops.into_iter().map(|op| self.operation(op, ttl_origin)).collect();
        let condition = |condition: isochrone_command::Condition| Condition {
            key: name_of(condition.ns, condition.key),
            expect: match condition.demand {
                KeyRequirement::Absent => Expect::Absent,
                KeyRequirement::Exists => Expect::Present,
                KeyRequirement::Version(version) => {
                    version.as_ref().and_then(revision_of).map_or(Expect::AnyOf(Vec::new()), Expect::Revision)
                }
            },
        };
        TransactionRequest {
            name: name.map(|name| (name, command.fingerprint as u64)),
            until: now.plus_millis(millis(window)),
            conditions: command.conditions.into_iter().map(condition).collect(),
            then: operations(command.then),
            or_else: operations(command.or_else),
            fence,
            read_bytes_max: self.local.options.transaction_bytes,
        }
    }

    fn operation(&self, op: TransactionOp, ttl_origin: Option<WallMicros>) -> Operation {
        let now = self.local.now();
        let deed = match op.act {
            TransactionAct::Get => TransactionAction::Get,
            TransactionAct::Delete => TransactionAction::Delete,
            TransactionAct::Put { value, content_type, ttl } => TransactionAction::Put(Value {
                bytes: value,
                content_type,
                expires: ttl.map(|ttl| ttl_origin.unwrap_or(now).plus_millis(millis(ttl))),
                written: now,
            }),
        };
        Operation { key: name_of(op.ns, op.key), deed }
    }

    fn refusal_of_transaction(&self, failure: TransactionFailure, shown: Option<&CheckedFence>) -> Refusal {
        match failure {
            TransactionFailure::NothingHappened(FailureReason::NoQuorum) => {
                Refusal::NoQuorum { detail: "too few replicas of the transaction's keys responded in time".into() }
            }
            TransactionFailure::NothingHappened(FailureReason::Busy) => Refusal::TransactionConflict {
                detail: "it lost to older or faster ones until its deadline".into(),
                retry_after: Duration::from_millis(100),
            },
            TransactionFailure::OutcomeUnknown => {
                Refusal::OutcomeUnknown { detail: "the commit was sent but not confirmed in time".into() }
            }
            TransactionFailure::TooLarge { .. } => Refusal::TransactionTooLarge {
                what: "bytes of values to read".into(),
                max: self.local.options.transaction_bytes,
                setting: "transactions.bytes_max".into(),
            },
            TransactionFailure::Refused { refusal, .. } => self.refusal_of_register(&refusal, shown),
        }
    }

    /// Deletes a transaction record whose retry window is over, after settling its keys once more (T2d).
    pub(super) async fn retire_transaction(&self, name: &KeyName, held: &Envelope) {
        let Ok(id) = name.key.as_bytes().try_into().map(u128::from_be_bytes) else { return };
        let until = self.elapsed_at(Instant::now() + self.strong.deadline());
        match retire(self, &self.transaction_options(), TransactionId(id), held, until).await {
            Ok(true) => metrics::counter!("isochrone_transactions_retired_total").increment(1),
            Ok(false) => {}
            Err(failure) => tracing::debug!(%failure, "cannot delete a transaction record until its keys are reachable"),
        }
    }
}

/// Whether a transaction may place intents. One with an idempotency key always does.
fn places_intents(request: &TransactionRequest) -> bool {
    request.may_write() || request.name.is_some()
}

/// Runs `work`, and lets the next transaction start as soon as its first operations are at the proposer (T7). That transaction's operations
/// then follow them to each replica, or share their rounds.
async fn release_once_started<T>(turn: Option<QueueGuard>, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let early = poll_immediate(&mut work).await;
    drop(turn);
    match early {
        Some(output) => output,
        None => work.await,
    }
}

const fn name_of(namespace: Namespace, key: Key) -> KeyName {
    KeyName { namespace, key }
}

fn result_of(given: &ActionResult) -> TransactionResult {
    let object = |(revision, value): &(Revision, Value)| Object {
        value: value.bytes.clone(),
        content_type: value.content_type.clone(),
        version: version_of(*revision),
        expires_at: value.expires,
    };
    match given {
        ActionResult::Got(got) => TransactionResult::Got(got.as_ref().map(object)),
        ActionResult::Put(revision) => TransactionResult::Put(version_of(*revision)),
        ActionResult::Deleted => TransactionResult::Deleted,
    }
}
