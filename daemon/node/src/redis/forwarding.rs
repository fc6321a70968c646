//! Sends a batch to another daemon, and runs one for another daemon (R4).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_gossip::CallError;
use isochrone_ident::{Hlc, NodeId, lock};
use isochrone_redis::internal::{CommandResult, decode_reply};
use isochrone_redis::{Protocol, Reply};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::execution::{Executed, Role, partly_applied};
use super::home_locks::HomeLocks;
use super::messages::{
    EncodedResult, ForwardedBatch, ForwardedLevel, ForwardedMiss, ForwardedNotice, ForwardedOptions, ForwardedOutcome, RedisRequest,
    UnderLocks,
};
use super::shape::BatchShape;
use super::{BATCH_TIMEOUT, REACHABILITY_POLL, RedisPath};
use crate::cluster::clock::millis;
use crate::cluster::format::{REDIS_NOTICES, REMOTE_CACHING};
use crate::eventual::announcements::is_announced;
use crate::options::Mutation;

/// The time for a batch to reach its home and run there, if the home's clock is as far ahead as it may be.
const FENCE_MARGIN: Duration = Duration::from_millis(500);
/// A larger batch may need longer than that.
pub(super) const FENCED_BYTES_MAX: usize = 256 << 10;

/// The result of sending a batch to another daemon.
pub(super) enum Forwarded {
    Done(Executed),
    /// The error with which it failed.
    Failed(String),
}

pub(super) fn encoded(reply: &Reply, protocol: Protocol) -> Bytes {
    let mut bytes = Vec::new();
    reply.encode(protocol, &mut bytes);
    bytes.into()
}

pub(super) fn encode_results(results: Vec<CommandResult>, protocol: Protocol) -> Vec<EncodedResult> {
    let encode = |CommandResult { reply, notices }| (encoded(&reply, protocol), notices.into_iter().map(ForwardedNotice).collect());
    results.into_iter().map(encode).collect()
}

/// `None` if a reply is malformed.
pub(super) fn decode_results(results: Vec<EncodedResult>) -> Option<Vec<CommandResult>> {
    let decode = |(reply, notices): EncodedResult| {
        Some(CommandResult { reply: decode_reply(reply)?, notices: notices.into_iter().map(|notice| notice.0).collect() })
    };
    results.into_iter().map(decode).collect()
}

impl RedisPath {
    /// Fails unless other homes may write as of this daemon's time (E4). Call it before any part of a batch is applied.
    pub(super) fn check_time_for_homes(&self) -> Result<(), Refusal> {
        self.local.check_clock().inspect_err(crate::cluster::clock::count_refusal)
    }

