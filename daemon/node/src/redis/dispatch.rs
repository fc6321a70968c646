//! Decides where the commands of a batch run, and forwards them there.
//!
//! If one daemon is the home of all keys, the batch is atomic there. Otherwise each home runs its own commands, and a command whose
//! keys have several homes runs here. A batch with a strong key also runs here, unless it loses a conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal, ReplyBudget};
use isochrone_gossip::CallError;
use isochrone_ident::{NodeId, lock};
use isochrone_redis::{Protocol, Reply};
use tokio::time::Instant;

use super::execution::{BatchShape, Executed, Role, partly_applied};
use super::keyspace::{KeyPlace, KeyRouter};
use super::messages::{ForwardedBatch, ForwardedOutcome, RedisRequest};
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// A reply for each command, or `None` if a watched key has changed.
type Replies = Result<Option<Vec<Reply>>, Refusal>;

/// Where commands run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    Here,
    Home(NodeId),
    /// Their keys have several homes.
    Several,
    /// They have a strong key.
    Strong,
}

/// The result of sending a batch to another daemon.
enum Forwarded {
    Done(Executed),
    /// The encoded error with which it failed.
    Failed(Bytes),
}

fn encoded(reply: &Reply, protocol: Protocol) -> Bytes {
    let mut bytes = Vec::new();
    reply.encode(protocol, &mut bytes);
    bytes.into()
}

fn part_of(batch: &RedisBatch, commands: Vec<Vec<Bytes>>) -> RedisBatch {
    let mut part = RedisBatch::new(Arc::clone(&batch.database), commands, batch.protocol);
    part.is_transaction = batch.is_transaction;
    part
}

impl RedisPath {
    /// Runs a client's batch.
    pub(crate) async fn run(self: &Arc<Self>, batch: RedisBatch) -> Replies {
        self.check_ready(&batch.database).await?;
        match self.route(&batch.database, &BatchShape::of(&batch.commands, &batch.watched))? {
            Route::Several if batch.commands.len() > 1 || !batch.watched.is_empty() => Box::pin(self.run_by_home(batch)).await,
            Route::Strong => Box::pin(self.run_strong(batch)).await,
            route => self.run_at(route, batch, Instant::now() + BATCH_TIMEOUT).await,
        }
    }

    fn route(&self, database: &RedisDatabase, shape: &BatchShape) -> Result<Route, Refusal> {
        let view = self.local.view.load();
        let router = KeyRouter { path: self, view: &view, database, is_chosen: false };
        let places = shape.keys.iter().map(|key| Ok(router.locate(key.as_bytes())?.2)).collect::<Result<BTreeSet<_>, Refusal>>()?;
        Ok(match (places.first(), places.last()) {
            (_, Some(KeyPlace::Strong)) => Route::Strong,
            (first, last) if first != last => Route::Several,
            // A read copy saves the round trip to another region.
            (Some(KeyPlace::Remote(home)), _) if shape.may_write || self.is_in_region(&view, *home) => Route::Home(*home),
            _ => Route::Here,
        })
    }

    /// Runs a batch at one daemon. What another daemon declines runs here.
    async fn run_at(self: &Arc<Self>, route: Route, mut batch: RedisBatch, deadline: Instant) -> Replies {
        let mut replies = Vec::new();
        let with_error = |mut replies: Vec<Reply>, error: Reply, count| {
            replies.extend(std::iter::repeat_n(error, count));
            Ok(Some(replies))
        };
        while let Route::Home(home) = route {
            match Box::pin(self.forward(home, &batch, deadline)).await {
                Ok(Forwarded::Done(Executed::Aborted)) => return Ok(None),
                Ok(Forwarded::Done(Executed::Declined)) => break,
                Ok(Forwarded::Done(Executed::Ran(mut ran))) => {
                    batch.commands.drain(..ran.len());
                    replies.append(&mut ran);
                    if batch.commands.is_empty() {
                        return Ok(Some(replies));
                    }
                }
                Ok(Forwarded::Failed(error)) => return with_error(replies, Reply::Encoded(error), batch.commands.len()),
                Err(refusal) if replies.is_empty() => return Err(refusal),
                Err(refusal) => return with_error(replies, refusal.to_redis_reply(), batch.commands.len()),
            }
        }
        match self.execute(&batch, Role::Coordinator, deadline).await {
            Ok(Executed::Ran(ran)) if replies.is_empty() => Ok(Some(ran)),
            Ok(Executed::Ran(ran)) => Ok(Some(replies.into_iter().chain(ran).collect())),
            Ok(Executed::Aborted | Executed::Declined) => Ok(None),
            Err(refusal) if replies.is_empty() => Err(refusal),
            Err(refusal) => with_error(replies, refusal.to_redis_reply(), batch.commands.len()),
        }
    }

