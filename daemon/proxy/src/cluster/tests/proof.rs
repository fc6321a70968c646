//! A seeded simulation: editors change and purge pages, clients read them in every region, and faults are injected.
//!
//! - A request that starts after a purge has settled gets no older edition, unless its response says `isolated`. With
//!   `isolation = "refuse"` it never does.
//! - After healing, no daemon is isolated, and every acknowledged purge is in effect, settled or not.
//! - Each cache then holds exactly the entries that a linear scan over URLs and tags would leave.
//!
//! A longer run: `SEEDS=2000 cargo test -p isochrone-proxy --lib cluster::tests::proof`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use http::request::Parts;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::ms;
use super::site::SiteAnswer;
use super::world::{Machine, OPTIONS, World};
use crate::cache::{Purge, PurgeWhat};
use crate::cluster::ClusterOptions;
use crate::planted::{PLANTED, PlantedBug};

/// The first half have a lifetime of an hour. The others have one of a second, are served stale while they are revalidated, and change
/// their tags.
const PAGES: usize = 12;

#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct PageHistory {
    edition: u64,
    /// The last edition whose purge settled, and the last whose purge is on the accepting daemon's disk.
    settled: u64,
    answered: u64,
    /// Changes without a new edition, and is delivered by 304s.
    label: u64,
}

struct Chronicle {
    chance: SmallRng,
    pages: [PageHistory; PAGES],
    /// Whether the origin always responds quickly.
    is_calm: bool,
    checked: u64,
    violations: Vec<String>,
}

#[derive(Clone)]
struct Trial {
    world: Arc<World>,
    chronicle: Arc<Mutex<Chronicle>>,
    refuses: bool,
    until: Instant,
}

fn path(page: usize) -> String {
    format!("/{}/{page}", page % 4)
}

fn answer(chronicle: &mut Chronicle, head: &Parts) -> SiteAnswer {
    let page: usize = head.uri.path()[3..].parse().unwrap();
    let PageHistory { edition, label, .. } = chronicle.pages[page];
    let (tag, control) =
        (format!("\"{edition}\""), if page < PAGES / 2 { "max-age=3600" } else { "max-age=1, stale-while-revalidate=3600" });
    let status = if head.headers.get("if-none-match").is_some_and(|known| *known == tag) { 304 } else { 200 };
    let [head_ms, half_ms] = [(); 2].map(|()| if chronicle.is_calm { 0 } else { *[1, 1, 30, 700].choose(&mut chronicle.chance).unwrap() });
    let whole = SiteAnswer::new(control, format!("{edition:04}"))
        .with("etag", tag)
        .with("xkey", format!("group-{} label-{page}-{label}", page % 5));
    SiteAnswer { status, head_ms, half_ms, ..whole }
}

impl Trial {
    fn chronicle(&self) -> MutexGuard<'_, Chronicle> {
        self.chronicle.lock().unwrap()
    }

    fn below(&self, bound: usize) -> usize {
        self.chronicle().chance.random_range(0..bound)
    }

    fn daemons(&self) -> usize {
        self.world.state().daemons.len()
    }

    /// Sleeps for up to `millis`. Returns whether the fault phase is still running.
    async fn pause(&self, millis: usize) -> bool {
        sleep(ms(1 + self.below(millis) as u64)).await;
        Instant::now() < self.until
    }

    /// Reads a page and checks that it is at least `edition`.
    async fn check(&self, daemon: usize, page: usize, edition: u64, is_healed: bool) {
        let Some((life, _)) = self.world.running(daemon) else { return };
        let got = self.world.get(daemon, &path(page)).await;
        let is_current = || got.status == 200 && got.body.as_ref().map_or(!is_healed, |_| got.text().parse::<u64>().unwrap() >= edition);
        let is_right = if got.says("isolated") { !is_healed && got.status == if self.refuses { 503 } else { 200 } } else { is_current() };
        self.chronicle().checked += u64::from(edition > 0 && !got.says("isolated"));
        if !is_right && life.lasts() {
            self.chronicle().violations.push(format!("daemon {daemon}, page {page}, edition {edition}: {got:?}"));
        }
    }

    async fn visit(self) {
        while self.pause(100).await {
            let page = self.below(PAGES);
            let settled = self.chronicle().pages[page].settled;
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
            let Some((life, proxy)) = self.world.running(self.below(self.daemons())) else { continue };
            let page = self.below(PAGES);
            self.chronicle().pages[page].edition += 1;
            let (edition, kept) = (self.chronicle().pages[page].edition, self.world.state().daemons[life.me].kept.clone());
            // Without a stale window, a soft purge has the same effect as a hard one.
            let receipt = proxy.purge(&Purge { soft: page < PAGES / 2 && self.below(4) == 0, ..self.purge_of(page).0 }).await;
            let is_kept = self.world.state().daemons[life.me].kept != kept && life.me != 0;
            let history = &mut self.chronicle().pages[page];
            if life.lasts() && (receipt.is_settled || is_kept) {
                history.answered = history.answered.max(edition);
                history.settled = history.settled.max(if receipt.is_settled { edition } else { 0 });
            }
        }
    }

    /// Injects one fault after another. Only the first daemon's store is ever full.
    async fn break_things(self) {
        while self.pause(5000).await {
            let (world, daemon, other) = (&self.world, self.below(self.daemons()), self.below(self.daemons()));
            match self.below(14) {
                0..3 => world.cut_off(daemon),
                3 => drop(world.state().cuts.insert((daemon, other))),
                4 => world.state().loss = 0.2,
                5 => world.state().jitter_ms = 400,
                6 => world.state().daemons[daemon].sync_ms = 600,
                7 => world.state().daemons[0].is_full = true,
                8 => drop(world.state().daemons[daemon].clock_ahead_ms.fetch_add(4000, Ordering::Relaxed)),
                9 if self.daemons() < 7 => {
                    world.state().daemons.push(Machine::default());
                    world.start(self.daemons() - 1);
                }
                10 => self.restart((0..self.daemons()).filter(|all| *all != daemon).collect()).await,
                _ => self.restart(vec![daemon]).await,
            }
            if self.below(3) == 0 {
                self.mend();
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
                proxy.cache().purges_kept().await;
            }
        }
    }

    fn mend(&self) {
        let mut state = self.world.state();
        state.cuts.clear();
        (state.loss, state.jitter_ms) = (0.0, 20);
        state.daemons.iter_mut().for_each(|machine| (machine.sync_ms, machine.is_full) = (1, false));
    }

    async fn read_everything(&self) {
        for (daemon, page) in (0..self.daemons()).flat_map(|daemon| (0..PAGES).map(move |page| (daemon, page))) {
            let answered = self.chronicle().pages[page].answered;
            self.check(daemon, page, answered, true).await;
        }
        sleep(ms(2000)).await;
    }

    /// Checks that the index agrees with a scan, even for a tag that only a revalidation added.
    async fn compare_with_scan(&self) {
        let relabelled = PAGES - 1;
        self.chronicle().pages[relabelled].label = 1;
        sleep(ms(2000)).await;
        let by_label = (Purge { what: PurgeWhat::Tag(format!("label-{relabelled}-1")), soft: false }, vec![relabelled]);
        for (purge, scanned) in [by_label, self.purge_of(self.below(PAGES))] {
            self.read_everything().await;
            let receipt = self.world.proxy(self.below(self.daemons())).purge(&purge).await;
            for proxy in (0..self.daemons()).map(|daemon| self.world.proxy(daemon)) {
                let is_gone = |page: &usize| proxy.cache().page(&crate::route::PageKey::new("shop.example", &path(*page), "")).is_none();
                let gone: Vec<_> = (0..PAGES).filter(is_gone).collect();
                if gone != scanned || !receipt.is_settled {
                    self.chronicle().violations.push(format!("{purge:?} took {gone:?}, not {scanned:?}: {receipt:?}"));
                }
            }
        }
    }
}

