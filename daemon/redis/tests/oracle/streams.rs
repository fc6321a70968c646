//! Compares all that several connections receive: replies, messages, keyspace events and invalidations, and their order.
//!
//! Replies and messages must be equal. A daemon may repeat an invalidation, so those are compared by their result: at every other
//! frame, a client may have cached only keys that it would also have with Redis.

use std::collections::BTreeSet;

use isochrone_redis::Protocol::{self, Resp2, Resp3};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::daemon::{Cluster, DATABASES, STRONG_DATABASE};
use crate::pair::Pair;
use crate::redis::{Connection, Frame, Redis};
use crate::support::words;
use crate::{compare_generated, seeds};

/// Each connection's protocol, its tracking options, and the connection that gets its invalidations.
const CLIENTS: [(Protocol, Option<&str>, usize); 9] = [
    (Resp3, Some("on"), 0),
    (Resp3, Some("on optin"), 1),
    (Resp2, None, 2),
    (Resp3, Some("on"), 5),
    (Resp2, Some("on"), 6),
    (Resp3, None, 5),
    (Resp2, None, 6),
    (Resp3, Some("on bcast"), 7),
    (Resp3, None, 8),
];
/// The others only listen.
const SENDERS: usize = 5;
const OPT_IN: usize = 1;
const BROADCAST: usize = 7;
const SUBSCRIPTIONS: [(usize, &str); 4] =
    [(6, "subscribe __redis__:invalidate"), (6, "subscribe news"), (8, "psubscribe n*"), (0, "subscribe own")];
/// `fixed` is never written, so it must stay cached.
const KEYS: [&str; 5] = ["a", "b", "h", "s", "fixed"];

/// Commands, and the keys that the client may cache after the last of them.
const REQUESTS: &[(&str, &[&str])] = &[
    ("get a", &["a"]),
    ("mget b a fixed", &["a", "b", "fixed"]),
    ("hgetall h", &["h"]),
    ("scard s", &["s"]),
    ("exists a s h", &["a", "s", "h"]),
    ("eval return(redis.call('get',KEYS[1])) 1 b", &["b"]),
    ("multi; get a; hlen h; incr b; publish news first; exec", &["a", "h"]),
    ("multi; get b; incr b; exec", &["b"]),
    ("set a 1", &[]),
    ("mset b 2 a 3", &[]),
    ("setnx b 4", &[]),
    ("rename a b", &[]),
    ("del b s", &[]),
    ("expire a 100000", &[]),
    ("hincrby h f 1", &[]),
    ("hdel h f", &[]),
    ("sadd s x", &[]),
    ("sunionstore s s fixed", &[]),
    ("eval return(redis.call('incr','a')) 0", &[]),
    ("eval return(redis.call('publish','news',redis.call('incr',KEYS[1]))) 1 b", &[]),
    ("publish news second", &[]),
    ("publish own third", &[]),
];

type Cache = BTreeSet<String>;

struct Clients {
    connections: Vec<Connection>,
    /// By the connection that gets the invalidations.
    caches: Vec<Cache>,
    /// The replies and messages, each with its connection and what that had cached before it.
    frames: Vec<(usize, Frame, Cache)>,
}

impl Clients {
    fn connect(connect: impl Fn(Protocol) -> Connection) -> Self {
        let mut connections = Vec::from(CLIENTS.map(|(protocol, ..)| connect(protocol)));
        for (client, (_, options, target)) in CLIENTS.into_iter().enumerate() {
            let Some(options) = options else { continue };
            let mut command = words(&format!("client tracking {options}"));
            if target != client {
                command.extend([b"redirect".to_vec(), connections[target].call(&words("client id")).1]);
            }
            assert_eq!(connections[client].call(&command).1, b"OK");
        }
        for (client, command) in SUBSCRIPTIONS {
            connections[client].call(&words(command));
        }
        Self { connections, caches: vec![Cache::new(); CLIENTS.len()], frames: Vec::new() }
    }

    /// Reads up to and including the next reply.
    fn receive(&mut self, client: usize) {
        loop {
            let frame = self.connections[client].receive();
            let has = |index: usize, text: &str| frame.2.get(index).is_some_and(|item| item.1 == text.as_bytes());
            if has(0, "invalidate") || has(1, "__redis__:invalidate") {
                let keys = &frame.2[frame.2.len() - 1].2;
                assert!(keys.len() == 1 || (client == BROADCAST && !keys.is_empty()), "{frame:?}");
                assert!(keys.iter().all(|key| key.1 != b"fixed"), "{frame:?}");
                self.caches[client].retain(|cached| keys.iter().all(|key| key.1 != cached.as_bytes()));
                continue;
            }
            let is_message = has(0, "message") || has(0, "pmessage");
            self.frames.push((client, frame, self.caches[client].clone()));
            if !is_message {
                return;
            }
        }
    }

