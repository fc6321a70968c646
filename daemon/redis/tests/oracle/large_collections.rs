//! Durable collections that are large enough to stay on disk, compared with Redis (R15).

use std::collections::BTreeSet;

use isochrone_redis::Protocol;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::daemon::Cluster;
use crate::pair::Pair;
use crate::redis::Connection;
use crate::support::{Words, words};
use crate::{compare_generated, seeds};

const DURABLE_DATABASE: u8 = 1;
const ELEMENTS: i32 = 700;

/// `#` is a number below 900, and `%` one below 20.
const TEMPLATES: &str = "
    zadd z1 # m#; zadd z1 % m# % m# # m#; zincrby z1 -% m#; zrem z1 m# m#; zpopmin z1 %; zpopmax z1; zremrangebyrank z1 -% -%;
    zremrangebyscore z1 # (%; zremrangebyscore z1 3% 3%; zcard z1; zscore z1 m#; zrank z1 m#; zrevrank z1 m#; zrange z1 # # withscores;
    zrange z1 0 %; zrange z1 0 % rev; zrange z1 (# +inf byscore limit % %; zrange z1 # % byscore rev limit # 5; zcount z1 # #;
    zrem lex m#; zadd lex 0 m#; zrangebylex lex [m# (m# limit % 9; zlexcount lex - [m#; zinter 2 z1 few withscores; zdiff 2 few z1;
    hset h1 m# #; hdel h1 m# m#; hincrby h1 m# 1; hget h1 m#; hlen h1; hsetnx h1 m# x; hkeys h1;
    sadd set1 m#; srem set1 m# m#; smove set1 few m#; smove few set1 m#; sismember set1 m#; scard set1; sinter few set1; sdiff few set1";

fn pair_with(cluster: &Cluster, protocol: Protocol) -> Pair {
    let mut pair = Pair::new(protocol);
    pair.daemon = Some(cluster.connect(DURABLE_DATABASE, protocol));
    pair.has_large_keys = true;
    pair
}

/// Adds elements to the collections that the generated commands use, unless they have another type by now.
fn fill(pair: &mut Pair) {
    let elements = |element: fn(i32) -> String| String::from_iter((0..ELEMENTS).map(element));
    let fields = elements(|number| format!(" m{number} {number}"));
    let scores = elements(|number| format!(" {} m{number}", number / 2 - 5));
    let members = elements(|number| format!(" m{number}"));
    let names = elements(|number| format!(" 0 m{number}"));
    for command in [
        format!("hset h1{fields}"),
        format!("sadd set1{members}"),
        format!("sadd set2{members}"),
        format!("zadd z1{scores}"),
        format!("zadd z2{scores}"),
        format!("zadd lex{names}"),
    ] {
        let command = words(&command);
        if !pair.compare(std::slice::from_ref(&command)) {
            pair.delete(&command[1]);
            assert!(pair.compare(&[command]));
        }
    }
}

fn expand(template: &str, random: &mut StdRng) -> Words {
    let expand = |letter| match letter {
        '#' => random.random_range(0..900).to_string(),
        '%' => random.random_range(0..20).to_string(),
        _ => String::from(letter),
    };
    words(&String::from_iter(template.trim().chars().map(expand)))
}

#[test]
fn generated_commands_get_the_same_replies_from_stored_collections() {
    for (regions, protocol) in [(3, Protocol::Resp3), (5, Protocol::Resp2)] {
        let cluster = Cluster::start(regions);
        for seed in seeds() {
            let mut pair = pair_with(&cluster, protocol);
            for round in 0..10 {
                fill(&mut pair);
                compare_generated(&mut pair, seed * 100 + round, 60);
            }
        }
    }
}

#[test]
fn a_transaction_sees_its_own_writes_in_the_ranks_and_ranges_of_a_stored_collection() {
    let cluster = Cluster::start(3);
    let templates = Vec::from_iter(TEMPLATES.split(';'));
    for seed in seeds() {
        let mut random = StdRng::seed_from_u64(seed);
        let mut pair = pair_with(&cluster, Protocol::Resp3);
        for step in 0..100 {
            pair.context = format!("seed {seed}, step {step}:");
            if step % 10 == 0 {
                fill(&mut pair);
            }
            let commands = Vec::from_iter((0..60).map(|_| expand(templates.choose(&mut random).expect("a template"), &mut random)));
            pair.compare(&commands);
        }
        for key in ["z1", "lex", "h1", "set1"] {
            pair.compare_contents(key.as_bytes());
        }
    }
}

/// The cursor and the members of a page.
fn scan(connection: &mut Connection, commands: &[Words]) -> (String, Vec<Vec<u8>>) {
    let mut reply = connection.run(commands).pop().expect("a reply").2;
    (String::from_utf8_lossy(&reply[0].1).into(), reply.remove(1).2.into_iter().map(|member| member.1).collect())
}

/// A collection can move between the disk and memory during a scan, so both must have the same cursors.
#[test]
fn a_scan_of_a_stored_set_has_the_pages_of_one_in_memory_while_both_are_written() {
    let cluster = Cluster::start(3);
    let mut connections = [0, DURABLE_DATABASE].map(|database| cluster.connect(database, Protocol::Resp2));
    let members = String::from_iter((0..3000).map(|number| format!(" m{number}")));
    for connection in &mut connections {
        connection.call(&words(&format!("sadd set{members}")));
    }
    let mut random = StdRng::seed_from_u64(seeds().start);
    let mut found = BTreeSet::new();
    let mut cursor = "0".to_owned();
    loop {
        let mut commands =
            Vec::from_iter((0..30).flat_map(|_| ["srem set m#", "sadd set new#"]).map(|template| expand(template, &mut random)));
        commands.push(words(&format!("sscan set {cursor} count 150")));
        let [cached, stored] = connections.each_mut().map(|connection| scan(connection, &commands));
        assert_eq!(cached, stored);
        found.extend(stored.1);
        cursor = stored.0;
        if cursor == "0" {
            break;
        }
    }
    assert!((900..3000).all(|number| found.contains(format!("m{number}").as_bytes())));
}
