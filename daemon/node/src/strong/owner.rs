//! Who owns a slot (Q18): whoever holds its promise as far as is known, else the first of its replicas that can be reached. Advice: a wrong guess
//! costs a round trip.
//!
//! An owner asks for the promises of its slots before anybody writes them, some at a time, so that a key's first write takes one round trip there.
//!
//! Each daemon counts what it writes of slots that others own, and tells the owner after each window. Who wrote a slot more than the owner and
//! everybody else together in two windows in a row is told to take it: it acquires the promise and tells everybody.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_gossip::{Call, Traffic};
use isochrone_ident::{NodeId, SLOTS, Slot, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{Configuration, KeyName, Output};
use tokio::time::Instant;

use super::operate::{StrongAsk, StrongReply};
use super::owner_news::OwnerNews;
use super::{QuorumEngine, QuorumWork};
use crate::strong::path::StrongPath;
use crate::wire;
use crate::wire::error::ExchangeError;

/// A promise that was refused, or taken away, is not asked for again before this. The pause doubles with each try that fails, so many times.
const ACQUIRE_PAUSE: Duration = Duration::from_secs(1);
const ACQUIRE_DOUBLINGS: u32 = 6;
/// Slots whose promise is asked for at a time, before anybody writes them.
const ACQUIRE_AT_A_TIME: usize = 64;
/// Slots that are looked at for that at a time.
const LOOKED_AT: usize = 256;
/// Fewer writes in a window are no reason for a slot to change its owner.
const WRITES_MIN: u32 = 8;
/// Windows in a row in which another daemon must have written most.
const WINDOWS: u32 = 2;
/// How long peers are waited for when they are told of writes and owners.
pub(super) const TELL_DEADLINE: Duration = Duration::from_secs(2);

/// What is known of owners.
#[derive(Debug, Default)]
pub(crate) struct SlotOwners {
    state: Mutex<OwnersState>,
}

#[derive(Debug, Default)]
struct OwnersState {
    /// Who said last that it has the slot's promise, under a ballot of which counter.
    known: BTreeMap<Slot, (u64, NodeId)>,
    /// Writes of this daemon's clients in this window.
    wrote: BTreeMap<Slot, u32>,
    /// Writes of this daemon's clients in the window before.
    wrote_before: BTreeMap<Slot, u32>,
    /// Who wrote most of a slot that this daemon owns, and in how many windows in a row.
    leads: BTreeMap<Slot, (NodeId, u32)>,
    /// When the promise was asked for last, and how often in vain before that.
    tried: BTreeMap<Slot, (Instant, u32)>,
    acquired: Vec<Slot>,
}

impl SlotOwners {
    /// The slot has other replicas: earlier failures say nothing about them.
    pub(super) fn forget_tries(&self, slot: Slot) {
        lock(&self.state).tried.entry(slot).and_modify(|(_, failures)| *failures = 0);
    }

    /// That daemon has started again, and knows nothing of what it owned.
    pub(super) fn forget_owner(&self, node: NodeId) {
        lock(&self.state).known.retain(|_, (_, owner)| *owner != node);
    }

    /// The slots that this daemon is known to own, with the counters of their ballots.
    pub(super) fn owned_by(&self, node: NodeId) -> Vec<(Slot, u64)> {
        lock(&self.state).known.iter().filter(|(_, (_, owner))| *owner == node).map(|(slot, (counter, _))| (*slot, *counter)).collect()
    }
}

impl QuorumEngine {
    /// The slot's owner.
    pub(crate) fn owner(&self, configuration: &Configuration) -> NodeId {
        let known = lock(&self.owners.state).known.get(&configuration.slot).map(|(_, node)| *node);
        if let Some(owner) = known.filter(|&owner| self.micros_to(owner).is_some()) {
            return owner;
        }
        let replicas = configuration.current.iter().map(|replica| replica.member.node);
        let first = replicas.clone().find(|&node| self.micros_to(node).is_some());
        first.or_else(|| replicas.clone().next()).unwrap_or(self.me.node)
    }

    /// Tells the winner of a contest for a key whose slot this daemon owns that it is one. Who wins each of its rounds would never hear of the others, and they would never
    /// win one.
    pub(crate) fn claim(&self, key: KeyName, winner: NodeId) {
        let configuration = self.configuration(slot_of(&key.namespace, key.key.as_bytes()));
        if winner == self.me.node || configuration.is_none_or(|configuration| self.owner(&configuration) != self.me.node) {
            return;
        }
        let (mesh, body) = (self.mesh.clone(), wire::encode(&StrongAsk::Claim { key }));
        let call = Call { service: wire::STRONG, class: Traffic::Foreground, deadline: TELL_DEADLINE, body, retries: false };
        // Not heard, it is told again with the next defeat.
        tokio::spawn(async move { drop(mesh.call(winner, call).await) });
    }

    pub(crate) fn is_warm(&self, slot: Slot, key: &KeyName) -> bool {
        lock(&self.proposer).is_warm(slot, key)
    }

    /// A client of this daemon writes the slot.
    pub(crate) fn note_write(&self, slot: Slot) {
        *lock(&self.owners.state).wrote.entry(slot).or_default() += 1;
    }

    /// Asks for the slot's promise, unless it is had, or was asked for a moment ago. Nobody waits for it.
    pub(crate) fn acquire(&self, slot: Slot) {
        let mut outputs = {
            let mut proposer = lock(&self.proposer);
            // Without a quorum only the own replica would promise, and refuse the real owner later.
            if proposer.holds(slot) || self.patience(slot).is_none() {
                return;
            }
            let mut state = lock(&self.owners.state);
            let now = Instant::now();
            let tried = state.tried.get(&slot).copied();
            if tried.is_some_and(|(at, failures)| now - at < ACQUIRE_PAUSE * (1 << failures.saturating_sub(1).min(ACQUIRE_DOUBLINGS))) {
                return;
            }
            state.tried.insert(slot, (now, tried.map_or(0, |(_, failures)| failures)));
            drop(state);
            let mut outputs = Vec::new();
            if proposer.phase(slot).is_none()
                && let Some(configuration) = self.configuration(slot)
            {
                outputs.extend(proposer.configure(self.now(), configuration));
            }
            outputs.extend(proposer.acquire(slot));
            outputs
        };
        // The promise comes with all that the slot holds.
        if let Some(Output::After { micros, .. }) = outputs.last_mut() {
            *micros += super::micros(self.slot_transfer_time(slot));
        }
        self.run(outputs.into_iter().map(QuorumWork::Out));
    }

    /// Asks for the promises of some slots that this daemon owns and that are at rest, from the slot of that place on. Where to go on.
    fn acquire_own(&self, from: usize) -> usize {
        let is_own = |slot: &Slot| {
            let configuration = self.configuration(*slot);
            configuration.is_some_and(|known| !known.phase.is_joint() && self.owner(&known) == self.me.node)
        };
        let is_missing = |slot: &Slot| is_own(slot) && !lock(&self.proposer).holds(*slot);
        let missing: Vec<Slot> = Slot::all().skip(from).take(LOOKED_AT).filter(is_missing).take(ACQUIRE_AT_A_TIME).collect();
        let is_full = missing.len() == ACQUIRE_AT_A_TIME;
        let next = if is_full { missing.last().map_or(0, |slot| slot.index() + 1) } else { from + LOOKED_AT };
        missing.into_iter().for_each(|slot| self.acquire(slot));
        if next < usize::from(SLOTS) { next } else { 0 }
    }

    /// The proposer says what came of asking.
    pub(crate) fn acquired(&self, slot: Slot, granted: bool) {
        self.meters.acquired(granted);
        let mut state = lock(&self.owners.state);
        state.tried.entry(slot).and_modify(|(_, failures)| *failures = if granted { 0 } else { failures.saturating_add(1) });
        if granted {
            state.acquired.push(slot);
        }
    }

    /// A daemon says that it has the slot's promise.
    pub(crate) fn note_owner(&self, slot: Slot, owner: NodeId, counter: u64) {
        let mut state = lock(&self.owners.state);
        let known = state.known.entry(slot).or_insert((counter, owner));
        if (counter, owner) < *known {
            return;
        }
        *known = (counter, owner);
        state.leads.remove(&slot);
        drop(state);
        if owner != self.me.node {
            let outputs = lock(&self.proposer).release(slot);
            self.run(outputs.into_iter().map(QuorumWork::Out));
        }
    }

    /// Of the slots that a peer wrote so often in the last window, those that it should own.
    pub(crate) fn better_owned_by(&self, peer: NodeId, wrote: &[(Slot, u32)]) -> Vec<Slot> {
        let mut state = lock(&self.owners.state);
        let mut better = Vec::new();
        for &(slot, writes) in wrote {
            let own = state.wrote_before.get(&slot).copied().unwrap_or(0);
            if writes < WRITES_MIN || writes <= own.saturating_mul(2) {
                state.leads.remove(&slot);
                continue;
            }
            let lead = state.leads.entry(slot).or_insert((peer, 0));
            if lead.0 == peer {
                lead.1 += 1;
            } else if writes > WRITES_MIN {
                *lead = (peer, 1);
            }
            if lead.0 == peer && lead.1 >= WINDOWS {
                better.push(slot);
            }
        }
        better
    }

    /// Ends a window: what this daemon wrote of slots that others own, by owner.
    fn end_window(&self) -> BTreeMap<NodeId, Vec<(Slot, u32)>> {
        let wrote = {
            let mut state = lock(&self.owners.state);
            state.wrote_before = std::mem::take(&mut state.wrote);
            state.wrote_before.clone()
        };
        let mut by_owner: BTreeMap<NodeId, Vec<(Slot, u32)>> = BTreeMap::new();
        for (slot, writes) in wrote {
            let Some(configuration) = self.configuration(slot) else { continue };
            let owner = self.owner(&configuration);
            if owner != self.me.node && writes >= WRITES_MIN {
                by_owner.entry(owner).or_default().push((slot, writes));
            }
        }
        by_owner
    }

    /// Slots whose promise this daemon was given since it was last asked, with the counters of their ballots.
    fn newly_acquired(&self) -> Vec<(Slot, u64)> {
        let acquired = std::mem::take(&mut lock(&self.owners.state).acquired);
        let proposer = lock(&self.proposer);
        acquired.into_iter().filter_map(|slot| proposer.grant_counter(slot).map(|counter| (slot, counter))).collect()
    }
}

impl StrongPath {
    /// Tells owners who writes their slots, and everybody who has become an owner, for ever.
    pub(crate) async fn follow_writers(self: Arc<Self>) {
        let window = self.local.options.strong.own_window;
        let mut next = Instant::now() + window;
        let (mut from, mut news) = (0, OwnerNews::default());
        loop {
            tokio::time::sleep_until(next.min(Instant::now() + Duration::from_millis(100))).await;
            from = self.strong.acquire_own(from);
            self.strong.follow_round_trips();
            let acquired = self.strong.newly_acquired();
            acquired.iter().for_each(|&(slot, counter)| self.strong.note_owner(slot, self.local.id(), counter));
            news.spread(&self, &acquired);
            if Instant::now() < next {
                continue;
            }
            next = Instant::now() + window;
            for (owner, slots) in self.strong.end_window() {
                if let Ok(StrongReply::Take(slots)) =
                    self.tell_strong(owner, &StrongAsk::Wrote { slots }, Instant::now() + TELL_DEADLINE).await
                {
                    slots.into_iter().for_each(|slot| self.strong.acquire(slot));
                }
            }
        }
    }

    /// Asks another daemon's quorum path something that may be asked twice.
    pub(super) async fn tell_strong(&self, peer: NodeId, ask: &StrongAsk, until: Instant) -> Result<StrongReply, ExchangeError> {
        let deadline = until.saturating_duration_since(Instant::now());
        let call = Call { service: wire::STRONG, class: Traffic::Foreground, deadline, body: wire::encode(ask), retries: true };
        let answer = self.local.mesh.ask(peer, call).await?;
        wire::read(&answer)
    }
}
