//! Collections that grow and shrink past the size from which they are stored by element, compared with a model (R15).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tests::redis::{CACHE, DATA, PAIR};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

use crate::full_caches::send;
use crate::redis_scenarios::plan;

const DAEMONS: usize = 6;
const NAMES: usize = 1_500;
const ROUNDS: usize = 16;

/// The commands of a collection type.
struct Commands {
    add: &'static str,
    /// The arguments that give an element a value.
    element: fn(usize, usize) -> String,
    remove: &'static str,
    count: &'static str,
    get: &'static str,
}

const HASH: Commands =
    Commands { add: "HSET", element: |name, value| format!(" m{name} {value}"), remove: "HDEL", count: "HLEN", get: "HGET" };
const SORTED_SET: Commands =
    Commands { add: "ZADD", element: |name, value| format!(" {value} m{name}"), remove: "ZREM", count: "ZCARD", get: "ZSCORE" };

struct Collection {
    database: u32,
    commands: &'static Commands,
    model: BTreeMap<usize, usize>,
    /// The name of an element that the last write named.
    written: usize,
    random: StdRng,
}

impl Collection {
    async fn send(&self, s: &Scenario, daemon: usize, command: &str, arguments: &str) -> String {
        send(s, daemon, self.database, &format!("{command} key-{}{arguments}", self.commands.add)).await
    }

    fn random_names(&mut self) -> Range<usize> {
        let count = [1, 300, 900][self.random.random_range(0..3)];
        let start = self.random.random_range(0..=NAMES - count);
        self.written = start;
        start..start + count
    }

    /// Only some daemons inspect the key first, so that they hold it in different ways.
    async fn write(&mut self, s: &Scenario, round: usize) {
        let inspector = self.random.random_range(0..DAEMONS);
        self.send(s, inspector, "TTL", "").await;
        let writer = self.random.random_range(0..DAEMONS);
        let names = self.random_names();
        let before = self.model.len();
        let (command, arguments) = match self.random.random_range(0..10) {
            0 => {
                self.model.clear();
                ("DEL", String::new())
            }
            1..3 => {
                self.model.retain(|name, _| !names.contains(name));
                (self.commands.remove, names.map(|name| format!(" m{name}")).collect())
            }
            _ => {
                self.model.extend(names.clone().map(|name| (name, round)));
                (self.commands.add, names.map(|name| (self.commands.element)(name, round)).collect())
            }
        };
        let changed = if command == "DEL" { before.min(1) } else { before.abs_diff(self.model.len()) };
        let reply = self.send(s, writer, command, &arguments).await;
        assert_eq!(reply, changed.to_string(), "{command} in database {} at daemon {writer}, round {round}", self.database);
    }

    /// Skips some daemons, whose records then go through several writes unread.
    async fn check(&mut self, s: &Scenario, round: usize) {
        let value = self.model.get(&self.written).map_or_else(|| "nil".to_owned(), usize::to_string);
        for daemon in 0..DAEMONS {
            if round < ROUNDS && self.random.random_ratio(2, 3) {
                continue;
            }
            let place = format!("{} in database {} at daemon {daemon}, round {round}", self.commands.add, self.database);
            assert_eq!(self.send(s, daemon, self.commands.count, "").await, self.model.len().to_string(), "{place}");
            assert_eq!(self.send(s, daemon, self.commands.get, &format!(" m{}", self.written)).await, value, "{place}");
        }
    }
}

#[test]
fn r15_every_daemon_reads_the_last_writes_of_a_large_collection_through_flushes_and_restarts() {
    for seed in isochrone_pins::seeds(1, 16) {
        play(&Plan { time: Duration::from_secs(400), ..plan(None) }, async move |s| {
            s.settle_with_slots().await;
            let mut random = StdRng::seed_from_u64(seed);
            let mut collections = Vec::new();
            for database in [CACHE, DATA, PAIR] {
                for commands in [&HASH, &SORTED_SET] {
                    let random = StdRng::seed_from_u64(random.random());
                    collections.push(Collection { database, commands, model: BTreeMap::new(), written: 0, random });
                }
            }
            for round in 1..=ROUNDS {
                join_all(collections.iter_mut().map(|collection| collection.write(&s, round))).await;
                pause(1_000).await;
                join_all(collections.iter_mut().map(|collection| collection.check(&s, round))).await;
                match random.random_range(0..4) {
                    // An idle collection is flushed.
                    0 => pause(6_000).await,
                    1 => {
                        let daemon = random.random_range(0..DAEMONS);
                        s.stop(daemon).await;
                        s.restart(daemon, true).await;
                        s.settle(DAEMONS).await;
                        pause(3_000).await;
                    }
                    _ => {}
                }
            }
        });
    }
}
