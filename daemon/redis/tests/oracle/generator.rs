//! Random commands from templates.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::support::Words;

/// Capital letters are placeholders, which `expand` defines. `[a|b,c]` is up to two options, each either `a` or `b c`.
/// Commands that fill collections appear several times.
pub(crate) const TEMPLATES: &str = "
    append STR V; decr STR; decrby STR INT; get STR; getdel STR; getex STR [persist|ex,TTL|px,TTL|exat,AT|pxat,MSAT]; getrange STR I I;
    substr STR I I; getset STR V; incr STR; incrby STR INT; incrbyfloat STR FLOAT; mget K [K]; mset STR V [STR,V]; msetnx STR V [STR,V];
    psetex STR TTL V; setex STR TTL V; set STR V [nx|xx|get|keepttl|ex,TTL|px,TTL|exat,AT|pxat,MSAT]; set STR INT; set STR FLOAT;
    setnx STR V; setrange STR I V; strlen STR; bitfield_ro STR [get,BITS,BIT|overflow,OVER|set,u8,0,1];
    bitfield STR [overflow,OVER] set BITS BIT SMALL [get,BITS,BIT|incrby,BITS,BIT,SMALL]; bitfield STR [overflow,OVER|incrby,BITS,BIT,SMALL];

    copy K K [replace]; dbsize; del K [K]; unlink K; exists K [K]; touch K [K]; keys GLOB; randomkey; rename K K; renamenx K K; type K;
    scan 0 [match,GLOB|type,zset|type,STRING|type,list] count 1000; expire K TTL [nx|xx|gt|lt]; pexpire K TTL [nx|xx|gt|lt];
    expireat K AT [nx|xx|gt|lt]; pexpireat K MSAT [nx|xx|gt|lt]; ttl K; pttl K; expiretime K; pexpiretime K; persist K;
    echo V; ping [V]; time; publish M V;

    hdel HASH M [M]; hexists HASH M; hget HASH M; hgetall HASH; hincrby HASH M INT; hincrbyfloat HASH M FLOAT; hkeys HASH; hlen HASH;
    hmget HASH M [M]; hmset HASH M V [M,INT]; hrandfield HASH [I|I,withvalues]; hscan HASH 0 [match,GLOB|count,I]; hset HASH M V [M,FLOAT];
    hsetnx HASH M V; hstrlen HASH M; hvals HASH;

    sadd SET M M [M]; sadd SET M M [M]; sadd SET I [I]; scard SET; sdiff SET [SET]; sdiffstore SET SET [SET]; sinter SET [SET];
    sintercard 2 SET SET [limit,I]; sinterstore SET SET [SET]; sismember SET M; smembers SET; smismember SET M [M]; smove SET SET M;
    spop SET [I]; srandmember SET [I]; srem SET M [M]; sscan SET 0 [match,GLOB] count 1000; sunion SET [SET]; sunionstore SET SET [SET];

    zadd ZSET [nx|xx|gt|lt|ch|incr] SCORE M [SCORE,M]; zadd ZSET SCORE M SCORE M SCORE M; zadd ZSET SCORE M SCORE M SCORE M;
    zadd ZSET gt incr 0 M; zadd ZSET lt incr 0 M; zadd ZSET [nx|xx|gt|lt] ch I M I M;
    zadd ZSET I M I M I M I M; zadd ZSET I M I M I M I M; zadd lex 0 M 0 M 0 M 0 M; zcard ZSET; zincrby ZSET SCORE M;
    zmpop 2 ZSET ZSET min [count,I]; zmpop 1 ZSET max [count,I]; zmscore ZSET M [M]; zpopmax ZSET [I]; zpopmin ZSET [I];
    zrandmember ZSET [I|I,withscores]; zrank ZSET M; zrevrank ZSET M; zrem ZSET M [M]; zscan ZSET 0 [match,GLOB]; zscore ZSET M;
    zcount ZSET BOUND BOUND; zlexcount lex LEX LEX; zrange ZSET I I [rev|withscores|limit,I,I];
    zrange ZSET BOUND BOUND byscore [rev|withscores|limit,I,I]; zrange lex LEX LEX bylex [rev|withscores|limit,I,I];
    zrangebylex lex LEX LEX [limit,I,I]; zrevrangebylex lex LEX LEX [limit,I,I]; zrangebyscore ZSET BOUND BOUND [withscores|limit,I,I];
    zrevrangebyscore ZSET BOUND BOUND [withscores|limit,I,I]; zrevrange ZSET I I [withscores]; zrangestore ZSET ZSET I I [rev];
    zrangestore ZSET ZSET BOUND BOUND byscore [rev|limit,I,I]; zremrangebylex lex LEX LEX; zremrangebyrank ZSET I I;
    zremrangebyscore ZSET BOUND BOUND; zdiff 2 ZSET ZSET [withscores]; zdiffstore ZSET 2 ZSET SET; zintercard 2 ZSET ZSET [limit,I];
    zinter 2 ZSET ZSET [weights,SCORE,SCORE|aggregate,AGG] withscores; zinterstore ZSET 2 ZSET SET [weights,SCORE,SCORE|aggregate,AGG];
    zunion 3 ZSET ZSET SET [weights,SCORE,SCORE,SCORE|aggregate,AGG] [withscores]; zunionstore ZSET 2 ZSET ZSET [aggregate,AGG];
    lpush LIST M M [M]; rpush LIST M M [M]; rpush LIST M M M M; lpushx LIST M [M]; rpushx LIST M [M]; lpop LIST [I]; rpop LIST [I];
    llen LIST; lindex LIST I; lrange LIST I I; lset LIST I M; linsert LIST before M M; linsert LIST after M M; lrem LIST I M;
    ltrim LIST I I; lpos LIST M [rank,I|count,I|maxlen,I]; lmove LIST LIST END END; rpoplpush LIST LIST; lmpop 2 LIST LIST END [count,I];
    blpop LIST [LIST] WAIT; brpop LIST [LIST] WAIT; blmove LIST LIST END END WAIT; brpoplpush LIST LIST WAIT;
    blmpop WAIT 2 LIST LIST END [count,I]; bzpopmin ZSET [ZSET] WAIT; bzpopmax ZSET WAIT; bzmpop WAIT 1 ZSET min [count,I]";

