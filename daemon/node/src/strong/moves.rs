//! Q14: the council's leader drives every slot that is between two sets; who leads next begins anew, since each step may be repeated by anybody.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_council::{Command, Role, SlotClass};
use isochrone_edge::StrongMoves;
use isochrone_ident::{Slot, lock};
use isochrone_quorum::{Answer, Asker, Configuration, KeyName, MoveOutput, Mover, MoverOptions, Phase, RoundId, Want, Wish};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::operate::ProposalEnd;
use super::{QuorumEngine, QuorumWork, ReplyTo};
use crate::options::StrongOptions;
use crate::strong::path::StrongPath;

/// How often the leader looks at what moves, and tells the council what has moved.
const PAUSE: Duration = Duration::from_millis(50);
/// A move that no answer has brought on for so long begins anew. One of the majority that it sealed may have lost its disk since, and would be asked for its keys for ever, while others
/// could take its place.
const STILL_MAX: Duration = Duration::from_secs(8);

/// Asks acceptors under a round of its own, and hears their answers.
pub(super) struct AskerLine<'a> {
    strong: &'a QuorumEngine,
    /// What its mover or collector is made with.
    pub(super) number: u64,
    round: RoundId,
    pub(super) answers: mpsc::UnboundedReceiver<Answer>,
}

impl<'a> AskerLine<'a> {
    /// A line with a round that this life of the daemon has not used. Answers are at most as many as were asked for.
    pub(super) fn open(strong: &'a QuorumEngine, asker: Asker) -> Self {
        let number = strong.last_asker.fetch_add(1, Ordering::Relaxed) + 1;
        let round = RoundId::new(asker, number);
        let (tell, answers) = mpsc::unbounded_channel();
        lock(&strong.askers).insert(round, tell);
        Self { strong, number, round, answers }
    }
}

impl Drop for AskerLine<'_> {
    fn drop(&mut self) {
        lock(&self.strong.askers).remove(&self.round);
    }
}

impl QuorumEngine {
    /// Sends a request of a move or a collection, which delays nothing else.
    pub(super) fn ask_in_bulk(&self, to: isochrone_quorum::Member, request: isochrone_quorum::Request) {
        if to == self.me {
            self.run([QuorumWork::Ask { to: ReplyTo::Here, request }]);
        } else {
            self.send(to.node, &request, true);
        }
    }
}

/// Keys that one slot's move certifies at a time, so that all of them keep to `strong.move_keys`.
fn move_window(options: &StrongOptions) -> usize {
    (options.move_keys / options.move_slots.max(1)).max(1)
}

/// What a running move says of itself.
#[derive(Debug, Default)]
pub(crate) struct SlotMoveProgress {
    pub(crate) listed: AtomicU64,
    pub(crate) certified: AtomicU64,
}

