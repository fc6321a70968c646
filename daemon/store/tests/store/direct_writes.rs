//! E11: direct writes to the cache, and their interaction with commits and flushes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::{World, key, live, ns, placed, put_in_memory, read, relaxed, run_paused, slot_of, version};
use isochrone_ident::{Hlc, Kind, NodeId, Slot, Version, WallMicros};
use isochrone_replica::{CollectionKind, Edit, EditStamp, Record, Sequence, State};
use isochrone_store::{CachedWrite, Durability, Medium, Placed, Store, StoreOptions, WriteSet};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

const KEYS: u64 = 40;

/// The value that is read, if there is one.
fn value(store: &Store, text: &str) -> Option<Record> {
    read(store, "cache", text).filter(is_live)
}

fn is_live(record: &Record) -> bool {
    matches!(record.state, State::Live(_))
}

/// The latest record of each key.
type Model = BTreeMap<String, Record>;

struct Case {
    world: World,
    random: StdRng,
    hlc: u64,
    model: Model,
    in_memory: u64,
}

impl Case {
    fn options(&self) -> StoreOptions {
        StoreOptions { memory_bytes_max: 512 << 10, write_back_percent: 20, evictable_bytes_max: 8 << 20, ..self.world.options() }
    }

    fn record(&mut self) -> Record {
        self.hlc += 1;
        // Some arrive late.
        let hlc = if self.random.random_ratio(1, 5) { self.random.random_range(1..=self.hlc) } else { self.hlc };
        let version = Version { node: NodeId(self.hlc.into()), ..version(hlc) };
        let bytes = if self.random.random_ratio(1, 20) { 5000 } else { self.random.random_range(0..600) };
        if self.random.random_ratio(1, 8) { Record::tombstone(version) } else { Record { version, ..live(hlc, vec![hlc as u8; bytes]) } }
    }

    async fn step(&mut self, store: &Store) {
        let text = format!("k{:02}", self.random.random_range(0..KEYS));
        match self.random.random_range(0..20) {
            0..=11 => {
                let record = self.record();
                let set = relaxed(&text, record.clone());
                if self.random.random_ratio(1, 6) {
                    store.commit(set).await.expect("commits");
                } else if let Err(set) = store.commit_in_memory(set, || Box::new(|_| ())) {
                    store.commit(set).await.expect("commits");
                } else {
                    self.in_memory += 1;
                }
                let held = self.model.entry(text).or_insert_with(|| record.clone());
                if held.version < record.version {
                    *held = record;
                }
            }
            12 => {
                let Some(held) = self.model.get(&text).map(|record| record.version) else { return };
                let doomed = vec![(slot_of(text.as_bytes()), ns("cache"), Kind::Value, key(&text), held)];
                assert_eq!(store.forget(doomed).await, Ok(1), "{text} at {held} is held");
                self.model.remove(&text);
            }
            13 => {
                let slot = slot_of(text.as_bytes());
                store.drop_slot(slot).await.expect("drops");
                self.model.retain(|text, _| slot_of(text.as_bytes()) != slot);
            }
            14 => sleep(Duration::from_millis(self.random.random_range(0..4000))).await,
            _ => sleep(Duration::from_micros(self.random.random_range(0..2500))).await,
        }
    }

