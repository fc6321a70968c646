//! One attempt of a blocking command to pop something (R12).
//!
//! It is a task of its own, because a write cannot be cancelled. So the connection can time out or close meanwhile. What was popped
//! goes back unless its [`Receipt`] is confirmed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use isochrone_command::{RedisBatch, RedisDatabase};
use isochrone_ident::{Namespace, lock};
use isochrone_redis::internal::{BlockingPop, CommandResult, NoticeLevel};
use isochrone_redis::{Protocol, Reply};
use tokio::sync::{OwnedMutexGuard, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::service::RedisService;

/// The attempts of one connection whose elements are neither sent nor put back.
const ATTEMPTS_MAX: u32 = 16;
const PUT_BACK_TIMEOUT: Duration = Duration::from_secs(3600);
const PUT_BACK_PAUSE: Duration = Duration::from_secs(1);
const NO_KEY: Reply = Reply::status("none");

/// Dropping it puts the popped elements back.
pub(crate) struct Receipt(oneshot::Sender<()>);

impl Receipt {
    /// Call it once the reply is sent.
    pub(crate) fn confirm(self) {
        let _ = self.0.send(());
    }
}

pub(crate) enum PopOutcome {
    Popped(CommandResult, Receipt),
    Empty,
    /// A source has elements, but it was too late to begin a write.
    Late,
    Failed(Reply),
}

/// The unfinished attempts of one connection.
#[derive(Clone)]
pub(crate) struct PendingAttempts(Arc<Semaphore>);

impl Default for PendingAttempts {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(ATTEMPTS_MAX as usize)))
    }
}

impl PendingAttempts {
    pub(crate) async fn finished(&self) {
        drop(self.0.acquire_many(ATTEMPTS_MAX).await);
    }
}

type TurnsBySource = BTreeMap<(Namespace, Bytes), Weak<tokio::sync::Mutex<()>>>;

/// Moves cannot share a quorum write. They queue here, where they can still time out without having taken anything.
#[derive(Default)]
pub(crate) struct MoveTurns(Mutex<TurnsBySource>);

impl MoveTurns {
    fn of(&self, ns: &Namespace, source: &Bytes) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = lock(&self.0);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let held = turns.entry((ns.clone(), source.clone())).or_default();
        let turn = held.upgrade().unwrap_or_default();
        *held = Arc::downgrade(&turn);
        turn
    }
}

/// What all attempts of a command share.
pub(crate) struct PopRequest {
    pub(crate) service: Arc<RedisService>,
    pub(crate) database: Arc<RedisDatabase>,
    pub(crate) protocol: Protocol,
    pub(crate) pop: BlockingPop,
    /// After this, only the first attempt may begin a write.
    pub(crate) deadline: Instant,
    /// When the client gets its reply, even if an attempt is still running.
    pub(crate) reply_by: Instant,
}

/// The reply of a pop, and the command that undoes it.
type Popped = (CommandResult, Vec<Bytes>);

impl PopRequest {
    /// Dropping the receiver abandons the attempt.
    pub(crate) fn attempt(self: Arc<Self>, is_first: bool, pending: PendingAttempts) -> oneshot::Receiver<PopOutcome> {
        let (mut client, outcome) = oneshot::channel();
        tokio::spawn(async move {
            let Ok(_permit) = unless_closed(&mut client, pending.0.acquire()).await else { return };
            match self.pop_first(is_first, &mut client).await {
                Ok((result, put_back)) => {
                    let (receipt, confirmed) = oneshot::channel();
                    drop(client.send(PopOutcome::Popped(result, Receipt(receipt))));
                    if confirmed.await.is_err() {
                        self.put_back(put_back).await;
                    }
                }
                Err(outcome) => drop(client.send(outcome)),
            }
        });
        outcome
    }

