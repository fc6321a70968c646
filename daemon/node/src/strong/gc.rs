//! Garbage collection of strong keys (Q16): tombstones, keys that have only a promise, and expired values (E8).
//!
//! The reachable replicas of a slot take turns at collecting it, because a replica cannot collect keys that it has missed. If two run at
//! the same time, they only duplicate work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use isochrone_ident::{Namespace, NodeId, Slot, lock};
use isochrone_quorum::{
    Act, Bounds, COLLECTION_KEYS_MAX, Change, CollectOutput, Collector, CollectorOptions, Configuration, Expect, KeyName, Member, Proposal,
    ProposalKind, RequestId, Requester, View, sagas_namespace, sessions_namespace, transactions_namespace,
};
use isochrone_store::Expiring;
use isochrone_store::internal::PAGE_KEY_BYTES_MAX;
use rand::RngExt;
use tokio::time::Instant;

use super::QuorumEngine;
use super::moves::ResponseChannel;
use crate::cluster::local::LocalNode;
use crate::options::Mutation;
use crate::strong::path::StrongPath;
use crate::strong::sagas::SagaDriver;

/// How many expired keys are read from the store at a time.
const EXPIRED_PAGE_KEYS: usize = 256;
/// The same for dead keys.
const DEAD_PAGE_KEYS: usize = COLLECTION_KEYS_MAX * 4;
/// How many expired keys are handled concurrently.
const EXPIRY_CONCURRENCY: usize = 32;
/// The timeout for expiring one key.
const EXPIRE_DEADLINE: Duration = Duration::from_secs(2);
/// The retry window of this daemon's internal requests, excluding clock skew.
const OWN_REQUEST_MS: u64 = 3000;
/// How many slots are collected concurrently. Each takes several round trips to its farthest replica.
const SLOT_CONCURRENCY: usize = 32;

/// How long one replica is responsible for a slot before the next takes over.
const TURN_MICROS: u64 = 10_000_000;

/// Collects dead strong keys, and finishes work that a dead daemon left behind.
pub(crate) struct StrongUpkeep {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) saga_driver: Arc<SagaDriver>,
}

/// Tracks the replicas that block garbage collection, for status reports and metrics.
#[derive(Debug, Default)]
pub(crate) struct GcBlockers {
    missing: Mutex<BTreeMap<NodeId, Instant>>,
}

/// How long a replica is reported as blocking after it missed a collection.
const BLOCKER_TTL: Duration = Duration::from_secs(60);

impl GcBlockers {
    fn record(&self, missing: impl IntoIterator<Item = NodeId>) {
        let now = Instant::now();
        let mut held = lock(&self.missing);
        held.extend(missing.into_iter().map(|node| (node, now)));
        held.retain(|_, at| now - *at < BLOCKER_TTL);
    }

    /// The replicas that missed a collection within the last minute.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let now = Instant::now();
        lock(&self.missing).iter().filter(|(_, at)| now - **at < BLOCKER_TTL).map(|(node, _)| *node).collect()
    }

    fn measure(&self, peers: &[NodeId]) {
        let missing = self.nodes();
        for peer in peers {
            let waits = f64::from(u8::from(missing.contains(peer)));
            metrics::gauge!("isochrone_strong_forgetting_waits", "peer" => peer.to_string()).set(waits);
        }
    }
}

impl QuorumEngine {
    /// Whether it is this daemon's turn to maintain the slot.
    fn is_maintainer(&self, configuration: &Configuration) -> bool {
        let replicas = configuration.current.iter().map(|replica| replica.member.node);
        let reachable: Vec<NodeId> = replicas.filter(|&node| self.round_trip_micros(node).is_some()).collect();
        let turn = self.now().0 / TURN_MICROS + u64::from(configuration.slot.number());
        let at = turn.checked_rem(reachable.len() as u64).and_then(|at| reachable.get(usize::try_from(at).ok()?));
        !configuration.phase.is_joint() && at == Some(&self.me.node)
    }

    /// Whether it is this daemon's turn to maintain a namespace's keys in the slot.
    pub(crate) fn maintains_slot(&self, ns: &Namespace, slot: Slot) -> bool {
        self.configuration_in(ns, slot).is_some_and(|configuration| self.is_maintainer(&configuration))
    }

