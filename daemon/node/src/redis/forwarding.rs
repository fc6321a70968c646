//! Sends a batch to another daemon, and runs one for another daemon (R4).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_gossip::CallError;
use isochrone_ident::{Namespace, NodeId, lock};
use isochrone_redis::internal::decode_reply;
use isochrone_redis::{Protocol, Reply};
use tokio::time::Instant;

use super::RedisPath;
use super::execution::{Executed, Role, partly_applied};
use super::home_locks::HomeLocks;
use super::messages::{ForwardedBatch, ForwardedOutcome, RedisRequest};
use super::shape::BatchShape;
use crate::eventual::announcements::is_announced;
use crate::options::Mutation;

/// Marks a batch as one home's part of a larger batch (C6).
#[derive(Clone, Copy)]
pub(super) struct UnderLocks {
    pub(super) locks: u64,
    pub(super) now_ms: i64,
}

/// The result of sending a batch to another daemon.
pub(super) enum Forwarded {
    Done(Executed),
    /// The error with which it failed.
    Failed(String),
}

fn encoded(reply: &Reply, protocol: Protocol) -> Bytes {
    let mut bytes = Vec::new();
    reply.encode(protocol, &mut bytes);
    bytes.into()
}

impl RedisPath {
    /// Runs at each home the commands that repeat the effects of a batch that ran here.
    pub(super) async fn apply_at_homes(
        self: &Arc<Self>,
        database: &Arc<RedisDatabase>,
        commands: BTreeMap<NodeId, Vec<Vec<Bytes>>>,
        locks: &mut HomeLocks<'_>,
        now_ms: i64,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let homes: Vec<NodeId> = commands.keys().copied().collect();
        let held = &*locks;
        let apply = |home, commands| async move {
            let under_locks = held.homes.contains(&home).then_some(UnderLocks { locks: held.number, now_ms });
            let mut batch = RedisBatch::new(Arc::clone(database), commands, Protocol::Resp2);
            batch.is_transaction = true;
            match self.forward(home, &batch, under_locks, deadline).await? {
                Forwarded::Done(Executed::Ran(_)) => Ok(()),
                Forwarded::Done(_) => Err(partly_applied(&format!("{home} did not accept its part"))),
                Forwarded::Failed(error) => Err(partly_applied(&error)),
            }
        };
        self.commit_parts(commands.into_iter().collect(), apply).await.into_iter().collect::<Result<(), _>>()?;
        locks.homes.retain(|home| !homes.contains(home));
        Ok(())
    }

    pub(super) async fn forward(
        &self,
        home: NodeId,
        batch: &RedisBatch,
        under_locks: Option<UnderLocks>,
        deadline: Instant,
    ) -> Result<Forwarded, Refusal> {
        let RedisDatabase { namespace, shared_channels, strong_keys, .. } = &*batch.database;
        let forwarded = ForwardedBatch {
            namespace: namespace.clone(),
            strong_keys: strong_keys.clone(),
            commands: batch.commands.iter().map(|command| self.state.scripts.with_source(command)).collect(),
            is_transaction: batch.is_transaction,
            watched: batch.watched.iter().map(|(key, version)| (key.clone(), version.0)).collect(),
            is_resp3: batch.protocol == Protocol::Resp3,
            clock: self.local.stamps.last(),
            flush: self.local.flushes.of(namespace),
        };
        let request = match (under_locks, shared_channels) {
            // A part of a batch has only writes. Its sender publishes the messages.
            (Some(UnderLocks { locks, now_ms }), _) => RedisRequest::Commit { locks, now_ms, batch: forwarded },
            (None, Some(channels)) => RedisRequest::RunWithChannels(forwarded, channels.clone()),
            (None, None) => RedisRequest::Run(forwarded),
        };
        let ticket = self.state.away.ticket();
        if self.local.options.has_planted_bug(Mutation::ResendForwarded) {
            let _ = self.call::<ForwardedOutcome>(home, &request, deadline).await;
        }
        let shape = BatchShape::of(&batch.commands, &[]);
        // A write must wait for a silent home. If it arrived there after all, it would replace the client's next one.
        let outcome = if shape.may_write {
            self.call(home, &request, deadline).await
        } else {
            Ok(self.call_while_reachable(home, &request, deadline).await.unwrap_or(ForwardedOutcome::Declined))
        };
        let malformed = || Refusal::OutcomeUnknown { detail: format!("{home} sent a malformed reply").into() };
        Ok(match outcome {
            Ok(ForwardedOutcome::Ran { replies, clock }) => {
                if replies.len() > batch.commands.len() || (replies.is_empty() && !batch.commands.is_empty()) {
                    return Err(Refusal::OutcomeUnknown { detail: format!("{home} sent the wrong number of replies").into() });
                }
                // A flush or a plain write that follows must get a later version.
                if shape.may_write && self.local.stamps.observe(clock, self.local.now()).is_ok() {
                    lock(&self.state.forwarded).note(home, clock);
                    self.record_forwarded(&batch.database, &shape.keys, (home, clock), deadline).await;
                }
                Forwarded::Done(Executed::Ran(replies.into_iter().map(decode_reply).collect::<Option<_>>().ok_or_else(malformed)?))
            }
            Ok(ForwardedOutcome::Aborted) => Forwarded::Done(Executed::Aborted),
            Ok(ForwardedOutcome::Failed(error)) => match decode_reply(error) {
                Some(Reply::Error(error)) => Forwarded::Failed(String::from_utf8_lossy(&error).into_owned()),
                _ => return Err(malformed()),
            },
            Ok(ForwardedOutcome::Declined) => Forwarded::Done(Executed::Declined),
            Ok(ForwardedOutcome::Busy) => Forwarded::Done(Executed::Moved),
            Ok(ForwardedOutcome::Away) => {
                self.state.away.report(home, &ticket);
                Forwarded::Done(Executed::Moved)
            }
            Err(error) if CallError::is_unsent(&error) => Forwarded::Done(Executed::Declined),
            Err(error) => return Err(Refusal::OutcomeUnknown { detail: format!("{home}: {error}").into() }),
        })
    }

