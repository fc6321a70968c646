//! Measures the cost of reading an eventual value from each layer of the store, and what a direct write to the cache saves.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version, WallMicros};
use isochrone_replica::{Live, Record};
use isochrone_store::{Driver, Durability, Medium, Placed, Store, StoreOptions, Write, WriteSet};
use rustix::time::{ClockId, clock_gettime};

/// Few enough to fit in one round of the write-ahead log, and far more than the number of hot copies.
const KEYS: usize = 40_000;
const HOT_KEYS: usize = 32;
const MEMORY_BYTES: u64 = 256 << 20;
/// This budget holds only one hot copy, so hot keys are read from the memory tier.
const MEMORY_BYTES_WITHOUT_HOT_COPIES: u64 = 256 << 10;

fn open(path: &Path, memory_bytes_max: u64) -> Store {
    let usual = StoreOptions::new(Driver::Thread, Arc::new(|| WallMicros(1)), Arc::new(|reason| panic!("{reason}")));
    let options = StoreOptions { memory_bytes_max, settle_interval: Duration::from_secs(3600), ..usual };
    Store::open(Medium::File(path.to_owned()), options).expect("the store opens")
}

fn puts(evictable: bool) -> Vec<Placed> {
    let ns = Namespace::new("data").expect("a name");
    let put = |number: usize| {
        let key = Key::new(format!("key/{number}")).expect("a key");
        let live = Live { value: Bytes::from(vec![b'v'; 100]), content_type: None, expires_at: None };
        let write = Write::Merge(Record::live(Version { hlc: Hlc(number as u64 + 1), ..Version::default() }, live));
        Placed { slot: Slot::of_hash(xxhash_rust::xxh3::xxh3_64(key.as_bytes())), ns: ns.clone(), kind: Kind::Value, key, write, evictable }
    };
    (0..KEYS).map(put).collect()
}

fn cpu_nanos(clock: ClockId) -> f64 {
    let time = clock_gettime(clock);
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}

/// The CPU time per read, when each key is read `times` times.
fn read_nanos(store: &Store, keys: &[Placed], times: usize) -> f64 {
    let began = cpu_nanos(ClockId::ThreadCPUTime);
    for one in keys.iter().cycle().take(keys.len() * times) {
        black_box(store.get(one.slot, &one.ns, one.kind, one.key.as_bytes()).expect("it is read").expect("it is there"));
    }
    (cpu_nanos(ClockId::ThreadCPUTime) - began) / (keys.len() * times) as f64
}

fn read_hot_keys(place: &str, store: &Store, keys: &[Placed]) {
    let read = || read_nanos(store, &keys[..HOT_KEYS], 100_000);
    let alone = read();
    let together = std::thread::scope(|threads| {
        threads.spawn(read);
        read()
    });
    println!("{HOT_KEYS} hot keys from {place}: {alone:.0} ns, by two threads {together:.0} ns");
}

async fn write_evictable(path: &Path, is_direct: bool) {
    let (store, keys) = (open(path, MEMORY_BYTES), puts(true));
    let began = Instant::now();
    for one in &keys {
        let set = WriteSet { durability: Durability::Relaxed, ..WriteSet::of(vec![one.clone()]) };
        if let Err(set) = if is_direct { store.commit_in_memory(set, || Box::new(|_| ())) } else { Err(set) } {
            store.commit(set).await.expect("it is written");
        }
    }
    println!("an evictable write is acknowledged, direct {is_direct}: {} ns", began.elapsed().as_nanos() / KEYS as u128);
    if is_direct {
        println!("the cache's memory: {:.0} ns", read_nanos(&store, &keys, 1));
    }
    store.close().await;
    if is_direct {
        let store = open(path, MEMORY_BYTES);
        println!("a cache file, first read: {:.0} ns", read_nanos(&store, &keys, 1));
        store.close().await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let folder = tempfile::tempdir().expect("a folder");
    let (path, keys) = (folder.path().join("durable"), puts(false));
    let store = open(&path, MEMORY_BYTES);
    for some in keys.chunks(1000) {
        store.commit(WriteSet::of(some.to_vec())).await.expect("they are written");
    }
    println!("rows of the write-ahead log, first read: {:.0} ns", read_nanos(&store, &keys, 1));
    store.close().await;
    let store = open(&path, MEMORY_BYTES);
    println!("tables, first read: {:.0} ns", read_nanos(&store, &keys, 1));
    println!("memory tier: {:.0} ns", read_nanos(&store, &keys, 50));
    read_hot_keys("hot copies", &store, &keys);
    store.close().await;
    let store = open(&path, MEMORY_BYTES_WITHOUT_HOT_COPIES);
    read_hot_keys("the memory tier", &store, &keys);
    store.close().await;
    write_evictable(&folder.path().join("direct"), true).await;
    write_evictable(&folder.path().join("committed"), false).await;
}