    /// Runs the commands of each home together. A command with several homes waits for those before it.
    async fn run_by_home(self: &Arc<Self>, mut batch: RedisBatch) -> Replies {
        let deadline = Instant::now() + BATCH_TIMEOUT;
        if !batch.watched.is_empty() {
            let mut check = part_of(&batch, Vec::new());
            check.watched = std::mem::take(&mut batch.watched);
            let route = self.route(&batch.database, &BatchShape::of(&batch.commands, &[]))?;
            // The keys that share the commands' home are checked again there, atomically.
            let shares_route = |watched: &&(_, KeyVersion)| {
                let mut shape = BatchShape::of(&[], std::slice::from_ref(*watched));
                shape.may_write = matches!(route, Route::Home(_));
                self.route(&batch.database, &shape) == Ok(route)
            };
            batch.watched = check.watched.iter().filter(shares_route).cloned().collect();
            if self.run_at(Route::Here, check, deadline).await?.is_none() {
                return Ok(None);
            } else if route != Route::Several {
                return self.run_at(route, batch, deadline).await;
            }
        }
        // A read must take the same route as the writes of its key, or it could overtake them.
        let may_write = BatchShape::of(&batch.commands, &[]).may_write;
        let routes = batch.commands.chunks(1).map(|command| {
            let mut shape = BatchShape::of(command, &[]);
            shape.may_write = may_write;
            self.route(&batch.database, &shape)
        });
        let routes = routes.collect::<Result<Vec<_>, _>>()?;
        let is_barrier = |index: &usize| routes[*index] == Route::Several || BatchShape::of([&batch.commands[*index]], &[]).spans_keys;
        let (indexes, mut replies): (Vec<_>, _) = ((0..routes.len()).collect(), vec![Reply::Nil; routes.len()]);
        let groups: Vec<&[usize]> = indexes.chunk_by(|one, next| !is_barrier(one) && !is_barrier(next)).collect();
        let mut budget = ReplyBudget::default();
        for group in groups {
            if let Some(error) = budget.exceeded() {
                replies[group[0]..].fill(error);
                break;
            }
            let mut by_route = BTreeMap::<_, Vec<usize>>::new();
            group.iter().for_each(|index| by_route.entry(routes[*index]).or_default().push(*index));
            let parts = by_route.iter().map(|(route, indexes)| {
                let part = part_of(&batch, indexes.iter().map(|index| batch.commands[*index].clone()).collect());
                self.run_at(*route, part, Instant::now() + BATCH_TIMEOUT)
            });
            for (indexes, ran) in by_route.values().zip(join_all(parts.collect::<Vec<_>>()).await) {
                let ran = ran.map_or_else(|refusal| vec![refusal.to_redis_reply(); indexes.len()], Option::unwrap_or_default);
                budget.charge(&ran);
                indexes.iter().zip(ran).for_each(|(index, reply)| replies[*index] = reply);
            }
        }
        Ok(Some(replies))
    }

    /// Runs a batch with strong keys. A pipeline is one transaction if it is small enough, which saves round trips.
    async fn run_strong(self: &Arc<Self>, batch: RedisBatch) -> Replies {
        let is_divisible = !batch.is_transaction && batch.commands.len() > 1;
        let is_mixed = batch.database.strong_keys.is_some();
        if !(is_divisible && is_mixed) {
            match self.run_contended(batch.clone()).await {
                Err(Refusal::TransactionTooLarge { .. } | Refusal::ValueTooLarge { .. }) if is_divisible => {}
                replies => return replies,
            }
        }
        let (mut replies, mut budget) = (Vec::new(), ReplyBudget::default());
        for command in &batch.commands {
            if let Some(error) = budget.exceeded() {
                replies.resize(batch.commands.len(), error);
                break;
            }
            let part = part_of(&batch, vec![command.clone()]);
            let ran = match self.route(&part.database, &BatchShape::of(&part.commands, &[])) {
                Ok(Route::Strong) => self.run_contended(part).await,
                Ok(route) => self.run_at(route, part, Instant::now() + BATCH_TIMEOUT).await,
                Err(refusal) => Err(refusal),
            };
            let ran = ran.map_or_else(|refusal| vec![refusal.to_redis_reply()], Option::unwrap_or_default);
            budget.charge(&ran);
            replies.extend(ran);
        }
        Ok(Some(replies))
    }

