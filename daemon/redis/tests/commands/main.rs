//! What a comparison with Redis cannot show: exact times, effects, limits, random selection and the script sandbox.

mod requests;
mod sandbox;
#[path = "../support/mod.rs"]
mod support;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use isochrone_redis::{Amount, Command, Effect, Protocol, Reply};

use crate::support::{Database, Words, words};

impl Database {
    /// The reply in RESP2, with spaces for line breaks.
    fn text(&mut self, command: Words) -> String {
        let mut output = Vec::new();
        self.run(&[command])[0].encode(Protocol::Resp2, &mut output);
        String::from_utf8_lossy(&output).replace("\r\n", " ").trim_end().to_owned()
    }

    fn call(&mut self, line: &str) -> String {
        self.text(words(line))
    }

    fn effects(&mut self, line: &str) -> Vec<Effect> {
        self.call(line);
        self.last_outcome.effects.iter().map(|(_, effect)| effect.clone()).collect()
    }

    fn strings(&mut self, line: &str) -> Vec<Bytes> {
        fn flatten(reply: Reply) -> Vec<Bytes> {
            match reply {
                Reply::Bulk(string) => vec![string],
                Reply::Array(items) | Reply::Set(items) => items.into_iter().flat_map(flatten).collect(),
                other => panic!("unexpected {other:?}"),
            }
        }
        flatten(self.run(&[words(line)]).remove(0))
    }
}

#[test]
fn the_table_of_commands_is_sorted_and_has_no_duplicates() {
    assert!(Command::all().is_sorted_by(|first, second| first.name() < second.name()));
}

#[test]
fn a_command_is_found_by_its_whole_name_in_any_case() {
    for name in Command::all().iter().map(Command::name) {
        assert_eq!(Command::named(name.to_uppercase().as_bytes()).map(Command::name), Some(name));
        assert!([format!("{name}\0"), format!("\0{name}"), String::new()].iter().all(|other| Command::named(other.as_bytes()).is_none()));
    }
}

#[test]
fn a_key_exists_through_the_millisecond_of_its_expiry() {
    let mut database = Database::new();
    database.call("set key value px 1500");
    assert_eq!([database.call("ttl key"), database.call("expiretime key")], [":2", ":1002"]);
    database.now_ms += 1;
    assert_eq!([database.call("ttl key"), database.call("pttl key")], [":1", ":1499"]);
    database.now_ms += 1499;
    assert_eq!([database.call("pttl key"), database.call("get key")], [":0", "$5 value"]);
    database.now_ms += 1;
    assert_eq!(database.effects("get key"), [Effect::Expired]);
    assert_eq!(database.call("ttl key"), ":-2");
}

#[test]
fn a_write_to_an_expired_key_starts_without_its_value_type_and_expiry() {
    let mut database = Database::new();
    for (write, reply) in [("incr key", ":1"), ("sadd key a", ":1"), ("append key x", ":1"), ("set key x nx keepttl", "+OK")] {
        database.call("set key 41 px 1");
        database.now_ms += 2;
        assert_eq!(database.call(write), reply);
        assert_eq!(database.last_outcome.effects[0].1, Effect::Expired);
        assert_eq!(database.call("ttl key"), ":-1");
    }
}

#[test]
fn effects_keep_what_concurrent_writes_need_for_merging() {
    let mut database = Database::new();
    database.call("set count 10");
    assert_eq!(database.effects("decrby count 3"), [Effect::Increment { by: Amount::Integer(-3), result: "7".into() }]);
    assert_eq!(database.effects("incrbyfloat count 0.5"), [Effect::Increment { by: Amount::Float(0.5), result: "7.5".into() }]);
    database.call("hset hash a 1 b 2");
    assert_eq!(
        database.effects("hincrby hash a 2"),
        [Effect::IncrementField { field: "a".into(), by: Amount::Integer(2), result: "3".into() }]
    );
    database.call("zadd scores 1 a 2 b");
    assert_eq!(database.effects("zincrby scores 2 a"), [Effect::IncrementScore { member: "a".into(), by: 2.0, result: 3.0 }]);
    assert_eq!(database.effects("zpopmin scores 9"), [Effect::Remove("b".into()), Effect::Remove("a".into())]);
    database.call("sadd set a");
    assert_eq!(database.effects("sadd set a"), [Effect::AddMember("a".into())]);
    assert_eq!(database.effects("del missing"), [Effect::Delete]);
    assert_eq!(database.effects("set count 1 nx"), []);
}

#[test]
fn a_command_that_exceeds_a_limit_names_it_and_changes_nothing() {
    let mut database = Database::new();
    (database.limits.key_bytes, database.limits.value_bytes, database.limits.members, database.limits.listed_keys) = (4, 20, 3, 2);
    database.run(&["set text 0123456789", "hset hash a 0123456789", "sadd set a b", "sadd more c d"].map(words));
    let before = database.replica.clone();
    for (line, message) in [
        ("mset a 1 longer 2", "key of 6 bytes exceeds the limit of 4 bytes"),
        ("append text 0123456789x", "maximum allowed size of 20 bytes"),
        ("setrange text 9223372036854775807 x", "maximum allowed size of 20 bytes"),
        ("hset hash a 01234567890 b 0123456789", "maximum allowed size of 20 bytes"),
        ("sadd set c d", "limit of 3 elements"),
        ("sunionstore text set more", "limit of 3 elements"),
        ("srandmember set -9223372036854775808", "at least -3"),
        (&format!("keys {}", "?".repeat(2049)), "pattern exceeds the limit of 2048 bytes"),
        ("publish longer a", "a channel may have at most 4 bytes"),
        ("keys *", "more than 2 keys; use SCAN"),
    ] {
        let reply = database.call(line);
        assert!(reply.starts_with("-LIMIT") && reply.contains(message), "{line}: {reply}");
        assert_eq!(database.replica, before, "{line}");
    }
    database.limits.members = 0;
    assert_eq!(database.call("srem set a"), ":1", "a collection that is over a lowered limit can shrink");
}