    /// Runs a batch for another daemon's client.
    pub(super) async fn run_forwarded(
        self: &Arc<Self>,
        from: NodeId,
        forwarded: ForwardedBatch,
        shared_channels: Option<Namespace>,
        under_locks: Option<UnderLocks>,
        deadline: Instant,
    ) -> ForwardedOutcome {
        let mut database = RedisDatabase::new(0, forwarded.namespace);
        database.shared_channels = shared_channels;
        database.strong_keys = forwarded.strong_keys;
        let flushes: Vec<_> = forwarded.flush.iter().map(|flush| (database.namespace.clone(), *flush)).collect();
        let is_ready = self.check_ready(&database).await.is_ok()
            && self.local.stamps.observe(forwarded.clock, self.local.now()).is_ok()
            && self.record_flushes(&flushes).await.is_ok();
        if !is_ready {
            return ForwardedOutcome::Declined;
        }
        let protocol = if forwarded.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut batch = RedisBatch::new(Arc::new(database), forwarded.commands, protocol);
        batch.is_transaction = forwarded.is_transaction;
        batch.watched = forwarded.watched.into_iter().map(|(key, version)| (key, KeyVersion(version))).collect();
        // The rest of the time is for the response, so that the sender learns that nothing was applied.
        let deadline = Instant::now() + deadline.saturating_duration_since(Instant::now()) * 9 / 10;
        let role = if self.is_in_region(&self.local.view.load(), from) { Role::Home } else { Role::StandIn };
        let ns = &batch.database.namespace;
        if role == Role::StandIn && is_announced(&self.local, &self.local.view.load(), ns) {
            self.operations.announcements.record_stand_in(&self.local, from, ns, BatchShape::of(&batch.commands, &[]).keys);
        }
        let executed = match under_locks {
            Some(under_locks) => Box::pin(self.execute_locked(&batch, from, under_locks, deadline)).await,
            None if self.local.home.phase().is_away() => Ok(Executed::Moved),
            None => self.execute(&batch, role, deadline).await,
        };
        match executed {
            Ok(Executed::Ran(replies)) => ForwardedOutcome::Ran {
                replies: replies.iter().map(|reply| encoded(reply, protocol)).collect(),
                clock: self.local.stamps.last(),
            },
            Ok(Executed::Aborted) => ForwardedOutcome::Aborted,
            Ok(Executed::Declined) => ForwardedOutcome::Declined,
            Ok(Executed::Moved) if self.local.home.phase().is_away() => ForwardedOutcome::Away,
            Ok(Executed::Moved) => ForwardedOutcome::Busy,
            Err(refusal) => ForwardedOutcome::Failed(encoded(&refusal.to_redis_reply(), protocol)),
        }
    }
}
