//! E5: acknowledged writes survive any power loss, and no write set is partly applied.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::support::{World, live, ns, placed, put, read, run, slot_of, version};
use isochrone_ident::Kind;
use isochrone_replica::{Record, Sequence};
use isochrone_store::{Durability, Medium, Placed, Store, StoreOptions, WriteSet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KEYS: u64 = 24;

/// What the test knows of one write set.
#[derive(Debug, Clone)]
struct Sent {
    /// Every entry has this version and this many bytes.
    keys: Vec<String>,
    hlc: u64,
    bytes: usize,
    acknowledged: bool,
    relaxed: bool,
}

struct Case {
    random: StdRng,
    sent: Vec<Sent>,
    hlc: u64,
    /// Whether the disk fills and empties at random.
    is_disk_tight: bool,
}

impl Case {
    fn new(seed: u64) -> Self {
        Self { random: StdRng::seed_from_u64(seed), sent: Vec::new(), hlc: 0, is_disk_tight: false }
    }

    fn next_set(&mut self) -> (WriteSet, Sent) {
        self.hlc += 1;
        let relaxed = self.random.random_ratio(1, 5);
        let name = if relaxed { "cache" } else { "data" };
        let count = self.random.random_range(1..=6);
        let bytes = if self.random.random_ratio(1, 12) { 20_000 } else { self.random.random_range(0..600) };
        let mut keys: Vec<String> = (0..count).map(|_| format!("{name}-{}", self.random.random_range(0..KEYS))).collect();
        keys.sort();
        keys.dedup();
        let delete = self.random.random_ratio(1, 6);
        let record = if delete { Record::tombstone(version(self.hlc)) } else { live(self.hlc, vec![self.hlc as u8; bytes]) };
        let entries: Vec<Placed> = keys.iter().map(|key| placed(name, key, record.clone())).collect();
        let durability = if relaxed { Durability::Relaxed } else { Durability::AtOnce };
        let set = WriteSet { log: !relaxed, durability, ..WriteSet::of(entries) };
        (set, Sent { keys, hlc: self.hlc, bytes: if delete { 0 } else { bytes }, acknowledged: false, relaxed })
    }

    /// Another program frees the disk, or takes all but a little of it.
    fn change_capacity(&mut self, world: &World) {
        let free_bytes = [None, Some(0), Some(0), Some(self.random.random_range(0..300_000))][self.random.random_range(0..4)];
        world.disk.set_capacity(free_bytes.map(|free_bytes| world.disk.used_bytes() + free_bytes));
    }

    /// Writes in rounds of concurrent sets until the power fails.
    async fn write_until_power_fails(&mut self, world: &World, store: &Store) {
        while !world.disk.is_off() {
            if self.is_disk_tight && self.random.random_ratio(1, 6) {
                self.change_capacity(world);
            }
            let width = self.random.random_range(1..=5);
            let mut waiting = Vec::new();
            for _ in 0..width {
                let (set, sent) = self.next_set();
                let store = store.clone();
                waiting.push((sent, tokio::spawn(async move { store.commit(set).await })));
            }
            for (mut sent, write) in waiting {
                sent.acknowledged = write.await.expect("runs").is_ok();
                self.sent.push(sent);
            }
            if self.random.random_ratio(1, 10) {
                store.trim_log(Sequence(store.stats().last_sequence.0 / 2));
            }
        }
    }

    /// Checks the store's contents against the writes that were sent.
    fn check(&self, store: &Store) {
        let mut survived: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
        for name in ["data", "cache"] {
            for number in 0..KEYS {
                let key = format!("{name}-{number}");
                let held = read(store, name, &key);
                let newest = self.sent.iter().rev().find(|sent| sent.acknowledged && !sent.relaxed && sent.keys.contains(&key));
                if let Some(newest) = newest {
                    let held = held.as_ref().unwrap_or_else(|| panic!("{key} at {} was acknowledged and is lost", newest.hlc));
                    assert!(held.version.hlc.0 >= newest.hlc, "{key} went back in time");
                }
                if let Some(held) = held {
                    let sent = self.sent.iter().find(|sent| sent.hlc == held.version.hlc.0).expect("something that was sent");
                    assert_eq!(held.bytes() - if sent.bytes > 0 || held.bytes() > 0 { 10 } else { 0 }, sent.bytes, "{key} is torn");
                    survived.entry(sent.hlc).or_default().0 += 1;
                }
            }
        }
        self.check_whole(&survived);
        self.check_sums(store);
    }

    /// Checks that each set survived entirely or not at all, ignoring keys that later sets overwrote.
    fn check_whole(&self, survived: &BTreeMap<u64, (usize, usize)>) {
        for (position, sent) in self.sent.iter().enumerate() {
            let overwritten = |key: &String| self.sent[position + 1..].iter().any(|later| later.keys.contains(key));
            let must = sent.keys.iter().filter(|key| !overwritten(key)).count();
            let held = survived.get(&sent.hlc).map_or(0, |counts| counts.0);
            assert!(held == 0 || held >= must, "the set at {} is partly applied: {held} of {must}", sent.hlc);
        }
    }

    /// Checks that the totals and indices match the records.
    fn check_sums(&self, store: &Store) {
        let mut keys = 0;
        for name in ["data", "cache", "other"] {
            let listed = store.list(&ns(name), Kind::Value, b"", None, 1000, &|_| true).expect("lists");
            for item in &listed.items {
                let slot = slot_of(item.key.as_bytes());
                assert!(store.scan_slot(slot, None, 1 << 20).expect("scans").entries.iter().any(|entry| entry.key == item.key));
            }
            keys += listed.items.len() as u64;
        }
        let stats = store.stats();
        let slots: (u64, u64) = isochrone_ident::Slot::all()
            .map(|slot| store.slot_totals(slot))
            .fold((0, 0), |sum, totals| (sum.0 + totals.keys, sum.1 + totals.bytes));
        assert_eq!((stats.keys, stats.keys, stats.bytes), (keys, slots.0, slots.1));
        assert_eq!(store.log_after(Sequence(0), 10_000).expect("reads").operations.len() as u64, stats.log_entries);
    }
}

fn options(world: &World) -> StoreOptions {
    let mut options = world.options();
    options.memory_bytes_max = 1 << 20;
    options.batch_max = 4;
    // Real time passes in these tests, and must not decide anything.
    options.sync_interval = Duration::from_secs(3600);
    options
}

/// Restarts a store on one disk several times, each after a power loss at a random operation.
async fn run_case(seed: u64) {
    let world = World::default();
    let mut case = Case::new(seed);
    for life in 0..3 {
        let store = world.open_with(options(&world));
        case.check(&store);
        world.disk.power_off_after(case.random.random_range(1..120));
        case.write_until_power_fails(&world, &store).await;
        world.disk.crash(seed * 31 + life);
        drop(store);
        tokio::task::yield_now().await;
    }
    case.check(&world.open_with(options(&world)));
}

#[test]
fn e5_acknowledged_writes_survive_and_sets_are_atomic() {
    for seed in isochrone_pins::seeds(100, 400) {
        run(run_case(seed));
    }
}

/// The store also opens on a full disk, and accepts a delete there.
#[test]
fn e11_a_disk_that_fills_and_empties_undoes_nothing() {
    for seed in isochrone_pins::seeds(40, 400) {
        run(async {
            let world = World::default();
            let options = || StoreOptions { full_retry: Duration::ZERO, ..options(&world) };
            let mut case = Case { is_disk_tight: true, ..Case::new(seed) };
            for life in 0..4 {
                let store = world.open_with(options());
                case.check(&store);
                let delete = WriteSet::of(vec![placed("other", "k", Record::tombstone(version(life + 1)))]);
                store.commit(delete).await.unwrap_or_else(|error| panic!("seed {seed}, life {life}: {error}"));
                world.disk.power_off_after(case.random.random_range(1..600));
                case.write_until_power_fails(&world, &store).await;
                world.disk.crash(seed * 31 + life);
                drop(store);
                tokio::task::yield_now().await;
                case.change_capacity(&world);
            }
        });
    }
}

/// While a checkpoint waits for disk space, the next segment is written to the other half. Recovery must then replay both halves.
#[test]
fn e5_writes_acknowledged_during_a_stalled_checkpoint_are_replayed_from_both_halves() {
    run(async {
        let world = World::default();
        // Each write triggers a checkpoint, as long as checkpoints succeed.
        let options = StoreOptions { settle_interval: Duration::from_nanos(1), full_retry: Duration::from_secs(3600), ..options(&world) };
        let deleted = Record::tombstone(version(2));
        let delete = |keys: Range<u32>| WriteSet::of(keys.map(|key| placed("data", &format!("{key:0200}"), deleted.clone())).collect());
        // A write that cannot succeed uses up the reserve.
        let store = world.open_with(options.clone());
        store.commit(put("before", 1, "v")).await.expect("commits");
        world.disk.set_capacity(Some(0));
        assert!(store.commit(delete(0..1)).await.is_err());
        world.disk.crash(1);
        world.disk.set_capacity(Some(world.disk.used_bytes()));
        let store = world.open_with(options);
        let syncs = world.disk.syncs();
        store.commit(delete(0..200)).await.expect("the WAL has space, but the tables have none");
        for key in 200..239 {
            store.commit(delete(key..key + 1)).await.expect("the WAL has space");
        }
        let of_tables = world.disk.syncs() - syncs - 40;
        assert!(of_tables < 5, "checkpoints should stall, but the tables synced {of_tables} times");
        world.disk.crash(1);
        let store = world.open();
        assert_eq!(read(&store, "data", "before"), Some(live(1, "v")));
        for key in 0..239 {
            assert_eq!(read(&store, "data", &format!("{key:0200}")).as_ref(), Some(&deleted), "{key}");
        }
    });
}

#[test]
fn a_disk_that_loses_what_was_synced_would_be_noticed() {
    let lost = std::panic::catch_unwind(|| {
        run(async {
            let mut case = Case::new(1);
            let world = World::default();
            let store = world.open_with(options(&world));
            world.disk.power_off_after(60);
            case.write_until_power_fails(&world, &store).await;
            let empty = World::default();
            let store = Store::open(Medium::Simulated(empty.disk.clone()), options(&empty)).expect("opens");
            case.check(&store);
        });
    });
    assert!(lost.is_err(), "the check has something to catch");
}

#[test]
fn the_same_seed_leaves_the_same_disk() {
    let digest = |seed: u64| {
        run(async {
            let world = World::default();
            let mut case = Case::new(seed);
            let store = world.open_with(options(&world));
            world.disk.power_off_after(80);
            case.write_until_power_fails(&world, &store).await;
            world.disk.crash(seed);
            drop(store);
            let store = world.open_with(options(&world));
            let listed = store.list(&ns("data"), Kind::Value, b"", None, 1000, &|_| true).expect("lists");
            let sent: Vec<(u64, bool)> = case.sent.iter().map(|sent| (sent.hlc, sent.acknowledged)).collect();
            format!("{listed:?} {:?} {sent:?}", store.stats())
        })
    };
    for seed in 0..10 {
        assert_eq!(digest(seed), digest(seed), "seed {seed}");
    }
}