    /// Runs at each home the commands that repeat the effects of a batch that ran here.
    pub(super) async fn apply_at_homes(
        self: &Arc<Self>,
        whole: &RedisBatch,
        commands: BTreeMap<NodeId, Vec<Vec<Bytes>>>,
        locks: &mut HomeLocks<'_>,
        now_ms: i64,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let homes: Vec<NodeId> = commands.keys().copied().collect();
        let held = &*locks;
        let apply = |home, commands| async move {
            let under_locks = held.homes.contains(&home).then_some(UnderLocks { locks: held.number, now_ms });
            let mut batch = RedisBatch::new(Arc::clone(&whole.database), commands, Protocol::Resp2);
            batch.misses.clone_from(&whole.misses);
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
        let shape = BatchShape::of(&batch.commands, &[]);
        let view = self.local.view.load_full();
        let is_eventual_write = shape.may_write
            && self.local.has_format(REMOTE_CACHING)
            && !shape.keys.iter().any(|key| view.is_strong(batch.database.namespace_of(key.as_bytes())));
        // A part of a larger batch must not be refused, because other parts may have been applied.
        let fence = if is_eventual_write && under_locks.is_none() { self.fence_for(batch, deadline) } else { None };
        let is_abroad = is_eventual_write && !self.is_in_region(&view, home);
        if is_abroad && view.namespace(namespace).is_some() {
            self.local.traffic.followed().count(namespace);
            self.local.lookups.count_remote_write(namespace);
        }
        let copies = if is_abroad { self.expect_written(&view, batch, &shape.keys, home) } else { None };
        // Only daemons that know notices accept a cluster file with shared channels.
        let request = if self.local.has_format(REDIS_NOTICES) || shared_channels.is_some() {
            let notice_level = Some(ForwardedLevel(batch.notice_level));
            let misses = ForwardedMiss::of(&batch.misses);
            let options = ForwardedOptions { shared_channels: shared_channels.clone(), under_locks, notice_level, fence, copies, misses };
            RedisRequest::RunWithNotices(forwarded, options)
        } else if let Some(UnderLocks { locks, now_ms }) = under_locks {
            RedisRequest::Commit { locks, now_ms, batch: forwarded }
        } else {
            RedisRequest::Run(forwarded)
        };
        let ticket = self.state.away.ticket();
        if self.local.options.has_planted_bug(Mutation::ResendForwarded) {
            let _ = self.call::<ForwardedOutcome>(home, &request, deadline).await;
        }
        let outcome = if shape.may_write {
            self.call_until_fenced(home, &request, fence, deadline).await
        } else {
            Ok(self.call_while_reachable(home, &request, deadline).await.unwrap_or(ForwardedOutcome::Declined))
        };
        let malformed = || Refusal::OutcomeUnknown { detail: format!("{home} sent a malformed reply").into() };
        let (results, clock): (Option<Vec<_>>, _) = match outcome {
            Ok(ForwardedOutcome::RanWithNotices { results, clock, written }) => {
                if let RedisRequest::RunWithNotices(sent, _) = &request {
                    self.keep_written(batch, &sent.commands, written, home, clock);
                }
                (decode_results(results), clock)
            }
            Ok(ForwardedOutcome::Ran { replies, clock }) => {
                let mut commands = batch.commands.iter();
                let decode = |reply| Some(CommandResult::assumed(decode_reply(reply)?, commands.next()?, batch.notice_level));
                (replies.into_iter().map(decode).collect(), clock)
            }
            Ok(ForwardedOutcome::Aborted) => return Ok(Forwarded::Done(Executed::Aborted)),
            Ok(ForwardedOutcome::Failed(error)) => {
                let Some(Reply::Error(error)) = decode_reply(error) else { return Err(malformed()) };
                return Ok(Forwarded::Failed(String::from_utf8_lossy(&error).into_owned()));
            }
            Ok(ForwardedOutcome::Declined) => return Ok(Forwarded::Done(Executed::Declined)),
            Ok(ForwardedOutcome::Busy) => return Ok(Forwarded::Done(Executed::Moved)),
            Ok(ForwardedOutcome::Away) => {
                self.state.away.report(home, &ticket);
                return Ok(Forwarded::Done(Executed::Moved));
            }
            Err(error) if CallError::is_unsent(&error) => return Ok(Forwarded::Done(Executed::Declined)),
            Err(error) => return Err(Refusal::OutcomeUnknown { detail: format!("{home}: {error}").into() }),
        };
        let results = results.ok_or_else(malformed)?;
        if results.len() > batch.commands.len() || (results.is_empty() && !batch.commands.is_empty()) {
            return Err(Refusal::OutcomeUnknown { detail: format!("{home} sent the wrong number of replies").into() });
        }
        if shape.may_write && self.follow_forwarded_write(home, clock) {
            self.record_forwarded(&batch.database, &shape.keys, (home, clock), deadline).await;
        }
        Ok(Forwarded::Done(Executed::Ran(results)))
    }

    /// Orders this daemon's later writes, flushes and listings after a write at `home`. Returns `false` if that clock is too far ahead.
    pub(super) fn follow_forwarded_write(&self, home: NodeId, clock: Hlc) -> bool {
        let is_accepted = self.local.stamps.observe(clock, self.local.now()).is_ok();
        if is_accepted {
            lock(&self.state.forwarded).note(home, clock);
        }
        is_accepted
    }

    /// The fence for a batch's first attempts. One that needs longer, because it is large or slow, goes without.
    fn fence_for(&self, batch: &RedisBatch, deadline: Instant) -> Option<Hlc> {
        let is_new = deadline.saturating_duration_since(Instant::now()) > BATCH_TIMEOUT - FENCE_MARGIN;
        let is_small = batch.commands.iter().flatten().map(Bytes::len).sum::<usize>() <= FENCED_BYTES_MAX;
        (is_new && is_small).then(|| self.new_fence())
    }

    pub(super) fn new_fence(&self) -> Hlc {
        let now = self.local.now().max(self.local.stamps.last().wall());
        Hlc::at(now.plus_millis(self.local.options.clock.ahead_ms_max + millis(FENCE_MARGIN)))
    }

    /// Sends a batch that may write. If that arrived at a silent home after all, it would replace the client's next write. So this gives up
    /// on the home only once this daemon's clock has passed the fence (R4).
    pub(super) async fn call_until_fenced<T: DeserializeOwned>(
        &self,
        home: NodeId,
        request: &RedisRequest,
        fence: Option<Hlc>,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let Some(fence) = fence else { return self.call(home, request, deadline).await };
        let fenced_off = async {
            loop {
                tokio::time::sleep(REACHABILITY_POLL).await;
                if !self.local.is_reachable(home) && self.local.stamps.issue_untracked(self.local.now()).hlc > fence {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            outcome = self.call(home, request, deadline) => outcome,
            () = fenced_off => Err(CallError::Deadline { sent: true }),
        }
    }

    /// Runs a batch for another daemon's client.
    pub(super) async fn run_forwarded(
        self: &Arc<Self>,
        from: NodeId,
        forwarded: ForwardedBatch,
        ForwardedOptions { shared_channels, under_locks, notice_level, fence, copies, misses }: ForwardedOptions,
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
        batch.misses = ForwardedMiss::into_map(misses);
        batch.fence = if self.local.options.has_planted_bug(Mutation::IgnoreFence) { None } else { fence };
        batch.notice_level = notice_level.as_ref().map(|level| level.0).unwrap_or_default();
        batch.watched = forwarded.watched.into_iter().map(|(key, version)| (key, KeyVersion(version))).collect();
        // The rest of the time is for the response, so that the sender learns that nothing was applied.
        let deadline = Instant::now() + deadline.saturating_duration_since(Instant::now()) * 9 / 10;
        let role = if self.is_in_region(&self.local.view.load(), from) { Role::Home } else { Role::StandIn };
        let ns = &batch.database.namespace;
        if role == Role::StandIn && is_announced(&self.local, &self.local.view.load(), ns) {
            self.operations.announcements.record_stand_in(&self.local, from, ns, BatchShape::of(&batch.commands, &[]).keys.iter().cloned());
        }
        let executed = match under_locks {
            Some(under_locks) => Box::pin(self.execute_locked(&batch, from, under_locks, deadline)).await,
            None if self.local.home.phase().is_away() => Ok(Executed::Moved),
            None => self.execute(&batch, role, deadline).await,
        };
        match executed {
            Ok(Executed::Ran(results)) if notice_level.is_some() => {
                // No other response has this clock, so the states include every write whose response has the same or an earlier one.
                let clock =
                    if role == Role::StandIn { self.local.stamps.issue_untracked(self.local.now()).hlc } else { self.local.stamps.last() };
                let written = match copies {
                    Some(opening) => self.written_states(&batch, from, opening).await,
                    None => Vec::new(),
                };
                ForwardedOutcome::RanWithNotices { results: encode_results(results, protocol), clock, written }
            }
            Ok(Executed::Ran(results)) => ForwardedOutcome::Ran {
                replies: self.publish_all(&batch.database, results).iter().map(|reply| encoded(reply, protocol)).collect(),
                clock: self.local.stamps.last(),
            },
            Ok(Executed::Aborted) => ForwardedOutcome::Aborted,
            Ok(Executed::Declined) => ForwardedOutcome::Declined,
            Ok(Executed::Moved) if self.local.home.phase().is_away() => ForwardedOutcome::Away,
            Ok(Executed::Moved) => ForwardedOutcome::Busy,
            Err(Refusal::DeadlineBefore) if fence.is_some() && Instant::now() < deadline => ForwardedOutcome::Busy,
            Err(refusal) => ForwardedOutcome::Failed(encoded(&refusal.to_redis_reply(), protocol)),
        }
    }
}
