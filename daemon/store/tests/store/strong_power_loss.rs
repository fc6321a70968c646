//! Q3: rows reported as synced survive any power loss, groups are atomic, and the surviving writes are a prefix of all writes.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::strong_support::{World, keys, live, name, promise, run, slot, slot_of, slot_state, tombstone};
use isochrone_ident::Slot;
use isochrone_quorum::{KeyName, KeyState, Row, SlotState, WriteSequence};
use isochrone_store::{StrongOptions, StrongStore};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KEYS: u64 = 16;

type Held = (BTreeMap<Slot, SlotState>, BTreeMap<KeyName, KeyState>);

struct Case {
    random: StdRng,
    /// The writes since the store was last opened, in order.
    writes: Vec<Vec<Row>>,
    /// The store's contents when it was last opened.
    base: Held,
    counter: u64,
}

fn apply(held: &mut Held, row: &Row) {
    match row {
        Row::Slot(slot, state) => drop(held.0.insert(*slot, *state)),
        Row::Key(_, name, state) => drop(held.1.insert(name.clone(), state.clone())),
        Row::Erase(_, name) => drop(held.1.remove(name)),
        Row::Wipe(slot) => held.1.retain(|name, _| slot_of(&name.key.to_string()) != *slot),
    }
}

fn held(store: &StrongStore) -> Held {
    let keys = (0..5).flat_map(|number| keys(store, slot(number), None, 1000)).collect();
    (store.slots_held().into_iter().collect(), keys)
}

impl Case {
    fn new(seed: u64) -> Self {
        Self { random: StdRng::seed_from_u64(seed), writes: Vec::new(), base: Held::default(), counter: 0 }
    }

    fn row(&mut self) -> Row {
        self.counter += 1;
        let text = format!("k{}", self.random.random_range(0..KEYS));
        let (at, sequence) = (slot_of(&text), self.counter);
        match self.random.random_range(0..20) {
            0 => Row::Wipe(at),
            1..3 => Row::Slot(at, slot_state(2, sequence)),
            3..5 => Row::Erase(at, name(&text)),
            5..8 => Row::Key(at, name(&text), promise(sequence)),
            8..10 => Row::Key(at, name(&text), tombstone(sequence)),
            10 => Row::Key(at, name(&text), live(sequence, vec![3; 20_000], None)),
            _ => Row::Key(at, name(&text), live(sequence, vec![4; self.random.random_range(0..500)], Some(sequence))),
        }
    }

    /// Writes until the power fails, while the disk fills and empties. Returns the last sequence number that was reported as synced.
    async fn write_until_power_fails(&mut self, world: &World, store: &StrongStore) -> WriteSequence {
        while !world.disk.is_off() {
            if self.random.random_ratio(1, 8) {
                let free_bytes = [None, Some(0), Some(self.random.random_range(0..100_000))][self.random.random_range(0..3)];
                world.disk.set_capacity(free_bytes.map(|free_bytes| world.disk.used_bytes() + free_bytes));
            }
            for _ in 0..self.random.random_range(1..6) {
                let rows: Vec<Row> = (0..self.random.random_range(1..4)).map(|_| self.row()).collect();
                self.writes.push(rows.clone());
                store.write(WriteSequence(self.writes.len() as u64), rows);
            }
            tokio::time::sleep(Duration::from_millis(self.random.random_range(0..3))).await;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        world.reported()
    }

    /// Checks that the store holds the result of a prefix of the writes that includes all reported ones. That state is the base for the
    /// next run.
    async fn check(&mut self, store: &StrongStore, reported: WriteSequence) {
        let found = held(store);
        let mut expected = std::mem::take(&mut self.base);
        let mut is_found = found == expected && reported == WriteSequence(0);
        for (sequence, rows) in (1..).zip(std::mem::take(&mut self.writes)) {
            rows.iter().for_each(|row| apply(&mut expected, row));
            is_found |= WriteSequence(sequence) >= reported && found == expected;
        }
        assert!(is_found, "the state matches no prefix of the writes that includes all synced ones");
        // The totals follow with the next checkpoint.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let dead: usize = (0..5).map(|number| store.dead(slot(number), None, 1000).expect("reads").len()).sum();
        let listed = store.list(&name("k").namespace, b"", None, 1000, &|_| true).expect("lists").items;
        let stats = store.stats();
        assert_eq!((stats.keys, stats.dead), (found.1.len() as u64, dead as u64));
        assert_eq!(listed.iter().map(|item| &item.name).collect::<Vec<_>>(), found.1.keys().collect::<Vec<_>>());
        self.base = found;
    }
}

fn options(world: &World) -> StrongOptions {
    let settle_interval = Duration::from_millis(4);
    StrongOptions { memory_bytes_max: 1 << 20, group_rows_max: 6, round_bytes_max: 40 << 10, settle_interval, ..world.options() }
}

/// Restarts a store on one disk several times, each after a power loss at a random operation.
async fn run_case(seed: u64) {
    let mut world = World::default();
    let mut case = Case::new(seed);
    for life in 0..4 {
        // A copy is checked, so that the next writes follow a replay without a checkpoint.
        let copy = World { disk: world.disk.after_power_loss(seed), ..World::default() };
        copy.disk.set_capacity(None);
        case.check(&copy.open_with(options(&copy)), world.reported()).await;
        world.reported = std::sync::Arc::default();
        let store = world.open_with(options(&world));
        world.disk.power_off_after(case.random.random_range(1..120));
        case.write_until_power_fails(&world, &store).await;
        world.disk.crash(seed * 31 + life);
        drop(store);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    world.disk.set_capacity(None);
    case.check(&world.open_with(options(&world)), world.reported()).await;
}

#[test]
fn q3_synced_rows_survive_and_the_state_is_a_prefix_of_the_writes() {
    for seed in isochrone_pins::seeds(50, 200) {
        run(run_case(seed));
    }
}

#[test]
fn a_disk_that_loses_what_was_synced_would_be_noticed() {
    let lost = std::panic::catch_unwind(|| {
        run(async {
            let mut case = Case::new(1);
            let world = World::default();
            let store = world.open_with(options(&world));
            world.disk.power_off_after(90);
            let reported = case.write_until_power_fails(&world, &store).await;
            assert!(reported > WriteSequence(0));
            case.check(&World::default().open(), reported).await;
        });
    });
    assert!(lost.is_err(), "the check has something to catch");
}
