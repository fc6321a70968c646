//! A seeded simulation: editors change and purge pages, clients read them in every region, and faults are injected.
//!
//! - A request that starts after a purge has settled gets no older version, unless its response says `isolated`. With
//!   `isolation = "refuse"` it never does.
//! - After healing, no daemon is isolated, and every acknowledged purge is in effect, settled or not.
//! - Each cache then holds exactly the entries that a linear scan over URLs and tags would leave.
//!
//! A longer run: `SEEDS=0..2000 cargo test -p isochrone-proxy --lib cluster::tests::proof`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use isochrone_test_origin::{OriginRequest, Reply};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::ms;
use super::world::{Machine, OPTIONS, World, in_halves};
use crate::cache::{Purge, PurgeWhat};
use crate::cluster::ClusterOptions;
use crate::planted::PlantedBug;
use crate::rig::memory::in_virtual_time;

/// The first half have a lifetime of an hour. The others have one of a second, are served stale while they are revalidated, and change
/// their tags.
const PAGES: usize = 12;

#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct PageHistory {
    version: u64,
    /// The last version whose purge settled, and the last whose purge is on the accepting daemon's disk.
    settled: u64,
    acknowledged: u64,
    /// Changes without a new version, and is delivered by 304s.
    label: u64,
}

struct History {
    rng: SmallRng,
    pages: [PageHistory; PAGES],
    /// Whether the origin always responds quickly.
    is_fast: bool,
    checked: u64,
    violations: Vec<String>,
}

#[derive(Clone)]
struct Simulation {
    world: Arc<World>,
    history: Arc<Mutex<History>>,
    refuses: bool,
    until: Instant,
}

fn path(page: usize) -> String {
    format!("/{}/{page}", page % 4)
}

fn respond(history: &mut History, request: &OriginRequest) -> Reply {
    let page: usize = request.path()[3..].parse().unwrap();
    let PageHistory { version, label, .. } = history.pages[page];
    let (tag, control) =
        (format!("\"{version}\""), if page < PAGES / 2 { "max-age=3600" } else { "max-age=1, stale-while-revalidate=3600" });
    let status = if request.header("if-none-match") == tag { "304 Not Modified" } else { "200 OK" };
    let [head_ms, half_ms] = [(); 2].map(|()| if history.is_fast { 0 } else { *[1, 1, 30, 700].choose(&mut history.rng).unwrap() });
    in_halves(status, control, format!("{version:04}"), half_ms)
        .header("etag", &tag)
        .header("xkey", &format!("group-{} label-{page}-{label}", page % 5))
        .after(ms(head_ms))
}

impl Simulation {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    fn below(&self, bound: usize) -> usize {
        self.history().rng.random_range(0..bound)
    }

    fn daemons(&self) -> usize {
        self.world.state().daemons.len()
    }

    /// Sleeps for up to `millis`. Returns whether the fault phase is still running.
    async fn pause(&self, millis: usize) -> bool {
        sleep(ms(1 + self.below(millis) as u64)).await;
        Instant::now() < self.until
    }

    /// Reads a page and checks that it is at least `version`.
    async fn check(&self, daemon: usize, page: usize, version: u64, is_healed: bool) {
        let Some((daemon_run, _)) = self.world.running(daemon) else { return };
        let got = self.world.get(daemon, &path(page)).await;
        let is_current = || got.status == 200 && if got.is_whole() { got.text().parse::<u64>().unwrap() >= version } else { !is_healed };
        let is_right =
            if got.has_cache_status("isolated") { !is_healed && got.status == if self.refuses { 503 } else { 200 } } else { is_current() };
        self.history().checked += u64::from(version > 0 && !got.has_cache_status("isolated"));
        if !is_right && daemon_run.is_running() {
            self.history().violations.push(format!("daemon {daemon}, page {page}, version {version}: {got:?}"));
        }
    }

    async fn read_pages(self) {
        while self.pause(100).await {
            let page = self.below(PAGES);
            let settled = self.history().pages[page].settled;
            self.check(self.below(self.daemons()), page, settled, false).await;
        }
    }

