//! Decides where the commands of a batch run.
//!
//! If one daemon is the home of all keys, the batch runs there. Otherwise each home runs its own commands, which in a transaction happens
//! under locks (C6). A command whose keys have several homes runs here. So does a batch with a strong key, unless it loses a conflict.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal, ReplyBudget};
use isochrone_ident::{Key, NodeId};
use isochrone_redis::Reply;
use tokio::time::Instant;

use super::execution::{BatchShape, Executed, Role};
use super::forwarding::{Forwarded, UnderLocks};
use super::hand_over::RouteTicket;
use super::home_locks::{HomeLocks, LockOptions};
use super::index_order::PipelineRound;
use super::keyspace::{KeyPlace, KeyRouter};
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::home_state::{HAND_OVER_POLL, HomePhase};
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

/// One home's share of a transaction.
#[derive(Default)]
struct HomePart {
    keys: Vec<Key>,
    /// Positions in the transaction.
    commands: Vec<usize>,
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
        while self.local.home.phase() == HomePhase::Connecting {
            tokio::time::sleep(HAND_OVER_POLL).await;
        }
        let routed = self.route(&batch.database, &BatchShape::of(&batch.commands, &batch.watched))?;
        let is_divisible = !(batch.is_transaction && self.local.has_cache_rule(Mutation::NoHomeLocks));
        match routed.0 {
            Route::Several if is_divisible && (batch.commands.len() > 1 || !batch.watched.is_empty()) => {
                drop(routed);
                Box::pin(self.run_by_home(batch)).await
            }
            Route::Strong => {
                drop(routed);
                Box::pin(self.run_strong(batch)).await
            }
            _ => self.run_at(routed, batch, Instant::now() + BATCH_TIMEOUT).await,
        }
    }

    fn route(&self, database: &RedisDatabase, shape: &BatchShape) -> Result<(Route, RouteTicket), Refusal> {
        let ticket = self.state.away.ticket();
        let view = self.local.view.load();
        let router = KeyRouter { path: self, view: &view, database, is_chosen: false };
        let mut places = BTreeSet::new();
        let mut needs_home = shape.may_write;
        let mut is_moving = false;
        for key in &shape.keys {
            let (spec, slot, place) = router.locate(key.as_bytes())?;
            is_moving = is_moving || self.is_home_moving(&view, spec, slot);
            needs_home = needs_home || self.reads_at_home(&view, spec, slot);
            places.insert(place);
        }
        let route = match (places.first(), places.last()) {
            (_, Some(KeyPlace::Strong)) => Route::Strong,
            // The batch waits here, and is routed again.
            (first, last) if first != last || is_moving => Route::Several,
            (Some(KeyPlace::Remote(home)), _) if needs_home => Route::Home(*home),
            _ => Route::Here,
        };
        Ok((route, ticket))
    }

    /// Runs a batch at one daemon. What another daemon declines runs here. While a home is changing, the batch waits (C3).
    async fn run_at(self: &Arc<Self>, routed: (Route, RouteTicket), mut batch: RedisBatch, deadline: Instant) -> Replies {
        let (mut route, mut ticket) = routed;
        let mut replies = Vec::new();
        let error = loop {
            let result = match route {
                Route::Home(home) => Box::pin(self.forward(home, &batch, None, deadline)).await,
                Route::Several if batch.is_transaction => Box::pin(self.run_under_locks(&batch, deadline)).await.map(Forwarded::Done),
                _ => self.execute(&batch, Role::Coordinator, deadline).await.map(Forwarded::Done),
            };
            let refusal = match result {
                Ok(Forwarded::Done(Executed::Declined)) if route != Route::Here => {
                    route = Route::Here;
                    continue;
                }
                Ok(Forwarded::Done(Executed::Aborted | Executed::Declined)) => return Ok(None),
                Ok(Forwarded::Done(Executed::Ran(mut ran))) => {
                    batch.commands.drain(..ran.len());
                    replies.append(&mut ran);
                    if batch.commands.is_empty() {
                        return Ok(Some(replies));
                    }
                    continue;
                }
                Ok(Forwarded::Done(Executed::Moved)) => {
                    drop(ticket);
                    match self.route_again(&batch, deadline).await {
                        Ok(routed) => {
                            (route, ticket) = routed;
                            continue;
                        }
                        Err(refusal) => refusal,
                    }
                }
                Ok(Forwarded::Failed(error)) => break Reply::Encoded(error),
                Err(refusal) => refusal,
            };
            if replies.is_empty() {
                return Err(refusal);
            }
            break refusal.to_redis_reply();
        };
        replies.extend(std::iter::repeat_n(error, batch.commands.len()));
        Ok(Some(replies))
    }

    async fn route_again(&self, batch: &RedisBatch, deadline: Instant) -> Result<(Route, RouteTicket), Refusal> {
        tokio::time::sleep(HAND_OVER_POLL).await;
        if *self.local.stop.borrow() {
            return Err(Refusal::NotReady { detail: "it is stopping".into() });
        } else if Instant::now() >= deadline {
            return Err(Refusal::DeadlineBefore);
        }
        self.route(&batch.database, &BatchShape::of(&batch.commands, &batch.watched))
    }

    /// Locks the keys of a transaction, and lets each home run its own commands, so that no large value has to travel. Declines if a
    /// command has no single home.
    async fn run_under_locks(self: &Arc<Self>, batch: &RedisBatch, deadline: Instant) -> Result<Executed, Refusal> {
        let view = self.local.view.load_full();
        let Some(parts) = self.split_by_home(&view, batch) else { return Ok(Executed::Declined) };
        let router = KeyRouter { path: self, view: &view, database: &batch.database, is_chosen: false };
        let place_of = |home: NodeId| if home == self.local.id() { KeyPlace::Local } else { KeyPlace::Remote(home) };
        let places = BTreeMap::from_iter(parts.iter().flat_map(|(home, part)| part.keys.iter().map(|key| (key, place_of(*home)))));
        let mut locks = HomeLocks::new(self);
        for (home, part) in &parts {
            let options = LockOptions { may_wait: true, wants_records: false, deadline };
            if locks.lock(*home, &batch.database.namespace, part.keys.clone(), options).await.is_none() {
                return Ok(Executed::Moved);
            }
        }
        for (key, version) in &batch.watched {
            if self.key_version_at(router, key, places[key]).await? != *version {
                return Ok(Executed::Aborted);
            }
        }
        if !places.iter().all(|(key, place)| router.is_still_at(key, *place)) {
            return Ok(Executed::Moved);
        }
        let under_locks = UnderLocks { locks: locks.number, now_ms: self.now_ms() };
        let commands_of = |part: &HomePart| Vec::from_iter(part.commands.iter().map(|index| batch.commands[*index].clone()));
        let commit = |home: NodeId, commands| async move {
            let part = part_of(batch, commands);
            if home == self.local.id() {
                self.execute_locked(&part, home, under_locks, deadline).await.map(Forwarded::Done)
            } else {
                self.forward(home, &part, Some(under_locks), deadline).await
            }
        };
        let results = self.commit_parts(parts.iter().map(|(home, part)| (*home, commands_of(part))).collect(), commit).await;
        if results.iter().all(|result| matches!(result, Ok(Forwarded::Done(Executed::Ran(_))))) {
            locks.homes.clear();
        }
        drop(locks);
        let mut replies = vec![Reply::Nil; batch.commands.len()];
        for (part, mut result) in parts.values().zip(results) {
            // Its replies do not fit in a message, or its home has failed.
            if matches!(result, Ok(Forwarded::Done(Executed::Declined))) {
                result = self.execute(&part_of(batch, commands_of(part)), Role::Coordinator, deadline).await.map(Forwarded::Done);
            }
            let ran = match result {
                Ok(Forwarded::Done(Executed::Ran(ran))) => ran,
                Ok(Forwarded::Done(_)) => vec![Refusal::DeadlineBefore.to_redis_reply(); part.commands.len()],
                Ok(Forwarded::Failed(error)) => vec![Reply::Encoded(error); part.commands.len()],
                Err(refusal) => vec![refusal.to_redis_reply(); part.commands.len()],
            };
            for (index, reply) in part.commands.iter().zip(ran) {
                replies[*index] = reply;
            }
        }
        Ok(Executed::Ran(replies))
    }

    fn split_by_home(&self, view: &ClusterView, batch: &RedisBatch) -> Option<BTreeMap<NodeId, HomePart>> {
        if !self.local.has_cache_rule(Mutation::NoHomeLocks) {
            return None;
        }
        let spec = view.namespace(&batch.database.namespace)?;
        let keys = BatchShape::of(&batch.commands, &batch.watched).keys;
        let mut homes = BTreeMap::new();
        for key in keys {
            let slot = ClusterView::slot(&spec.name, key.as_bytes());
            if self.is_home_moving(view, spec, slot) {
                return None;
            }
            homes.insert(key, self.home_of(view, spec, slot)?);
        }
        let mut parts: BTreeMap<NodeId, HomePart> = BTreeMap::new();
        for (index, command) in batch.commands.iter().enumerate() {
            let shape = BatchShape::of([command], &[]);
            let home = homes[shape.keys.first()?];
            if shape.spans_keys || shape.keys.iter().any(|key| homes[key] != home) {
                return None;
            }
            parts.entry(home).or_default().commands.push(index);
        }
        for (key, home) in homes {
            parts.entry(home).or_default().keys.push(key);
        }
        Some(parts)
    }

    /// Runs the commands of each home together. A command with several homes waits for those before it. Before cluster format 4,
    /// transactions run this way too.
    async fn run_by_home(self: &Arc<Self>, mut batch: RedisBatch) -> Replies {
        let deadline = Instant::now() + BATCH_TIMEOUT;
        if !batch.watched.is_empty() {
            let mut check = part_of(&batch, Vec::new());
            check.watched = std::mem::take(&mut batch.watched);
            let (route, ticket) = self.route(&batch.database, &BatchShape::of(&batch.commands, &[]))?;
            // The keys that share the commands' home are checked again there, atomically.
            let shares_route = |watched: &&(_, KeyVersion)| {
                let mut shape = BatchShape::of(&[], std::slice::from_ref(*watched));
                shape.may_write = matches!(route, Route::Home(_));
                self.route(&batch.database, &shape).is_ok_and(|(other, _)| other == route)
            };
            batch.watched = check.watched.iter().filter(shares_route).cloned().collect();
            if self.run_at((Route::Here, Arc::clone(&ticket)), check, deadline).await?.is_none() {
                return Ok(None);
            } else if route != Route::Several {
                return self.run_at((route, ticket), batch, deadline).await;
            }
        }
        // A read must take the same route as the writes of its key, or it could overtake them.
        let may_write = BatchShape::of(&batch.commands, &[]).may_write;
        let mut replies = vec![Reply::Nil; batch.commands.len()];
        let mut budget = ReplyBudget::default();
        let mut waiting = VecDeque::from_iter(0..batch.commands.len());
        while !waiting.is_empty() {
            if let Some(error) = budget.exceeded() {
                for index in waiting {
                    replies[index] = error.clone();
                }
                break;
            }
            let ticket = self.state.away.ticket();
            let mut by_route = BTreeMap::<_, Vec<usize>>::new();
            let mut round = PipelineRound::default();
            let mut deferred = Vec::new();
            while let Some(&next) = waiting.front() {
                let command = &batch.commands[next];
                let mut shape = BatchShape::of([command], &[]);
                if !shape.spans_keys && self.orders_indexes() && round.defers(command, &shape) {
                    deferred.extend(waiting.pop_front());
                    continue;
                }
                shape.may_write = may_write;
                let route = self.route(&batch.database, &shape).map_or(Route::Here, |(route, _)| route);
                let is_barrier = route == Route::Several || shape.spans_keys;
                // After a hand-over, a key's later commands take another route, and must not overtake the earlier ones.
                let has_switched = !Arc::ptr_eq(&ticket, &self.state.away.ticket());
                if (is_barrier || has_switched) && !by_route.is_empty() {
                    break;
                }
                by_route.entry(route).or_default().push(next);
                waiting.pop_front();
                if is_barrier {
                    break;
                }
            }
            for index in deferred.into_iter().rev() {
                waiting.push_front(index);
            }
            let parts = Vec::from_iter(by_route.iter().map(|(route, indexes)| {
                let part = part_of(&batch, indexes.iter().map(|index| batch.commands[*index].clone()).collect());
                self.run_at((*route, Arc::clone(&ticket)), part, Instant::now() + BATCH_TIMEOUT)
            }));
            drop(ticket);
            for (indexes, ran) in by_route.values().zip(join_all(parts).await) {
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
                Ok((Route::Strong, ticket)) => {
                    drop(ticket);
                    self.run_contended(part).await
                }
                Ok(routed) => self.run_at(routed, part, Instant::now() + BATCH_TIMEOUT).await,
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
            Executed::Declined | Executed::Moved => {}
        }
        let (view, keys) = (self.local.view.load_full(), BatchShape::of(&batch.commands, &batch.watched).keys);
        let places = keys.iter().map(|key| (batch.database.namespace_of(key.as_bytes()), key));
        let owner = places.clone().next().filter(|_| places.clone().all(|(ns, _)| view.is_strong(ns))).and_then(|(ns, key)| {
            let strong = &self.strong_path.strong;
            Some(strong.owner(&*strong.configuration(ClusterView::slot(ns, key.as_bytes()))?))
        });
        let owner = owner.filter(|owner| *owner != self.local.id() && self.is_available(*owner));
        self.run_at((owner.map_or(Route::Here, Route::Home), self.state.away.ticket()), batch, deadline).await
    }
}
