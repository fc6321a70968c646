//! Helpers for the eventual store's tests.
#![allow(dead_code, reason = "each test binary uses a part of it")]

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Slot, Version, WallMicros};
use isochrone_replica::{Edit, EditStamp, Live, Record};
use isochrone_store::{Driver, Durability, Medium, Placed, SimDisk, Store, StoreOptions, Write, WriteSet};

pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime").block_on(future)
}

/// A store's test environment: its disk, its wall clock and its failure messages.
#[derive(Clone, Default)]
pub(crate) struct World {
    pub(crate) disk: SimDisk,
    pub(crate) wall: Arc<AtomicU64>,
    pub(crate) fatal: Arc<Mutex<Vec<String>>>,
}

impl World {
    pub(crate) fn options(&self) -> StoreOptions {
        let (wall, fatal) = (Arc::clone(&self.wall), Arc::clone(&self.fatal));
        let mut options = StoreOptions::new(
            Driver::Task { sync_latency: Duration::ZERO },
            Arc::new(move || WallMicros(wall.load(Ordering::Relaxed))),
            Arc::new(move |reason| fatal.lock().expect("not poisoned").push(reason)),
        );
        options.full_retry = Duration::ZERO;
        options.memory_bytes_max = 16 << 20;
        options
    }

    pub(crate) fn open(&self) -> Store {
        self.open_with(self.options())
    }

    /// Opens a store on another disk.
    pub(crate) fn open_other(&self, options: StoreOptions) -> Store {
        Store::open(Medium::Simulated(SimDisk::new()), options).expect("opens")
    }

    pub(crate) fn open_with(&self, options: StoreOptions) -> Store {
        Store::open(Medium::Simulated(self.disk.clone()), options).expect("opens")
    }
}

pub(crate) fn ns(name: &str) -> Namespace {
    Namespace::new(name).expect("a name")
}

pub(crate) fn key(text: &str) -> Key {
    Key::new(text.to_owned()).expect("a key")
}

/// Returns a deterministic slot for a test key.
pub(crate) fn slot_of(key: &[u8]) -> Slot {
    Slot::of_hash(key.iter().map(|&b| u64::from(b)).sum())
}

pub(crate) fn version(hlc: u64) -> Version {
    Version { hlc: Hlc(hlc), ..Version::default() }
}

pub(crate) fn live(hlc: u64, value: impl Into<Bytes>) -> Record {
    Record::live(version(hlc), Live { value: value.into(), content_type: Some("text/plain".into()), expires_at: None })
}

pub(crate) fn placed(name: &str, text: &str, record: Record) -> Placed {
    write(name, Kind::Value, text, Write::Merge(record))
}

pub(crate) fn write(name: &str, kind: Kind, text: &str, write: Write) -> Placed {
    Placed { slot: slot_of(text.as_bytes()), ns: ns(name), kind, key: key(text), write, evictable: name == "cache" }
}

pub(crate) fn put(text: &str, hlc: u64, value: impl Into<Bytes>) -> WriteSet {
    WriteSet::of(vec![placed("data", text, live(hlc, value))])
}

pub(crate) fn delete(text: &str, hlc: u64) -> WriteSet {
    WriteSet::of(vec![placed("data", text, Record::tombstone(version(hlc)))])
}

pub(crate) fn read(store: &Store, name: &str, text: &str) -> Option<Record> {
    store.get(slot_of(text.as_bytes()), &ns(name), Kind::Value, text.as_bytes()).expect("reads")
}

/// Runs in virtual time, so waiting costs nothing.
pub(crate) fn run_paused<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime").block_on(future)
}

/// A write to the evictable namespace.
pub(crate) fn relaxed(text: &str, record: Record) -> WriteSet {
    WriteSet { durability: Durability::Relaxed, log: true, ..WriteSet::of(vec![placed("cache", text, record)]) }
}

pub(crate) fn put_in_memory(store: &Store, text: &str, record: Record) -> Result<(), WriteSet> {
    store.commit_in_memory(relaxed(text, record), || Box::new(|_| ()))
}

/// Writes to the evictable namespace as a daemon without peers does, and waits until the write is registered.
pub(crate) async fn cache(store: &Store, text: &str, record: Record) {
    if let Err(set) = store.commit_in_memory(WriteSet { log: false, ..relaxed(text, record) }, || Box::new(|_| ())) {
        store.commit(set).await.expect("commits");
    }
    tokio::time::sleep(Duration::from_millis(2)).await;
}

/// Applies a Redis command's edit, which `node` makes at the time `hlc`.
pub(crate) fn edited(held: Option<Record>, edit: Edit, node: u128, hlc: u64) -> Record {
    let version = Version { node: NodeId(node), ..version(hlc) };
    Record::edited(held, edit, &EditStamp { version, now: WallMicros(0), stable: Hlc::ZERO, settled: Hlc(hlc.saturating_sub(200)) })
}

/// Waits until the digests are built, and returns their roots.
pub(crate) async fn roots(store: &Store) -> Vec<u128> {
    for _ in 0..100_000 {
        if let Some(roots) = store.slot_roots(|_, _| true) {
            return roots;
        }
        tokio::task::yield_now().await;
    }
    panic!("the records were not counted");
}