    /// A purge that matches `page`, and all pages that a linear scan finds for it.
    fn purge_of(&self, page: usize) -> (Purge, Vec<usize>) {
        let (what, modulus) = match self.below(30) {
            0 => (PurgeWhat::All(true), 1),
            1 => (PurgeWhat::Host("shop.example".to_owned()), 1),
            2..6 => (PurgeWhat::Prefix(format!("shop.example/{}/", page % 4)), 4),
            6..18 => (PurgeWhat::Tag(format!("group-{}", page % 5)), 5),
            _ => (PurgeWhat::Url(format!("shop.example{}", path(page))), PAGES),
        };
        (Purge { what, soft: false }, (0..PAGES).filter(|other| other % modulus == page % modulus).collect())
    }

    async fn edit(self) {
        while self.pause(2500).await {
            let Some((daemon_run, proxy)) = self.world.running(self.below(self.daemons())) else { continue };
            let page = self.below(PAGES);
            self.history().pages[page].version += 1;
            let (version, kept) = (self.history().pages[page].version, self.world.state().daemons[daemon_run.me].kept.clone());
            // Without a stale window, a soft purge has the same effect as a hard one.
            let receipt = proxy.purge(&Purge { soft: page < PAGES / 2 && self.below(4) == 0, ..self.purge_of(page).0 }).await;
            let is_kept = self.world.state().daemons[daemon_run.me].kept != kept && daemon_run.me != 0;
            let page_history = &mut self.history().pages[page];
            if daemon_run.is_running() && (receipt.is_settled || is_kept) {
                page_history.acknowledged = page_history.acknowledged.max(version);
                page_history.settled = page_history.settled.max(if receipt.is_settled { version } else { 0 });
            }
        }
    }

    /// Injects one fault after another. Only the first daemon's store is ever full.
    async fn inject_faults(self) {
        while self.pause(5000).await {
            let (world, daemon, other) = (&self.world, self.below(self.daemons()), self.below(self.daemons()));
            match self.below(14) {
                0..2 if world.state().is_sparse => world.split(&Vec::from_iter((0..self.daemons()).filter(|_| self.below(2) == 0))),
                0..3 => world.partition(daemon),
                3 => drop(world.state().partitions.insert((daemon, other))),
                4 => world.state().loss = 0.2,
                5 => world.state().jitter_ms = 400,
                6 => world.state().daemons[daemon].sync_ms = 600,
                7 => world.state().daemons[0].is_full = true,
                8 => drop(world.state().daemons[daemon].clock_ahead_ms.fetch_add(4000, Ordering::Relaxed)),
                9 if self.daemons() < 7 || (12..16).contains(&self.daemons()) => {
                    world.state().daemons.push(Machine::default());
                    world.start(self.daemons() - 1);
                }
                10 => self.restart((0..self.daemons()).filter(|all| *all != daemon).collect()).await,
                _ => self.restart(vec![daemon]).await,
            }
            if self.below(3) == 0 {
                self.clear_faults();
            }
        }
    }

    async fn restart(&self, mut daemons: Vec<usize>) {
        daemons.retain(|daemon| self.world.running(*daemon).is_some());
        daemons.iter().for_each(|daemon| self.world.crash(*daemon));
        self.pause(5000).await;
        daemons.iter().for_each(|daemon| self.world.start(*daemon));
    }

    /// Simulates the idle work of the disk tier's thread.
    async fn write_behind(self) {
        while self.pause(2000).await {
            if let Some((_, proxy)) = self.world.running(self.below(self.daemons())) {
                proxy.cache().sync_purges().await;
            }
        }
    }

    fn clear_faults(&self) {
        let mut state = self.world.state();
        state.partitions.clear();
        (state.loss, state.jitter_ms) = (0.0, 20);
        state.daemons.iter_mut().for_each(|machine| (machine.sync_ms, machine.is_full) = (1, false));
    }

    async fn read_everything(&self) {
        for (daemon, page) in (0..self.daemons()).flat_map(|daemon| (0..PAGES).map(move |page| (daemon, page))) {
            let acknowledged = self.history().pages[page].acknowledged;
            self.check(daemon, page, acknowledged, true).await;
        }
        sleep(ms(2000)).await;
    }

