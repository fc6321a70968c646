//! The Redis clients on a daemon's host. A crash ends them, which leaves the outcome of their last commands unknown.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_node::Node;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::eventual::{CounterKind, INITIAL_VALUE, Item, Place, Removal, counts_twice};
use super::history::{ClientId, OpId};
use super::strong::{CounterOp, LockOp};
use super::{CACHE, Connection, DATA, FLUSHED, PAIR, RedisHistory, Reply, STRONG, verify};
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

/// The clients of each daemon. The last one uses the strong database, so that its timeouts do not hold up the others.
const CLIENTS: u64 = 3;
/// The longest pause of a client.
const PAUSE_MS_MAX: u64 = 160;
/// A removal selects among this many of the newest items, so that it often overlaps with their replication.
const RECENT_ITEMS: usize = 12;
/// The prefixes of errors that a fault can cause.
const FAULT_ERRORS: [&str; 6] = ["UNKNOWN", "CLUSTERDOWN", "TRYAGAIN", "LOADING", "OOM", "ERR internal"];

const RELEASE_SCRIPT: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
const INCREMENT_SCRIPT: &str = "return {redis.call('incrby', KEYS[1], ARGV[1]), redis.call('hincrby', KEYS[2], ARGV[2], ARGV[3])}";

/// Commands of all types for a few shared keys, which only have to converge. `$` is the key, `%` another one, and `#` a small number.
const MIXED_COMMANDS: [&str; 18] = [
    "SET $ #",
    "SET $ # PX 1#00",
    "SET $ # NX",
    "DEL $",
    "DEL $ %",
    "INCRBY $ #",
    "APPEND $ #",
    "HSET $ f# #",
    "HINCRBY $ f# 1",
    "HDEL $ f#",
    "SADD $ m#",
    "SREM $ m#",
    "ZADD $ # m#",
    "ZINCRBY $ 1.5 m#",
    "ZREM $ m#",
    "PEXPIRE $ 1#00",
    "PERSIST $",
    "RENAME $ %",
];

/// Runs a daemon's clients until the faults are healed, and then keeps reading. One task drives them all, so that a crash drops them
/// in the same order in every run.
pub(crate) async fn run(shared: Arc<Shared>, node: Node, daemon: usize, incarnation: u64) {
    lock(&shared.redis).busy.insert(daemon);
    let client = |number: u64| {
        let rng = StdRng::seed_from_u64(shared.seed ^ 0x4ed1 ^ (daemon as u64) << 56 ^ incarnation << 36 ^ number << 32);
        Client { shared: &shared, connection: Connection::open(&node), id: ClientId { daemon, incarnation, number }, rng }.run()
    };
    join_all((0..CLIENTS).map(client).collect::<Vec<_>>()).await;
    lock(&shared.redis).busy.remove(&daemon);
    verify::reread_after_delivery(&shared, &node, daemon).await;
}

struct Client<'a> {
    shared: &'a Shared,
    connection: Connection,
    id: ClientId,
    rng: StdRng,
}

