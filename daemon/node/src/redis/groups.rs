//! Group commit for one key (R7).
//!
//! Writers of a durable or strong key take turns, and each turn waits for a sync or a quorum. So the batch whose turn it is also runs
//! those that have queued behind it, with one read and one commit for all of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_command::{RedisBatch, Refusal};
use isochrone_config::Retention;
use isochrone_ident::{Key, Namespace, Slot, lock};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::RedisPath;
use super::execution::{Executed, Role, StrongRead};
use super::router::{KeyPlace, KeyRouter};
use super::shape::BatchShape;

const GROUP_BATCHES_MAX: usize = 256;
/// A batch with more arguments runs alone.
const BATCH_ARGUMENTS_MAX: usize = 1024;
/// A group has the earliest deadline of its batches, so theirs must be within this of the oldest batch's.
const DEADLINE_SPREAD_MAX: Duration = Duration::from_secs(1);

/// How long after a conflict the writers of a strong key go to its owner.
const CONTENDED_FOR: Duration = Duration::from_secs(5);

/// The strong slots in which a write has lost a conflict, and when.
#[derive(Default)]
pub(super) struct ContendedSlots(Mutex<BTreeMap<Slot, Instant>>);

impl ContendedSlots {
    pub(super) fn insert(&self, slot: Slot) {
        lock(&self.0).insert(slot, Instant::now());
    }

    pub(super) fn has(&self, slot: Slot) -> bool {
        lock(&self.0).get(&slot).is_some_and(|at| at.elapsed() < CONTENDED_FOR)
    }
}

type QueueName = (Key, Namespace);
/// With `None`, nothing was applied and the batch must run alone.
type GroupResult = Option<Result<Executed, Refusal>>;

struct QueuedBatch {
    batch: RedisBatch,
    role: Role,
    deadline: Instant,
    result: oneshot::Sender<GroupResult>,
}

/// It has at most one batch for each connection and forwarded request.
#[derive(Default)]
struct KeyQueue {
    /// Held while a group runs.
    turn: tokio::sync::Mutex<()>,
    /// By ticket, which is the order of arrival.
    waiting: Mutex<BTreeMap<u64, QueuedBatch>>,
    next_ticket: AtomicU64,
}

impl KeyQueue {
    /// Takes the oldest batch, and those that can run with it. Drops any of them that has timed out or lost its caller.
    fn take_group(&self, is_strong: bool) -> Vec<(u64, QueuedBatch)> {
        let (mut waiting, mut group) = (lock(&self.waiting), Vec::new());
        let Some(&QueuedBatch { role, deadline, .. }) = waiting.values().next() else { return group };
        let is_near = |other: Instant| other.max(deadline) - other.min(deadline) <= DEADLINE_SPREAD_MAX;
        // The role decides where an eventual key is.
        for (ticket, next) in
            waiting.extract_if(.., |_, next| (is_strong || next.role == role) && is_near(next.deadline)).take(GROUP_BATCHES_MAX)
        {
            if next.deadline <= Instant::now() {
                let _ = next.result.send(Some(Err(Refusal::DeadlineBefore)));
            } else if !next.result.is_closed() {
                group.push((ticket, next));
            }
        }
        group
    }
}

/// The queues of the keys that are being written, each with its number of users.
#[derive(Default)]
pub(super) struct KeyQueues(Mutex<BTreeMap<QueueName, (Arc<KeyQueue>, usize)>>);

/// Removes a queue when its last user is done.
struct QueueUser<'a> {
    queues: &'a KeyQueues,
    name: QueueName,
    queue: Arc<KeyQueue>,
}

impl KeyQueues {
    fn join(&self, name: QueueName) -> QueueUser<'_> {
        let mut queues = lock(&self.0);
        let (queue, users) = queues.entry(name.clone()).or_default();
        *users += 1;
        QueueUser { queues: self, name, queue: Arc::clone(queue) }
    }
}

impl Drop for QueueUser<'_> {
    fn drop(&mut self) {
        let mut queues = lock(&self.queues.0);
        match queues.get_mut(&self.name) {
            Some((_, users @ 2..)) => *users -= 1,
            _ => drop(queues.remove(&self.name)),
        }
    }
}

impl RedisPath {
    /// Runs a batch at this daemon.
    pub(super) async fn execute(self: &Arc<Self>, batch: &RedisBatch, role: Role, deadline: Instant) -> Result<Executed, Refusal> {
        let shape = BatchShape::of(&batch.commands, &batch.watched);
        if let Some(name) = self.queue_for(batch, &shape, role)
            && let Some(result) = Box::pin(self.execute_in_group(name, batch.clone(), role, deadline)).await
        {
            return result;
        }
        self.execute_together(&[batch], shape, role, StrongRead::Quorum, deadline).await.1
    }