    /// Checks that the index agrees with a scan, even for a tag that only a revalidation added.
    async fn compare_with_scan(&self) {
        let relabelled = PAGES - 1;
        self.history().pages[relabelled].label = 1;
        sleep(ms(2000)).await;
        let by_label = (Purge { what: PurgeWhat::Tag(format!("label-{relabelled}-1")), soft: false }, vec![relabelled]);
        for (purge, scanned) in [by_label, self.purge_of(self.below(PAGES))] {
            self.read_everything().await;
            let receipt = self.world.proxy(self.below(self.daemons())).purge(&purge).await;
            for proxy in (0..self.daemons()).map(|daemon| self.world.proxy(daemon)) {
                let is_gone = |page: &usize| proxy.cache().entry(&crate::route::CacheKey::new("shop.example", &path(*page), "")).is_none();
                let gone: Vec<_> = (0..PAGES).filter(is_gone).collect();
                if gone != scanned || !receipt.is_settled {
                    self.history().violations.push(format!("{purge:?} took {gone:?}, not {scanned:?}: {receipt:?}"));
                }
            }
        }
    }
}

/// Returns the violations of a run, and how many responses were checked against a purge.
fn run(seed: u64, is_sparse: bool) -> (Vec<String>, u64) {
    in_virtual_time(seed, simulate(seed, is_sparse))
}

async fn simulate(seed: u64, is_sparse: bool) -> (Vec<String>, u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let sizes = if is_sparse { [2, 7, 9, 12, 13, 15] } else { [2, 3, 3, 3, 5, 6] };
    let (daemons, refuses) = (*sizes.choose(&mut rng).unwrap(), rng.random());
    let options = ClusterOptions { journal_bytes: if rng.random() { 400 } else { 1 << 20 }, refreshes: 64, ..OPTIONS };
    let settings = format!("shield = {}\nisolation = {:?}", rng.random::<bool>(), if refuses { "refuse" } else { "serve" });
    let history = Arc::new(Mutex::new(History { rng, pages: Default::default(), is_fast: false, checked: 0, violations: Vec::new() }));
    let at_origin = history.clone();
    let world = World::with(options, daemons, &settings, move |request| respond(&mut at_origin.lock().unwrap(), request)).await;
    world.state().is_sparse = is_sparse;
    let (simulation, mut tasks) = (Simulation { world, history, refuses, until: Instant::now() + ms(40_000) }, JoinSet::new());
    for _ in 0..2 {
        (0..4).for_each(|_| drop(tasks.spawn(simulation.clone().read_pages())));
        tasks.spawn(simulation.clone().edit());
        tasks.spawn(simulation.clone().inject_faults());
        tasks.spawn(simulation.clone().write_behind());
    }
    tasks.join_all().await;
    simulation.clear_faults();
    simulation.history().is_fast = true;
    simulation.world.heal().await;
    simulation.read_everything().await;
    simulation.compare_with_scan().await;
    // Breaks the reference cycle between the world and its proxies.
    simulation.world.state().daemons.clear();
    let history = simulation.history();
    (history.violations.clone(), history.checked)
}

#[test]
fn no_fault_makes_a_daemon_silently_serve_a_purged_entry() {
    let seeds = isochrone_pins::seeds(2, 10);
    let runs = seeds.end - seeds.start;
    let mut checked = 0;
    let sparse = seeds.start..seeds.start + runs.div_ceil(4);
    for (seed, is_sparse) in seeds.map(|seed| (seed, false)).chain(sparse.map(|seed| (seed, true))) {
        let (violations, more) = run(seed, is_sparse);
        assert!(violations.is_empty(), "seed {seed}, sparse {is_sparse}: {violations:#?}");
        checked += more;
    }
    println!("{checked} responses in {runs} runs, and a quarter as many with a sparse mesh, were checked against a purge");
    assert!(checked > 200 * runs);
}

#[test]
fn every_planted_bug_is_caught() {
    use PlantedBug::*;
    let pinned = [
        (FillDatedAtItsEnd, 0),
        (JoinsOvertakenFill, 1),
        (RevalidationDatedAtItsEnd, 2),
        (NewerTagsIgnored, 0),
        (HomeLagsBehind, 26),
        (LeaseNeverEnds, 1),
        (LeasesNotAwaited, 0),
        (GapIgnored, 2),
        (DiskTierNotSynced, 0),
        (VectorNotKept, 71),
    ];
    isochrone_pins::assert_caught(&pinned, 0..500, |bug, seed| bug.plant_during(|| !run(seed, false).0.is_empty()));
}