/// Drives one slot's move; true when all its keys are certified, false when it is to begin anew, or has ended already.
async fn drive_slot(context: &StrongPath, configuration: Arc<Configuration>, progress: &SlotMoveProgress) -> bool {
    let strong = &context.strong;
    let mut line = AskerLine::open(strong, Asker::Mover);
    let options = MoverOptions { window: move_window(&context.local.options.strong), ..MoverOptions::default() };
    let slot = configuration.slot;
    let transfer = strong.slot_transfer_time(slot);
    let mut mover = Mover::new(line.number, options, configuration);
    let mut identities = FuturesUnordered::new();
    let mut outputs = mover.start();
    let (mut late_at, mut steps, mut moved_at) = (None, 0, Instant::now());
    loop {
        for output in outputs {
            match output {
                MoveOutput::Send { to, request } => strong.ask_in_bulk(to, request),
                MoveOutput::After { micros } => {
                    late_at = Some(Instant::now() + Duration::from_micros(micros).max(strong.step()) + transfer)
                }
                MoveOutput::Identify(key) => identities.push(identify(strong, slot, key)),
                MoveOutput::Certified => return true,
                MoveOutput::Superseded => return false,
            }
        }
        let is_stale = strong.configuration(slot).is_none_or(|known| !known.phase.is_joint());
        if is_stale || moved_at.elapsed() > STILL_MAX.max(strong.deadline()) + transfer {
            return false;
        }
        let late = async {
            match late_at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        outputs = tokio::select! {
            biased;
            answer = line.answers.recv() => match answer {
                Some(answer) => mover.answer(answer),
                None => return false,
            },
            Some((key, is_done)) = identities.next() => mover.identified(&key, is_done),
            () = late => mover.late(),
        };
        let now = mover.progress();
        if now.steps != steps {
            (steps, moved_at) = (now.steps, Instant::now());
        }
        progress.listed.fetch_max(now.listed as u64, Ordering::Relaxed);
        progress.certified.fetch_max(now.certified as u64, Ordering::Relaxed);
    }
}

/// Has the key's value chosen under the JOINT configuration.
async fn identify(strong: &QuorumEngine, slot: Slot, key: KeyName) -> (KeyName, bool) {
    let wish = Wish { handed_over: true, ..Wish::from(Want::ReadForUpdate) };
    let ended = strong.propose(slot, key.clone(), wish, Instant::now() + strong.deadline_for(&key, 0)).await;
    (key, matches!(ended, ProposalEnd::Done { result: Ok(_), .. }))
}

/// On the council's leader: moves every slot that is to move, for ever.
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

/// Until every slot has moved, or another daemon leads.
async fn drive_epoch(context: &StrongPath) {
    let from = context.local.view.load().placement.strong.epoch;
    // A daemon learns of an epoch a moment before its slots' configurations: one of the epoch before would count as moved in this one.
    let joint = Phase::stable(from).next();
    let mut running = FuturesUnordered::new();
    let mut begun = BTreeSet::new();
    let mut done = Vec::new();
    loop {
        if context.local.council.status().role != Role::Leader || context.local.view.load().placement.strong.epoch != from {
            return;
        }
        let configurations = context.strong.configurations.load_full();
        let waiting = configurations.joint().filter(|configuration| configuration.phase == joint && !begun.contains(&configuration.slot));
        let room = context.local.options.strong.move_slots.saturating_sub(running.len());
        for configuration in waiting.take(room).cloned().collect::<Vec<_>>() {
            begun.insert(configuration.slot);
            running.push(move_one(context, configuration));
        }
        let until = Instant::now() + PAUSE;
        while let Ok(Some((slot, has_moved))) = tokio::time::timeout_at(until, running.next()).await {
            begun.remove(&slot);
            if has_moved {
                done.push(slot);
                begun.insert(slot);
            }
        }
        if running.is_empty() && done.is_empty() {
            tokio::time::sleep_until(until).await;
        }
        context.strong.moves.measure(&configurations);
        if !done.is_empty() && complete(context, from, &done).await {
            done.clear();
        }
    }
}

async fn move_one(context: &StrongPath, configuration: Arc<Configuration>) -> (Slot, bool) {
    let slot = configuration.slot;
    let progress = context.strong.moves.of(slot);
    (slot, drive_slot(context, configuration, &progress).await)
}

/// Q14f: tells the council which slots have moved.
async fn complete(context: &StrongPath, from: isochrone_ident::Epoch, slots: &[Slot]) -> bool {
    let command = Command::Moved { class: SlotClass::Strong, from, slots: slots.to_vec() };
    match context.local.council.propose(command, context.local.options.propose_deadline).await {
        Ok(_) => true,
        Err(error) => {
            tracing::info!(%error, "strong slots that have moved could not be completed yet; trying again");
            false
        }
    }
}

/// The moves that this daemon drives.
#[derive(Debug, Default)]
pub(crate) struct SlotMoves {
    slots: std::sync::Mutex<BTreeMap<Slot, Arc<SlotMoveProgress>>>,
}

impl SlotMoves {
    fn of(&self, slot: Slot) -> Arc<SlotMoveProgress> {
        Arc::clone(lock(&self.slots).entry(slot).or_default())
    }

    /// How far they are, together.
    pub(super) fn sum(&self) -> StrongMoves {
        let slots = lock(&self.slots);
        let (keys_listed, keys_certified) = sums(slots.values());
        StrongMoves { slots: slots.len() as u64, keys_listed, keys_certified }
    }

    fn clear(&self) {
        lock(&self.slots).clear();
    }

    fn measure(&self, configurations: &super::SlotConfigurations) {
        let mut slots = lock(&self.slots);
        slots.retain(|slot, _| configurations.get(*slot).is_some_and(|configuration| configuration.phase.is_joint()));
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
