//! Decides where the commands of a batch run.
//!
//! If one daemon is the home of all keys, the batch runs there. Otherwise each home runs its own commands, which in a transaction happens
//! under locks (C6). A command whose keys have several homes runs here. So does a batch with a strong key, unless it loses a conflict.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_command::internal::{MEMORY_POLL, MemoryBudget, MemoryCharge, UNCHARGED_BYTES};
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_ident::{Key, NodeId};
use isochrone_redis::Reply;
use isochrone_redis::internal::CommandResult;
use tokio::time::Instant;

use super::bundles::PartError;
use super::execution::{Executed, Role};
use super::fast_path::FastOptions;
use super::forwarding::Forwarded;
use super::hand_over::RouteTicket;
use super::home_locks::HomeLocks;
use super::index_order::PipelineRound;
use super::messages::UnderLocks;
use super::router::{KeyPlace, KeyRouter};
use super::shape::{BatchShape, command_of};
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::home_state::{HAND_OVER_POLL, HomePhase};
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// How often a transaction runs again after redundant writes of its watched keys.
const WATCH_RETRIES: usize = 3;

/// A reply for each command of a transaction, or for the first few of a pipeline. `None` if a watched key has changed.
type Replies = Result<Option<Vec<CommandResult>>, Refusal>;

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

fn reply_bytes(replies: &[CommandResult]) -> usize {
    replies.iter().map(CommandResult::bytes_max).sum()
}

fn is_write(command: &[Bytes]) -> bool {
    command_of(command).is_some_and(|resolved| resolved.may_write() && resolved.accepts(command.len()))
}

fn part_of(batch: &RedisBatch, commands: Vec<Vec<Bytes>>) -> RedisBatch {
    let mut part = RedisBatch::new(Arc::clone(&batch.database), commands, batch.protocol);
    part.is_transaction = batch.is_transaction;
    part.notice_level = batch.notice_level;
    part.misses.clone_from(&batch.misses);
    part
}

impl RedisPath {
    /// Runs a client's batch. A pipeline stops once its replies would fill a message.
    pub(crate) async fn run(self: &Arc<Self>, mut batch: RedisBatch) -> Replies {
        if !batch.watched.is_empty() {
            for _ in 0..WATCH_RETRIES {
                let results = Box::pin(self.run_once(batch.clone())).await?;
                if results.is_some() || !Box::pin(self.skip_redundant_writes(&mut batch)).await {
                    return Ok(results);
                }
            }
        }
        self.run_once(batch).await
    }

    async fn run_once(self: &Arc<Self>, batch: RedisBatch) -> Replies {
        self.check_ready(&batch.database).await?;
        while self.local.home.phase() == HomePhase::Connecting {
            tokio::time::sleep(HAND_OVER_POLL).await;
        }
        let routed = self.route(&batch.database, &BatchShape::of(&batch.commands, &batch.watched))?;
        let is_divisible = !batch.is_transaction || self.local.options.has_planted_bug(Mutation::NoHomeLocks);
        match routed.0 {
            Route::Several if is_divisible && (batch.commands.len() > 1 || !batch.watched.is_empty()) => {
                drop(routed);
                Box::pin(self.run_by_home(batch)).await
            }
            Route::Strong => {
                drop(routed);
                Box::pin(self.run_strong(batch)).await
            }
            // The listener has tried this daemon's fast path.
            Route::Here => Box::pin(self.run_at(routed, &batch, Instant::now() + BATCH_TIMEOUT)).await,
            _ => self.run_fast_first(routed, &batch).await,
        }
    }

    /// Runs as much of a batch as possible on the fast path of its keys' homes, and the rest on the slow path.
    async fn run_fast_first(self: &Arc<Self>, (mut route, ticket): (Route, RouteTicket), batch: &RedisBatch) -> Replies {
        let deadline = Instant::now() + BATCH_TIMEOUT;
        let is_pipeline = !batch.is_transaction && batch.watched.is_empty() && batch.misses.is_empty();
        let mut results = match route {
            Route::Here if is_pipeline => {
                let options = FastOptions { reply_bytes_max: UNCHARGED_BYTES, ..FastOptions::local(batch.notice_level) };
                self.try_pipeline(&batch.database, &batch.commands, options)
            }
            Route::Home(home) if is_pipeline => match self.try_at_home(home, batch).await {
                Ok(results) => results,
                Err(PartError::Unreachable) => {
                    route = Route::Here;
                    Vec::new()
                }
                Err(PartError::Failed(refusal)) => return Err(refusal),
            },
            Route::Several if is_pipeline => Vec::from_iter(Box::pin(self.try_read_at_two_homes(batch)).await),
            _ => Vec::new(),
        };
        if results.is_empty() {
            return Box::pin(self.run_at((route, ticket), batch, deadline)).await;
        }
        if results.len() < batch.commands.len() {
            let rest = part_of(batch, batch.commands[results.len()..].to_vec());
            let ran = Box::pin(self.run_at((route, ticket), &rest, deadline)).await;
            results.extend(ran.map_or_else(|refusal| self.refuse(&rest.commands, &refusal.to_redis_error()), Option::unwrap_or_default));
        }
        Ok(Some(results))
    }

