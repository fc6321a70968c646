//! Compares this crate, and the daemon that serves it, with a real Redis 7.0. `run` installs it and starts these tests.

mod daemon;
mod generator;
mod large_collections;
mod pair;
mod redis;
mod scripts;
mod streams;
#[path = "../support/mod.rs"]
mod support;

use std::assert_matches;
use std::collections::BTreeSet;
use std::ops::Range;

use isochrone_redis::{Command, Limits, Protocol, Reply, RequestParser, Value};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::generator::{KEYS, concatenation, generate, mutate, templates};
use crate::pair::{Pair, name_of};
use crate::redis::{Frame, Redis};
use crate::support::{Words, eval, words};

const PROTOCOLS: [Protocol; 2] = [Protocol::Resp2, Protocol::Resp3];

/// Even seeds use RESP2, and odd ones RESP3.
fn seeds() -> Range<u64> {
    isochrone_pins::seeds(2, 20)
}

/// Whether the two are meant to differ on `command`.
fn is_known_difference(pair: &Pair, command: &Words) -> bool {
    let name = name_of(command);
    let has = |word: &str| command.iter().any(|other| other.eq_ignore_ascii_case(word.as_bytes()));
    let has_different_scores = |key: &Vec<u8>| match pair.database.replica.get(&key[..]).map(|entry| &entry.value) {
        Some(Value::SortedSet(set)) => set.iter().map(|(_, score)| score.to_bits()).collect::<BTreeSet<_>>().len() > 1,
        _ => false,
    };
    let arguments: Vec<_> = command[if command[0] == b"eval" { 3 } else { 0 }..].iter().map(Vec::as_slice).collect();
    let has_unsupported_key = Command::resolve(&arguments).is_ok_and(|call| call.keys(&arguments).any(|key| !pair.supports(key)));
    let lacks_lists = pair.daemon.is_some() && !pair.is_strong && Command::named(name.as_bytes()).is_some_and(Command::needs_strong_keys);
    let sets_deadline = name.contains("expire") || name.ends_with("setex") || ["ex", "px", "exat", "pxat"].into_iter().any(has);
    // Ranges by name are defined only if all scores are equal.
    ((name.contains("lex") || has("bylex")) && command.iter().any(has_different_scores))
        // The limit on values is lower, and its message names it.
        || (name == "setrange" && has("9223372036854775807"))
        || has_unsupported_key
        || lacks_lists
        // Whether such a key is deleted or expires first is a race.
        || (pair.has_subscribers && sets_deadline && ["1", "2", "3"].into_iter().any(has))
        // Redis calls a timeout that overflows negative.
        || (name.starts_with('b') && (has("9223372036854775807") || has("99999999999999999999")))
        // A daemon stores deadlines in microseconds, which ends in the year 586,524.
        || (pair.daemon.is_some() && (name == "pexpireat" || has("pxat")) && has("9223372036854775807"))
        // Pages and cursors are opaque.
        || (pair.has_large_keys && ["hscan", "sscan", "zscan"].contains(&name.as_str()))
        || (["scan", "sscan"].contains(&name.as_str()) && !(command.ends_with(&words("count 1000")) && has("0")))
}

/// Compares generated commands: alone, malformed, in transactions and in scripts. Returns the names of those that succeeded.
fn compare_generated(pair: &mut Pair, seed: u64, steps: usize) -> BTreeSet<String> {
    let (templates, mut random, mut succeeded) = (templates(), StdRng::seed_from_u64(seed), BTreeSet::new());
    for step in 0..steps {
        pair.context = format!("seed {seed}, step {step}:");
        let next = |random: &mut StdRng| generate(templates.choose(random).expect("a template"), random);
        let mut commands = vec![next(&mut random)];
        match random.random_range(0..10) {
            0 | 1 => mutate(&mut commands[0], &mut random),
            2 => commands[0] = eval("return redis.call(unpack(ARGV))", &commands[0]),
            3 => commands[0] = eval("redis.setresp(3) return redis.pcall(unpack(ARGV))", &commands[0]),
            4 => commands.extend((0..4).map(|_| next(&mut random)).filter(|command| name_of(command) != "spop")),
            _ => {}
        }
        if commands.len() > 1 && name_of(&commands[0]) == "spop" {
            commands.rotate_left(1);
        }
        commands.retain(|command| !is_known_difference(pair, command));
        // Outside a transaction it would wait.
        if let [only] = &commands[..]
            && Command::named(&only[0])
                .is_some_and(|command| command.needs_strong_keys() && command.name().starts_with('b') && command.accepts(only.len()))
        {
            commands.insert(0, words("ping"));
        }
        let Some(last) = commands.last() else { continue };
        if pair.compare(&commands) {
            succeeded.insert(name_of(last));
        }
        if name_of(last) == "spop" {
            // The two have removed different members.
            last.iter().for_each(|key| pair.delete(key));
        }
        pair.delete_expiring_keys();
        let is_written = |key: &&[u8]| pair.supports(key) && commands.iter().flatten().any(|word| word == key);
        let written: Vec<_> = KEYS.into_iter().filter(is_written).collect();
        written.into_iter().for_each(|key| pair.compare_contents(key));
    }
    succeeded
}