    /// Checks every kind of read against the model.
    fn check(&self, store: &Store) {
        for number in 0..KEYS {
            let text = format!("k{number:02}");
            assert_eq!(read(store, "cache", &text).as_ref(), self.model.get(&text), "{text}");
        }
        let (mut listed, mut after) = (Vec::new(), None);
        loop {
            let page = store
                .list(&ns("cache"), Kind::Value, b"k", after.as_ref().map(isochrone_ident::Key::as_bytes), 7, &|_| true)
                .expect("lists");
            listed.extend(page.items.into_iter().map(|item| (item.key.to_string(), item.version, item.live)));
            match page.next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
        let expected: Vec<_> = self.model.iter().map(|(text, record)| (text.clone(), record.version, is_live(record))).collect();
        assert_eq!(listed, expected);
        let mut scanned = Model::new();
        let slots: BTreeSet<_> = (0..KEYS).map(|number| slot_of(format!("k{number:02}").as_bytes())).collect();
        for slot in slots {
            let mut after = None;
            loop {
                let page = store.scan_slot(slot, after.as_ref(), 700).expect("scans");
                for entry in page.entries {
                    assert_eq!(scanned.insert(entry.key.to_string(), entry.record), None, "no key is on two pages");
                }
                match page.next {
                    Some(next) => after = Some(next),
                    None => break,
                }
            }
        }
        assert_eq!(scanned, self.model);
    }

    /// Reloads the model from the store after a crash. Each key must have its latest value or none, never an older one.
    fn look_after_crash(&mut self, store: &Store) {
        self.model.clear();
        for number in 0..KEYS {
            let text = format!("k{number:02}");
            self.model.extend(read(store, "cache", &text).map(|record| (text, record)));
        }
    }
}

#[test]
fn e11_all_reads_match_a_model_whether_values_are_dirty_or_on_disk() {
    let seeds = isochrone_pins::seeds(6, 20);
    let mut lost = 0;
    let mut in_memory = 0;
    for seed in seeds.clone() {
        run_paused(async {
            let mut case = Case { world: World::default(), random: StdRng::seed_from_u64(seed), hlc: 0, model: Model::new(), in_memory: 0 };
            for life in 0..4 {
                let store = case.world.open_with(case.options());
                case.check(&store);
                for _ in 0..150 {
                    case.step(&store).await;
                    case.check(&store);
                }
                if life % 2 == 0 {
                    store.close().await;
                    continue;
                }
                store.sync().await.expect("syncs");
                let before = case.model.clone();
                case.world.disk.crash(seed);
                drop(store);
                tokio::task::yield_now().await;
                let store = case.world.open_with(case.options());
                case.look_after_crash(&store);
                for (text, record) in case.model.iter().filter(|(_, record)| is_live(record)) {
                    assert_eq!(before.get(text), Some(record), "{text} went back in time");
                }
                lost +=
                    before.values().filter(|record| is_live(record)).count() - case.model.values().filter(|record| is_live(record)).count();
                store.close().await;
            }
            in_memory += case.in_memory;
        });
    }
    let runs = seeds.count();
    assert!(in_memory > 150 * runs as u64 && lost > runs * 3 / 2, "{in_memory} values were written directly, and crashes lost {lost}");
}

#[test]
fn e11_a_value_that_is_not_rewritten_is_durable_after_some_seconds() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        put_in_memory(&store, "k", live(1, "v")).expect("there is room");
        assert!(store.stats().unwritten_bytes > 0 && store.stats().evictable_keys == 1);
        sleep(Duration::from_secs(3)).await;
        assert_eq!((store.stats().unwritten_bytes, store.stats().evictable_keys), (0, 1));
        world.disk.crash(1);
        drop(store);
        assert_eq!(value(&world.open(), "k"), Some(live(1, "v")));
    });
}

#[test]
fn e5_a_dirty_value_is_reported_after_it_is_logged_and_observed() {
    run_paused(async {
        let world = World::default();
        let store = world.open();
        let (seen, told) = (Arc::new(Mutex::new(Vec::new())), Arc::new(Mutex::new(Vec::new())));
        let observed = Arc::clone(&seen);
        store.observe(Arc::new(move |changed| observed.lock().expect("not poisoned").extend(changed.iter().map(|change| change.version))));
        for hlc in 1..=3 {
            let (told, seen) = (Arc::clone(&told), Arc::clone(&seen));
            let ended = move || -> isochrone_store::OnEnded {
                Box::new(move |committed| {
                    let logged = committed.as_ref().expect("taken").outcomes.first().and_then(|outcome| outcome.logged);
                    told.lock().expect("not poisoned").push((hlc, logged, seen.lock().expect("not poisoned").len()));
                })
            };
            store.commit_in_memory(relaxed("k", live(hlc, "v")), ended).expect("there is room");
        }
        assert!(told.lock().expect("not poisoned").is_empty(), "no commit has registered it");
        sleep(Duration::from_millis(5)).await;
        // One entry covers all three writes: the log records which keys changed, and replicas need only the last state.
        assert_eq!(*told.lock().expect("not poisoned"), [(1, Some(Sequence(1)), 1), (2, None, 1), (3, None, 1)]);
        assert_eq!(*seen.lock().expect("not poisoned"), [version(3)]);
        let logged = store.log_after(Sequence(0), 10).expect("reads").operations;
        assert_eq!(logged.iter().map(|logged| (logged.sequence, logged.version)).collect::<Vec<_>>(), [(Sequence(1), version(3))]);
    });
}