/// Returns the violations of a run, and how many responses were checked against a purge.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(seed: u64) -> (Vec<String>, u64) {
    let mut chance = SmallRng::seed_from_u64(seed);
    let (daemons, refuses) = (*[2, 3, 3, 3, 5, 6].choose(&mut chance).unwrap(), chance.random());
    let options = ClusterOptions { journal_bytes: if chance.random() { 400 } else { 1 << 20 }, refreshes: 64, ..OPTIONS };
    let settings = format!("shield = {}\nisolation = {:?}", chance.random::<bool>(), if refuses { "refuse" } else { "serve" });
    let chronicle =
        Arc::new(Mutex::new(Chronicle { chance, pages: Default::default(), is_calm: false, checked: 0, violations: Vec::new() }));
    let at_origin = chronicle.clone();
    let world = World::with(options, daemons, &settings, move |head, _| answer(&mut at_origin.lock().unwrap(), head)).await;
    let (trial, mut tasks) = (Trial { world, chronicle, refuses, until: Instant::now() + ms(40_000) }, JoinSet::new());
    for _ in 0..2 {
        (0..4).for_each(|_| drop(tasks.spawn(trial.clone().visit())));
        tasks.spawn(trial.clone().edit());
        tasks.spawn(trial.clone().break_things());
        tasks.spawn(trial.clone().write_behind());
    }
    tasks.join_all().await;
    trial.mend();
    trial.chronicle().is_calm = true;
    trial.world.heal().await;
    trial.read_everything().await;
    trial.compare_with_scan().await;
    // Breaks the reference cycle between the world and its proxies.
    trial.world.state().daemons.clear();
    let chronicle = trial.chronicle();
    (chronicle.violations.clone(), chronicle.checked)
}

#[test]
fn no_fault_makes_a_daemon_silently_serve_a_purged_entry() {
    let (seeds, mut checked) = (std::env::var("SEEDS").map_or(10, |seeds| seeds.parse().unwrap()), 0);
    for seed in 0..seeds {
        let (violations, more) = run(seed);
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
        checked += more;
    }
    println!("{checked} answers in {seeds} runs were held against a purge");
    assert!(checked > 200 * seeds);
}

#[test]
fn every_planted_bug_is_caught() {
    use PlantedBug::*;
    let races = [FillDatedAtItsEnd, JoinsOvertakenFill, RevalidationDatedAtItsEnd, NewerTagsIgnored, HomeLagsBehind];
    for bug in races.into_iter().chain([LeaseNeverEnds, LeasesNotAwaited, GapIgnored, DiskTierNotSynced, VectorNotKept]) {
        PLANTED.set(Some(bug));
        let caught = (0..500).find(|seed| !run(*seed).0.is_empty());
        PLANTED.set(None);
        println!("{bug:?}: seed {}", caught.unwrap_or_else(|| panic!("{bug:?} is not caught")));
    }
}