#[test]
fn generated_commands_get_the_same_replies_alone_in_transactions_and_in_scripts() {
    let compare = |seed| compare_generated(&mut Pair::new(PROTOCOLS[seed as usize % 2]), seed, 10_000);
    let succeeded: BTreeSet<String> = isochrone_pins::seeds(2, 60).flat_map(compare).collect();
    let untested = Command::all().iter().map(Command::name).filter(|name| !succeeded.contains(*name));
    assert_eq!(untested.collect::<Vec<_>>(), ["eval", "eval_ro", "evalsha", "evalsha_ro", "memory", "script"], "other tests cover these");
}

#[test]
fn a_sorted_set_of_thousands_has_the_same_ranks_and_ranges() {
    let mut random = StdRng::seed_from_u64(seeds().start);
    let mut pair = Pair::new(Protocol::Resp3);
    for _ in 0..400 {
        let mut number = |max: i32| random.random_range(0..max);
        let members: String = (0..20).map(|_| format!(" {} m{}", number(500), number(5000))).collect();
        let (rank, score, member) = (number(3000), number(500), number(5000));
        for command in [
            format!("zadd z{members}"),
            format!("zrevrank z m{member}"),
            format!("zrange z {rank} {} rev withscores", rank + 300),
            format!("zrange z ({score} +inf byscore limit {} 5", number(600)),
            format!("zremrangebyscore z {score} {score}"),
        ] {
            assert!(pair.compare(&[words(&command)]));
        }
    }
    assert_matches!(pair.database.run(&[words("zcard z")])[..], [Reply::Integer(2000..)]);
    pair.compare_contents(b"z");
}

#[test]
fn arities_key_positions_and_write_flags_are_those_of_redis() {
    let server = Redis::start();
    let mut redis = server.connect(Protocol::Resp2);
    for command in Command::all() {
        let info = redis.call(&words(&format!("command info {}", command.name()))).2.remove(0).2;
        assert_eq!(info[1].1, command.arity().to_string().as_bytes(), "{}", command.name());
        let writes = info[2].2.iter().any(|flag| flag.1 == b"write") || ["eval", "evalsha", "publish"].contains(&command.name());
        assert_eq!(command.may_write(), writes, "{}", command.name());
    }
    let mut random = StdRng::seed_from_u64(0);
    for template in templates().into_iter().chain(["eval V 2 K K V", "evalsha_ro V 1 K V"]) {
        let call = generate(template, &mut random);
        let arguments: Vec<_> = call.iter().map(Vec::as_slice).collect();
        let expected = redis.call(&[words("command getkeys"), call.clone()].concat()).2;
        let keys: Vec<_> = Command::resolve(&arguments).expect("a command").keys(&arguments).collect();
        assert_eq!(keys, expected.iter().map(|key| &key.1[..]).collect::<Vec<_>>(), "{template}");
    }
}

#[test]
fn inline_commands_and_malformed_frames_are_parsed_alike() {
    let mut random = StdRng::seed_from_u64(seeds().start);
    let server = Redis::start();
    let mut redis = server.connect(Protocol::Resp2);
    // The error for an unknown command quotes its arguments.
    let lines = (0..3000).map(|_| {
        let text = concatenation("_ _ \t a b \" \" ' \\ \\n \\x41 \\x4 \\\" \\'", 8, &mut random);
        format!("unknown {}\r\n", String::from_utf8_lossy(&text).replace('_', " "))
    });
    let frames =
        ["*x\r\n", "*01\r\n", "*99999999999\r\n", "*1\r\n+a\r\n", "*1\r\n$-1\r\n", "*1\r\n$x\r\n", "*1\r\n$9999999999\r\n", " x\n"];
    for request in lines.chain(frames.map(String::from)) {
        let expected = redis.send(request.as_bytes());
        let reply = match RequestParser::default().parse(request.as_bytes(), &Limits::default()) {
            Ok(request) => Command::resolve(&request.expect("a whole request").arguments).expect_err("an unknown command"),
            Err(error) => {
                redis = server.connect(Protocol::Resp2);
                Reply::error(&format!("ERR {error}"))
            }
        };
        assert_eq!(Frame::of(&reply, Protocol::Resp2), expected, "{request:?}");
    }
}
