//! Moves strong slots between replica sets (Q14). The council's leader drives every move. A new leader starts over, which is safe because
//! any daemon may repeat any step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::admin::StrongMoves;
use isochrone_council::{Command, Role, SlotClass};
use isochrone_ident::{NodeId, Slot, lock};
use isochrone_quorum::{Answer, Phase, Requester, RoundId, SlotTables};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use super::slot_move::SlotMoveProgress;
use super::{QuorumEngine, QuorumWork, ReplyTo};
use crate::strong::path::StrongPath;

/// How often the leader checks for moving slots.
const PAUSE: Duration = Duration::from_millis(50);
/// How often it reports finished ones to the council while others are still moving. Each report makes every daemon rebuild its view of all
/// slots, which costs more than moving many empty ones.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The most moves that another daemon drives at once. Each takes one of the 1,024 streams that a daemon accepts.
const DELEGATED_MAX: usize = 256;

/// Receives the acceptors' responses for one mover or collector, under a round id of its own.
pub(super) struct ResponseChannel<'a> {
    strong: &'a QuorumEngine,
    /// The round number to create the mover or collector with.
    pub(super) number: u64,
    round: RoundId,
    pub(super) responses: mpsc::UnboundedReceiver<Answer>,
}

impl<'a> ResponseChannel<'a> {
    /// Allocates a round id that is unique in this incarnation. The channel is unbounded, but holds at most one response per request.
    pub(super) fn open(strong: &'a QuorumEngine, requester: Requester) -> Self {
        let number = strong.last_round.fetch_add(1, Ordering::Relaxed) + 1;
        let round = RoundId::new(requester, number);
        let (sender, responses) = mpsc::unbounded_channel();
        lock(&strong.response_channels).insert(round, sender);
        Self { strong, number, round, responses }
    }
}

impl Drop for ResponseChannel<'_> {
    fn drop(&mut self) {
        lock(&self.strong.response_channels).remove(&self.round);
    }
}

impl QuorumEngine {
    /// Sends a mover's or collector's request on the bulk connection, where it does not delay other traffic.
    pub(super) fn send_bulk(&self, to: isochrone_quorum::Member, request: isochrone_quorum::Request) {
        if to == self.me {
            self.run([QuorumWork::Request { to: ReplyTo::Here, request }]);
        } else {
            self.send(to.node, &request, true);
        }
    }
}

/// Drives all slot moves whenever this daemon is the council's leader. Never returns.
pub(crate) async fn drive(context: Arc<StrongPath>) {
    loop {
        tokio::time::sleep(PAUSE).await;
        if context.local.council.status().role == Role::Leader && context.local.view.load().placement.strong.is_moving() {
            drive_epoch(&context).await;
        }
        context.strong.moves.clear();
        context.strong.moves.measure(&context.strong.configurations.load());
    }
}