    fn route(&self, database: &RedisDatabase, shape: &BatchShape) -> Result<(Route, RouteTicket), Refusal> {
        let ticket = self.state.away.ticket();
        let view = self.local.view.load();
        let router = KeyRouter { path: self, view: &view, database, is_chosen: false };
        // The lowest and the highest.
        let mut places = None::<[KeyPlace; 2]>;
        let mut needs_home = shape.may_write;
        let mut is_moving = false;
        for key in shape.keys.iter() {
            let (spec, slot, place) = router.locate(key.as_bytes())?;
            is_moving = is_moving || self.is_home_moving(&view, spec, slot);
            if let KeyPlace::Remote(home) = place {
                needs_home = needs_home || self.reads_at_home(&view, spec, slot, home) || self.is_known_as_large(spec, key);
            }
            places = Some(places.map_or([place; 2], |[first, last]| [first.min(place), last.max(place)]));
        }
        let route = match places {
            Some([_, KeyPlace::Strong]) => Route::Strong,
            // The batch waits here, and is routed again.
            Some([first, last]) if first != last || is_moving => Route::Several,
            Some([KeyPlace::Remote(home), _]) if needs_home => Route::Home(home),
            _ => Route::Here,
        };
        Ok((route, ticket))
    }

    /// Runs a batch at one daemon. What another daemon declines runs here. While a home is changing, the batch waits (C3).
    async fn run_at(self: &Arc<Self>, routed: (Route, RouteTicket), batch: &RedisBatch, deadline: Instant) -> Replies {
        let (mut route, mut ticket) = routed;
        let mut reserved = None;
        loop {
            let result = match route {
                Route::Home(home) => Box::pin(self.forward(home, batch, None, deadline)).await?,
                Route::Several if batch.is_transaction => Forwarded::Done(Box::pin(self.run_under_locks(batch, deadline)).await?),
                _ => Forwarded::Done(self.execute(batch, Role::Coordinator, deadline).await?),
            };
            match result {
                Forwarded::Done(Executed::Declined) if route != Route::Here => route = Route::Here,
                Forwarded::Done(Executed::Aborted | Executed::Declined) => return Ok(None),
                Forwarded::Done(Executed::Ran(replies)) => {
                    let bytes = if matches!(route, Route::Home(_)) && reserved.is_none() { reply_bytes(&replies) } else { 0 };
                    if bytes <= UNCHARGED_BYTES || self.state.memory.has_room(bytes) || BatchShape::of(&batch.commands, &[]).may_write {
                        return Ok(Some(replies));
                    }
                    // Reads can be repeated.
                    drop((replies, ticket));
                    reserved = Some(Box::pin(self.reserve_memory(bytes, deadline)).await?);
                    (route, ticket) = self.route_again(batch, deadline).await?;
                }
                Forwarded::Done(Executed::Moved) => {
                    drop(ticket);
                    (route, ticket) = self.route_again(batch, deadline).await?;
                }
                Forwarded::Failed(error) => return Ok(Some(self.refuse(&batch.commands, &error))),
            }
        }
    }

