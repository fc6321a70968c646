//! The list of commands.

use super::Access::{self, Publish, Read, Script, Write};
use super::blocking_pop::PopKind;
use super::lists::End;
use super::properties::Properties;
use super::properties::Property::{
    self, AddsToIndex, Deletes, ForSubscribers, HasSetOptions, MeasuresRecord, NeedsNoDatabase, NeedsStrongKeys, NotInScripts,
    OnlyIfMissing, OnlyInspects, Overwrites, WritesEntry,
};
use super::{
    Command, Handler, Keys, bit_fields, blocking, expiry, hashes, keys, lists, server, sets, sorted_set_algebra, sorted_set_ranges,
    sorted_sets, strings,
};
use crate::script;

const fn command(name: &'static str, arity: i8, access: Access, keys: Keys, handler: Handler) -> Command {
    Command {
        name,
        sort_key: sort_key(name.as_bytes()).expect("a name has 1 to 16 bytes"),
        arity,
        access,
        keys,
        properties: Properties::NONE,
        pop: None,
        handler,
    }
}

const fn strong(name: &'static str, arity: i8, access: Access, keys: Keys, handler: Handler) -> Command {
    command(name, arity, access, keys, handler).with(&[NeedsStrongKeys])
}

impl Command {
    const fn with(self, added: &[Property]) -> Self {
        Self { properties: self.properties.with(added), ..self }
    }

    const fn blocks(self, pop: PopKind) -> Self {
        Self { pop: Some(pop), ..self }
    }
}

/// A name in lower case as a number that sorts like it, and is much cheaper to compare.
pub(super) const fn sort_key(mut name: &[u8]) -> Option<u128> {
    let Some(padding) = size_of::<u128>().checked_sub(name.len()) else { return None };
    let mut key = 0_u128;
    while let [byte, rest @ ..] = name {
        (key, name) = (key << 8 | byte.to_ascii_lowercase() as u128, rest);
    }
    key.checked_shl(8 * padding as u32)
}

/// The places of a hash table with linear probing. A command is looked up several times on its way, and a binary search would mispredict
/// half of its branches.
const PLACES: usize = 1024;
const EMPTY_PLACE: u8 = u8::MAX;

const fn place_of(sort_key: u128) -> usize {
    (((sort_key >> 64) as u64 ^ sort_key as u64).swap_bytes().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize % PLACES
}

static INDEXES: [u8; PLACES] = {
    assert!(COMMANDS.len() < EMPTY_PLACE as usize);
    let mut indexes = [EMPTY_PLACE; PLACES];
    let mut index = 0;
    while index < COMMANDS.len() {
        let mut place = place_of(COMMANDS[index].sort_key);
        while indexes[place] != EMPTY_PLACE {
            place = (place + 1) % PLACES;
        }
        indexes[place] = index as u8;
        index += 1;
    }
    indexes
};

pub(super) fn find(sort_key: u128) -> Option<&'static Command> {
    let mut candidates = (place_of(sort_key)..).map_while(|place| COMMANDS.get(usize::from(INDEXES[place % PLACES])));
    candidates.find(|command| command.sort_key == sort_key)
}