impl Client<'_> {
    async fn run(mut self) {
        loop {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(1..=PAUSE_MS_MAX))).await;
            match self.shared.stage() {
                Stage::Heal | Stage::Verify(_) => return,
                Stage::Work if self.shared.is_listening(self.id.daemon) && self.id.number + 1 == CLIENTS => self.use_strong().await,
                Stage::Work if self.shared.is_listening(self.id.daemon) => self.use_eventual().await,
                Stage::Boot | Stage::Work => {}
            }
        }
    }

    async fn use_eventual(&mut self) {
        let database = [DATA, DATA, PAIR, CACHE, FLUSHED][self.rng.random_range(0..5)];
        match self.rng.random_range(0..100) {
            0..2 if database == FLUSHED => {
                let id = self.begin(database, "FLUSHDB".to_owned());
                lock(&self.shared.redis).eventual.flushes.push((database, id));
                self.send(database, &[id], false).await;
            }
            0..6 if database != FLUSHED => self.increment_in_script(database).await,
            0..12 => self.change_expiry(database).await,
            12..30 => self.send_mixed(database).await,
            _ => {
                let count = if self.rng.random_ratio(1, 4) { self.rng.random_range(2..5) } else { 1 };
                let ids: Vec<OpId> = (0..count).map(|_| self.begin_write(database)).collect();
                let is_transaction = self.rng.random_ratio(1, 4);
                self.send(database, &ids, is_transaction).await;
            }
        }
    }

    fn begin(&self, database: u32, command: String) -> OpId {
        lock(&self.shared.redis).ops.begin(self.id, database, command)
    }

    /// Records a reply, and returns it.
    fn end(&self, id: OpId, reply: Reply) -> Reply {
        self.shared.record(format_args!("redis {} {} {}: {reply}", self.id.daemon, id.0, lock(&self.shared.redis).ops[id].command));
        let ops = &mut lock(&self.shared.redis).ops;
        ops.end(id, reply.clone());
        if matches!(&reply, Reply::Error(error) if !FAULT_ERRORS.iter().any(|prefix| error.starts_with(prefix))) {
            lock(&self.shared.history).violate(ViolationKind::BadResponse, &ops[id]);
        } else if ops[id].command.contains("INCRBY ") && reply.number().is_some_and(counts_twice) {
            lock(&self.shared.history).violate(ViolationKind::TypedState, format!("an increment is counted twice: {}", ops[id]));
        }
        reply
    }

    /// Sends commands that have begun, as a pipeline or a transaction. Returns the last reply.
    async fn send(&mut self, database: u32, ids: &[OpId], is_transaction: bool) -> Reply {
        let commands: Vec<String> = ids.iter().map(|id| lock(&self.shared.redis).ops[*id].command.clone()).collect();
        let replies = if is_transaction {
            self.connection.transaction(database, &commands).await.into_parts(ids.len())
        } else {
            self.connection.pipeline(database, &commands).await
        };
        ids.iter().zip(replies).fold(Reply::Nil, |_, (id, reply)| self.end(*id, reply))
    }

    fn begin_write(&mut self, database: u32) -> OpId {
        use CounterKind::{Field, NewString, Score, SetString};
        match self.rng.random_range(0..100) {
            0..40 if database != FLUSHED => {
                let kind = [NewString, SetString, Field, Score][self.rng.random_range(0..4)];
                self.begin_increment(database, kind).0
            }
            0..70 => self.begin_item(database),
            _ => self.begin_removal(database).unwrap_or_else(|| self.begin_item(database)),
        }
    }

    /// Begins the next write of a counter. Also returns its place and the amount.
    fn begin_increment(&self, database: u32, kind: CounterKind) -> (OpId, Place, u64) {
        let RedisHistory { ops, eventual, .. } = &mut *lock(&self.shared.redis);
        let counter = eventual.open_counter(database, kind);
        let (place, amount) = (counter.place.clone(), counter.next_amount());
        let Place { key, element, .. } = &place;
        if kind == CounterKind::SetString && counter.set.is_none() {
            return (*counter.set.insert(ops.begin(self.id, database, format!("SET {key} {INITIAL_VALUE}"))), place, INITIAL_VALUE);
        }
        let command = match kind {
            CounterKind::NewString | CounterKind::SetString => format!("INCRBY {key} {amount}"),
            CounterKind::Field => format!("HINCRBY {key} {element} {amount}"),
            CounterKind::Score => format!("ZINCRBY {key} {amount} {element}"),
        };
        let id = ops.begin(self.id, database, command);
        counter.increments.push(id);
        (id, place, amount)
    }

    /// Increments two counters, which often have different homes.
    async fn increment_in_script(&mut self, database: u32) {
        let (first, string, by) = self.begin_increment(database, CounterKind::NewString);
        let (second, field, field_by) = self.begin_increment(database, CounterKind::Field);
        let command = format!("EVAL \"{INCREMENT_SCRIPT}\" 2 {} {} {by} {} {field_by}", string.key, field.key, field.element);
        let replies = self.connection.send(database, &command).await.into_parts(2);
        for (id, reply) in [first, second].into_iter().zip(replies) {
            self.end(id, reply);
        }
    }

    /// Begins the write of a new key or element. The large set is replicated as changes, and the small ones often become empty.
    fn begin_item(&mut self, database: u32) -> OpId {
        let RedisHistory { ops, eventual, .. } = &mut *lock(&self.shared.redis);
        let number = ops.next_id().0;
        let (name, small) = (format!("i{number}"), format!("small{}", number / 200));
        let whole = |removal, command| (name.clone(), String::new(), removal, command);
        let part = |key: &str, remove, command| (key.to_owned(), name.clone(), Removal::Element(remove), command);
        let (key, element, removal, command) = match self.rng.random_range(0..12) {
            0 => whole(Removal::Delete, format!("SET {name} value")),
            1 => whole(Removal::Delete, format!("HSET {name} a 1 b 2")),
            2 => whole(Removal::Delete, format!("INCR {name}")),
            3 => whole(Removal::Expire, format!("SADD {name} a b")),
            4 => part("hash", "HDEL", format!("HSET hash {name} value")),
            5 => part("scores", "ZREM", format!("ZADD scores {number} {name}")),
            6 | 7 => part(&small, "SREM", format!("SADD {small} {name}")),
            _ => part("large", "SREM", format!("SADD large {name}")),
        };
        let write = ops.begin(self.id, database, command);
        eventual.keys.entry(database).or_default().insert(key.clone());
        eventual.items.push(Item { place: Place { database, key, element }, removal, write, removals: Vec::new() });
        write
    }

    fn begin_removal(&mut self, database: u32) -> Option<OpId> {
        let RedisHistory { ops, eventual, .. } = &mut *lock(&self.shared.redis);
        let age = self.rng.random_range(0..RECENT_ITEMS) * if self.rng.random_ratio(1, 4) { 5 } else { 1 };
        let item = eventual.items.iter_mut().rev().filter(|item| item.place.database == database).nth(age)?;
        let Place { key, element, .. } = &item.place;
        let command = match item.removal {
            Removal::Delete => format!("DEL {key}"),
            Removal::Expire => format!("PEXPIRE {key} {}", self.rng.random_range(100..2_000)),
            Removal::Element(remove) => format!("{remove} {key} {element}"),
        };
        item.removals.push(ops.begin(self.id, database, command));
        item.removals.last().copied()
    }

    /// Gives a key a deadline and removes it again. This must neither lose the key nor undo a concurrent `DEL`.
    async fn change_expiry(&mut self, database: u32) {
        let age = self.rng.random_range(0..RECENT_ITEMS / 3);
        let is_candidate = |item: &&Item| item.place.database == database && item.removal == Removal::Delete;
        let key = lock(&self.shared.redis).eventual.items.iter().rev().filter(is_candidate).nth(age).map(|item| item.place.key.clone());
        let Some(key) = key else { return };
        let ids = [self.begin(database, format!("EXPIRE {key} 100000")), self.begin(database, format!("PERSIST {key}"))];
        self.send(database, &ids, true).await;
    }

    async fn send_mixed(&mut self, database: u32) {
        let keys = [0, 1].map(|_| format!("mixed{}", self.rng.random_range(0..3)));
        let template = MIXED_COMMANDS[self.rng.random_range(0..MIXED_COMMANDS.len())];
        let command = template.replace('$', &keys[0]).replace('%', &keys[1]).replace('#', &self.rng.random_range(1..4).to_string());
        lock(&self.shared.redis).eventual.keys.entry(database).or_default().extend(keys);
        let reply = self.connection.send(database, &command).await;
        self.shared.record(format_args!("redis {} in {database} {command}: {reply}", self.id.daemon));
    }

    async fn use_strong(&mut self) {
        let number = self.rng.random_range(0..2);
        let (counter, lock_key) = (format!("counter{number}"), format!("lock{number}"));
        match self.rng.random_range(0..100) {
            0..25 => drop(self.on_counter(&counter, CounterOp::Increment).await),
            25..35 => drop(self.on_counter(&counter, CounterOp::Read).await),
            35..50 => self.swap(&counter).await,
            50..60 => self.increment_both().await,
            60..85 => {
                let (token, reply) = self.on_lock(&lock_key, LockOp::Acquire).await;
                if reply.text().is_some() {
                    self.on_lock(&lock_key, LockOp::Release(token)).await;
                }
            }
            // This frees the locks of clients that have crashed, and competes with those that have not.
            _ => {
                if let Some(token) = self.on_lock(&lock_key, LockOp::Read).await.1.number() {
                    self.on_lock(&lock_key, LockOp::Release(token)).await;
                }
            }
        }
    }

    fn begin_on_counter(&self, key: &str, op: CounterOp) -> OpId {
        let command = match op {
            CounterOp::Read => format!("GET {key}"),
            CounterOp::Increment => format!("INCR {key}"),
            CounterOp::Swap(value) => format!("SET {key} {value}"),
        };
        let id = self.begin(STRONG, command);
        lock(&self.shared.redis).strong.counters.entry(key.to_owned()).or_default().push((id, op));
        id
    }

    async fn on_counter(&mut self, key: &str, op: CounterOp) -> Reply {
        let id = self.begin_on_counter(key, op);
        self.send(STRONG, &[id], matches!(op, CounterOp::Swap(_))).await
    }

    /// Increments a counter with `WATCH`, `GET` and `SET`.
    async fn swap(&mut self, key: &str) {
        if self.connection.send(STRONG, &format!("WATCH {key}")).await.text().is_some()
            && let Some(value) = self.on_counter(key, CounterOp::Read).await.number()
        {
            self.on_counter(key, CounterOp::Swap(value + 1)).await;
        }
        self.connection.send(STRONG, "UNWATCH").await;
    }

    /// Increments two counters in one transaction. Nothing else writes them, so they must stay equal.
    async fn increment_both(&mut self) {
        let ids = ["left", "right"].map(|key| self.begin_on_counter(key, CounterOp::Increment));
        self.send(STRONG, &ids, true).await;
        let ops = &lock(&self.shared.redis).ops;
        if ops[ids[0]].reply() != ops[ids[1]].reply() {
            lock(&self.shared.history).violate(ViolationKind::NotLinearizable, format!("a transaction was split:{}", ops.describe(ids)));
        }
    }

    /// Returns the token that an acquisition uses, and the reply.
    async fn on_lock(&mut self, key: &str, op: LockOp) -> (u64, Reply) {
        let token = lock(&self.shared.redis).ops.next_id().0 as u64;
        let command = match op {
            LockOp::Read => format!("GET {key}"),
            LockOp::Acquire => format!("SET {key} {token} NX EX 100000"),
            LockOp::Release(token) => format!("EVAL \"{RELEASE_SCRIPT}\" 1 {key} {token}"),
        };
        let id = self.begin(STRONG, command);
        lock(&self.shared.redis).strong.locks.entry(key.to_owned()).or_default().push((id, op));
        (token, self.send(STRONG, &[id], false).await)
    }
}

/// Adds a final read of every strong key to the history. Returns whether all succeeded.
pub(super) async fn read_strong_keys(shared: &Shared, node: &Node, daemon: usize) -> bool {
    let id = ClientId { daemon, incarnation: 0, number: CLIENTS };
    let mut client = Client { shared, connection: Connection::open(node), id, rng: StdRng::seed_from_u64(0) };
    let counters: Vec<String> = lock(&shared.redis).strong.counters.keys().cloned().collect();
    let locks: Vec<String> = lock(&shared.redis).strong.locks.keys().cloned().collect();
    let mut replies = Vec::new();
    for key in counters {
        replies.push(client.on_counter(&key, CounterOp::Read).await);
    }
    for key in locks {
        replies.push(client.on_lock(&key, LockOp::Read).await.1);
    }
    !replies.iter().any(|reply| matches!(reply, Reply::Error(_)))
}
