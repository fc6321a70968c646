//! What happens to the simulated cluster, and what is measured.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_gossip::{Liveness, Mesh, Peer};
use isochrone_ident::{Incarnation, NodeId, lock};
use isochrone_proxy::cache::{Purge, PurgeWhat};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::SimulationArgs;
use crate::daemon::{ClusterPlan, SimulatedDaemon};
use crate::network::{self, NetworkState};

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The daemons start within this time, and the connections of their start have closed after `SETTLE`.
const BOOT: Duration = secs(10);
const SETTLE: Duration = secs(45);
pub(crate) const IDLE: Duration = secs(30);
/// A daemon counts as healthy this long after its start, and the cluster this long after a partition has healed.
const RECOVERY: Duration = secs(15);
const PARTITION: Duration = secs(40);
/// A region is partitioned after each this many crashes, and after the first.
const CRASHES_PER_PARTITION: usize = 15;
/// A crashed daemon is restarted after this long.
const CRASH: Duration = secs(20);
/// The time between two restarts, which rolls a thousand daemons in an hour. A small cluster is rolled in `ROLL_MIN`.
const RESTART_EVERY: Duration = Duration::from_millis(3600);
const ROLL_MIN: Duration = secs(300);
const PURGE_EVERY: Duration = secs(5);
/// One daemon in this many is slow: it stalls for up to `STALL_MAX`, with pauses of up to `STALL_PAUSE_MAX`.
const SLOW_ONE_IN: usize = 50;
const STALL_MAX: Duration = Duration::from_millis(1500);
const STALL_PAUSE_MAX: Duration = secs(20);
const POLL: Duration = Duration::from_millis(100);

/// The results of a run.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// For each daemon: the bytes that it sent while the cluster idled, and whether it was a gateway.
    pub(crate) idle_bytes: Vec<(u64, bool)>,
    /// The same for its connections at the end of that time.
    pub(crate) idle_connections: Vec<(u64, bool)>,
    pub(crate) connections_max: usize,
    /// For each crash, the time until every healthy daemon knew.
    pub(crate) detections: Vec<Duration>,
    /// The same for each partition, at the daemons outside the region.
    pub(crate) partition_detections: Vec<Duration>,
    /// Each incarnation of a live daemon that another one listed as dead, or that was told so.
    pub(crate) false_deaths: BTreeSet<(NodeId, u64)>,
    /// For each purge outside a partition, the time until every healthy daemon that is not slow had applied it.
    pub(crate) purges: Vec<Duration>,
    pub(crate) unsettled_purges: u64,
    /// How often a healthy daemon that is not slow was found isolated, with one look per second.
    pub(crate) isolations: u64,
    pub(crate) restarts: u64,
}

/// A running daemon and when it started, or `None` while it is down.
type DaemonSlot = Option<(SimulatedDaemon, Instant)>;

struct Simulation {
    plan: Arc<ClusterPlan>,
    regions: usize,
    network: Arc<Mutex<NetworkState>>,
    daemons: Mutex<Vec<DaemonSlot>>,
    /// Until when the last partition has effects.
    disturbed_until: Mutex<Instant>,
    rng: Mutex<StdRng>,
    findings: Mutex<Findings>,
}

fn is_slow(n: usize) -> bool {
    // The number of regions may share a factor with `SLOW_ONE_IN`.
    n % (SLOW_ONE_IN + 1) == 7
}

pub(crate) async fn run(args: SimulationArgs) -> Findings {
    let (count, regions, mut rng) = (usize::from(args.daemons), usize::from(args.regions), StdRng::seed_from_u64(args.seed));
    let (net, network) = network::create(count, regions, args.seed);
    let plan = ClusterPlan::new(count, regions, !args.full_mesh, net, &mut rng);
    let (daemons, disturbed_until) = (Mutex::new(vec![None; count]), Mutex::new(Instant::now() + BOOT + RECOVERY));
    let simulation = Arc::new(Simulation { plan, regions, network, daemons, disturbed_until, rng: rng.into(), findings: Mutex::default() });
    if args.bench {
        tokio::spawn(simulation.clone().show_progress());
    }
    for n in 0..count {
        simulation.start(n).await;
        sleep(BOOT / count as u32).await;
    }
    (0..count).filter(|n| is_slow(*n)).for_each(|n| drop(tokio::spawn(simulation.clone().stall(n))));
    sleep(SETTLE).await;
    tokio::spawn(simulation.clone().sample());
    simulation.idle().await;
    let until = Instant::now() + secs(args.minutes * 60);
    tokio::spawn(simulation.clone().restart_in_turn());
    tokio::join!(simulation.crash_and_partition(until), simulation.purge(until));
    std::mem::take(&mut lock(&simulation.findings))
}

impl Simulation {
    fn below(&self, bound: usize) -> usize {
        lock(&self.rng).random_range(0..bound)
    }