    /// `None` if the batch runs alone: it may need other keys, or it does not take turns.
    fn queue_for(&self, batch: &RedisBatch, shape: &BatchShape, role: Role) -> Option<QueueName> {
        let is_simple = shape.keys.len() == 1 && !shape.has_keyless && batch.watched.is_empty();
        let is_small = || batch.commands.iter().map(Vec::len).sum::<usize>() <= BATCH_ARGUMENTS_MAX;
        let key = shape.keys.first().filter(|_| shape.may_write && is_simple && is_small())?;
        let view = self.local.view.load();
        let router = KeyRouter { path: self, view: &view, database: &batch.database, is_chosen: role.is_forwarded() };
        let (spec, _, place) = router.locate(key.as_bytes()).ok()?;
        let takes_turns = match place {
            KeyPlace::Local => spec.keeping == Retention::Durable && !shape.has_script,
            KeyPlace::Strong => !shape.overwrites,
            KeyPlace::Remote(_) | KeyPlace::Unreachable => false,
        };
        takes_turns.then(|| (key.clone(), spec.name.clone()))
    }

    /// Queues a batch, and runs groups until one has included it.
    async fn execute_in_group(self: &Arc<Self>, name: QueueName, batch: RedisBatch, role: Role, deadline: Instant) -> GroupResult {
        let (user, (result, mut receiver)) = (self.state.queues.join(name), oneshot::channel());
        let ticket = user.queue.next_ticket.fetch_add(1, Ordering::Relaxed);
        lock(&user.queue.waiting).insert(ticket, QueuedBatch { batch, role, deadline, result });
        // A batch that has left the queue is in a group, which ends by the same deadline.
        let withdraw_at_deadline = || async {
            tokio::time::sleep_until(deadline).await;
            lock(&user.queue.waiting).remove(&ticket)
        };
        loop {
            tokio::select! {
                biased;
                result = &mut receiver => {
                    let cancelled = |_| Some(Err(Refusal::OutcomeUnknown { detail: "the request that ran it was cancelled".into() }));
                    return result.unwrap_or_else(cancelled);
                }
                _turn = user.queue.turn.lock() => if receiver.is_empty() { self.run_group(&user).await },
                Some(_) = withdraw_at_deadline() => return Some(Err(Refusal::DeadlineBefore)),
            }
        }
    }

    async fn run_group(self: &Arc<Self>, user: &QueueUser<'_>) {
        let queue = &user.queue;
        let mut group = queue.take_group(self.local.view.load().is_strong(&user.name.1));
        let Some(deadline) = group.iter().map(|(_, queued)| queued.deadline).min() else { return };
        let role = group.iter().map(|(_, queued)| queued.role).max().unwrap_or(Role::Coordinator);
        let batches: Vec<_> = group.iter().map(|(_, queued)| &queued.batch).collect();
        let shape = BatchShape::of(batches.iter().flat_map(|batch| &batch.commands), &[]);
        // The first of a wave of contenders runs alone. Its read would delay all the others by a round trip.
        let is_busy = batches.len() > 1 || role != Role::FirstTry;
        let strong_read = if is_busy { StrongRead::MayGuess } else { StrongRead::Quorum };
        let (count, mut result) = self.execute_together(&batches, shape, role, strong_read, deadline).await;
        // After a conflict all of them move to the key's owner. Otherwise those that did not run keep their places.
        if !(role == Role::FirstTry && matches!(result, Ok(Executed::Declined))) {
            lock(&queue.waiting).extend(group.drain(count..));
        }
        let is_shared = group.len() > 1;
        for (_, queued) in group {
            let _ = queued.result.send(match &mut result {
                Err(refusal) if is_shared && depends_on_commands(refusal) => None,
                Ok(Executed::Declined) if role.is_forwarded() && (is_shared || queued.role != role) => None,
                Ok(Executed::Moved) if is_shared && queued.role != role => None,
                Ok(Executed::Ran(replies)) if is_shared => Some(Ok(Executed::Ran(replies.drain(..queued.batch.commands.len()).collect()))),
                Ok(Executed::Ran(replies)) => Some(Ok(Executed::Ran(std::mem::take(replies)))),
                other => Some(other.clone()),
            });
        }
    }
}

/// Whether nothing was applied, and some batches of the group might succeed alone.
const fn depends_on_commands(refusal: &Refusal) -> bool {
    use Refusal::{NoReplica, StoreFull, TooMany, TooStale, TransactionTooLarge, ValueTooLarge};
    matches!(
        refusal,
        TransactionTooLarge { .. } | ValueTooLarge { .. } | TooMany { .. } | StoreFull { .. } | TooStale { .. } | NoReplica { .. }
    )
}
