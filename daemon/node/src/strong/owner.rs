//! Slot ownership (Q18). The owner is the last known holder of the slot's promise, or else its first reachable replica. Ownership is only a
//! routing hint: a wrong guess costs one round trip.
//!
//! An owner acquires the promises of its slots in advance, in batches, so that a key's first write takes one round trip there.
//!
//! Each daemon counts its writes to slots that others own, and reports them to the owner after each window. If one daemon writes a slot
//! more than twice as often as the owner's own clients, in two consecutive windows in which no other daemon does, the owner tells it to
//! take over. It then acquires the promise and announces that to all members.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use foldhash::fast::RandomState;
use isochrone_gossip::{Call, Traffic};
use isochrone_ident::{NodeId, SLOTS, Slot, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{Configuration, KeyName, Output};
use tokio::time::Instant;

use super::operate::{StrongReply, StrongRequest};
use super::owner_announcer::OwnerAnnouncer;
use super::{QuorumEngine, QuorumWork};
use crate::strong::path::StrongPath;
use crate::wire;
use crate::wire::error::ExchangeError;

/// The minimum delay before a rejected or lost promise is requested again. It doubles with each failure, up to `ACQUIRE_DOUBLINGS` times.
const ACQUIRE_PAUSE: Duration = Duration::from_secs(1);
const ACQUIRE_DOUBLINGS: u32 = 6;
/// The maximum number of slot promises that one pass requests in advance.
const ACQUIRE_BATCH: usize = 64;
/// The number of slots that one pass scans for missing promises.
const SCAN_BATCH: usize = 256;
/// The minimum number of writes in a window that can make a slot change its owner.
const WRITES_MIN: u32 = 8;
/// The number of consecutive windows in which another daemon must be the main writer.
const WINDOWS: u32 = 2;
/// The timeout for RPCs that report write counts and ownership.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// What this daemon knows about slot ownership.
#[derive(Debug, Default)]
pub(crate) struct SlotOwners {
    state: Mutex<OwnersState>,
}

#[derive(Debug, Default)]
struct OwnersState {
    /// The ballot counter and sender of each slot's latest ownership announcement.
    known: HashMap<Slot, (u64, NodeId), RandomState>,
    /// Writes by this daemon's clients in the current window.
    wrote: HashMap<Slot, u32, RandomState>,
    /// Writes by this daemon's clients in the previous window.
    previous_writes: BTreeMap<Slot, u32>,
    /// For slots that this daemon owns: the main writer, and for how many consecutive windows.
    main_writers: BTreeMap<Slot, (NodeId, u32)>,
    /// When the promise was last requested, and the number of consecutive failures.
    tried: BTreeMap<Slot, (Instant, u32)>,
    acquired: Vec<Slot>,
}

impl SlotOwners {
    /// Resets a slot's back-off. Its replicas have changed, so earlier failures are irrelevant.
    pub(super) fn reset_backoff(&self, slot: Slot) {
        lock(&self.state).tried.entry(slot).and_modify(|(_, failures)| *failures = 0);
    }

    /// Drops the ownership records of a daemon that has restarted, and so lost its grants.
    pub(super) fn forget_owner(&self, node: NodeId) {
        lock(&self.state).known.retain(|_, (_, owner)| *owner != node);
    }

    /// The slots that `node` is known to own, with their ballot counters.
    pub(super) fn owned_by(&self, node: NodeId) -> Vec<(Slot, u64)> {
        let state = lock(&self.state);
        Slot::all()
            .filter_map(|slot| state.known.get(&slot).filter(|(_, owner)| *owner == node).map(|(counter, _)| (slot, *counter)))
            .collect()
    }
}

impl QuorumEngine {
    /// Whether this is a slot's current configuration in the default table. Only that table has slot promises (Q21).
    pub(super) fn is_default_table(&self, configuration: &Configuration) -> bool {
        self.configurations.load().tables(configuration.slot).is_some_and(|tables| tables.default_table().table == configuration.table)
    }

    fn default_configuration(&self, slot: Slot) -> Option<Arc<Configuration>> {
        self.configurations.load().tables(slot).map(|tables| Arc::clone(tables.default_table()))
    }

    /// The slot's owner.
    pub(crate) fn owner(&self, configuration: &Configuration) -> NodeId {
        let known = lock(&self.owners.state).known.get(&configuration.slot).map(|(_, node)| *node);
        if let Some(owner) = known.filter(|&owner| self.is_default_table(configuration) && self.can_forward_to(owner)) {
            return owner;
        }
        let replicas = configuration.current.iter().map(|replica| replica.member.node);
        let first = replicas.clone().find(|&node| self.can_forward_to(node));
        first.or_else(|| replicas.clone().next()).unwrap_or(self.me.node)
    }

    /// Handles a lost round. If this daemon owns the key's slot or runs transactions that contend for the key, it notifies `winner`. A
    /// daemon that wins every round would otherwise never notice the others, and they would starve.
    pub(crate) fn claim(&self, key: KeyName, winner: NodeId) {
        self.record_lost_round(&key);
        let configuration = self.configuration(slot_of(&key.namespace, key.key.as_bytes()), &key);
        let is_owner = configuration.is_some_and(|configuration| self.owner(&configuration) == self.me.node);
        if winner == self.me.node || !(is_owner || self.contended_keys.has(&key)) {
            return;
        }
        let (mesh, body) = (self.mesh.clone(), wire::encode(&StrongRequest::Claim { key }));
        let call = Call { service: wire::STRONG, class: Traffic::Foreground, deadline: RPC_TIMEOUT, body, retries: false };
        // If the call is lost, the next lost round repeats it.
        tokio::spawn(async move { drop(mesh.call(winner, call).await) });
    }

    pub(crate) fn is_warm(&self, slot: Slot, key: &KeyName) -> bool {
        lock(&self.proposer).is_warm(slot, key)
    }

    /// Counts a write to the slot by a client of this daemon.
    pub(crate) fn count_write(&self, configuration: &Configuration) {
        if self.is_default_table(configuration) {
            *lock(&self.owners.state).wrote.entry(configuration.slot).or_default() += 1;
        }
    }

    /// Requests the slot's promise if that helps the keys of this configuration.
    pub(super) fn acquire_if_default(&self, configuration: &Configuration) {
        if self.is_default_table(configuration) {
            self.acquire(configuration.slot);
        }
    }

    /// Requests the slot's promise in the background, unless it is already held or was requested recently.
    pub(crate) fn acquire(&self, slot: Slot) {
        let mut outputs = {
            let mut proposer = lock(&self.proposer);
            // Without a quorum, only the local replica would promise, and it would later reject the real owner.
            if proposer.holds(slot) || self.default_configuration(slot).and_then(|known| self.majority_micros(&known)).is_none() {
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
                && let Some(tables) = self.tables(slot)
            {
                outputs.extend(proposer.configure_tables(self.now(), tables));
            }
            outputs.extend(proposer.acquire(slot));
            outputs
        };
        // The responses list the slot's contents, so allow time for the transfer.
        if let Some(Output::After { micros, .. }) = outputs.last_mut() {
            *micros += super::micros(self.slot_transfer_time(slot));
        }
        self.run(outputs.into_iter().map(QuorumWork::Output));
    }

    /// Requests missing promises for some stable slots that this daemon owns, starting at slot index `from`. Returns the index at which to
    /// continue.
    fn acquire_own(&self, from: usize) -> usize {
        let is_own = |slot: &Slot| {
            let configuration = self.default_configuration(*slot);
            configuration.is_some_and(|known| !known.phase.is_joint() && self.owner(&known) == self.me.node)
        };
        let is_missing = |slot: &Slot| is_own(slot) && !lock(&self.proposer).holds(*slot);
        let missing: Vec<Slot> = Slot::all().skip(from).take(SCAN_BATCH).filter(is_missing).take(ACQUIRE_BATCH).collect();
        let is_full = missing.len() == ACQUIRE_BATCH;
        let next = if is_full { missing.last().map_or(0, |slot| slot.index() + 1) } else { from + SCAN_BATCH };
        missing.into_iter().for_each(|slot| self.acquire(slot));
        if next < usize::from(SLOTS) { next } else { 0 }
    }

    /// Records the result of a request for a slot's promise.
    pub(crate) fn acquired(&self, slot: Slot, granted: bool) {
        self.meters.acquired(granted);
        let mut state = lock(&self.owners.state);
        state.tried.entry(slot).and_modify(|(_, failures)| *failures = if granted { 0 } else { failures.saturating_add(1) });
        if granted {
            state.acquired.push(slot);
        }
    }

    /// Records a daemon's announcement that it holds the slot's promise.
    pub(crate) fn record_owner(&self, slot: Slot, owner: NodeId, counter: u64) {
        let mut state = lock(&self.owners.state);
        let known = state.known.entry(slot).or_insert((counter, owner));
        if (counter, owner) < *known {
            return;
        }
        *known = (counter, owner);
        state.main_writers.remove(&slot);
        drop(state);
        if owner != self.me.node {
            let outputs = lock(&self.proposer).release(slot);
            self.run(outputs.into_iter().map(QuorumWork::Output));
        }
    }

    /// Given a peer's write counts for the last window, returns the slots that it should own.
    pub(crate) fn better_owned_by(&self, peer: NodeId, wrote: &[(Slot, u32)]) -> Vec<Slot> {
        let mut state = lock(&self.owners.state);
        let mut better = Vec::new();
        for &(slot, writes) in wrote {
            let own = state.previous_writes.get(&slot).copied().unwrap_or(0);
            if writes < WRITES_MIN || writes <= own.saturating_mul(2) {
                state.main_writers.remove(&slot);
                continue;
            }
            let lead = state.main_writers.entry(slot).or_insert((peer, 0));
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

    /// Ends a window. Returns this daemon's write counts for other daemons' slots, grouped by owner.
    fn end_window(&self) -> BTreeMap<NodeId, Vec<(Slot, u32)>> {
        let wrote = {
            let mut state = lock(&self.owners.state);
            state.previous_writes = state.wrote.drain().collect();
            state.previous_writes.clone()
        };
        let mut by_owner: BTreeMap<NodeId, Vec<(Slot, u32)>> = BTreeMap::new();
        for (slot, writes) in wrote {
            let Some(configuration) = self.default_configuration(slot) else { continue };
            let owner = self.owner(&configuration);
            if owner != self.me.node && writes >= WRITES_MIN {
                by_owner.entry(owner).or_default().push((slot, writes));
            }
        }
        by_owner
    }

    /// Takes the slots whose promise was acquired since the last call, with their ballot counters.
    fn newly_acquired(&self) -> Vec<(Slot, u64)> {
        let acquired = std::mem::take(&mut lock(&self.owners.state).acquired);
        let proposer = lock(&self.proposer);
        acquired.into_iter().filter_map(|slot| proposer.grant_counter(slot).map(|counter| (slot, counter))).collect()
    }
}

impl StrongPath {
    /// Acquires slot promises, announces them to all members, and reports write counts to other owners. Never returns.
    pub(crate) async fn follow_writers(self: Arc<Self>) {
        let window = self.local.options.strong.own_window;
        let mut next = Instant::now() + window;
        let (mut from, mut announcer) = (0, OwnerAnnouncer::default());
        loop {
            tokio::time::sleep_until(next.min(Instant::now() + Duration::from_millis(100))).await;
            from = self.strong.acquire_own(from);
            self.strong.update_timeouts();
            let acquired = self.strong.newly_acquired();
            acquired.iter().for_each(|&(slot, counter)| self.strong.record_owner(slot, self.local.id(), counter));
            announcer.announce(&self, &acquired);
            if Instant::now() < next {
                continue;
            }
            next = Instant::now() + window;
            for (owner, slots) in self.strong.end_window() {
                if let Ok(StrongReply::Take(slots)) =
                    self.call_strong(owner, &StrongRequest::Wrote { slots }, Instant::now() + RPC_TIMEOUT).await
                {
                    slots.into_iter().for_each(|slot| self.strong.acquire(slot));
                }
            }
        }
    }

    /// Sends an idempotent RPC to another daemon's strong path.
    pub(super) async fn call_strong(&self, peer: NodeId, request: &StrongRequest, until: Instant) -> Result<StrongReply, ExchangeError> {
        let deadline = until.saturating_duration_since(Instant::now());
        let call = Call { service: wire::STRONG, class: Traffic::Foreground, deadline, body: wire::encode(request), retries: true };
        let response = self.local.mesh.ask(peer, call).await?;
        wire::read(&response)
    }
}
