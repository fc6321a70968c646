//! A database in memory that loads keys on demand, and checks the contract of a batch on every use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_redis::{Batch, Entry, Interpreter, Keyspace, Limits, NotLoaded, Outcome, Reply, ScanPage, ScriptCache};

pub(crate) type Words = Vec<Vec<u8>>;

pub(crate) fn words(line: &str) -> Words {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

pub(crate) fn eval(script: &str, arguments: &[Vec<u8>]) -> Words {
    [b"eval".to_vec(), script.as_bytes().to_vec(), b"0".to_vec()].into_iter().chain(arguments.iter().cloned()).collect()
}

#[derive(Default)]
struct Memory {
    entries: BTreeMap<Bytes, Option<Entry>>,
    loaded: BTreeSet<Vec<u8>>,
    requested: Vec<Vec<u8>>,
}

impl Memory {
    fn live(&self, now_ms: i64) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.entries.iter().filter_map(move |(key, entry)| Some((key, entry.as_ref().filter(|entry| !entry.has_expired(now_ms))?)))
    }
}

impl Keyspace for Memory {
    fn entry(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded> {
        if !self.loaded.contains(key) {
            self.requested.push(key.to_vec());
            return Err(NotLoaded);
        }
        Ok(self.entries.entry(Bytes::copy_from_slice(key)).or_default())
    }

    fn scan(&mut self, prefix: &[u8], cursor: u64, count: usize, now_ms: i64) -> Result<ScanPage, NotLoaded> {
        let mut rest = self.live(now_ms).filter(|(key, _)| key.starts_with(prefix)).skip(cursor as usize);
        let keys = rest.by_ref().take(count).map(|(key, entry)| (key.clone(), entry.value.value_type())).collect();
        Ok(ScanPage { keys, cursor: rest.next().map_or(0, |_| cursor + count as u64) })
    }

    fn key_count(&mut self, now_ms: i64) -> Result<u64, NotLoaded> {
        Ok(self.live(now_ms).count() as u64)
    }

    fn random_key(&mut self, random: u64, now_ms: i64) -> Result<Option<Bytes>, NotLoaded> {
        let rank = random % self.key_count(now_ms)?.max(1);
        Ok(self.live(now_ms).nth(rank as usize).map(|(key, _)| key.clone()))
    }

    fn subscriber_count(&self, _: &[u8]) -> usize {
        0
    }
}

pub(crate) struct Database {
    pub(crate) limits: Limits,
    pub(crate) now_ms: i64,
    pub(crate) interpreter: Interpreter,
    /// Built only from the effects of committed batches.
    pub(crate) replica: BTreeMap<Bytes, Entry>,
    pub(crate) last_outcome: Outcome,
    memory: Memory,
    seed: u64,
}

impl Database {
    pub(crate) fn new() -> Self {
        Self {
            limits: Limits::default(),
            now_ms: 1_000_000,
            interpreter: Interpreter::new(Arc::new(ScriptCache::new(1 << 20)), || Duration::ZERO).expect("an interpreter"),
            replica: BTreeMap::new(),
            last_outcome: Outcome::default(),
            memory: Memory::default(),
            seed: 0,
        }
    }

    /// Starts with no key loaded, so a batch with several keys is undone and run again several times.
    pub(crate) fn run(&mut self, commands: &[Words]) -> Vec<Reply> {
        self.seed += 1;
        self.memory.loaded.clear();
        loop {
            let mut batch = Batch::new(&mut self.memory, &self.interpreter, &self.limits, self.now_ms, self.seed);
            let replies: Result<Vec<_>, _> =
                commands.iter().map(|words| batch.run(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())).collect();
            if replies.is_ok() {
                self.last_outcome = batch.commit();
                self.replicate();
            } else {
                drop(batch);
            }
            let entries = self.memory.entries.iter().filter_map(|(key, entry)| Some((key, entry.as_ref()?)));
            assert!(entries.eq(&self.replica), "the keyspace differs from its committed effects");
            match replies {
                Ok(replies) => return replies,
                Err(NotLoaded) => assert!(self.memory.loaded.insert(self.memory.requested.pop().expect("a requested key"))),
            }
        }
    }

    fn replicate(&mut self) {
        for (key, effect) in &self.last_outcome.effects {
            let mut entry = self.replica.remove(key);
            effect.apply_to(&mut entry);
            self.replica.extend(entry.map(|entry| (key.clone(), entry)));
        }
    }
}