pub(crate) const KEYS: [&[u8]; 12] = [b"s1", b"s\xff\x00\r\n", b"h1", b"h2", b"set1", b"set2", b"set3", b"z1", b"z2", b"l1", b"l2", b""];
const MEMBERS: &[&[u8]] = &[b"a", b"b", b"c", b"ab", b"B", b"1", b"-7", b"10", b"", b"\xff\x00", b"a]"];
const FLOATS: &str =
    "0.1 0.2 -1.5 3 1e3 .5 5. +2 1e17 4e18 5e18 1e-7 1.5e-17 123456789.123456789 1e30 1e308 4.9e-324 inf -inf 1e400 1e-400 1e5000 nan";
const INTEGERS: &str = "0 1 -1 5 -12 1000 9223372036854775807 -9223372036854775808 +1 01 -0 1.0";
/// What `mutate` inserts.
const JUNK: &str = "0 1 -1 2 3 x 1.5 ( nx xx gt lt ch incr get keepttl persist ex count match type limit rev byscore withscores \
    withvalues weights aggregate min replace z1 set1 h1 s1 9223372036854775807 99999999999999999999 -";

pub(crate) fn templates() -> Vec<&'static str> {
    TEMPLATES.split(';').map(str::trim).collect()
}

pub(crate) fn generate(template: &str, random: &mut StdRng) -> Words {
    let mut command = Vec::new();
    for token in template.split(' ') {
        let Some(options) = token.strip_prefix('[').and_then(|token| token.strip_suffix(']')) else {
            command.push(expand(token, random));
            continue;
        };
        for _ in 0..*[0, 0, 1, 1, 1, 2].choose(random).expect("a count") {
            let option = *options.split('|').collect::<Vec<_>>().choose(random).expect("an option");
            command.extend(option.split(',').map(|token| expand(token, random)));
        }
    }
    command
}

