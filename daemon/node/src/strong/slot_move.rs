//! The move of one strong slot, table by table (Q14, Q21).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_gossip::{Channel, Traffic};
use isochrone_ident::{Namespace, NodeId, Slot};
use isochrone_quorum::{Configuration, KeyName, MoveOutput, Mover, MoverOptions, Proposal, ProposalKind, Requester, Scope, SlotTables};
use tokio::time::{Instant, timeout};

use super::QuorumEngine;
use super::moves::ResponseChannel;
use super::operate::ProposalOutcome;
use crate::options::StrongOptions;
use crate::strong::path::StrongPath;
use crate::wire;

/// A move that makes no progress for this long restarts. A replica of the sealed majority may have lost its disk, and the move would
/// otherwise wait for its keys forever although another could replace it.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);

/// How long another daemon may take for a move. One that stalls returns sooner.
const DELEGATED_TIMEOUT: Duration = Duration::from_secs(3600);
/// The pause before a move that could not be delegated is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How many keys one slot's move certifies concurrently, so that all moves together stay within `strong.move_keys`.
fn move_window(options: &StrongOptions) -> usize {
    (options.move_keys / options.move_slots.max(1)).max(1)
}

/// The progress counters of a running move.
#[derive(Debug, Default)]
pub(crate) struct SlotMoveProgress {
    pub(crate) listed: AtomicU64,
    pub(crate) certified: AtomicU64,
    pub(super) has_timed_out: AtomicBool,
}

/// Drives one table's move of a slot. Returns `true` when all keys are certified, and `false` if the move must restart or has already ended.
async fn drive_table(context: &StrongPath, configuration: Arc<Configuration>, progress: &SlotMoveProgress) -> bool {
    let strong = &context.strong;
    let mut line = ResponseChannel::open(strong, Requester::Mover);
    let options = MoverOptions { window: move_window(&context.local.options.strong), ..MoverOptions::default() };
    let slot = configuration.slot;
    let transfer = strong.slot_transfer_time(slot);
    let mut mover = Mover::new(line.number, options, configuration);
    let mut identities = FuturesUnordered::new();
    let mut outputs = mover.start();
    let mut late_at = None;
    let mut steps = 0;
    let mut moved_at = Instant::now();
    loop {
        for output in outputs {
            match output {
                MoveOutput::Send { to, request } => strong.send_bulk(to, request),
                MoveOutput::After { micros } => {
                    late_at = Some(Instant::now() + Duration::from_micros(micros).max(strong.step()) + transfer)
                }
                MoveOutput::Identify(key) => identities.push(identity_round(strong, slot, key)),
                MoveOutput::Certified => return true,
                MoveOutput::Superseded => return false,
            }
        }
        let is_stale = strong.tables(slot).is_none_or(|known| !known.phase().is_joint());
        if is_stale || moved_at.elapsed() > STALL_TIMEOUT.max(strong.deadline()) + transfer {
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
            response = line.responses.recv() => match response {
                Some(response) => mover.answer(response),
                None => return false,
            },
            Some((key, is_done)) = identities.next() => mover.identified(&key, is_done),
            () = late => {
                progress.has_timed_out.store(true, Ordering::Relaxed);
                mover.late()
            }
        };
        let now = mover.progress();
        if now.steps != steps {
            (steps, moved_at) = (now.steps, Instant::now());
        }
        progress.listed.fetch_max(now.listed as u64, Ordering::Relaxed);
        progress.certified.fetch_max(now.certified as u64, Ordering::Relaxed);
    }
}

/// Runs an identity round, so that the key's value is chosen under the JOINT configuration.
async fn identity_round(strong: &QuorumEngine, slot: Slot, key: KeyName) -> (KeyName, bool) {
    let proposal = Proposal { handed_over: true, ..Proposal::from(ProposalKind::ReadForUpdate) };
    let ended = strong.propose(slot, key.clone(), proposal, Instant::now() + strong.deadline_for(&key, 0)).await;
    (key, matches!(ended, ProposalOutcome::Done { result: Ok(_), .. }))
}

impl StrongPath {
    /// Moves a slot in each table where its members change. Returns whether all of them are certified.
    pub(super) async fn move_slot(&self, tables: &SlotTables, progress: &SlotMoveProgress) -> bool {
        let own = tables.own().map(|(ns, configuration)| (Some(ns), configuration));
        for (ns, configuration) in own.chain([(None, tables.default_table())]) {
            if !configuration.changes_members() {
                continue;
            }
            let is_certified = match ns.and_then(|ns| self.inside_replica(ns, configuration)) {
                Some(replica) => self.delegate_move(replica, configuration.scope()).await,
                None => drive_table(self, Arc::clone(configuration), progress).await,
            };
            if !is_certified {
                return false;
            }
        }
        true
    }

    /// A mover reads every value. If this daemon is outside a namespace's regions, returns a new replica inside them to do that (P10).
    fn inside_replica(&self, ns: &Namespace, configuration: &Configuration) -> Option<NodeId> {
        let view = self.local.view.load();
        let regions = &view.strong_policies.tables().get(ns)?.policy.as_ref()?.regions;
        if regions.contains(&self.local.me.region) {
            return None;
        }
        let is_inside = |node: &NodeId| view.members.get(node).is_some_and(|member| regions.contains(&member.region));
        let inside = Vec::from_iter(configuration.next.iter().flatten().map(|replica| replica.member.node).filter(is_inside));
        inside.iter().copied().find(|node| self.strong.can_forward_to(*node)).or(inside.first().copied())
    }

    /// Uses a stream, because a slot with many keys can take longer than a call may.
    async fn delegate_move(&self, replica: NodeId, scope: Scope) -> bool {
        let _permit = self.strong.moves.permits_at(replica).acquire_owned().await;
        let exchange = async {
            let (mut out, mut incoming) = self.local.mesh.open(replica, wire::STRONG_MOVE, Traffic::Bulk).await.ok()?.split();
            out.send(wire::encode(&scope)).await.ok()?;
            wire::read::<bool>(&incoming.message().await.ok()??).ok()
        };
        let is_certified = tokio::select! {
            biased;
            response = timeout(DELEGATED_TIMEOUT, exchange) => response == Ok(Some(true)),
            () = self.local.until_unreachable(replica) => false,
        };
        if !is_certified {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        is_certified
    }

    /// Serves [`wire::STRONG_MOVE`].
    pub(crate) async fn serve_move(self: Arc<Self>, channel: Channel) -> Option<()> {
        let (mut out, mut incoming) = channel.split();
        let request = timeout(self.local.options.read_deadline, incoming.message()).await.ok()?.ok()??;
        let scope: Scope = wire::read(&request).ok()?;
        let tables = self.strong.tables(scope.slot).filter(|tables| tables.phase() == scope.phase);
        let respond = async {
            let is_certified = match tables.as_deref().and_then(|tables| tables.of_digest(scope.table)) {
                Some(configuration) => drive_table(&self, Arc::clone(configuration), &SlotMoveProgress::default()).await,
                None => false,
            };
            out.send(wire::encode(&is_certified)).await.ok()?;
            // Closing the stream now could discard the response.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            // The leader has the response, or has given up.
            _ = incoming.recv() => Some(()),
            failed = Box::pin(respond) => failed,
        }
    }
}