#[test]
fn a_set_that_must_be_durable_or_does_not_fit_is_returned() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { memory_bytes_max: 1 << 20, ..world.options() });
        let durable = WriteSet { durability: Durability::Relaxed, ..WriteSet::of(vec![placed("data", "k", live(1, "v"))]) };
        let synced = WriteSet::of(vec![placed("cache", "k", live(1, "v"))]);
        let delete = relaxed("k", Record::tombstone(version(1)));
        let large = relaxed("k", live(1, vec![0; 200 << 10]));
        for set in [durable, synced, delete, large, WriteSet::default()] {
            assert!(store.commit_in_memory(set, || Box::new(|_| ())).is_err());
        }
        assert_eq!(value(&store, "k"), None);
        let taken = (0..2000).take_while(|number| put_in_memory(&store, &format!("k{number}"), live(1, vec![0; 1000])).is_ok()).count();
        assert!((200..400).contains(&taken), "{taken} values fit in half of the memory tier");
        assert!(store.stats().memory_bytes <= 1 << 20);
        sleep(Duration::from_millis(50)).await;
        assert!(put_in_memory(&store, "next", live(1, "v")).is_ok(), "flushing has freed space");
        assert!((0..taken).all(|number| value(&store, &format!("k{number}")).is_some()), "nothing was lost for that");
        let none = world.open_other(StoreOptions { write_back_percent: 0, ..world.options() });
        assert!(put_in_memory(&none, "k", live(1, "v")).is_err());
    });
}

#[test]
fn flushed_values_return_their_memory_to_the_read_cache() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { memory_bytes_max: 1 << 20, ..world.options() });
        let taken = (0..2000).take_while(|number| put_in_memory(&store, &format!("k{number}"), live(1, vec![0; 1000])).is_ok()).count();
        sleep(Duration::from_secs(60)).await;
        assert_eq!(store.stats().unwritten_bytes, 0);
        for number in 0..3 * taken {
            let text = format!("k{number}");
            store.commit(relaxed(&text, live(2, vec![0; 1000]))).await.expect("commits");
        }
        store.sync().await.expect("syncs");
        assert!((0..3 * taken).all(|number| value(&store, &format!("k{number}")).is_some()));
        assert!(store.stats().memory_bytes > 320 << 10, "{} bytes", store.stats().memory_bytes);
    });
}

#[test]
fn a_full_disk_rejects_new_values_and_registers_pending_ones_later() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { full_retry: Duration::from_secs(1), ..world.options() });
        store.commit(relaxed("before", live(1, "v"))).await.expect("commits");
        store.sync().await.expect("syncs");
        put_in_memory(&store, "k", live(1, "v")).expect("there is room");
        world.disk.set_capacity(Some(0));
        assert!(store.sync().await.is_err());
        assert!(put_in_memory(&store, "other", live(1, "v")).is_err(), "the write must go to the committer, which reports the full disk");
        assert_eq!((value(&store, "k"), store.stats().log_entries), (Some(live(1, "v")), 1));
        world.disk.set_capacity(None);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(store.stats().log_entries, 2);
        assert!(put_in_memory(&store, "other", live(1, "v")).is_ok());
    });
}

/// Runs readers and writers concurrently while values move between memory and disk. A read after an acknowledged write must see that write
/// or a later one.
#[test]
fn with_many_threads_no_read_is_older_than_what_was_acknowledged_before_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let options = StoreOptions {
        memory_bytes_max: 256 << 10,
        write_back_percent: 5,
        ..StoreOptions::new(isochrone_store::Driver::Thread, Arc::new(|| WallMicros(0)), Arc::new(|reason| panic!("{reason}")))
    };
    let store = Store::open(Medium::File(folder.path().join("store")), options.clone()).expect("opens");
    let acknowledged: Vec<AtomicU64> = (0..16).map(|_| AtomicU64::new(0)).collect();
    let (clock, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let name = |at: usize| format!("k{at}");
    let look = |at: usize| {
        let least = acknowledged[at].load(Ordering::SeqCst);
        let seen = read(&store, "cache", &name(at)).map_or(0, |record| record.version.hlc.0);
        assert!(seen >= least, "{} was at {seen} after {least}", name(at));
    };
    let write = |seed: u64| {
        let mut random = StdRng::seed_from_u64(seed);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        for _ in 0..6_000 {
            let at = random.random_range(0..acknowledged.len());
            let hlc = clock.fetch_add(1, Ordering::SeqCst) + 1;
            let record = if random.random_ratio(1, 3) { Record::tombstone(version(hlc)) } else { live(hlc, vec![0; 300]) };
            if let Err(set) = put_in_memory(&store, &name(at), record) {
                runtime.block_on(store.commit(set)).expect("commits");
            }
            acknowledged[at].fetch_max(hlc, Ordering::SeqCst);
            (0..3).for_each(|_| look(random.random_range(0..acknowledged.len())));
        }
    };
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                // Read each key often enough in a row that it is promoted to the hot copies.
                (0..acknowledged.len()).for_each(|at| (0..20).for_each(|_| look(at)));
            }
        });
        let write = &write;
        let writers: Vec<_> = (0..2).map(|seed| scope.spawn(move || write(seed))).collect();
        let ended: Vec<_> = writers.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        is_over.store(true, Ordering::SeqCst);
        assert!(ended.iter().all(Result::is_ok) && reader.join().is_ok(), "no stale read");
    });
    let file = Medium::File(folder.path().join("store"));
    tokio::runtime::Runtime::new().expect("a runtime").block_on(store.close());
    let store = Store::open(file, options).expect("opens");
    for (at, least) in acknowledged.iter().enumerate() {
        let seen = read(&store, "cache", &name(at)).expect("a clean stop keeps it").version.hlc.0;
        assert_eq!(seen, least.load(Ordering::SeqCst));
    }
}