    fn up_to(&self, longest: Duration) -> Duration {
        longest.mul_f64(lock(&self.rng).random())
    }

    fn is_disturbed(&self) -> bool {
        Instant::now() < *lock(&self.disturbed_until)
    }

    /// The daemons that have been running since [`RECOVERY`] before `at`.
    fn healthy_since(&self, at: Instant) -> Vec<(usize, SimulatedDaemon)> {
        let daemons = lock(&self.daemons);
        let healthy =
            |(n, slot): (usize, &DaemonSlot)| slot.as_ref().filter(|(_, started)| *started + RECOVERY <= at).map(|run| (n, run.0.clone()));
        daemons.iter().enumerate().filter_map(healthy).collect()
    }

    async fn start(self: &Arc<Self>, n: usize) {
        let daemon = SimulatedDaemon::start(&self.plan, n).await;
        lock(&self.network).interfaces[n].is_down = false;
        tokio::spawn(self.clone().watch_verdicts(n, daemon.mesh.me().incarnation, daemon.mesh.changed()));
        lock(&self.daemons)[n] = Some((daemon, Instant::now()));
    }

    /// Records the live daemons that daemon `n` declares dead, until it stops.
    async fn watch_verdicts(self: Arc<Self>, n: usize, incarnation: Incarnation, mut changed: watch::Receiver<u64>) {
        // Holding the mesh between changes would keep its port in use after the daemon has stopped.
        let table = || {
            let daemons = lock(&self.daemons);
            daemons[n].as_ref().filter(|(run, _)| run.mesh.me().incarnation == incarnation).map(|(run, _)| run.mesh.peers())
        };
        while changed.changed().await.is_ok() {
            let Some(table) = table() else { break };
            for peer in table.peers.values().filter(|peer| peer.liveness == Liveness::Down && !self.is_disturbed()) {
                self.check_verdict(n, peer);
            }
        }
    }

    /// Records and describes it if `peer`, which daemon `judge` lists as dead, is running.
    fn check_verdict(&self, judge: usize, peer: &Peer) {
        let is_this_run =
            |run: &SimulatedDaemon| (run.mesh.me().identity.node, run.mesh.me().incarnation) == (peer.identity.node, peer.incarnation);
        for (n, slot) in lock(&self.daemons).iter().enumerate() {
            if let Some((_, started)) = slot.as_ref().filter(|(run, _)| is_this_run(run))
                && lock(&self.findings).false_deaths.insert((peer.identity.node, peer.incarnation.0))
            {
                let (uptime, calm) = (started.elapsed(), lock(&self.disturbed_until).elapsed());
                let kind = if is_slow(n) { "slow" } else { "healthy" };
                eprintln!(
                    "daemon {judge} declared the {kind} daemon {n} dead, {uptime:.1?} after its start and {calm:.1?} after the last recovery"
                );
            }
        }
    }

    async fn show_progress(self: Arc<Self>) {
        let (began, really_began) = (Instant::now(), std::time::Instant::now());
        loop {
            sleep(secs(30)).await;
            let Findings { detections, false_deaths, purges, .. } = &*lock(&self.findings);
            let (simulated, took) = (began.elapsed().as_secs(), really_began.elapsed().as_secs());
            let (detection, false_deaths, purge) = (detections.iter().max(), false_deaths.len(), purges.iter().max());
            eprintln!(
                "{simulated} s in {took} s: longest detection {detection:.1?}, {false_deaths} false deaths, longest purge {purge:.0?}"
            );
        }
    }

    async fn stall(self: Arc<Self>, n: usize) {
        loop {
            sleep(self.up_to(STALL_PAUSE_MAX)).await;
            let until = Instant::now() + self.up_to(STALL_MAX);
            lock(&self.network).interfaces[n].stalled_until = Some(until);
            sleep_until(until).await;
        }
    }

    /// Looks at the connections, the leases and the rejoins of the daemons.
    async fn sample(self: Arc<Self>) {
        loop {
            sleep(secs(1)).await;
            let (healthy, mut findings) = (self.healthy_since(Instant::now()), lock(&self.findings));
            findings.connections_max =
                healthy.iter().map(|(_, daemon)| daemon.mesh.connection_count()).fold(findings.connections_max, usize::max);
            let isolated = healthy.iter().filter(|(n, daemon)| !is_slow(*n) && daemon.proxy.is_isolated() && !self.is_disturbed());
            findings.isolations += isolated.count() as u64;
            // A verdict that is refuted at once may never appear in a table.
            for (n, daemon) in healthy.iter().filter(|(_, daemon)| daemon.mesh.rejoin_count() > 0) {
                if findings.false_deaths.insert((daemon.mesh.me().identity.node, daemon.mesh.me().incarnation.0)) {
                    eprintln!("daemon {n} was told that it is dead, and rejoined");
                }
            }
        }
    }

