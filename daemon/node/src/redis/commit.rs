//! Stores the effects of a batch, and of the batches that share its commit.

use std::collections::BTreeMap;

use bytes::Bytes;
use isochrone_command::{RedisBatch, Refusal};
use isochrone_ident::NodeId;
use isochrone_redis::internal::{BatchProgress, CommandResult, Notice};
use isochrone_redis::{Effect, Outcome};
use tokio::time::Instant;

use super::execution::{Execution, Interruption, Role, StrongRead, partly_applied};
use super::fill_guard::is_fill;
use super::index_order::Writes;
use super::interpreters::run_possibly_long;
use super::keyspace::BatchKey;
use super::records;
use super::router::KeyPlace;
use super::shape::borrowed;
use crate::options::Mutation;
use crate::strong::journal::WriteSteps;

/// The most that a group keeps of a strong key's values between its writes.
const STEP_BYTES_MAX: usize = 4 << 20;

fn is_written(key: &BatchKey<'_>) -> bool {
    !key.effects.is_empty() && (key.loaded.stored.is_some() || key.loaded.entry.is_some())
}

impl Execution<'_> {
    /// Runs followers until the group's replies and writes, of which `bytes` exist already, would fill a message. Drops the others.
    /// Returns the values that a strong key had between their writes, for its watchers (R7).
    pub(super) fn run_followers(
        &mut self,
        replies: &mut Vec<CommandResult>,
        outcome: &mut Outcome,
        mut bytes: usize,
    ) -> Result<WriteSteps, Refusal> {
        let mut steps = WriteSteps::new();
        let mut step_bytes = 0;
        // A script can have used other keys, and a pipeline can have been cut.
        if !self.followers.is_empty() && (self.keys.keys.len() != 1 || replies.len() < self.batch.commands.len()) {
            self.followers = &[];
        }
        for (index, follower) in self.followers.iter().enumerate() {
            let key = &self.keys.keys[0];
            let is_stored = key.loaded.stored.is_some();
            let existed = key.existed;
            let before = (key.place == KeyPlace::Strong && !outcome.effects.is_empty()).then(|| key.loaded.entry.clone());
            let (progress, ran) = self.run_follower(follower)?;
            bytes += progress.memory_bytes();
            let mut fits = bytes <= self.path.local.options.batch_bytes && Instant::now() < self.deadline;
            let mut step = None;
            if let Some(entry) = before
                && progress.has_effects()
            {
                let value = entry.map(|entry| records::live_of(&entry).value);
                step_bytes += value.as_ref().map_or(0, Bytes::len);
                // Deleting a missing key is no write, so the steps before it would be lost.
                let leaves_write = is_stored || self.keys.keys[0].loaded.entry.is_some();
                fits &= leaves_write && step_bytes <= STEP_BYTES_MAX;
                step = Some(value);
            }
            let (Some(ran), true) = (ran, fits) else {
                self.with_batch(progress, |batch| drop(batch))?;
                self.followers = &self.followers[..index];
                break;
            };
            let later = self.with_batch(progress, |batch| batch.commit())?;
            // The key may have been missing all along.
            if step != Some(None) || steps.last().map_or(existed, Option::is_some) {
                steps.extend(step);
            }
            replies.extend(ran);
            outcome.effects.extend(later.effects);
        }
        Ok(steps)
    }

    /// There are no replies if it needs something that is not loaded.
    fn run_follower(&mut self, follower: &RedisBatch) -> Result<(BatchProgress, Option<Vec<CommandResult>>), Refusal> {
        let may_take_long = self.may_take_long();
        let runtime = &self.path.local.runtime;
        self.keys.is_closed = true;
        let ran = self.with_batch(BatchProgress::new(self.path.state.seed()), |mut batch| {
            batch.set_notice_level(follower.notice_level);
            let run_one = |arguments: &Vec<Bytes>| batch.run(&borrowed(arguments)).ok().map(|reply| batch.result_of(reply));
            let run = || follower.commands.iter().map(run_one).collect();
            let replies = run_possibly_long(runtime, may_take_long, run);
            (batch.suspend(), replies)
        });
        self.keys.is_closed = false;
        ran
    }

    /// Stores the effects, and adds the revisions of strong keys to their events.
    pub(super) async fn commit(&mut self, outcome: Outcome, steps: WriteSteps, results: &mut [CommandResult]) -> Result<(), Interruption> {
        let Self { path, deadline, .. } = *self;
        let now_ms = self.keys.now_ms;
        for (name, effect) in outcome.effects {
            self.keys.add_effect(&name, effect);
        }
        if self.strong_read == StrongRead::Guessed && !self.keys.keys.first().is_some_and(is_written) {
            return Err(Interruption::Conflict);
        }
        let mut strong = Vec::new();
        let mut local = Vec::new();
        let mut remote = BTreeMap::<_, Vec<_>>::new();
        for key in self.keys.keys.iter_mut().filter(|key| key.is_used) {
            let effects = std::mem::take(&mut key.effects);
            let name = key.loaded.key.as_bytes();
            let is_read = effects.iter().all(|effect| *effect == Effect::Expired);
            if self.role == Role::StandIn {
                path.local.traffic.count_key_of_other_region(&key.loaded.spec.name, name, !effects.is_empty());
            } else {
                path.local.traffic.count_key(&key.loaded.spec.name, name, !effects.is_empty());
            }
            if is_read && !self.shape.needs_no_state {
                path.count_lookup(self.keys.router.view, &key.loaded, !self.shape.only_inspects, now_ms);
            }
            match key.place {
                KeyPlace::Strong => strong.push((&mut key.loaded, effects)),
                _ if is_read => {}
                KeyPlace::Remote(home) => remote.entry(home).or_default().extend(records::commands_for(name, key.initial_type, effects)),
                KeyPlace::Unreachable if !effects.last().is_some_and(records::is_plain) || key.loaded.spec.ttl_max.is_some() => {
                    return Err(Refusal::NoReplica { detail: "only SET and DEL work without one; nothing was applied".into() }.into());
                }
                _ if let Some(miss) = self.batch.misses.get(&key.loaded.key)
                    && is_fill(&effects) =>
                {
                    key.loaded.fill = path.fill_order(&key.loaded, *miss);
                    if key.loaded.fill.is_some() {
                        local.push((&mut key.loaded, effects));
                    } else {
                        key.loaded.entry = key.loaded.record.as_ref().and_then(records::entry_of);
                    }
                }
                KeyPlace::Local | KeyPlace::Unreachable => local.push((&mut key.loaded, effects)),
            }
        }
        if !remote.is_empty() {
            path.check_time_for_homes()?;
        }
        let mut is_partly_applied = strong.iter().any(|(_, effects)| !effects.is_empty());
        let is_conditional = !self.shape.overwrites && !path.local.options.has_planted_bug(Mutation::CommitWithoutCondition);
        if !strong.is_empty() && !Box::pin(path.commit_strong(&mut strong, steps, is_conditional, now_ms, deadline)).await? {
            return Err(Interruption::Conflict);
        }
        self.strong_guards.clear();
        for notice in results.iter_mut().flat_map(|result| &mut result.notices) {
            if let Notice::Event { key, revision, .. } = notice
                && let Some((loaded, _)) = strong.iter().find(|(loaded, _)| loaded.key.as_bytes() == &key[..])
            {
                *revision = Some(loaded.stored.unwrap_or_default().hlc.0);
            }
        }
        let own = Writes::of_effects(local.iter().flat_map(|(_, effects)| effects));
        let goes_first = |_: &NodeId, commands: &mut Vec<Vec<Bytes>>| path.orders_indexes() && Writes::of_commands(commands) < own;
        let earlier = BTreeMap::from_iter(remote.extract_if(.., goes_first));
        if !earlier.is_empty() {
            Box::pin(path.apply_at_homes(self.batch, earlier, &mut self.home_locks, now_ms, deadline)).await?;
            is_partly_applied = true;
        }
        let guards = std::mem::take(&mut self.keys.guards).into_values().collect();
        let fences = self.followers.iter().chain([&self.batch]).filter_map(|batch| batch.fence);
        let fence = if is_partly_applied { None } else { fences.min() };
        let committed = path.commit_local(self.keys.router.view, local, guards, now_ms, fence, deadline).await;
        committed.map_err(|refusal| if is_partly_applied { partly_applied(&refusal.to_string()) } else { refusal })?;
        // The entries of other keys are ahead of their records once they have been written.
        let is_read_only = !is_partly_applied && remote.is_empty();
        self.keys.unload(|key| key.place == KeyPlace::Local || (is_read_only && key.place != KeyPlace::Unreachable));
        self.keys.clear();
        if !remote.is_empty() {
            Box::pin(path.apply_at_homes(self.batch, remote, &mut self.home_locks, now_ms, deadline)).await?;
        }
        Ok(())
    }
}
