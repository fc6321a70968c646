//! The daemon's wall clock (E4). It follows the system clock, but ignores jumps that the cluster does not confirm. [`ClockJudge`]
//! implements the rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_command::Refusal;
use isochrone_ident::{Hlc, NodeId, WallMicros};
use isochrone_replica::{ClockJudge, ClockSample, ClockStanding};
use tokio::time::Instant;

use crate::cluster::local::LocalNode;
use crate::options::{Mutation, WallClock};

/// The interval between clock checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a member must have been reachable before it can confirm a jump. Until then, its offset may predate the jump.
const REACHABLE_TIME_MIN: Duration = Duration::from_secs(3);

/// How long after its start a daemon compares its clock with the gateways of all regions.
const STARTUP_COMPARISON: Duration = Duration::from_secs(5);

/// A wall clock that advances with monotonic time. The node that owns it adjusts it to the system clock.
pub struct SteadyClock {
    system: WallClock,
    began: Instant,
    /// The clock's reading at `began`, plus all adjustments since.
    origin_micros: AtomicU64,
    standing: ArcSwap<ClockStanding>,
}

impl SteadyClock {
    /// Creates a clock that starts at the system time.
    #[must_use]
    pub fn new(system: WallClock) -> Arc<Self> {
        Arc::new(Self { origin_micros: AtomicU64::new(system().0), began: Instant::now(), system, standing: ArcSwap::default() })
    }

    /// Returns a function that reads this clock.
    #[must_use]
    pub fn wall(self: &Arc<Self>) -> WallClock {
        let clock = Arc::clone(self);
        Arc::new(move || clock.now())
    }

    fn now(&self) -> WallMicros {
        WallMicros(self.origin_micros.load(Ordering::Relaxed).wrapping_add(self.began.elapsed().as_micros() as u64))
    }

    /// Returns a function that reads the system clock.
    pub(crate) fn system(&self) -> WallClock {
        Arc::clone(&self.system)
    }

    pub(crate) fn system_time(&self) -> WallMicros {
        (self.system)()
    }

    /// How far the system clock is ahead of this one, in microseconds. Time that passes between the readings is not counted.
    pub(crate) fn jump_micros(&self) -> i64 {
        let (before, system, after) = (self.now(), (self.system)(), self.now());
        system.0.wrapping_sub(system.0.max(before.0).min(after.0)).cast_signed()
    }
}