    async fn idle(&self) {
        lock(&self.network).interfaces.iter_mut().for_each(|interface| interface.sent_bytes = 0);
        sleep(IDLE).await;
        let (interfaces, mut findings) = (lock(&self.network).interfaces.clone(), lock(&self.findings));
        for (n, daemon) in self.healthy_since(Instant::now()) {
            findings.idle_bytes.push((interfaces[n].sent_bytes, daemon.mesh.peers().gateway));
            findings.idle_connections.push((daemon.mesh.connection_count() as u64, daemon.mesh.peers().gateway));
        }
    }

    async fn restart_in_turn(self: Arc<Self>) {
        let every = RESTART_EVERY.max(ROLL_MIN / self.plan.members.len() as u32);
        for n in (0..self.plan.members.len()).cycle() {
            let (next, running) = (Instant::now() + every, lock(&self.daemons)[n].take());
            if let Some((daemon, _)) = running {
                daemon.stop().await;
                sleep(secs(1)).await;
                self.start(n).await;
                lock(&self.findings).restarts += 1;
            }
            sleep_until(next).await;
        }
    }

    /// How long it takes until all healthy daemons that are `watching` see all of `nodes` as dead, up to `longest`.
    async fn until_dead(&self, nodes: &[NodeId], watching: impl Fn(usize) -> bool, longest: Duration) -> Duration {
        let began = Instant::now();
        let knows = |mesh: &Mesh| nodes.iter().all(|node| mesh.peers().get(*node).is_some_and(|peer| peer.liveness >= Liveness::Down));
        while began.elapsed() < longest && !self.healthy_since(began).iter().all(|(n, daemon)| !watching(*n) || knows(&daemon.mesh)) {
            sleep(POLL).await;
        }
        began.elapsed()
    }

    async fn crash_and_partition(self: &Arc<Self>, until: Instant) {
        for crashes in (0..).take_while(|_| Instant::now() < until) {
            // Every third victim is a gateway, which is also a relay and may be a voter.
            let mut victims = self.healthy_since(Instant::now());
            victims.retain(|(_, daemon)| crashes % 3 != 0 || daemon.mesh.peers().gateway);
            let ((n, victim), restart_at) = (victims.swap_remove(self.below(victims.len())), Instant::now() + CRASH);
            drop(victims);
            lock(&self.network).interfaces[n].is_down = true;
            lock(&self.daemons)[n] = None;
            tokio::spawn(victim.stop());
            let took = self.until_dead(&[self.plan.members[n].identity.node], |_| true, CRASH).await;
            lock(&self.findings).detections.push(took);
            sleep_until(restart_at).await;
            self.start(n).await;
            sleep(RECOVERY).await;
            if crashes % CRASHES_PER_PARTITION == 0 {
                self.partition().await;
            }
        }
    }

    async fn partition(&self) {
        let (region, heal_at) = (self.below(self.regions), Instant::now() + PARTITION);
        *lock(&self.disturbed_until) = heal_at + RECOVERY;
        lock(&self.network).partitioned = Some(region);
        let nodes: Vec<NodeId> = self.plan.members.iter().skip(region).step_by(self.regions).map(|member| member.identity.node).collect();
        let took = self.until_dead(&nodes, |n| n % self.regions != region, PARTITION).await;
        lock(&self.findings).partition_detections.push(took);
        sleep_until(heal_at).await;
        lock(&self.network).partitioned = None;
        sleep(RECOVERY).await;
    }

    async fn purge(&self, until: Instant) {
        for number in (0..).take_while(|_| Instant::now() < until) {
            let (began, was_disturbed) = (Instant::now(), self.is_disturbed());
            let steady = || self.healthy_since(began).into_iter().filter(|(n, _)| !is_slow(*n)).collect::<Vec<_>>();
            let (from, proxy) =
                Some(steady()).map(|all| all[self.below(all.len())].clone()).map(|(n, run)| (n, run.proxy)).expect("a daemon");
            self.plan.members.iter().for_each(|member| lock(&member.disk).purged_at = None);
            let receipt = proxy.purge(&Purge { what: PurgeWhat::Tag(format!("tag-{number}")), soft: false }).await;
            sleep_until(began + PURGE_EVERY).await;
            let steady = steady();
            if !was_disturbed && !self.is_disturbed() && steady.iter().any(|(n, _)| *n == from) {
                let applied = steady.iter().map(|(n, _)| lock(&self.plan.members[*n].disk).purged_at.unwrap_or_else(Instant::now));
                let mut findings = lock(&self.findings);
                findings.purges.extend(applied.max().map(|last| last - began));
                findings.unsettled_purges += u64::from(!receipt.is_settled);
            }
        }
    }
}
