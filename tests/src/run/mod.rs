//! One simulation run: the cluster boots, serves clients under faults, is healed, and must converge.

mod turnover;

use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, Once};
use std::time::Duration;

use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::host::node_id;
use isochrone_simulator::shape::Shape;
use isochrone_simulator::world::Disks;
use isochrone_simulator::world::{WorldOptions, set_clocks, set_links, slow_links};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use turmoil::Sim;

use crate::clients::roaming;
use crate::clients::script::{self, ScriptedRequest};
use crate::clients::watching;
use crate::faults::{self, Fault, Planned};
use crate::policy_changes::with_setting;
use crate::proxy::site::ORIGIN_TABLE;
use crate::shared::{Shared, Stage, lock};
use crate::violation::{RunViolation, ViolationKind};
use crate::{cluster, oracle};

pub use turnover::TurnoverPlan;

/// Virtual time in which every daemon must be ready.
const BOOT_MAX: Duration = Duration::from_secs(20);
/// Virtual time in which a healed cluster must converge.
const CONVERGENCE_MAX: Duration = Duration::from_secs(60);
/// The length of a simulation step. It limits the precision of the hosts' clocks and of packet delivery.
const TICK: Duration = Duration::from_millis(1);
/// The delay before a daemon is restarted after a fatal error.
const RESTART: Duration = Duration::from_millis(700);

/// The command that replays a run.
#[must_use]
pub fn again(plan: &Plan) -> String {
    let flags = [
        (plan.has_sparse_mesh, " --sparse"),
        (plan.has_nine_regions, " --nine"),
        (plan.has_redis, " --redis"),
        (plan.has_read_leases, " --leases"),
    ];
    let flags: String = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect();
    match plan.turnover {
        Some(TurnoverPlan { restarts, replacements }) => {
            format!("cargo sim --seed {} --restarts {restarts} --replacements {replacements}{flags}", plan.seed)
        }
        None => format!("cargo sim --seed {} --minutes {}{flags}", plan.seed, plan.time.as_secs_f64() / 60.0),
    }
}

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The seed of all randomness.
    pub seed: u64,
    /// How long faults are injected, in virtual time.
    pub time: Duration,
    /// The topology. Generated from the seed if `None`.
    pub shape: Option<Shape>,
    /// The faults. Generated from the seed if `None`.
    pub faults: Option<Vec<Planned>>,
    /// A bug to plant.
    pub mutation: Option<Mutation>,
    /// Scripted client requests. Random clients run if `None`.
    pub lines: Option<Vec<ScriptedRequest>>,
    /// Whether to leave out all clients but those of strong namespaces.
    pub only_strong: bool,
    /// Whether every daemon also runs a proxy.
    pub has_proxies: bool,
    /// Whether every daemon has Redis clients.
    pub has_redis: bool,
    /// Whether the strong namespaces have read leases, and every daemon has clients that keep reading a few keys.
    pub has_read_leases: bool,
    /// Whether the mesh is sparse (M16). A generated shape then has more daemons in each region.
    pub has_sparse_mesh: bool,
    /// Whether a generated shape has nine regions. The placement policies then change during the run.
    pub has_nine_regions: bool,
    /// Adjusts every daemon's options, so that a directed run reaches the case that it tests.
    pub tune: Option<fn(&mut NodeOptions)>,
    /// Restarts and replacements, with faults of their own, in place of `time` and `faults`.
    pub turnover: Option<TurnoverPlan>,
    /// The cluster file.
    pub cluster_file: &'static str,
    /// Whether to print the trace.
    pub shown: bool,
}

impl Plan {
    /// A plan generated entirely from the seed, with faults for `time`.
    #[must_use]
    pub fn new(seed: u64, time: Duration) -> Self {
        Self {
            seed,
            time,
            shape: None,
            faults: None,
            mutation: None,
            lines: None,
            only_strong: false,
            has_proxies: false,
            has_redis: false,
            has_read_leases: false,
            has_sparse_mesh: false,
            has_nine_regions: false,
            tune: None,
            turnover: None,
            cluster_file: cluster::CLUSTER_FILE,
            shown: false,
        }
    }