    async fn reserve_memory(&self, bytes: usize, deadline: Instant) -> Result<MemoryCharge, Refusal> {
        let mut charge = MemoryCharge::new(&self.state.memory);
        while !charge.try_grow(bytes) {
            if Instant::now() + MEMORY_POLL >= deadline {
                return Err(MemoryBudget::exhausted());
            }
            tokio::time::sleep(MEMORY_POLL).await;
        }
        Ok(charge)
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
        if batch.commands.iter().any(|command| is_write(command)) {
            self.check_time_for_homes()?;
        }
        let router = KeyRouter { path: self, view: &view, database: &batch.database, is_chosen: false };
        let place_of = |home: NodeId| if home == self.local.id() { KeyPlace::Local } else { KeyPlace::Remote(home) };
        let places = BTreeMap::from_iter(parts.iter().flat_map(|(home, part)| part.keys.iter().map(|key| (key, place_of(*home)))));
        let mut locks = HomeLocks::new(self);
        for (home, part) in &parts {
            if !locks.lock(*home, &batch.database.namespace, part.keys.clone(), deadline).await {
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
        let mut replies = vec![CommandResult::from(Reply::Nil); batch.commands.len()];
        for (part, mut result) in parts.values().zip(results) {
            // Its replies do not fit in a message, or its home has failed.
            if matches!(result, Ok(Forwarded::Done(Executed::Declined))) {
                result = self.execute(&part_of(batch, commands_of(part)), Role::Coordinator, deadline).await.map(Forwarded::Done);
            }
            let ran = match result {
                Ok(Forwarded::Done(Executed::Ran(ran))) => ran,
                Ok(Forwarded::Done(_)) => self.refuse(&commands_of(part), &Refusal::DeadlineBefore.to_redis_error()),
                Ok(Forwarded::Failed(error)) => self.refuse(&commands_of(part), &error),
                Err(refusal) => self.refuse(&commands_of(part), &refusal.to_redis_error()),
            };
            for (index, reply) in part.commands.iter().zip(ran) {
                replies[*index] = reply;
            }
        }
        Ok(Executed::Ran(replies))
    }

    fn split_by_home(&self, view: &ClusterView, batch: &RedisBatch) -> Option<BTreeMap<NodeId, HomePart>> {
        if self.local.options.has_planted_bug(Mutation::NoHomeLocks) {
            return None;
        }
        let spec = view.namespace(&batch.database.namespace)?;
        let keys = BatchShape::of(&batch.commands, &batch.watched).keys;
        let mut homes = BTreeMap::new();
        for key in keys.iter().cloned() {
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
            if shape.spans_keys() || shape.keys.iter().any(|key| homes[key] != home) {
                return None;
            }
            parts.entry(home).or_default().commands.push(index);
        }
        for (key, home) in homes {
            parts.entry(home).or_default().keys.push(key);
        }
        Some(parts)
    }

    /// Runs the commands of each home together. A command with several homes waits for those before it.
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
            if self.run_at((Route::Here, Arc::clone(&ticket)), &check, deadline).await?.is_none() {
                return Ok(None);
            } else if route != Route::Several {
                return self.run_at((route, ticket), &batch, deadline).await;
            }
        }
        Ok(Some(self.run_in_rounds(&batch).await))
    }

    async fn run_in_rounds(self: &Arc<Self>, batch: &RedisBatch) -> Vec<CommandResult> {
        // A read must take the same route as the writes of its key, or it could overtake them.
        let may_write = batch.commands.iter().any(|command| is_write(command));
        let mut replies = vec![CommandResult::from(Reply::Nil); batch.commands.len()];
        let mut waiting = VecDeque::from_iter(0..batch.commands.len());
        let mut bytes = 0;
        let mut charge = MemoryCharge::new(&self.state.memory);
        // The caller runs the commands without a reply again, which must not repeat a write.
        let mut writes_end = 0;
        while let Some(&first) = waiting.front() {
            if bytes > self.local.options.batch_bytes {
                if !batch.is_transaction && first >= writes_end.max(1) {
                    replies.truncate(first);
                    break;
                } else if !charge.try_grow(bytes) {
                    for index in waiting {
                        replies[index] = self.refuse([&batch.commands[index]], &MemoryBudget::exhausted().to_redis_error()).remove(0);
                    }
                    break;
                }
            }
            let (by_route, ticket) = self.next_round(batch, may_write, &mut waiting);
            let run_part = |(route, indexes): (&Route, &Vec<usize>)| {
                let part = part_of(batch, indexes.iter().map(|index| batch.commands[*index].clone()).collect());
                let routed = (*route, Arc::clone(&ticket));
                async move { self.run_fast_first(routed, &part).await }
            };
            let parts = Vec::from_iter(by_route.iter().map(run_part));
            drop(ticket);
            for (indexes, ran) in by_route.values().zip(join_all(parts).await) {
                let commands = indexes.iter().map(|index| &batch.commands[*index]);
                let ran = ran.map_or_else(|refusal| self.refuse(commands, &refusal.to_redis_error()), Option::unwrap_or_default);
                bytes += reply_bytes(&ran);
                waiting.extend(&indexes[ran.len()..]);
                for (&index, reply) in indexes.iter().zip(ran) {
                    replies[index] = reply;
                    if may_write && index >= writes_end && is_write(&batch.commands[index]) {
                        writes_end = index + 1;
                    }
                }
            }
            waiting.make_contiguous().sort_unstable();
        }
        replies
    }