/// Sorted by name.
pub(super) static COMMANDS: &[Command] = &[
    command("append", 3, Write, Keys::First, strings::append),
    command("bitfield", -2, Write, Keys::First, bit_fields::bitfield),
    command("bitfield_ro", -2, Read, Keys::First, bit_fields::bitfield_ro),
    strong("blmove", 6, Write, Keys::FirstTwo, blocking::blmove).blocks(PopKind::Move).with(&[NotInScripts]),
    strong("blmpop", -5, Write, Keys::Counted(2), blocking::blmpop).blocks(PopKind::Elements),
    strong("blpop", -3, Write, Keys::AllButLast, blocking::blpop).blocks(PopKind::Element(End::Left)).with(&[NotInScripts]),
    strong("brpop", -3, Write, Keys::AllButLast, blocking::brpop).blocks(PopKind::Element(End::Right)).with(&[NotInScripts]),
    strong("brpoplpush", 4, Write, Keys::FirstTwo, blocking::brpoplpush).blocks(PopKind::Move).with(&[NotInScripts]),
    strong("bzmpop", -5, Write, Keys::Counted(2), blocking::bzmpop).blocks(PopKind::Members),
    strong("bzpopmax", -3, Write, Keys::AllButLast, blocking::bzpopmax).blocks(PopKind::Member).with(&[NotInScripts]),
    strong("bzpopmin", -3, Write, Keys::AllButLast, blocking::bzpopmin).blocks(PopKind::Member).with(&[NotInScripts]),
    command("copy", -3, Write, Keys::FirstTwo, keys::copy),
    command("dbsize", 1, Read, Keys::None, keys::dbsize),
    command("decr", 2, Write, Keys::First, strings::decr),
    command("decrby", 3, Write, Keys::First, strings::decrby),
    command("del", -2, Write, Keys::All, keys::del).with(&[Deletes]),
    command("echo", 2, Read, Keys::None, server::echo).with(&[NeedsNoDatabase]),
    command("eval", -3, Script { writes: true }, Keys::Counted(2), script::eval).with(&[NotInScripts]),
    command("eval_ro", -3, Script { writes: false }, Keys::Counted(2), script::eval_ro).with(&[NotInScripts]),
    command("evalsha", -3, Script { writes: true }, Keys::Counted(2), script::evalsha).with(&[NotInScripts]),
    command("evalsha_ro", -3, Script { writes: false }, Keys::Counted(2), script::evalsha_ro).with(&[NotInScripts]),
    command("exists", -2, Read, Keys::All, keys::exists).with(&[OnlyInspects]),
    command("expire", -3, Write, Keys::First, expiry::expire),
    command("expireat", -3, Write, Keys::First, expiry::expireat),
    command("expiretime", 2, Read, Keys::First, expiry::expiretime).with(&[OnlyInspects]),
    command("get", 2, Read, Keys::First, strings::get),
    command("getdel", 2, Write, Keys::First, strings::getdel),
    command("getex", -2, Write, Keys::First, strings::getex),
    command("getrange", 4, Read, Keys::First, strings::getrange),
    command("getset", 3, Write, Keys::First, strings::getset).with(&[WritesEntry]),
    command("hdel", -3, Write, Keys::First, hashes::hdel),
    command("hexists", 3, Read, Keys::First, hashes::hexists),
    command("hget", 3, Read, Keys::First, hashes::hget),
    command("hgetall", 2, Read, Keys::First, hashes::hgetall),
    command("hincrby", 4, Write, Keys::First, hashes::hincrby),
    command("hincrbyfloat", 4, Write, Keys::First, hashes::hincrbyfloat),
    command("hkeys", 2, Read, Keys::First, hashes::hkeys),
    command("hlen", 2, Read, Keys::First, hashes::hlen),
    command("hmget", -3, Read, Keys::First, hashes::hmget),
    command("hmset", -4, Write, Keys::First, hashes::hmset).with(&[WritesEntry]),
    command("hrandfield", -2, Read, Keys::First, hashes::hrandfield),
    command("hscan", -3, Read, Keys::First, hashes::hscan),
    command("hset", -4, Write, Keys::First, hashes::hset).with(&[WritesEntry]),
    command("hsetnx", 4, Write, Keys::First, hashes::hsetnx).with(&[WritesEntry, OnlyIfMissing]),
    command("hstrlen", 3, Read, Keys::First, hashes::hstrlen),
    command("hvals", 2, Read, Keys::First, hashes::hvals),
    command("incr", 2, Write, Keys::First, strings::incr),
    command("incrby", 3, Write, Keys::First, strings::incrby),
    command("incrbyfloat", 3, Write, Keys::First, strings::incrbyfloat),
    command("keys", 2, Read, Keys::None, keys::keys),
    strong("lindex", 3, Read, Keys::First, lists::lindex),
    strong("linsert", 5, Write, Keys::First, lists::linsert),
    strong("llen", 2, Read, Keys::First, lists::llen),
    strong("lmove", 5, Write, Keys::FirstTwo, lists::lmove),
    strong("lmpop", -4, Write, Keys::Counted(1), lists::lmpop),
    strong("lpop", -2, Write, Keys::First, lists::lpop),
    strong("lpos", -3, Read, Keys::First, lists::lpos),
    strong("lpush", -3, Write, Keys::First, lists::lpush),
    strong("lpushx", -3, Write, Keys::First, lists::lpushx),
    strong("lrange", 4, Read, Keys::First, lists::lrange),
    strong("lrem", 4, Write, Keys::First, lists::lrem),
    strong("lset", 4, Write, Keys::First, lists::lset),
    strong("ltrim", 4, Write, Keys::First, lists::ltrim),
    command("memory", -2, Read, Keys::Second, keys::memory).with(&[OnlyInspects, MeasuresRecord]),
    command("mget", -2, Read, Keys::All, strings::mget),
    command("mset", -3, Write, Keys::Alternating, strings::mset).with(&[Overwrites, WritesEntry]),
    command("msetnx", -3, Write, Keys::Alternating, strings::msetnx).with(&[WritesEntry, OnlyIfMissing]),
    command("persist", 2, Write, Keys::First, expiry::persist),
    command("pexpire", -3, Write, Keys::First, expiry::pexpire),
    command("pexpireat", -3, Write, Keys::First, expiry::pexpireat),
    command("pexpiretime", 2, Read, Keys::First, expiry::pexpiretime).with(&[OnlyInspects]),
    command("ping", -1, Read, Keys::None, server::ping).with(&[NeedsNoDatabase, ForSubscribers]),
    command("psetex", 4, Write, Keys::First, strings::psetex).with(&[Overwrites, WritesEntry]),
    command("pttl", 2, Read, Keys::First, expiry::pttl).with(&[OnlyInspects]),
    command("publish", 3, Publish, Keys::None, server::publish),
    command("randomkey", 1, Read, Keys::None, keys::randomkey),
    command("rename", 3, Write, Keys::FirstTwo, keys::rename),
    command("renamenx", 3, Write, Keys::FirstTwo, keys::renamenx),
    strong("rpop", -2, Write, Keys::First, lists::rpop),
    strong("rpoplpush", 3, Write, Keys::FirstTwo, lists::rpoplpush),
    strong("rpush", -3, Write, Keys::First, lists::rpush),
    strong("rpushx", -3, Write, Keys::First, lists::rpushx),
    command("sadd", -3, Write, Keys::First, sets::sadd).with(&[AddsToIndex]),
    command("scan", -2, Read, Keys::None, keys::scan),
    command("scard", 2, Read, Keys::First, sets::scard),
    command("script", -2, Script { writes: false }, Keys::None, script::script).with(&[NotInScripts]),
    command("sdiff", -2, Read, Keys::All, sets::sdiff),
    command("sdiffstore", -3, Write, Keys::All, sets::sdiffstore),
    command("set", -3, Write, Keys::First, strings::set).with(&[HasSetOptions, WritesEntry]),
    command("setex", 4, Write, Keys::First, strings::setex).with(&[Overwrites, WritesEntry]),
    command("setnx", 3, Write, Keys::First, strings::msetnx).with(&[WritesEntry, OnlyIfMissing]),
    command("setrange", 4, Write, Keys::First, strings::setrange),
    command("sinter", -2, Read, Keys::All, sets::sinter),
    command("sintercard", -3, Read, Keys::Counted(1), sets::sintercard),
    command("sinterstore", -3, Write, Keys::All, sets::sinterstore),
    command("sismember", 3, Read, Keys::First, sets::sismember),
    command("smembers", 2, Read, Keys::First, sets::smembers),
    command("smismember", -3, Read, Keys::First, sets::smismember),
    command("smove", 4, Write, Keys::FirstTwo, sets::smove),
    command("spop", -2, Write, Keys::First, sets::spop),
    command("srandmember", -2, Read, Keys::First, sets::srandmember),
    command("srem", -3, Write, Keys::First, sets::srem),
    command("sscan", -3, Read, Keys::First, sets::sscan),
    command("strlen", 2, Read, Keys::First, strings::strlen),
    command("substr", 4, Read, Keys::First, strings::getrange),
    command("sunion", -2, Read, Keys::All, sets::sunion),
    command("sunionstore", -3, Write, Keys::All, sets::sunionstore),
    command("time", 1, Read, Keys::None, server::time).with(&[NeedsNoDatabase]),
    command("touch", -2, Read, Keys::All, keys::exists),
    command("ttl", 2, Read, Keys::First, expiry::ttl).with(&[OnlyInspects]),
    command("type", 2, Read, Keys::First, keys::type_of).with(&[OnlyInspects]),
    command("unlink", -2, Write, Keys::All, keys::del).with(&[Deletes]),
    command("zadd", -4, Write, Keys::First, sorted_sets::zadd).with(&[AddsToIndex]),
    command("zcard", 2, Read, Keys::First, sorted_sets::zcard),
    command("zcount", 4, Read, Keys::First, sorted_set_ranges::zcount),
    command("zdiff", -3, Read, Keys::Counted(1), sorted_set_algebra::zdiff),
    command("zdiffstore", -4, Write, Keys::FirstAndCounted, sorted_set_algebra::zdiffstore),
    command("zincrby", 4, Write, Keys::First, sorted_sets::zincrby).with(&[AddsToIndex]),
    command("zinter", -3, Read, Keys::Counted(1), sorted_set_algebra::zinter),
    command("zintercard", -3, Read, Keys::Counted(1), sorted_set_algebra::zintercard),
    command("zinterstore", -4, Write, Keys::FirstAndCounted, sorted_set_algebra::zinterstore),
    command("zlexcount", 4, Read, Keys::First, sorted_set_ranges::zlexcount),
    command("zmpop", -4, Write, Keys::Counted(1), sorted_sets::zmpop),
    command("zmscore", -3, Read, Keys::First, sorted_sets::zmscore),
    command("zpopmax", -2, Write, Keys::First, sorted_sets::zpopmax),
    command("zpopmin", -2, Write, Keys::First, sorted_sets::zpopmin),
    command("zrandmember", -2, Read, Keys::First, sorted_sets::zrandmember),
    command("zrange", -4, Read, Keys::First, sorted_set_ranges::zrange),
    command("zrangebylex", -4, Read, Keys::First, sorted_set_ranges::zrangebylex),
    command("zrangebyscore", -4, Read, Keys::First, sorted_set_ranges::zrangebyscore),
    command("zrangestore", -5, Write, Keys::FirstTwo, sorted_set_ranges::zrangestore),
    command("zrank", 3, Read, Keys::First, sorted_sets::zrank),
    command("zrem", -3, Write, Keys::First, sorted_sets::zrem),
    command("zremrangebylex", 4, Write, Keys::First, sorted_set_ranges::zremrangebylex),
    command("zremrangebyrank", 4, Write, Keys::First, sorted_set_ranges::zremrangebyrank),
    command("zremrangebyscore", 4, Write, Keys::First, sorted_set_ranges::zremrangebyscore),
    command("zrevrange", -4, Read, Keys::First, sorted_set_ranges::zrevrange),
    command("zrevrangebylex", -4, Read, Keys::First, sorted_set_ranges::zrevrangebylex),
    command("zrevrangebyscore", -4, Read, Keys::First, sorted_set_ranges::zrevrangebyscore),
    command("zrevrank", 3, Read, Keys::First, sorted_sets::zrevrank),
    command("zscan", -3, Read, Keys::First, sorted_sets::zscan),
    command("zscore", 3, Read, Keys::First, sorted_sets::zscore),
    command("zunion", -3, Read, Keys::Counted(1), sorted_set_algebra::zunion),
    command("zunionstore", -4, Write, Keys::FirstAndCounted, sorted_set_algebra::zunionstore),
];
