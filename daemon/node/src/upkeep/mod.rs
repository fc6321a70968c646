//! Background maintenance: trims the operation log, publishes the stable time, and collects tombstones and expired values (E7, E8).

mod flushed_keys;

use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::{Hlc, Kind, Namespace, SLOTS, Slot, WallMicros, lock};
use isochrone_replica::{Entry, Frontier, ReportedWatermarks, Sequence, SettledTime, State, Upkeep};
use isochrone_store::Store;
use isochrone_store::internal::{ReplicaStore, ReplicatedCache};
use isochrone_store::{Durability, Placed, Write, WriteSet};
use tokio::time::{MissedTickBehavior, interval};

use crate::cluster::clock::millis;
use crate::cluster::identity::{PROMISED, TRIMMED, cursor};
use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::cache::recovery::COLLECTED;
use crate::eventual::log::OperationLog;
use crate::eventual::merge::RecordToDrop;
use crate::eventual::read::ReadPath;
use crate::eventual::repair::AntiEntropy;
use crate::eventual::write::WritePath;
use crate::options::Mutation;
use crate::watch::WatchService;
use crate::wire;
use crate::wire::error::ExchangeError;
pub(crate) use flushed_keys::free_flushed_keys;

/// The number of checkpoints kept to compute the stable watermark.
const CHECKPOINTS: usize = 256;
/// The sweep's read rate limit. Garbage collection can wait, but requests cannot.
const SWEEP_BYTES_PER_SECOND: f64 = 8e6;
/// How often the stable watermark is persisted and published.
const STABLE_PERIOD: Duration = Duration::from_secs(1);

/// Trims the operation log, and collects dead records once they are stable.
pub(crate) struct StoreUpkeep {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) watching: Arc<WatchService>,
    pub(crate) redis: Arc<crate::redis::RedisPath>,
    pub(crate) store: Store,
}

/// Trims the log and advances the watermarks. Runs forever.
pub(crate) async fn watermarks(context: Arc<StoreUpkeep>) {
    let (mut frontier, mut settled) = (Frontier::new(CHECKPOINTS), SettledTime::default());
    let mut beat = interval(context.local.options.heartbeat);
    beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let beats_per_promise = (STABLE_PERIOD.as_millis() / context.local.options.heartbeat.as_millis().max(1)).max(1);
    for number in 1..=u128::MAX {
        beat.tick().await;
        context.operations.recovery.update();
        context.operations.recovery.host.update_reachability();
        context.operations.sort_uses();
        let floor = context.local.stamp_floor();
        // A hold ends only once its fill is in the log, so it is read before the head.
        let held = context.watermarks.held_at().map_or(floor, |held| held.min(floor));
        // A merge can log an eviction (C2), and its caller may have stopped waiting.
        context.operations.logged(context.store.stats().last_sequence);
        let head = *context.operations.head.borrow();
        frontier.checkpoint(held, head);
        context.watermarks.with_horizon(|horizon| {
            horizon.hear(context.local.id(), ReportedWatermarks { sent_through: floor, stable_through: Hlc::ZERO })
        });
        // Another member's clock may be ahead by the allowed skew, and its timestamps by that again.
        let stable = context.watermarks.stable();
        let issued_max = Hlc::at(context.local.now().plus_millis(2 * context.local.options.clock.ahead_ms_max));
        context.watermarks.settled.store(settled.advance(stable, issued_max).0, std::sync::atomic::Ordering::Release);
        if number.is_multiple_of(beats_per_promise) {
            promise(&context, &mut frontier, head).await;
        }
    }
}

/// Trims the log as far as possible, and promises that this node will send no write older than what all replicas have (E5, E7).
///
/// Both take effect only once they are durable. Otherwise a trimmed operation could reappear after a crash, be sent again, and resurrect a
/// key whose tombstone has been dropped.
async fn promise(context: &StoreUpkeep, frontier: &mut Frontier, head: Sequence) {
    let recovery = &context.operations.recovery;
    if recovery.is_log_restored() {
        context.anti_entropy.bound_log(head);
    }
    if context.redis.strong_path.strong.store.stats().is_full {
        context.store.give_up_disk_space();
    }
    let (trimmed, delivered) = {
        let mut delivery = lock(&context.operations.delivery);
        (delivery.trim(head), delivery.delivered(head))
    };
    let delivered = if context.local.options.has_planted_bug(Mutation::LapseIsDelivery) { trimmed } else { delivered };
    let (trimmed, delivered) =
        if context.local.options.has_planted_bug(Mutation::TrimUndelivered) { (head, head) } else { (trimmed, delivered) };

    let cache_progress = recovery.checkpoint();
    let stable_through = if recovery.is_pending() { Hlc::ZERO } else { frontier.passed(delivered) };
    let promised = lock(&context.watermarks.horizon).heard(context.local.id()).stable_through;
    let stable_through = context.reads.copies.promise_max().map_or(stable_through, |max| stable_through.min(max)).max(promised);
    // Read under one lock, because a position acknowledged before an epoch change says nothing about what the peer needs after it.
    let (phase, cursors): (_, Vec<_>) = {
        let delivery = lock(&context.operations.delivery);
        (delivery.epoch(), delivery.peers().collect())
    };
    let highest = stable_through.max(context.watermarks.delivered_through());
    let mut facts = vec![(TRIMMED, Some(wire::encode(&trimmed))), (PROMISED, Some(wire::encode(&highest)))];
    facts.extend(cursors.into_iter().map(|(peer, sequence)| (cursor(peer), Some(wire::encode(&(phase, sequence))))));
    facts.extend(context.anti_entropy.record_lapses());
    facts.extend(cache_progress);
    let collected = context.watermarks.collectable_through().max(context.store.collected_through());
    facts.push((COLLECTED, Some(wire::encode(&collected))));
    let set = WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() };
    if let Err(error) = context.store.commit(set).await {
        tracing::warn!(%error, "cannot persist the stable time; tombstones will be kept longer");
        return;
    }
    context.store.trim_log(trimmed);
    context.store.collect_through(collected);
    context.operations.announcements.forget_delivered(highest);
    context
        .watermarks
        .with_horizon(|horizon| horizon.hear(context.local.id(), ReportedWatermarks { sent_through: Hlc::ZERO, stable_through }));
    gauges(context, head, trimmed);
    context.anti_entropy.repair_gauges();
}

