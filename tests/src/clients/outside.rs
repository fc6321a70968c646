//! Clients of real daemons in a strong namespace, each in a thread of its own: what they are told goes into the same history as in a simulation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::clients::desks::Visit;
use crate::clients::strong::{fields_of, path, told_of};
use crate::linear::{Demand, Revision};
use crate::model::strong::{StrongHistory, Told, Want, value_of};
use crate::process::ask;
use crate::shared::lock;

/// Keys at which all meet.
const KEYS: u32 = 6;
/// The longest pause of a client.
const PAUSE_MS_MAX: u64 = 40;
/// Twice the time after which a daemon that lives has answered.
const PATIENCE: Duration = Duration::from_secs(4);

/// What clients of real daemons share.
#[derive(Debug)]
pub struct Outside {
    /// The client listeners of all daemons.
    pub daemons: Vec<SocketAddr>,
    /// What happened.
    pub history: Mutex<StrongHistory>,
    began: Instant,
    is_over: AtomicBool,
}

impl Outside {
    /// Nothing has happened yet.
    #[must_use]
    pub fn new(daemons: Vec<SocketAddr>) -> Self {
        Self { daemons, history: Mutex::default(), began: Instant::now(), is_over: AtomicBool::new(false) }
    }

    /// Has every client end after what it is doing.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Asks a daemon for one thing, once.
    pub fn ask(&self, daemon: usize, key: &str, want: Want) -> Told {
        let asked = self.began.elapsed();
        let id = lock(&self.history).begin(key, want, asked);
        let (method, value) = match want {
            Want::Read => ("GET", None),
            Want::Put(_) => ("PUT", Some(value_of(id))),
            Want::Delete(_) => ("DELETE", None),
        };
        let visit = ask(self.daemons[daemon], method, &path(key), &fields_of(want), value.as_deref().unwrap_or_default(), PATIENCE);
        let told = match visit {
            Visit::Nobody => Told::Nothing,
            Visit::Lost => Told::Unknown,
            Visit::Answered(answer) => told_of(want, &answer).unwrap_or_else(|text| panic!("daemon {daemon} shows {text}")),
        };
        lock(&self.history).end(id, daemon, asked, self.began.elapsed(), told);
        told
    }

    /// A client that reads and writes at its daemon until the end: some writes demand what it has seen last.
    pub fn live(&self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let daemon = usize::try_from(seed).unwrap_or(0) % self.daemons.len();
        let mut seen: BTreeMap<String, Revision> = BTreeMap::new();
        while !self.is_over.load(Ordering::Relaxed) {
            let key = format!("key{}", rng.random_range(0..KEYS));
            let demand = match seen.get(&key) {
                Some(revision) if rng.random_ratio(1, 2) => Demand::Is(*revision),
                _ => Demand::Anything,
            };
            let want = match rng.random_range(0..10) {
                0..4 => Want::Read,
                4 => Want::Delete(demand),
                _ => Want::Put(demand),
            };
            match self.ask(daemon, &key, want) {
                Told::Shown(Some(shown), _) => drop(seen.insert(key, shown.revision)),
                Told::Stored(stored) => drop(seen.insert(key, stored.revision)),
                _ => {}
            }
            thread::sleep(Duration::from_millis(rng.random_range(0..=PAUSE_MS_MAX)));
        }
    }
}