    /// Takes the first commands that can run at their homes concurrently.
    fn next_round(&self, batch: &RedisBatch, may_write: bool, waiting: &mut VecDeque<usize>) -> (BTreeMap<Route, Vec<usize>>, RouteTicket) {
        let ticket = self.state.away.ticket();
        let mut by_route = BTreeMap::<_, Vec<usize>>::new();
        let mut round = PipelineRound::default();
        let mut deferred = Vec::new();
        while let Some(&next) = waiting.front() {
            let command = &batch.commands[next];
            let mut shape = BatchShape::of([command], &[]);
            if !shape.spans_keys() && self.orders_indexes() && round.defers(command, &shape) {
                deferred.extend(waiting.pop_front());
                continue;
            }
            shape.may_write = may_write;
            let route = self.route(&batch.database, &shape).map_or(Route::Here, |(route, _)| route);
            let is_barrier = route == Route::Several || shape.spans_keys();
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
        waiting.extend(deferred);
        (by_route, ticket)
    }

    /// Runs a batch with strong keys. A pipeline is one transaction if it is small enough, which saves round trips.
    async fn run_strong(self: &Arc<Self>, batch: RedisBatch) -> Replies {
        let is_divisible = !batch.is_transaction && batch.commands.len() > 1;
        let is_mixed = batch.database.strong_keys.is_some();
        if !(is_divisible && is_mixed) {
            match self.run_contended(&batch).await {
                Err(Refusal::TransactionTooLarge { .. } | Refusal::ValueTooLarge { .. }) if is_divisible => {}
                replies => return replies,
            }
        }
        let mut replies = Vec::new();
        let mut bytes = 0;
        for command in &batch.commands {
            let part = part_of(&batch, vec![command.clone()]);
            let ran = match self.route(&part.database, &BatchShape::of(&part.commands, &[])) {
                Ok((Route::Strong, ticket)) => {
                    drop(ticket);
                    self.run_contended(&part).await
                }
                Ok(routed) => self.run_at(routed, &part, Instant::now() + BATCH_TIMEOUT).await,
                Err(refusal) => Err(refusal),
            };
            let ran = ran.map_or_else(|refusal| self.refuse([command], &refusal.to_redis_error()), Option::unwrap_or_default);
            bytes += reply_bytes(&ran);
            replies.extend(ran);
            if bytes > self.local.options.batch_bytes {
                break;
            }
        }
        Ok(Some(replies))
    }

    /// After a conflict, the batch moves to the owner of its first strong key. Contenders then take turns there, whereas retries from
    /// where they are would starve the most distant region. For a while, further writers of that key go there at once.
    /// Blocking pops always do, because one push wakes them at all daemons.
    async fn run_contended(self: &Arc<Self>, batch: &RedisBatch) -> Replies {
        let deadline = Instant::now() + BATCH_TIMEOUT;
        let shape = BatchShape::of(&batch.commands, &batch.watched);
        let view = self.local.view.load_full();
        let namespace_of = |key: &Key| batch.database.namespace_of(key.as_bytes());
        let is_all_strong = shape.keys.iter().all(|key| view.is_strong(namespace_of(key)));
        let Some(key) = shape.pop_source.as_ref().or(shape.keys.first()) else {
            return self.run_at((Route::Here, self.state.away.ticket()), batch, deadline).await;
        };
        let slot = ClusterView::slot(namespace_of(key), key.as_bytes());

        let is_contended = shape.may_write && !shape.overwrites && self.state.contended_slots.has(slot);
        if !is_contended && shape.pop_source.is_none() {
            match self.execute(batch, Role::FirstTry, deadline).await? {
                Executed::Ran(replies) => return Ok(Some(replies)),
                Executed::Aborted => return Ok(None),
                Executed::Declined => self.state.contended_slots.insert(slot),
                Executed::Moved => {}
            }
        }
        let route = match self.owner_of(namespace_of(key), slot) {
            Some(owner) if is_all_strong && owner != self.local.id() && self.is_available(owner) => Route::Home(owner),
            _ => Route::Here,
        };
        self.run_at((route, self.state.away.ticket()), batch, deadline).await
    }
}