/// Adjusts the steady clock to the system clock, except for unconfirmed jumps. Runs forever.
pub(crate) async fn run_clock_sync(local: Arc<LocalNode>) {
    let clock = &local.clock;
    let (mut judge, began, mut was_following) = (ClockJudge::new(local.options.clock.ahead_ms_max), Instant::now(), true);
    let mut heard_since: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut probes = super::clock_probes::ClockProbes::default();
    loop {
        let jump = clock.jump_micros();
        let is_in_doubt = !was_following || judge.standing() != ClockStanding::Right || began.elapsed() < STARTUP_COMPARISON;
        let (heard, others) = gateway_clocks(&local, is_in_doubt);
        heard_since = heard.iter().map(|(node, _)| (*node, heard_since.get(node).copied().unwrap_or_else(Instant::now))).collect();
        let is_witness = |node| was_following || heard_since.get(node).is_some_and(|since| since.elapsed() >= REACHABLE_TIME_MIN);
        // A daemon that accepts no writes yet loses nothing by believing a heartbeat.
        let is_trusted = judge.standing() == ClockStanding::Right;
        let confirmed =
            |&(node, heard_ms): &(NodeId, i64)| probes.confirm(&local, node, heard_ms).or(if is_trusted { None } else { Some(heard_ms) });
        let offsets_ms: Vec<i64> = heard.iter().filter(|(node, _)| is_witness(node)).filter_map(confirmed).collect();
        let members = if local.is_member() { others + 1 } else { 0 };
        let follows =
            judge.look(ClockSample { elapsed_ms: millis(began.elapsed()), jump_ms: jump / 1000, offsets_ms: &offsets_ms, members });
        if follows || local.options.has_planted_bug(Mutation::TrustSystemClock) {
            clock.origin_micros.fetch_add(jump.cast_unsigned(), Ordering::Relaxed);
        } else if was_following {
            tracing::warn!(
                by_ms = jump / 1000,
                "the system clock has jumped; ignoring the jump until a majority of the members confirm it"
            );
        }
        was_following = follows;
        if **clock.standing.load() != judge.standing() {
            clock.standing.store(Arc::new(judge.standing()));
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The reachable gateways with their clocks' offsets in milliseconds, and the number of other gateways.
///
/// The gateways stand for the members (M16). Those of the same region may share a wrong time source, so a daemon in doubt connects to all
/// of them. The count is of the gateways that the members should have, so that a partitioned region is no majority.
fn gateway_clocks(local: &LocalNode, is_in_doubt: bool) -> (Vec<(NodeId, i64)>, usize) {
    let peers = local.mesh.peers();
    let view = local.view.load();
    if is_in_doubt {
        peers.peers.values().filter(|peer| peer.gateway).for_each(|gateway| local.mesh.connect(gateway.identity.node));
    }
    let mut heard = local.mesh.gateway_clock_offsets_ms();
    heard.retain(|(node, _)| view.members.contains_key(node));
    let per_region = if local.mesh.tuning().all_are_gateways { usize::MAX } else { local.mesh.gateways_per_region() };
    let others = view.gateway_count(per_region).saturating_sub(peers.gateway.into());
    (heard, others.max(usize::from(view.members.len() > 1)))
}

impl LocalNode {
    fn clock_standing(&self) -> ClockStanding {
        match **self.clock.standing.load() {
            _ if self.options.has_planted_bug(Mutation::TrustSystemClock) => ClockStanding::Right,
            ClockStanding::Uncompared if self.is_member() && self.view.load().members.len() == 1 => ClockStanding::Right,
            standing => standing,
        }
    }

    /// A timestamp such that all of this daemon's writes up to it are in its log, and no new write will be at or below it. It is never
    /// ahead of the cluster's time, because it cannot be retracted.
    pub(crate) fn stamp_floor(&self) -> Hlc {
        self.stamps.floor(match self.clock_standing() {
            ClockStanding::Right => self.now(),
            ClockStanding::Off(ms) => WallMicros(self.now().0.saturating_sub(ms.max(0).unsigned_abs().saturating_mul(1000))),
            ClockStanding::Uncompared => WallMicros(0),
        })
    }

    /// Fails if this daemon's clock is unreliable. This check is sufficient for writes that get no timestamp (Q11).
    pub(crate) fn check_clock(&self) -> Result<(), Refusal> {
        match self.clock_standing() {
            ClockStanding::Right => Ok(()),
            ClockStanding::Off(off_ms) => Err(Refusal::ClockSkew { off_ms, max_ms: self.options.clock.ahead_ms_max }),
            ClockStanding::Uncompared => {
                Err(Refusal::NotReady { detail: "it has not compared its clock with another member's yet".into() })
            }
        }
    }

    /// Like `check_clock`, but also fails if this daemon has issued timestamps that are still in the future. Other members would reject any
    /// later ones.
    pub(crate) fn check_stamps(&self, now: WallMicros) -> Result<(), Refusal> {
        self.check_clock()?;
        let ahead_ms = self.stamps.ahead_ms(now);
        if ahead_ms <= self.options.clock.ahead_ms_max || self.view.load().members.len() == 1 {
            return Ok(());
        }
        let detail = format!(
            "its clock is correct again, but ran ahead while no member could detect it; eventual writes resume in {} s",
            ahead_ms.div_ceil(1000)
        );
        Err(Refusal::NotReady { detail: detail.into() })
    }
}

/// Counts a write that was rejected because of the clock.
pub(crate) fn count_refusal(_: &Refusal) {
    metrics::counter!("isochrone_node_refused_total", "reason" => "clock").increment(1);
}

pub(crate) fn millis(span: std::time::Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