    async fn pop_first(&self, is_first: bool, client: &mut oneshot::Sender<PopOutcome>) -> Result<Popped, PopOutcome> {
        // As in Redis, a key of another type is an error only before the command has begun to wait.
        let is_candidate = |found: &Reply| if is_first { *found != NO_KEY } else { *found == Reply::status(self.pop.value_type().name()) };
        let mut sources = self.pop.sources().to_vec();
        if sources.len() > 1 || self.pop.is_move() {
            // Empty sources cost one round trip together, and no turn.
            let reads = Vec::from_iter(sources.iter().map(|source| self.run([vec!["type".into(), source.clone()]])));
            let types = unless_closed(client, try_join_all(reads)).await?.map_err(PopOutcome::Failed)?;
            sources = sources.into_iter().zip(types).filter(|(_, [found])| is_candidate(&found.reply)).map(|(source, _)| source).collect();
        }
        for source in sources {
            let _turn = unless_closed(client, self.take_turn(&source)).await??;
            if !is_first && Instant::now() >= self.deadline {
                return Err(PopOutcome::Late);
            }
            let commands = [vec!["type".into(), source.clone()], vec!["pexpiretime".into(), source.clone()], self.pop.call_on(&source)];
            let [found, expiry, popped] = self.run(commands).await.map_err(PopOutcome::Failed)?;
            if !is_candidate(&found.reply) {
                continue;
            }
            let (Reply::Integer(expires_at_ms), Reply::Array(_) | Reply::Bulk(_)) = (expiry.reply, &popped.reply) else {
                return Err(PopOutcome::Failed(popped.reply));
            };
            let put_back = self.pop.put_back(&source, expires_at_ms, &popped.reply);
            return Ok((popped, put_back));
        }
        Err(PopOutcome::Empty)
    }

    /// It waits for half of the remaining time. In a long queue every move would otherwise begin too late, and be undone.
    async fn take_turn(&self, source: &Bytes) -> Result<Option<OwnedMutexGuard<()>>, PopOutcome> {
        if !self.pop.is_move() {
            return Ok(None);
        }
        let turn = self.service.move_turns.of(self.database.namespace_of(source), source);
        timeout(self.reply_by.saturating_duration_since(Instant::now()) / 2, turn.lock_owned()).await.map(Some).or(Err(PopOutcome::Late))
    }

    /// Runs a transaction. It fails if its first command does.
    async fn run<const N: usize>(&self, commands: [Vec<Bytes>; N]) -> Result<[CommandResult; N], Reply> {
        let mut batch = RedisBatch::new(Arc::clone(&self.database), commands.into(), self.protocol);
        batch.is_transaction = true;
        batch.notice_level = NoticeLevel::Changes;
        let refuse = |error: &str| self.service.refused.refuse(self.pop.name, error);
        let results = self.service.backend.run_some(batch).await.map_err(|refusal| refuse(&refusal.to_redis_error()))?.unwrap_or_default();
        match results.first() {
            Some(CommandResult { reply: error @ Reply::Error(_), .. }) => Err(error.clone()),
            _ => results.try_into().map_err(|_| refuse("UNKNOWN a command has no reply")),
        }
    }

    /// It is retried only if nothing was applied, so that no element goes to two clients.
    async fn put_back(&self, command: Vec<Bytes>) {
        let deadline = Instant::now() + PUT_BACK_TIMEOUT;
        while let Err(Reply::Error(error)) = self.run([command.clone()]).await {
            let error = String::from_utf8_lossy(&error);
            let may_retry = match error.split(' ').next() {
                Some("CLUSTERDOWN" | "LOADING" | "OOM" | "TRYAGAIN") => true,
                Some("LIMIT") => !self.pop.has_count(),
                _ => false,
            };
            if !may_retry || Instant::now() >= deadline {
                let loss = format!("LOST what was popped for a client that had left may not have been put back: {error}");
                self.service.refused.refuse(self.pop.name, &loss);
                return;
            }
            sleep(PUT_BACK_PAUSE).await;
        }
        metrics::counter!("isochrone_redis_pops_undone_total").increment(1);
    }
}

async fn unless_closed<T>(client: &mut oneshot::Sender<PopOutcome>, work: impl Future<Output = T>) -> Result<T, PopOutcome> {
    tokio::select! {
        biased;
        () = client.closed() => Err(PopOutcome::Late),
        done = work => Ok(done),
    }
}