fn gauges(context: &StoreUpkeep, head: Sequence, trimmed: Sequence) {
    context.reads.copies.gauges();
    context.watching.watches.gauges();
    metrics::gauge!("isochrone_store_flush_lag_seconds").set(context.store.flush_lag());
    metrics::gauge!("isochrone_redis_memory_bytes").set(context.redis.state.memory.used_bytes() as f64);
    metrics::gauge!("isochrone_node_log_backlog_operations").set((head.0 - trimmed.0.min(head.0)) as f64);
    for (peer, sequence) in lock(&context.operations.delivery).peers() {
        metrics::gauge!("isochrone_node_peer_backlog_operations", "peer" => peer.to_string()).set((head.0 - sequence.0.min(head.0)) as f64);
    }
    let horizon = lock(&context.watermarks.horizon);
    if let Some(age_ms) = horizon.age_ms(context.local.now()) {
        metrics::gauge!("isochrone_node_read_age_seconds").set(age_ms as f64 / 1e3);
    }
    let stable_lag_ms = context.local.now().millis().saturating_sub(horizon.stable_through().wall().millis());
    metrics::gauge!("isochrone_node_stable_lag_seconds").set(stable_lag_ms as f64 / 1e3);
}

/// Sweeps the slots in rotation, forever. Drops tombstones and expired values once they are stable. Drops records of slots that this node
/// does not replicate once they are delivered.
pub(crate) async fn sweep(context: Arc<StoreUpkeep>) {
    let (period, slots_per_tick) = context.local.options.sweep;
    let mut tick = interval(period);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut next = 0u16;
    loop {
        tick.tick().await;
        for _ in 0..slots_per_tick {
            let slot = Slot::of_hash(u64::from(next));
            next = next.wrapping_add(1) % SLOTS;
            if let Err(reason) = sweep_slot(&context, slot).await {
                tracing::warn!(%slot, %reason, "cannot sweep a slot");
            }
        }
    }
}

/// Sweeps one slot. A slot that is being fetched or repaired is skipped, because states in flight could resurrect what the sweep drops.
async fn sweep_slot(context: &StoreUpkeep, slot: Slot) -> Result<(), ExchangeError> {
    if context.store.slot_totals(slot).keys == 0 || context.local.is_joining_slot(slot) {
        return Ok(());
    }
    let dropped_through = |ns: &Namespace| {
        if !context.local.view.load().receives_writes(context.local.id(), ns, slot) {
            return Hlc(u64::MAX);
        }
        context.local.flushes.of(ns).map_or(Hlc::ZERO, |flush| flush.hlc)
    };
    let mut after = None;
    loop {
        let page = context.store.scan_for_sweep(slot, after.as_ref(), context.local.options.page_bytes, &dropped_through)?;
        if page.entries.is_empty() && page.next.is_none() {
            return Ok(());
        }
        // Use one time for both steps, so that watchers are notified of every expiry before its record is dropped.
        let now = context.local.now();
        context.watching.record_expired(slot, &page.entries, now);
        prune(context, slot, &page.entries).await?;
        if context.anti_entropy.repair.is_pulling(slot) {
            return Ok(());
        }
        let to_drop = to_drop(context, slot, &page.entries, now);
        if !to_drop.is_empty() {
            metrics::counter!("isochrone_node_forgotten_total").increment(to_drop.len() as u64);
            context.store.forget(to_drop).await?;
        }
        shrink_expired(context, slot, &page.entries).await?;
        let bytes: usize = page.entries.iter().map(|e| e.record.bytes() + e.key.as_bytes().len()).sum();
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / SWEEP_BYTES_PER_SECOND)).await;
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(()),
        }
    }
}