    fn maintains_key(&self, slot: Slot, key: &KeyName) -> bool {
        self.configuration(slot, key).is_some_and(|configuration| self.is_maintainer(&configuration))
    }

    /// Creates an id for an internal request, which has no client.
    pub(super) fn internal_request_id(&self) -> RequestId {
        let until = self.now().plus_millis(self.bounds.skew_micros / 1000 + OWN_REQUEST_MS);
        RequestId { nonce: lock(&self.random).random(), print: 0, until }
    }

    /// The dead keys of a slot's table that are safe to erase, according to the local store.
    fn collectable_keys(&self, configuration: &Configuration, bounds: &Bounds) -> Vec<KeyName> {
        let slot = configuration.slot;
        let now = self.now();
        let dead = self.dead_keys(configuration);
        let is_over = |key: &KeyName| {
            let state = self.store.key(slot, key);
            state.is_some_and(|state| state.accepted.is_none_or(|accepted| accepted.envelope.is_forgettable(now, bounds.skew_micros)))
        };
        let mut key_bytes = 0;
        let fits = |name: &KeyName| {
            key_bytes += name.key.as_bytes().len();
            key_bytes <= PAGE_KEY_BYTES_MAX
        };
        dead.into_iter().filter(is_over).take(COLLECTION_KEYS_MAX).take_while(fits).collect()
    }

    /// The first dead keys of a slot's table. It reads past those of other tables, which may be stuck.
    fn dead_keys(&self, configuration: &Configuration) -> Vec<KeyName> {
        let mut dead = Vec::new();
        let Some(tables) = self.tables(configuration.slot) else { return dead };
        let mut after = None;
        loop {
            let page = self.store.dead(configuration.slot, after.as_ref(), DEAD_PAGE_KEYS).unwrap_or_default();
            let is_last = page.len() < DEAD_PAGE_KEYS;
            after = page.last().cloned();
            dead.extend(page.into_iter().filter(|key| tables.of_key(key).table == configuration.table));
            if is_last || dead.len() >= DEAD_PAGE_KEYS {
                return dead;
            }
        }
    }
}

/// Periodically expires keys and collects garbage in every slot. Never returns.
pub(crate) async fn collect_garbage(context: Arc<StrongUpkeep>) {
    loop {
        tokio::time::sleep(context.local.options.strong.forget_every).await;
        if context.local.check_clock().is_err() {
            continue;
        }
        expire(&context).await;
        context.strong_path.strong.delays.measure(&context.local.others());
        let dead = Slot::all().filter(|&slot| context.strong_path.strong.store.slot_totals(slot).dead > 0);
        let tended = dead
            .filter_map(|slot| context.strong_path.strong.tables(slot))
            .flat_map(|tables| Vec::from_iter(tables.iter().cloned()))
            .filter(|configuration| context.strong_path.strong.is_maintainer(configuration));
        let each = tended.map(|configuration| collect(&context, configuration));
        futures_util::stream::iter(each).for_each_concurrent(SLOT_CONCURRENCY, |collected| collected).await;
    }
}

/// Collects a slot's dead keys in batches, until no more can be erased.
async fn collect(context: &StrongUpkeep, configuration: Arc<Configuration>) {
    let bounds = context.strong_path.strong.bounds;
    let replicas = configuration.current.iter().map(|replica| replica.member.node);
    let away: Vec<NodeId> = replicas.filter(|&node| context.strong_path.strong.round_trip_micros(node).is_none()).collect();
    if !away.is_empty() {
        // Collection needs every replica. A later pass retries the slot.
        context.strong_path.strong.delays.record(away);
        return;
    }
    loop {
        let keys = context.strong_path.strong.collectable_keys(&configuration, &bounds);
        if keys.is_empty() {
            return;
        }
        let CollectionResult { forgotten, missing, apart } = collect_keys(context, Arc::clone(&configuration), keys, bounds).await;
        metrics::counter!("isochrone_strong_forgotten_total").increment(forgotten as u64);
        context.strong_path.strong.delays.record(missing.into_iter().map(|member| member.node));
        let slot = configuration.slot;
        futures_util::stream::iter(apart).for_each_concurrent(EXPIRY_CONCURRENCY, |key| rewrite(context, slot, key)).await;
        if forgotten == 0 {
            return;
        }
    }
}