/// Drives moves until every slot has moved, or this daemon loses leadership.
async fn drive_epoch(context: &StrongPath) {
    let from = context.local.view.load().placement.strong.epoch;
    // A daemon learns of an epoch just before its slots' configurations. Filter by phase, or a move of the previous epoch would count as
    // done in this one.
    let joint = Phase::stable(from).next();
    let mut running = FuturesUnordered::new();
    let mut begun = BTreeSet::new();
    let mut done = Vec::new();
    // Whether the moves so far needed no retry. On an overloaded machine, more of them at once would only time out together.
    let mut is_prompt = None;
    let mut reported_at = Instant::now();
    loop {
        if context.local.council.status().role != Role::Leader || context.local.view.load().placement.strong.epoch != from {
            return;
        }
        let configurations = context.strong.configurations.load_full();
        let options = &context.local.options.strong;
        let mut has_waiting = false;
        for tables in configurations.joint().filter(|tables| tables.phase() == joint) {
            let slot = tables.default_table().slot;
            if begun.contains(&slot) {
                continue;
            }
            // An empty slot costs a few small messages, so only the send queue limits how many move at once.
            let is_replica = tables.iter().all(|table| table.current.iter().any(|replica| replica.member == context.strong.me));
            let is_empty = is_replica && context.strong.store.slot_totals(slot).bytes == 0;
            let running_max = options.move_slots.max(if is_empty && is_prompt == Some(true) { options.channel_queue / 4 } else { 0 });
            if running.len() >= running_max {
                has_waiting = true;
                continue;
            }
            begun.insert(slot);
            running.push(move_one(context, Arc::clone(tables)));
        }

        let until = Instant::now() + PAUSE;
        let done_before = done.len();
        while let Ok(Some((slot, has_moved))) = tokio::time::timeout_at(until, running.next()).await {
            begun.remove(&slot);
            let has_timed_out = context.strong.moves.of(slot).has_timed_out.load(Ordering::Relaxed);
            is_prompt = Some(is_prompt != Some(false) && !has_timed_out);
            if has_moved {
                done.push(slot);
                begun.insert(slot);
            }
        }
        if running.is_empty() && done.len() == done_before {
            tokio::time::sleep_until(until).await;
        }
        context.strong.moves.measure(&configurations);
        let is_due = (running.is_empty() && !has_waiting) || reported_at.elapsed() >= REPORT_INTERVAL;
        if is_due && !done.is_empty() && complete(context, from, &done).await {
            done.clear();
            reported_at = Instant::now();
        }
    }
}

async fn move_one(context: &StrongPath, tables: Arc<SlotTables>) -> (Slot, bool) {
    let slot = tables.default_table().slot;
    let progress = context.strong.moves.of(slot);
    (slot, context.move_slot(&tables, &progress).await)
}

/// Reports the slots that have moved to the council (Q14f).
async fn complete(context: &StrongPath, from: isochrone_ident::Epoch, slots: &[Slot]) -> bool {
    let command = Command::Moved { class: SlotClass::Strong, from, slots: slots.to_vec() };
    match context.local.council.propose(command, context.local.options.propose_deadline).await {
        Ok(_) => true,
        Err(error) => {
            tracing::info!(%error, "cannot report moved strong slots to the council; trying again");
            false
        }
    }
}

/// The moves that this daemon drives.
#[derive(Debug, Default)]
pub(crate) struct SlotMoves {
    slots: std::sync::Mutex<BTreeMap<Slot, Arc<SlotMoveProgress>>>,
    delegated: std::sync::Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl SlotMoves {
    fn of(&self, slot: Slot) -> Arc<SlotMoveProgress> {
        Arc::clone(lock(&self.slots).entry(slot).or_default())
    }

    /// Limits the moves that are delegated to a daemon.
    pub(super) fn permits_at(&self, replica: NodeId) -> Arc<Semaphore> {
        Arc::clone(lock(&self.delegated).entry(replica).or_insert_with(|| Arc::new(Semaphore::new(DELEGATED_MAX))))
    }

    /// The combined progress of all moves.
    pub(super) fn sum(&self) -> StrongMoves {
        let slots = lock(&self.slots);
        let (keys_listed, keys_certified) = sums(slots.values());
        StrongMoves { slots: slots.len() as u64, keys_listed, keys_certified }
    }

    fn clear(&self) {
        lock(&self.slots).clear();
        lock(&self.delegated).clear();
    }

    fn measure(&self, configurations: &super::SlotConfigurations) {
        let mut slots = lock(&self.slots);
        slots.retain(|slot, _| configurations.tables(*slot).is_some_and(|tables| tables.phase().is_joint()));
        let (listed, certified) = sums(slots.values());
        metrics::gauge!("isochrone_strong_slots_moving").set(configurations.joint().count() as f64);
        metrics::gauge!("isochrone_strong_keys_to_certify").set(listed.saturating_sub(certified) as f64);
    }
}

fn sums<'a>(moves: impl Iterator<Item = &'a Arc<SlotMoveProgress>>) -> (u64, u64) {
    moves.fold((0, 0), |(listed, certified), progress| {
        (listed + progress.listed.load(Ordering::Relaxed), certified + progress.certified.load(Ordering::Relaxed))
    })
}