fn to_drop(context: &StoreUpkeep, slot: Slot, entries: &[Entry], now: WallMicros) -> Vec<RecordToDrop> {
    let view = context.local.view.load();
    let horizon = lock(&context.watermarks.horizon).clone();
    let (stable, own_stable) = (horizon.stable_through(), horizon.heard(context.local.id()).stable_through);
    let (skew_ms, settled) = (context.local.options.clock.ahead_ms_max, context.watermarks.settled().min(stable));
    let should_drop = |entry: &&Entry| {
        let record = &entry.record;
        let is_spent = record.as_typed().map(|typed| typed.is_spent(now, skew_ms, stable));
        if !view.receives_writes(context.local.id(), &entry.ns, slot) {
            // This node derives its next dot from a state that contains its own dots, so that state must stay (E3). In a cache, it reads that
            // state from a replica.
            let is_needed = is_spent == Some(false) && record.as_typed().is_some_and(|typed| typed.has_dots_of(context.local.id()));
            return record.version.hlc <= own_stable && (!is_needed || view.is_evictable(&entry.ns));
        }
        let (gone, is_final) = match is_spent.filter(|_| entry.kind != Kind::Value) {
            Some(is_spent) => (is_spent, horizon.may_forget(record.version)),
            None => {
                let left = context.local.flushes.after_flush(&entry.ns, record.clone());
                (matches!(left.state, State::Tombstone) || !left.is_visible(now, skew_ms), left.version.hlc <= settled)
            }
        };
        gone && (is_final || context.local.options.has_planted_bug(Mutation::ForgetUnstable))
    };
    let forget = |e: &Entry| (slot, e.ns.clone(), e.kind, e.key.clone(), e.record.version);
    entries.iter().filter(should_drop).map(forget).collect()
}

/// Frees the contents of the expired and flushed keys that must stay because a member is away (C7).
async fn shrink_expired(context: &StoreUpkeep, slot: Slot, entries: &[Entry]) -> Result<(), ExchangeError> {
    let shrunk = |entry: &Entry| {
        let record = context.writes.states.remainder_of(entry)?;
        Some((Placed::merging(slot, Entry { record, ..entry.clone() }, false), entry.record.clone()))
    };
    let must_stay = |entry: &&Entry| {
        let flushed_at = context.local.flushes.of(&entry.ns).map_or(Hlc::ZERO, |flush| flush.hlc);
        entry.kind != Kind::Value || entry.record.version.hlc.max(flushed_at) > context.watermarks.settled()
    };
    let records: Vec<_> = entries.iter().filter(must_stay).filter_map(shrunk).collect();
    if !records.is_empty() {
        context.store.replace(records).await?;
    }
    Ok(())
}

/// Prunes obsolete data from typed states. If that changes this node's own part, the change is replicated like any write.
async fn prune(context: &StoreUpkeep, slot: Slot, entries: &[Entry]) -> Result<(), ExchangeError> {
    let (mut replicated, mut local_only) = (Vec::new(), Vec::new());
    for entry in entries {
        match pruning(context, slot, entry) {
            Some((placed, true)) => replicated.push(placed),
            Some((placed, false)) => local_only.push(placed),
            None => {}
        }
    }
    // A replicated change must be durable first. If it were sent and then lost, this node would issue the same part twice (E3).
    for (entries, log, durability) in [(replicated, true, Durability::AtOnce), (local_only, false, Durability::Relaxed)] {
        if entries.is_empty() {
            continue;
        }
        let committed = context.store.commit(WriteSet { entries, log, durability, ..WriteSet::default() }).await?;
        committed.outcomes.iter().filter_map(|outcome| outcome.logged).for_each(|sequence| context.operations.logged(sequence));
    }
    Ok(())
}

/// Returns the write that prunes an entry, if one is needed, and whether it changes this node's own part.
fn pruning(context: &StoreUpkeep, slot: Slot, entry: &Entry) -> Option<(Placed, bool)> {
    let typed = entry.record.as_typed().filter(|_| entry.kind != Kind::Value)?;
    let evictable = context.local.view.load().namespace(&entry.ns)?.keeping == isochrone_config::Retention::Evictable;
    let upkeep = Upkeep {
        skew_ms: context.local.options.clock.ahead_ms_max,
        stable: context.watermarks.stable(),
        claim_ms: millis(context.local.options.idempotency_ttl),
        actor: context.writes.actors.of(evictable),
    };
    let mut pruned = typed.clone();
    if !pruned.prune(&upkeep) {
        return None;
    }
    let is_replicated = typed.has_dots_of(context.local.id()) && typed.part_of(context.local.id()) != pruned.part_of(context.local.id());
    let (ns, kind, key) = (entry.ns.clone(), entry.kind, entry.key.clone());
    Some((Placed { slot, ns, kind, key, write: Write::Prune(upkeep), evictable }, is_replicated))
}