/// The result of collecting one batch.
struct CollectionResult {
    forgotten: usize,
    missing: BTreeSet<Member>,
    apart: Vec<KeyName>,
}

/// Rewrites a dead or expired key unchanged to every replica, so that they agree on it at the next collection.
async fn rewrite(context: &StrongUpkeep, slot: Slot, key: KeyName) {
    let proposal = Proposal::rewrite(context.strong_path.strong.internal_request_id());
    // If this fails, a later collection finds the key again.
    let _ = context.strong_path.strong.propose(slot, key, proposal, Instant::now() + EXPIRE_DEADLINE).await;
}

async fn collect_keys(context: &StrongUpkeep, configuration: Arc<Configuration>, keys: Vec<KeyName>, bounds: Bounds) -> CollectionResult {
    let strong = &context.strong_path.strong;
    let mut line = ResponseChannel::open(strong, Requester::Collector);
    let options = CollectorOptions { bounds, ..CollectorOptions::default() };
    let mut collector = Collector::new(line.number, options, configuration, keys, context.local.now());
    let mut outputs = collector.start();
    let mut late_at = Instant::now();
    loop {
        for output in outputs {
            match output {
                CollectOutput::Send { to, request } => strong.send_bulk(to, request),
                CollectOutput::After { micros } => late_at = Instant::now() + Duration::from_micros(micros),
                CollectOutput::Ended { forgotten, missing, apart } => return CollectionResult { forgotten, missing, apart },
            }
        }
        outputs = tokio::select! {
            biased;
            Some(response) = line.responses.recv() => collector.answer(response),
            () = tokio::time::sleep_until(late_at) => collector.late(),
        };
    }
}

/// Handles the keys that are due. Expired values become tombstones (E8), unmonitored sessions end (L3), transaction records are deleted
/// (T2d), and sagas without a driver are resumed here (T5).
///
/// It reads past the keys that stay due, such as sessions that are being monitored, so that they do not hide the others (Q16e).
async fn expire(context: &Arc<StrongUpkeep>) {
    let strong = &context.strong_path.strong;
    let now = context.local.now();
    let mut after = None;
    loop {
        let page = strong.store.expired(now, after.as_ref(), EXPIRED_PAGE_KEYS).unwrap_or_default();
        let is_last = page.len() < EXPIRED_PAGE_KEYS || context.local.options.has_planted_bug(Mutation::ExpireOnePage);
        after = page.last().cloned();
        let each = page.into_iter().filter(|due| strong.maintains_key(due.slot, &due.name)).map(|due| handle_due_key(context, due));
        futures_util::stream::iter(each).for_each_concurrent(EXPIRY_CONCURRENCY, |look| look).await;
        if is_last {
            return;
        }
        tokio::task::yield_now().await;
    }
}

async fn handle_due_key(context: &Arc<StrongUpkeep>, Expiring { slot, name, .. }: Expiring) {
    let held = || context.strong_path.strong.store.key(slot, &name)?.accepted.map(|accepted| accepted.envelope);
    if name.namespace == *transactions_namespace() {
        if let Some(held) = held() {
            context.strong_path.retire_transaction(&name, &held).await;
        }
    } else if name.namespace == *sagas_namespace() {
        if let Some(held) = held() {
            context.saga_driver.handle_due_saga(name, &held).await;
        }
    } else if name.namespace == *sessions_namespace() {
        if let Some(held) = held() {
            context.strong_path.watch_abandoned_session(&name, &held);
        }
    } else {
        let change =
            Change { id: context.strong_path.strong.internal_request_id(), expect: Expect::Anything, fence: None, act: Act::Expire };
        let proposal = Proposal { handed_over: true, ..Proposal::from(ProposalKind::Change(change)) };
        let _ = context.strong_path.strong.propose(slot, name, proposal, Instant::now() + EXPIRE_DEADLINE).await;
    }
}