    /// Sends a pipeline, and then reads all that each connection has been sent.
    fn step(&mut self, client: usize, requests: &[(String, &[&str])]) -> Vec<(usize, Frame, Cache)> {
        self.caches[BROADCAST] = KEYS.map(String::from).into();
        self.connections[client].write(&Vec::from_iter(requests.iter().flat_map(|(commands, _)| commands.split("; ")).map(words)));
        for (commands, keys) in requests {
            for _ in commands.split("; ") {
                self.receive(client);
            }
            self.caches[CLIENTS[client].2].extend(keys.iter().copied().map(String::from));
        }
        for client in 0..CLIENTS.len() {
            self.connections[client].write(&[words("ping")]);
            self.receive(client);
        }
        std::mem::take(&mut self.frames)
    }
}

#[test]
fn every_connection_gets_the_same_replies_messages_and_invalidations() {
    // With more regions than replicas, some commands are forwarded.
    let cluster = Cluster::start(5);
    for (seed, database) in seeds().flat_map(|seed| DATABASES.map(|database| (seed, database))) {
        let redis = Redis::start();
        let mut ours = Clients::connect(|protocol| cluster.connect(database, protocol));
        let mut theirs = Clients::connect(|protocol| redis.connect(protocol));
        let mut random = StdRng::seed_from_u64(seed);
        for step in 0..200 {
            let client = random.random_range(0..SENDERS);
            // A redirected invalidation has no order against the replies of a pipeline.
            let count = if CLIENTS[client].2 == client { random.random_range(1..5) } else { 1 };
            let mut requests = Vec::new();
            for _ in 0..count {
                let (commands, keys) = REQUESTS.choose(&mut random).expect("a request");
                let caching = if client == OPT_IN && !keys.is_empty() { "client caching yes; " } else { "" };
                requests.push((format!("{caching}{commands}"), *keys));
            }
            for (ours, expected) in ours.step(client, &requests).into_iter().zip(theirs.step(client, &requests)) {
                assert!(
                    ours.0 == expected.0 && ours.1 == expected.1 && ours.2.is_subset(&expected.2),
                    "seed {seed}, database {database}, step {step}, client {client}: {requests:?}\n   ours: {ours:?}\n  Redis: {expected:?}"
                );
            }
        }
    }
}

/// Reads keyspace events up to the message `end`.
fn events_until_end(subscriber: &mut Connection) -> Vec<Frame> {
    std::iter::repeat_with(|| subscriber.receive()).take_while(|frame| frame.2[0].1 == b"pmessage").collect()
}

#[test]
fn generated_commands_cause_the_same_keyspace_events_in_every_region() {
    for seed in seeds() {
        // The sweep would report the flushed keys of an earlier seed.
        let cluster = Cluster::start(5);
        for database in DATABASES {
            let mut pair = Pair::new(Resp3);
            pair.daemon = Some(cluster.connect(database, Resp3));
            pair.is_strong = database == STRONG_DATABASE;
            pair.has_subscribers = true;
            pair.redis.pipeline(&[words(&format!("select {database}")), words("config set notify-keyspace-events KEA")]);
            let mut subscribers = [pair.server.connect(Resp2), cluster.connect_to(0, Resp2), cluster.connect_to(3, Resp2)];
            for subscriber in &mut subscribers {
                subscriber.pipeline(&[
                    words(&format!("select {database}")),
                    words(&format!("psubscribe __key*@{database}__:*")),
                    words("subscribe end"),
                ]);
            }
            let daemon = pair.daemon.as_mut().expect("a daemon");
            assert!((0..100_000).any(|_| daemon.call(&words("pubsub numsub end")).2[1].1 == b"2"), "a subscription is not counted");
            compare_generated(&mut pair, seed * 3 + u64::from(database), 800);
            for publisher in [&mut pair.redis, pair.daemon.as_mut().expect("a daemon")] {
                publisher.call(&words("publish end now"));
            }
            let [expected, near, far] = subscribers.each_mut().map(events_until_end);
            assert!(expected.len() > 200);
            for ours in [near, far] {
                let same = ours.iter().zip(&expected).take_while(|(ours, expected)| ours == expected).count();
                let around = |events: &[Frame]| {
                    Vec::from_iter(events.iter().skip(same.saturating_sub(4)).take(8).map(|event| event.2[2..].to_vec()))
                };
                assert_eq!(around(&ours), around(&expected), "seed {seed}, database {database}, event {same}");
            }
        }
    }
}
