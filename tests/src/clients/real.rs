//! Clients of a strong namespace on real daemons, one thread each. They record the same kind of history as simulated clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::clients::request_queue::Attempt;
use crate::clients::strong::{headers_of, path, result_of};
use crate::linear::{Demand, Revision};
use crate::model::strong::{StrongHistory, StrongOp, StrongResult, value_of};
use crate::process::try_request;
use crate::shared::lock;

/// The number of keys that all clients contend for.
const KEYS: u32 = 6;
/// The longest pause of a client.
const PAUSE_MS_MAX: u64 = 40;
/// Twice the time within which a live daemon responds.
const TIMEOUT: Duration = Duration::from_secs(4);

/// State shared by the clients of real daemons.
#[derive(Debug)]
pub struct ProcessClients {
    /// The client listeners of all daemons.
    pub daemons: Vec<SocketAddr>,
    /// All operations and their results.
    pub history: Mutex<StrongHistory>,
    began: Instant,
    is_over: AtomicBool,
}

impl ProcessClients {
    /// Starts with an empty history.
    #[must_use]
    pub fn new(daemons: Vec<SocketAddr>) -> Self {
        Self { daemons, history: Mutex::default(), began: Instant::now(), is_over: AtomicBool::new(false) }
    }

    /// Tells every client to stop after its current request.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Sends one operation to a daemon, without retries, and records the result.
    pub fn request(&self, daemon: usize, key: &str, op: StrongOp) -> StrongResult {
        let asked = self.began.elapsed();
        let id = lock(&self.history).begin(key, op, asked);
        let (method, value) = match op {
            StrongOp::Read => ("GET", None),
            StrongOp::Put(_) => ("PUT", Some(value_of(id))),
            StrongOp::Delete(_) => ("DELETE", None),
        };
        let visit = try_request(self.daemons[daemon], method, &path(key), &headers_of(op), value.as_deref().unwrap_or_default(), TIMEOUT);
        let result = match visit {
            Attempt::NotListening => StrongResult::NotApplied,
            Attempt::Lost => StrongResult::Unknown,
            Attempt::Answered(response) => result_of(op, &response).unwrap_or_else(|text| panic!("daemon {daemon} shows {text}")),
        };
        lock(&self.history).end(id, daemon, asked, self.began.elapsed(), result);
        result
    }

    /// Reads and writes at one daemon until stopped. Some writes are conditional on the last revision seen.
    pub fn run(&self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let daemon = usize::try_from(seed).unwrap_or(0) % self.daemons.len();
        let mut seen: BTreeMap<String, Revision> = BTreeMap::new();
        while !self.is_over.load(Ordering::Relaxed) {
            let key = format!("key{}", rng.random_range(0..KEYS));
            let demand = match seen.get(&key) {
                Some(revision) if rng.random_ratio(1, 2) => Demand::Is(*revision),
                _ => Demand::Anything,
            };
            let op = match rng.random_range(0..10) {
                0..4 => StrongOp::Read,
                4 => StrongOp::Delete(demand),
                _ => StrongOp::Put(demand),
            };
            match self.request(daemon, &key, op) {
                StrongResult::Read(Some(shown), _) => drop(seen.insert(key, shown.revision)),
                StrongResult::Stored(stored) => drop(seen.insert(key, stored.revision)),
                _ => {}
            }
            thread::sleep(Duration::from_millis(rng.random_range(0..=PAUSE_MS_MAX)));
        }
    }
}