    /// Like [`Self::new`], with a proxy at every daemon. This is what `cargo sim` runs.
    #[must_use]
    pub fn with_proxies(seed: u64, time: Duration) -> Self {
        Self { has_proxies: true, ..Self::new(seed, time) }
    }

    /// The machines of this plan, in that shape.
    #[must_use]
    pub fn world(&self, shape: Shape) -> WorldOptions {
        let mesh = if self.has_sparse_mesh { "mesh = \"sparse\"\n" } else { "" };
        let origin = if self.has_proxies { ORIGIN_TABLE } else { "" };
        let mut cluster_file = [mesh, self.cluster_file, origin].concat();
        if self.has_read_leases {
            for name in ["strong", "bank"] {
                cluster_file = with_setting(&cluster_file, name, "strong", "read_leases = true");
            }
        }
        WorldOptions { seed: self.seed, shape, cluster_file, mutation: self.mutation, tune: self.tune, is_traced: self.shown }
    }

    /// This plan with read leases, and without the clients of eventual namespaces and proxies.
    #[must_use]
    pub fn with_read_leases(self) -> Self {
        Self { has_read_leases: true, only_strong: true, has_proxies: false, ..self }
    }

    /// This plan with Redis clients in place of the HTTP clients and the proxies.
    #[must_use]
    pub fn for_redis(self) -> Self {
        Self { has_redis: true, has_proxies: false, lines: Some(Vec::new()), cluster_file: crate::redis::CLUSTER_FILE, ..self }
    }
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The violations. Empty if the run passed.
    pub violations: Vec<RunViolation>,
    /// The hash of all observable events.
    pub trace: u64,
    /// The number of events in the trace.
    pub events: u64,
    /// The number of responses.
    pub responses: u64,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Settled purges, and hits at the proxies.
    pub purges_and_hits: (u64, u64),
    /// Reads that a lease served.
    pub leased_reads: u64,
    /// Virtual time that it took.
    pub elapsed: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trace, events, responses, acknowledged, purges_and_hits: (purges, hits), elapsed, .. } = self;
        write!(f, "trace {trace:016x} over {events} events, {responses} reads, {acknowledged} writes, {purges} purges, {hits} hits, ")?;
        if self.leased_reads > 0 {
            write!(f, "{} leased reads, ", self.leased_reads)?;
        }
        write!(f, "{:.1} s", elapsed.as_secs_f64())
    }
}

thread_local! {
    /// The first panic in this thread's run. Tokio would otherwise swallow it.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

fn watch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANIC.with_borrow_mut(|first| {
                first.get_or_insert_with(|| info.to_string());
            });
            before(info);
        }));
    });
}

/// Runs a plan to its end.
#[must_use]
pub fn run(plan: &Plan) -> Outcome {
    watch_panics();
    PANIC.take();
    let generate = match (plan.has_nine_regions, plan.has_sparse_mesh) {
        (true, _) => Shape::generate_nine,
        (false, true) => Shape::generate_large,
        (false, false) => Shape::generate,
    };
    let shape = plan.shape.clone().unwrap_or_else(|| generate(plan.seed));
    let shared = Arc::new(Shared::new(plan, shape));
    let mut run = Run::new(plan, Arc::clone(&shared));
    let ended = run.boot().and_then(|()| run.work(plan.turnover)).and_then(|()| run.heal()).and_then(|()| run.verify());
    let elapsed = run.sim.elapsed();
    drop(run);
    let site = lock(&shared.site);
    let (trace, events) = lock(&shared.trace).digest();
    let history = lock(&shared.history);
    let strong = lock(&shared.strong);
    let mut violations = history.violations().to_vec();
    violations.extend(ended.err().filter(|last| !history.violations().contains(last)));
    let unexplained = strong.check();
    violations.extend((!unexplained.is_empty()).then(|| ViolationKind::NotLinearizable.because(unexplained.join("\n    "))));
    let redis = lock(&shared.redis);
    violations.extend(redis.check_strong());
    Outcome {
        violations,
        trace,
        events,
        responses: history.responses,
        acknowledged: history.acknowledged + lock(&shared.typed).acknowledged + strong.acknowledged + redis.acknowledged(),
        purges_and_hits: (site.purges, site.hits),
        leased_reads: strong.leased_reads,
        elapsed,
    }
}