/// Removes, inserts or replaces an argument, or changes its case.
pub(crate) fn mutate(command: &mut Words, random: &mut StdRng) {
    let index = random.random_range(1..=command.len());
    match random.random_range(0..4) {
        0 => command[index - 1].make_ascii_uppercase(),
        1 if index < command.len() => drop(command.remove(index)),
        2 if index < command.len() => command[index] = one_of(JUNK, random),
        _ => command.insert(index, one_of(JUNK, random)),
    }
}

pub(crate) fn one_of(choices: &str, random: &mut StdRng) -> Vec<u8> {
    choices.split(' ').collect::<Vec<_>>().choose(random).expect("a choice").as_bytes().to_vec()
}

pub(crate) fn concatenation(choices: &str, count_max: usize, random: &mut StdRng) -> Vec<u8> {
    (0..random.random_range(0..=count_max)).flat_map(|_| one_of(choices, random)).collect()
}

fn expand(token: &str, random: &mut StdRng) -> Vec<u8> {
    let pick = |choices: &[&[u8]], random: &mut StdRng| choices.choose(random).expect("a choice").to_vec();
    let number = |number: i64| number.to_string().into_bytes();
    match token {
        "STR" | "HASH" | "SET" | "ZSET" | "LIST" if random.random_ratio(1, 25) => expand("K", random),
        "STR" => pick(&KEYS[0..2], random),
        "HASH" => pick(&KEYS[2..4], random),
        "SET" => pick(&KEYS[4..7], random),
        "ZSET" => pick(&KEYS[7..9], random),
        "LIST" => pick(&KEYS[9..11], random),
        "BITS" => one_of("u1 u4 u8 u16 u63 i1 i5 i8 i63 i64 i64 u64", random),
        "BIT" => one_of("0 0 0 3 13 100 #0 #1 #2 -1 4294967296", random),
        "OVER" => one_of("wrap SAT fail", random),
        "SMALL" => one_of("0 1 -1 15 -16 127 255 -129 70000 4000000000000000000 -4000000000000000000", random),
        "END" => one_of("left RIGHT", random),
        "WAIT" => one_of("0 1 0.5 0.5 -1 x", random),
        "K" => pick(&KEYS, random),
        "M" | "V" => pick(MEMBERS, random),
        "I" => number(random.random_range(-5..7)),
        "INT" => one_of(INTEGERS, random),
        "FLOAT" if random.random_bool(0.4) => {
            format!("{}e{}", random.random_range(-99_999..99_999), random.random_range(-22..22)).into_bytes()
        }
        "FLOAT" => one_of(FLOATS, random),
        "SCORE" => expand(["I", "I", "FLOAT"].choose(random).expect("a token"), random),
        "BOUND" => [concatenation("(", 1, random), expand("SCORE", random)].concat(),
        "LEX" if random.random_bool(0.3) => one_of("- +", random),
        "LEX" => [one_of("( [", random), expand("M", random)].concat(),
        "AGG" => one_of("sum min MAX", random),
        "GLOB" => concatenation("* * * ? a b s 1 z [ ] ^ - \\ [a-s] [^h] [z-a]", 4, random),
        // Times are in the past, or so far apart that the difference between the two clocks decides nothing.
        "TTL" | "AT" | "MSAT" if random.random_ratio(1, 8) => one_of("0 -1 9223372036854775807 -9223372036854775808", random),
        "TTL" => number(random.random_range(1 << 30..1 << 43)),
        "AT" => number(random.random_range(0..3) + 5_000_000_000),
        "MSAT" => number(random.random_range(0..3) * 500 + 5_000_000_000_000),
        literal => literal.as_bytes().to_vec(),
    }
}