    /// After a conflict, the batch moves to the owner of its first strong key. Contenders then take turns there, whereas retries from
    /// where they are would starve the most distant region.
    async fn run_contended(self: &Arc<Self>, batch: RedisBatch) -> Replies {
        let deadline = Instant::now() + BATCH_TIMEOUT;
        match self.execute(&batch, Role::FirstTry, deadline).await? {
            Executed::Ran(replies) => return Ok(Some(replies)),
            Executed::Aborted => return Ok(None),
            Executed::Declined => {}
        }
        let (view, keys) = (self.local.view.load_full(), BatchShape::of(&batch.commands, &batch.watched).keys);
        let places = keys.iter().map(|key| (batch.database.namespace_of(key.as_bytes()), key));
        let owner = places.clone().next().filter(|_| places.clone().all(|(ns, _)| view.is_strong(ns))).and_then(|(ns, key)| {
            let strong = &self.strong_path.strong;
            Some(strong.owner(&*strong.configuration(ClusterView::slot(ns, key.as_bytes()))?))
        });
        let owner = owner.filter(|owner| *owner != self.local.id() && self.is_reachable(*owner));
        self.run_at(owner.map_or(Route::Here, Route::Home), batch, deadline).await
    }

    /// Runs at each home the commands that repeat the effects of a batch that ran here.
    pub(super) async fn apply_at_homes(
        self: &Arc<Self>,
        database: &Arc<RedisDatabase>,
        commands: BTreeMap<NodeId, Vec<Vec<Bytes>>>,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let apply = |(home, commands)| async move {
            let mut batch = RedisBatch::new(Arc::clone(database), commands, Protocol::Resp2);
            batch.is_transaction = true;
            match self.forward(home, &batch, deadline).await? {
                Forwarded::Done(Executed::Ran(_)) => Ok(()),
                Forwarded::Done(_) => Err(partly_applied(&format!("{home} did not accept its part"))),
                Forwarded::Failed(error) => Err(partly_applied(String::from_utf8_lossy(&error).trim())),
            }
        };
        join_all(commands.into_iter().map(apply).collect::<Vec<_>>()).await.into_iter().collect()
    }

    async fn forward(&self, home: NodeId, batch: &RedisBatch, deadline: Instant) -> Result<Forwarded, Refusal> {
        let RedisDatabase { namespace, strong_keys, .. } = &*batch.database;
        let request = RedisRequest::Run(ForwardedBatch {
            namespace: namespace.clone(),
            strong_keys: strong_keys.clone(),
            commands: batch.commands.iter().map(|command| self.state.scripts.with_source(command)).collect(),
            is_transaction: batch.is_transaction,
            watched: batch.watched.iter().map(|(key, version)| (key.clone(), version.0)).collect(),
            is_resp3: batch.protocol == Protocol::Resp3,
            clock: self.local.stamps.last(),
            flush: self.local.flushes.of(namespace),
        });
        if self.local.options.has_planted_bug(Mutation::ResendForwarded) {
            let _ = self.call::<ForwardedOutcome>(home, &request, deadline).await;
        }
        let shape = BatchShape::of(&batch.commands, &[]);
        Ok(match self.call(home, &request, deadline).await {
            Ok(ForwardedOutcome::Ran { replies, clock }) => {
                if replies.len() > batch.commands.len() || (replies.is_empty() && !batch.commands.is_empty()) {
                    return Err(Refusal::OutcomeUnknown { detail: format!("{home} sent the wrong number of replies").into() });
                }
                // A flush or a plain write that follows must get a later version.
                if shape.may_write && self.local.stamps.observe(clock, self.local.now()).is_ok() {
                    let slots = shape.keys.iter().map(|key| ClusterView::slot(namespace, key.as_bytes()));
                    slots.for_each(|slot| self.state.recent_writes.record(slot, home, clock));
                    lock(&self.state.forwarded).note(home, clock);
                }
                Forwarded::Done(Executed::Ran(replies.into_iter().map(Reply::Encoded).collect()))
            }
            Ok(ForwardedOutcome::Aborted) => Forwarded::Done(Executed::Aborted),
            Ok(ForwardedOutcome::Failed(error)) => Forwarded::Failed(error),
            Ok(ForwardedOutcome::Declined) => Forwarded::Done(Executed::Declined),
            Err(error) if CallError::is_unsent(&error) || !shape.may_write => Forwarded::Done(Executed::Declined),
            Err(error) => return Err(Refusal::OutcomeUnknown { detail: format!("{home}: {error}").into() }),
        })
    }

    /// Runs a batch for another daemon's client.
    pub(super) async fn run_forwarded(self: &Arc<Self>, forwarded: ForwardedBatch, deadline: Instant) -> ForwardedOutcome {
        let mut database = RedisDatabase::new(0, forwarded.namespace);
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
        match self.execute(&batch, Role::Home, deadline).await {
            Ok(Executed::Ran(replies)) => ForwardedOutcome::Ran {
                replies: replies.iter().map(|reply| encoded(reply, protocol)).collect(),
                clock: self.local.stamps.last(),
            },
            Ok(Executed::Aborted) => ForwardedOutcome::Aborted,
            Ok(Executed::Declined) => ForwardedOutcome::Declined,
            Err(refusal) => ForwardedOutcome::Failed(encoded(&refusal.to_redis_reply(), protocol)),
        }
    }
}