/// A scheduled action.
enum Action {
    Begin(Fault),
    End(Fault),
    Start(usize),
}

struct Run {
    sim: Sim<'static>,
    shared: Arc<Shared>,
    faults: Vec<Planned>,
    time: Duration,
    schedule: Vec<(Duration, Action)>,
    down: Vec<bool>,

    rng: StdRng,
}

impl Run {
    fn new(plan: &Plan, shared: Arc<Shared>) -> Self {
        let mut builder = turmoil::Builder::new();
        builder.rng_seed(plan.seed).tick_duration(TICK).simulation_duration(Duration::MAX).udp_capacity(65_536);
        let mut sim = builder.build();
        let nodes = shared.shape.nodes.len();
        for n in 0..nodes {
            let hosted = Arc::clone(&shared);
            let name = shared.shape.nodes[n].name.as_str();
            sim.host(name, move || cluster::run(Arc::clone(&hosted), n));
            shared.address(sim.lookup(name), n);
        }
        let clients = Arc::clone(&shared);
        match plan.lines.clone() {
            None => sim.host("clients", move || roaming::run(Arc::clone(&clients))),
            Some(lines) => sim.host("clients", move || script::run(Arc::clone(&clients), lines.clone())),
        }
        let mut rng = StdRng::seed_from_u64(plan.seed ^ 0x2_u64);
        set_links(&sim, &shared.shape);
        set_clocks(&shared, &mut rng);
        let faults = plan.faults.clone().unwrap_or_else(|| faults::generate(plan.seed, &shared.shape, plan.time));
        Self { sim, faults, time: plan.time, schedule: Vec::new(), down: vec![false; nodes], rng, shared }
    }

    /// Advances the simulation by one tick.
    fn step(&mut self) -> Result<(), RunViolation> {
        self.act();
        lock(&self.shared.redis).record_clocks(&lock(&self.shared.clocks));
        self.sim.step().map_err(|e| ViolationKind::Crash.because(format!("a host failed: {e}")))?;
        if let Some(panic) = PANIC.take() {
            return Err(ViolationKind::Crash.because(panic));
        }
        self.handle_fatal_errors()?;
        match lock(&self.shared.history).violations() {
            [] => Ok(()),
            [first, ..] => Err(first.clone()),
        }
    }