/// Each edit starts from the store's record or from nothing, as an edit in another region does. Some are old, and some are repeated.
/// Now and then the key is dropped.
#[test]
fn r1_the_edits_of_a_redis_object_are_merged_whether_it_is_dirty_or_on_disk() {
    for seed in 0..20 {
        run_paused(async {
            let mut case = Case { world: World::default(), random: StdRng::seed_from_u64(seed), hlc: 0, model: Model::new(), in_memory: 0 };
            let (store, mut sent) = (case.world.open_with(case.options()), BTreeMap::<String, Vec<Record>>::new());
            for _ in 0..400 {
                let (text, plain) = (format!("k{:02}", case.random.random_range(0..3)), case.record());
                // An object's version adds up the times of its writes, which would collide if they were small numbers.
                let hlc = Hlc(plain.version.hlc.0 << 32 | u64::from(case.random.random::<u32>()));
                let plain = Record { version: Version { hlc, ..plain.version }, ..plain };
                let held = read(&store, "cache", &text).filter(|held| held.version < plain.version && case.random.random());
                let edit = Edit::Set(CollectionKind::Set, case.hlc.to_string().into(), bytes::Bytes::new());
                let stamp = EditStamp { version: plain.version, now: WallMicros(0), stable: Hlc::ZERO, settled: Hlc::ZERO };
                let (includes, record) = match case.random.random_range(0..30) {
                    0 => (None, plain),
                    1..6 => (None, sent.get(&text).and_then(|records| records.choose(&mut case.random)).cloned().unwrap_or(plain)),
                    _ => (held.as_ref().map(|held| held.version), Record::edited(held, edit, &stamp)),
                };
                sent.entry(text.clone()).or_default().push(record.clone());
                let (slot, ns, key) = (slot_of(text.as_bytes()), &ns("cache"), &key(&text));
                let write = CachedWrite { slot, ns, key, record: &record, includes, issued: stamp.version.hlc };
                if case.random.random_ratio(3, 4) && store.put_in_memory(write) {
                    case.in_memory += 1;
                } else {
                    store.commit(relaxed(&text, record.clone())).await.expect("commits");
                }
                let merged = case.model.remove(&text).map_or(Ok(record.clone()), |held| held.merge(record)).expect("merges");
                case.model.insert(text.clone(), merged);
                assert_eq!(read(&store, "cache", &text).as_ref(), case.model.get(&text), "seed {seed}");
                if case.random.random_ratio(1, 15) {
                    let version = case.model.remove(&text).expect("it was written").version;
                    assert_eq!(store.forget(vec![(slot, ns.clone(), Kind::Value, key.clone(), version)]).await, Ok(1), "seed {seed}");
                    assert_eq!(read(&store, "cache", &text), None, "seed {seed}");
                }
                sleep(Duration::from_micros([0, 0, 0, 500, 3000, 4_000_000][case.random.random_range(0..6)])).await;
                case.model.iter().for_each(|(text, record)| assert_eq!(read(&store, "cache", text).as_ref(), Some(record), "seed {seed}"));
            }
            assert!(case.in_memory > 200);
        });
    }
}

#[test]
fn e11_values_that_were_rewritten_are_flushed_within_two_seconds() {
    run_paused(async {
        let world = World::default();
        let store = world.open_with(StoreOptions { memory_bytes_max: 64 << 20, ..world.options() });
        for hlc in [1, 2] {
            for number in 0..60_000 {
                let spread = Placed { slot: Slot::of_hash(number), ..placed("cache", &format!("k{number}"), live(hlc, "v")) };
                let set = WriteSet { durability: Durability::Relaxed, ..WriteSet::of(vec![spread]) };
                store.commit_in_memory(set, || Box::new(|_| ())).expect("there is room");
            }
            sleep(Duration::from_millis(20)).await;
        }
        sleep(Duration::from_millis(1_500)).await;
        assert_eq!(store.stats().unwritten_bytes, 0);
    });
}