#[test]
fn a_scan_returns_every_member_that_stays_while_others_come_and_go() {
    let mut database = Database::new();
    let members = |prefix: &str, count: usize| (0..count).map(|index| format!(" {prefix}{index}")).collect::<String>();
    database.call(&format!("sadd set{}{}", members("stays", 600), members("leaves", 600)));
    let (mut cursor, mut seen, mut pages) = ("0".to_owned(), Vec::new(), 0);
    while pages == 0 || cursor != "0" {
        let mut page = database.strings(&format!("sscan set {cursor} count 20 match stays*"));
        cursor = String::from_utf8_lossy(&page.remove(0)).into_owned();
        seen.extend(page);
        pages += 1;
        database.call(&format!("srem set{}", members("leaves", pages * 15)));
        database.call(&format!("sadd set{}", members("new", pages * 5)));
    }
    assert!(pages > 30);
    assert_eq!((seen.len(), seen.iter().collect::<BTreeSet<_>>().len()), (600, 600));
}

#[test]
fn random_members_are_distinct_or_repeated_as_requested_and_evenly_spread() {
    let mut database = Database::new();
    database.call("sadd set a b c d e");
    for (count, is_distinct) in [(3, true), (-3, false)] {
        let samples: Vec<_> = (0..1000).map(|_| database.strings(&format!("srandmember set {count}"))).collect();
        assert_eq!(samples.iter().all(|sample| sample.iter().collect::<BTreeSet<_>>().len() == 3), is_distinct);
        let mut frequencies = BTreeMap::<_, u32>::new();
        samples.into_iter().flatten().for_each(|member| *frequencies.entry(member).or_default() += 1);
        assert!(frequencies.len() == 5 && frequencies.values().all(|frequency| (520..680).contains(frequency)), "{frequencies:?}");
    }
    let mut all = [database.strings("spop set 2"), database.strings("spop set"), database.strings("smembers set")].concat();
    all.sort();
    assert_eq!(all, ["a", "b", "c", "d", "e"]);
}

#[test]
fn the_replies_of_a_batch_are_limited_and_a_write_whose_reply_does_not_fit_is_undone() {
    let mut database = Database::new();
    database.run(&[words("setrange text 999 x"), words(&format!("sadd set {}", "m".repeat(1000)))]);
    database.limits.reply_bytes = 2500;
    for line in ["mget text text text", "srandmember set -3"] {
        assert!(database.call(line).contains("at most 2500 bytes"), "{line}");
    }
    let replies = database.run(&["get text", "get text", "getdel text", "strlen text"].map(words));
    assert_matches!(replies[..], [Reply::Bulk(_), Reply::Bulk(_), Reply::Error(_), Reply::Integer(1000)]);
}

#[test]
fn a_long_pattern_is_not_matched_against_a_huge_member() {
    let mut database = Database::new();
    database.call(&format!("sadd set {}", "m".repeat(1 << 20)));
    assert!(database.call(&format!("sscan set 0 match *{}", "x".repeat(2000))).contains("pattern is too long"));
    assert_eq!(database.strings("sscan set 0 match *x"), ["0"]);
}

#[test]
fn r12_every_blocking_pop_can_be_undone_with_its_order_scores_and_expiry() {
    let pops = "blpop none list 0; brpop one 0; blmpop 0 2 none list right count 2; blmpop 0 1 list left count 9; bzpopmin none scores 0;
        bzmpop 0 2 none scores max count 9; brpoplpush list one 0; blmove one list left right 0; blmove list list left right 0;
        blmove list none right left 0";
    for line in pops.split(';') {
        let mut database = Database::new();
        database.run(&["rpush list a b c", "rpush one a", "zadd scores 0.1 a inf b", "expire one 9", "expire scores 9"].map(words));
        let before = database.replica.clone();
        let arguments = Vec::from_iter(line.trim().split(' ').map(str::as_bytes));
        let command = isochrone_redis::Command::resolve(&arguments).expect("a command");
        let pop = isochrone_redis::internal::BlockingPop::parse(command, &arguments).expect("a pop");
        let source = pop.sources().last().expect("a source");
        let reply = database.run(&[pop.call_on(source).into_iter().map(Vec::from).collect()]).remove(0);
        assert_ne!(database.replica, before, "{line}");
        let put_back = pop.put_back(source, before[source].expires_at_ms.unwrap_or(-1), &reply);
        database.run(&[put_back.into_iter().map(Vec::from).collect()]);
        assert_eq!(database.replica, before, "{line}");
    }
}