    /// Steps until `is_done` or for at most `time_max`. Returns whether `is_done` held.
    fn until(&mut self, time_max: Duration, is_done: impl Fn(&Self) -> bool) -> Result<bool, RunViolation> {
        let end = self.sim.elapsed() + time_max;
        while self.sim.elapsed() < end {
            self.step()?;
            if is_done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like `until`, but a timeout is a violation.
    fn require(&mut self, what: &str, time_max: Duration, is_done: impl Fn(&Self) -> bool) -> Result<(), RunViolation> {
        if self.until(time_max, is_done)? {
            return Ok(());
        }
        Err(ViolationKind::NoProgress.because(format!("not within {time_max:?}, at {:?}: {what}: {}", self.sim.elapsed(), self.states())))
    }

    fn boot(&mut self) -> Result<(), RunViolation> {
        let is_up = |run: &Self| {
            let reports = lock(&run.shared.reports);
            let initial = (0..reports.len()).filter(|&n| run.shared.shape.is_initial(n)).count();
            reports[..initial].iter().all(|r| r.ready && r.members == initial && r.slots_moving == 0)
        };
        self.require("the cluster is up", BOOT_MAX, is_up)
    }

    fn work(&mut self, turnover: Option<TurnoverPlan>) -> Result<(), RunViolation> {
        if let Some(turnover) = turnover {
            return self.turn_over(turnover);
        }
        let begin = self.sim.elapsed();
        for planned in std::mem::take(&mut self.faults) {
            self.schedule.push((begin + planned.at + planned.lasts, Action::End(planned.fault.clone())));
            self.schedule.push((begin + planned.at, Action::Begin(planned.fault)));
        }
        *lock(&self.shared.joins_at) = Some(begin + self.time.mul_f64(self.rng.random_range(0.1..0.9)));
        *lock(&self.shared.stage) = Stage::Work;
        self.until(self.time, |_| false).map(|_| ())
    }

    /// Ends every fault and requires progress.
    fn heal(&mut self) -> Result<(), RunViolation> {
        self.schedule.retain(|(_, action)| matches!(action, Action::Start(_)));
        lock(&self.shared.net).heal();
        set_links(&self.sim, &self.shared.shape);
        for clock in lock(&self.shared.clocks).iter_mut() {
            clock.stepped_us = 0;
        }
        for n in 0..self.down.len() {
            self.heal_disks(n);
        }
        *lock(&self.shared.stage) = Stage::Heal;
        for n in 0..self.down.len() {
            if self.down[n] && !self.schedule.iter().any(|(_, a)| matches!(a, Action::Start(m) if *m == n)) {
                self.start(n);
            }
        }
        self.converge()
    }

    fn converge(&mut self) -> Result<(), RunViolation> {
        self.until(CONVERGENCE_MAX, |run| {
            let is_due = run.sim.elapsed().subsec_millis().is_multiple_of(50);
            if is_due {
                oracle::record_delivery(&run.shared, run.sim.elapsed());
            }
            is_due && oracle::unconverged(&run.shared).is_none()
        })?;
        let Some(unconverged) = oracle::unconverged(&self.shared) else { return Ok(()) };
        let waits_for_its_clock = |report: &crate::shared::Report| report.failing.iter().any(|check| check.starts_with("clock"));
        let started_ahead = std::mem::take(&mut *lock(&self.shared.started_ahead));
        let mut excused = Vec::from_iter(started_ahead.keys().copied());
        excused.retain(|daemon| waits_for_its_clock(&lock(&self.shared.reports)[*daemon]));
        // A daemon that has issued versions from the future waits until their time has come. The others must work meanwhile.
        if let Some(ahead_us) = excused.iter().map(|daemon| started_ahead[daemon]).max() {
            if let Some(why) = oracle::stalled_beside(&self.shared, &excused) {
                return Err(ViolationKind::NoProgress.because(format!("{why}: {}", self.states())));
            }
            tracing::info!(ahead_us, "all clocks advance");
            for clock in lock(&self.shared.clocks).iter_mut() {
                clock.stepped_us = ahead_us;
            }
            return self.converge();
        }
        let differing =
            oracle::differing(&self.shared, &lock(&self.shared.reports)).filter(|_| unconverged.kind == ViolationKind::NoProgress);
        let detail = [Some(unconverged.detail), differing].into_iter().flatten().collect::<Vec<_>>().join("; ");
        Err(unconverged.kind.because(format!("{CONVERGENCE_MAX:?} after healing, {detail}: {}", self.states())))
    }

    fn heal_disks(&mut self, n: usize) {
        let mut disks = lock(&self.shared.disks);
        let disks = &mut disks[n];
        disks.full = false;
        for disk in [&disks.store, &disks.strong] {
            disk.set_capacity(None);
            disk.slow_syncs(Duration::ZERO);
            disk.fail_syncs(0);
        }
        if !disks.store.is_off() && !self.down[n] {
            disks.failing = false;
        }
    }

    fn verify(&mut self) -> Result<(), RunViolation> {
        let end = oracle::check_end(&self.shared);
        *lock(&self.shared.stage) = Stage::Verify(Arc::new(end));
        self.require("every daemon reads everything", CONVERGENCE_MAX, |run| {
            lock(&run.shared.reports).iter().all(|r| r.verified) && watching::are_checked(&run.shared)
        })
    }

    fn states(&self) -> String {
        let reports = lock(&self.shared.reports);
        let state = |(n, r): (usize, &crate::shared::Report)| {
            format!(
                "[{n}{} ready {} {:?} backlog {} moving {} members {} leader {:?} wrote {}]",
                if self.down[n] { " down" } else { "" },
                r.ready,
                r.failing,
                r.backlog,
                r.slots_moving,
                r.members,
                r.leader,
                r.wrote
            )
        };
        reports.iter().enumerate().map(state).collect::<Vec<_>>().join(" ")
    }

    /// Runs the scheduled actions that are due.
    fn act(&mut self) {
        let now = self.sim.elapsed();
        while let Some(at) =
            self.schedule.iter().enumerate().filter(|(_, (at, _))| *at <= now).min_by_key(|(i, (at, _))| (*at, *i)).map(|(i, _)| i)
        {
            match self.schedule.remove(at).1 {
                Action::Begin(fault) => {
                    tracing::info!(?now, ?fault, "begins");
                    self.begin(&fault);
                }
                Action::End(fault) => {
                    tracing::info!(?now, ?fault, "ends");
                    self.end(&fault);
                }
                Action::Start(n) => self.start(n),
            }
        }
    }

    fn begin(&mut self, fault: &Fault) {
        match *fault {
            Fault::Lose { from, to, ppm } => lock(&self.shared.net).lose(from, to, ppm),
            Fault::CutOneWay { from, to } => lock(&self.shared.net).cut(from, to, true),
            Fault::LoseLarge { from, to, bytes_max } => lock(&self.shared.net).limit(from, to, bytes_max),
            Fault::CutRegion { of } => self.cut_region(of, true),
            Fault::SlowLinks { node, millis } => slow_links(&self.sim, &self.shared.shape, node, Duration::from_millis(millis)),
            Fault::Crash { node, after_writes: 0 } => self.crash(node),
            Fault::Crash { node, after_writes } => {
                let disks = &mut lock(&self.shared.disks)[node];
                disks.failing = true;
                disks.store.power_off_after(after_writes);
            }
            Fault::LoseDisk { node } => self.lose_disk(node),
            Fault::ClockStep { node, millis } => lock(&self.shared.clocks)[node].stepped_us += millis * 1000,
            Fault::SyncError { node } => {
                let disks = &mut lock(&self.shared.disks)[node];
                disks.failing = true;
                disks.store.fail_syncs(1);
                disks.strong.fail_syncs(1);
            }
            Fault::DiskFull { node, room } => {
                let disks = &mut lock(&self.shared.disks)[node];
                disks.full = true;
                disks.store.set_capacity(Some(disks.store.used_bytes() + room));
                disks.strong.set_capacity(Some(disks.strong.used_bytes() + room));
            }
            Fault::SlowDisk { node, millis } => self.slow_disks(node, Duration::from_millis(millis)),
        }
    }

    fn end(&mut self, fault: &Fault) {
        match *fault {
            Fault::Lose { from, to, .. } => lock(&self.shared.net).lose(from, to, 0),
            Fault::CutOneWay { from, to } => lock(&self.shared.net).cut(from, to, false),
            Fault::LoseLarge { from, to, .. } => lock(&self.shared.net).limit(from, to, usize::MAX),
            Fault::CutRegion { of } => self.cut_region(of, false),
            Fault::SlowLinks { .. } => set_links(&self.sim, &self.shared.shape),
            Fault::Crash { node, .. } => {
                if !self.down[node] && lock(&self.shared.disks)[node].store.is_off() {
                    self.crash(node);
                }
                self.start(node);
            }
            Fault::LoseDisk { node } => self.start(node),
            Fault::ClockStep { node, millis } => lock(&self.shared.clocks)[node].stepped_us -= millis * 1000,
            Fault::SyncError { .. } => {}
            Fault::DiskFull { node, .. } => {
                let disks = &mut lock(&self.shared.disks)[node];
                disks.full = false;
                disks.store.set_capacity(None);
                disks.strong.set_capacity(None);
            }
            Fault::SlowDisk { node, .. } => self.slow_disks(node, Duration::ZERO),
        }
    }

    fn slow_disks(&self, node: usize, by: Duration) {
        let disks = &lock(&self.shared.disks)[node];
        disks.store.slow_syncs(by);
        disks.strong.slow_syncs(by);
    }

    fn cut_region(&self, of: usize, cut: bool) {
        let nodes = &self.shared.shape.nodes;
        let mut net = lock(&self.shared.net);
        let inside = |n: usize| nodes[n].region == nodes[of].region;
        for a in 0..nodes.len() {
            for b in (0..nodes.len()).filter(|&b| inside(a) != inside(b)) {
                net.cut(a, b, cut);
            }
        }
    }

    /// Simulates a power loss. The disks drop unsynced data before the host is stopped, so that its destructors cannot write to them.
    fn crash(&mut self, n: usize) {
        if self.down[n] {
            return;
        }
        let seed = self.rng.random();
        lock(&self.shared.redis).allow_cache_loss();
        {
            let mut disks = lock(&self.shared.disks);
            disks[n].store.crash(seed);
            disks[n].council.crash(seed ^ 1);
            disks[n].strong.crash(seed ^ 2);
            disks[n].failing = false;
            if !disks[n].made {
                disks[n] = Disks::default();
            }
        }
        self.sim.crash(self.shared.shape.nodes[n].name.as_str());
        self.down[n] = true;
        let mut reports = lock(&self.shared.reports);
        reports[n] = crate::shared::Report { wrote: reports[n].wrote, ..Default::default() };
        lock(&self.shared.fatal)[n] = None;
        lock(&self.shared.trace).record(self.sim.elapsed(), format_args!("crash {n}"));
    }

    /// Destroys a machine with its disk, including the acknowledged writes that it had not replicated.
    fn lose_disk(&mut self, n: usize) {
        self.crash(n);
        self.schedule.retain(|(_, action)| !matches!(action, Action::Start(m) if *m == n));
        let shared = &self.shared;
        lock(&shared.disks)[n] = Disks::default();
        lock(&shared.pending_removals).push(node_id(&shared.shape, n, shared.disks_lost_by(n)));
        lock(&shared.disks_lost)[n] += 1;
        let clean = lock(&shared.clean)[n];
        lock(&shared.history).lose_disk(n, clean);
        lock(&shared.typed).lose_disk(n, clean);
        lock(&shared.redis).lose_disk(n, clean);
        lock(&shared.trace).record(self.sim.elapsed(), format_args!("loses its disk {n}"));
    }

    fn start(&mut self, n: usize) {
        if self.down[n] {
            self.down[n] = false;
            self.sim.bounce(self.shared.shape.nodes[n].name.as_str());
            lock(&self.shared.trace).record(self.sim.elapsed(), format_args!("start {n}"));
        }
    }

    /// Restarts daemons after a fatal error, as a supervisor would. Only a disk fault may cause such an error.
    fn handle_fatal_errors(&mut self) -> Result<(), RunViolation> {
        for n in 0..self.down.len() {
            let Some(reason) = lock(&self.shared.fatal)[n].take() else { continue };
            lock(&self.shared.trace).record(self.sim.elapsed(), format_args!("gives up {n}"));
            let excused = {
                let disks = &lock(&self.shared.disks)[n];
                disks.failing || disks.full || disks.store.is_off()
            };
            if !excused {
                return Err(ViolationKind::Crash.because(format!("daemon {n} had a fatal error although its disk works: {reason}")));
            }
            tracing::info!(n, reason, "gives up");
            self.crash(n);
            self.schedule.push((self.sim.elapsed() + RESTART, Action::Start(n)));
        }
        Ok(())
    }
}
