//! Limits and isolation of scripts.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_redis::internal::BatchProgress;
use isochrone_redis::{Batch, Entry, Interpreter, Keyspace, NotLoaded, Reply, ScanPage, ScriptCache};

use crate::support::{Database, eval, words};

fn small_database() -> Database {
    let mut database = Database::new();
    (database.limits.script_instructions, database.limits.script_memory_bytes, database.limits.batch_bytes) = (2_000_000, 4 << 20, 1 << 20);
    database
}

/// Each way to run `body`, including those that try to catch its error.
fn with_handlers(body: &str) -> [String; 4] {
    [
        body.to_owned(),
        format!("return pcall(function() {body} end)"),
        format!("while true do pcall(pcall, function() {body} end) end"),
        format!("return xpcall(function() {body} end, function() while true do end end)"),
    ]
}

fn assert_stopped(database: &mut Database, script: &str, limit: &str) {
    database.call("hset hash old 1");
    let before = database.replica.clone();
    let writes = "redis.call('hset', 'hash', 'new', 2) redis.call('hdel', 'hash', 'old', 'new') redis.call('publish', 'a', 'b')";
    let reply = database.text(eval(&format!("{writes} {script}"), &[]));
    assert!(reply.starts_with("-LIMIT") && reply.contains(limit), "{script}: {reply}");
    assert_eq!((&database.replica, database.last_outcome.messages.len()), (&before, 0), "{script}");
    assert_eq!(database.text(eval("return #string.rep('x', 100000)", &[])), ":100000", "after {script}");
}

#[test]
fn a_script_that_loops_or_allocates_without_end_is_stopped_and_none_of_its_writes_apply() {
    let mut database = small_database();
    for (body, limit) in [
        ("while true do end", "2000000 instructions"),
        ("local function again() return again() end again()", "instructions"),
        ("string.rep('a', 40):find(string.rep('a*', 40) .. 'b')", "instructions"),
        ("string.rep('a', 100000):gsub('.-b', '')", "instructions"),
        ("string.rep('(', 100000):match('%b()')", "instructions"),
        ("local list = {} for i = 1, 60000 do list[i] = 'same' end table.sort(list)", "instructions"),
        ("error(setmetatable({}, {__tostring = function() while true do end end}))", ""),
        ("local text = 'x' while true do text = text .. text end", "4194304 bytes of memory"),
        ("local list = {} while true do list = {list, 1, 2, 3} end", "memory"),
        ("string.rep('x', 2^30)", "memory"),
        ("cjson.decode('[' .. string.rep('[],', 200000) .. '1]')", "memory"),
        ("local tree = {string.rep('x', 1000)} for _ = 1, 50 do tree = {tree, tree} end cjson.encode(tree)", "memory"),
        ("local text = string.rep('x', 2^19) redis.call('exists', text, text, text, text, text, text, text, text, text)", "memory"),
        ("while true do redis.pcall('incr', 'count') end", "write at most 1048576 bytes"),
    ] {
        let scripts = with_handlers(body);
        scripts[..if limit.is_empty() { 1 } else { 4 }].iter().for_each(|script| assert_stopped(&mut database, script, limit));
    }
    assert_stopped(&mut database, "local tree = {1} for _ = 1, 50 do tree = {tree, tree} end return tree", "memory");
}

#[test]
fn a_script_is_stopped_when_its_time_is_up() {
    let mut database = Database::new();
    let now = Cell::new(Duration::ZERO);
    let clock = move || now.replace(now.get() + Duration::from_millis(1));
    database.interpreter = Interpreter::new(Arc::new(ScriptCache::new(1 << 20)), clock).expect("an interpreter");
    with_handlers("while true do end").iter().for_each(|script| assert_stopped(&mut database, script, "1000 ms"));
}

#[test]
fn running_out_of_memory_at_any_point_leaves_the_interpreter_usable() {
    let mut database = Database::new();
    let script = "local all = {} for i = 1, 40 do
        redis.call('hset', 'hash', i, cjson.encode({i, ARGV[1]}))
        all[i] = {redis.call('hgetall', 'hash'), cjson.decode('{\"a\": [1]}'), pcall(error, 'x' .. i), ('a' .. i):match('(a)(%d+)')}
    end return #all";
    let mut replies = Vec::new();
    for limit in (0..600_000).step_by(1499) {
        database.call("del hash");
        database.limits.script_memory_bytes = limit + 1;
        let reply = database.text(eval(script, &words("value")));
        assert!(reply == ":40" || (reply.contains("memory") && database.replica.is_empty()), "{limit}: {reply}");
        replies.push(reply);
    }
    assert!(replies[0] != ":40" && replies[replies.len() - 1] == ":40");
}

#[test]
fn input_that_would_hang_or_crash_the_lua_library_gets_an_error() {
    let mut database = Database::new();
    let sparse = format!("local sparse = {{{}}}", (0..30).map(|bit| format!("[{}] = 1,", 1u32 << bit)).collect::<String>());
    for (script, message) in [
        ("return string.rep('a', 300000):find(string.rep('a?', 300000))", "pattern too complex"),
        ("return unpack({}, -2^31, 2^31 - 1)", "index out of range"),
        ("table.insert({}, -2^31 + 1, 1)", "index out of range"),
        (&format!("{sparse} table.insert(sparse, 1, 1)"), "index out of range"),
        (&format!("{sparse} table.remove(sparse, 1)"), "index out of range"),
        ("local function deep() return 1 + deep() end return deep()", "stack overflow"),
        ("local function deep() return ('a'):gsub('a', deep) end return deep()", "stack overflow"),
        ("local function deep() redis.call('ping') assert(pcall(deep)) end deep()", "stack overflow"),
        (&format!("return {}", "{".repeat(100_000)), "too many syntax levels"),
        ("return cjson.decode(string.rep('[', 100000))", "too many nested data structures"),
        ("local cycle = {} cycle[1] = cycle return cjson.encode(cycle)", "excessive nesting"),
        ("local cycle = {} cycle[1] = cycle return cycle", "reached lua stack limit"),
        ("\x1bLuaQ\0", "Error compiling script"),
    ] {
        let reply = database.text(eval(script, &[]));
        assert!(reply.contains("-ERR") && reply.contains(message), "{:.100}: {reply:.300}", script);
    }
    assert_eq!(database.text(eval("return #string.rep('', 2^31 - 1)", &[])), ":0");
    let many_arguments = "local many = {} for i = 1, 7990 do many[i] = 'a' .. i end return redis.sha1hex(unpack(many))";
    assert!(database.text(eval(many_arguments, &[])).starts_with("$40"));
}

#[test]
fn a_script_reaches_neither_the_system_nor_later_scripts() {
    let mut database = Database::new();
    let hidden = "os io debug package require dofile loadfile load loadstring getfenv setfenv newproxy coroutine collectgarbage print";
    for name in hidden.split(' ') {
        assert!(database.text(eval(&format!("return {name}"), &[])).contains("nonexistent global variable"), "{name}");
    }
    let probe =
        "return {rawget(_G, 'leak') or 0, string.leak or 0, ('').leak or 0, string[1] or 0, string.dump or 0, redis.call('get', 'a')}";
    let clean = database.text(eval(probe, &[]));
    assert_eq!(clean, "*6 :0 :0 :0 :0 :0 $-1");
    for attempt in [
        "rawset(_G, 'leak', 1)",
        "rawset(_G, 'redis', 1)",
        "rawset(string, 'leak', 1)",
        "table.insert(string, 1)",
        "getmetatable('').__index.leak = 1",
        "getmetatable(string).__index.leak = 1",
        "getmetatable(_G).__index.redis = 1",
        "setmetatable(string, {})",
    ] {
        database.text(eval(attempt, &[]));
        assert_eq!(database.text(eval(probe, &[])), clean, "{attempt}");
    }
}

#[test]
fn a_script_that_needs_an_unloaded_key_cannot_catch_that_and_runs_again_from_the_start() {
    let mut database = Database::new();
    database.call("mset pointer target target 7");
    let script = "redis.call('incr', 'runs') redis.call('publish', 'channel', 'once')
        local _, key = pcall(redis.pcall, 'get', 'pointer') return redis.call('get', key)";
    assert_eq!(database.text(eval(script, &[])), "$1 7");
    assert_eq!(database.last_outcome.messages, [("channel".into(), "once".into())]);
    assert_eq!(database.call("get runs"), "$1 1");
}

/// Runs a script in a batch that can wait for keys. Returns its reply, and how often it began.
fn run_suspended(script: &str) -> (Reply, usize) {
    #[derive(Default)]
    struct LazyKeys {
        loaded: BTreeMap<Vec<u8>, Option<Entry>>,
        wanted: Vec<u8>,
        starts: Cell<usize>,
    }
    impl Keyspace for LazyKeys {
        fn entry(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded> {
            self.wanted = key.to_vec();
            self.loaded.get_mut(key).ok_or(NotLoaded)
        }
        fn scan(&mut self, _: &[u8], _: u64, _: usize, _: i64) -> Result<ScanPage, NotLoaded> {
            Ok(ScanPage::default())
        }
        fn key_count(&mut self, _: i64) -> Result<u64, NotLoaded> {
            Ok(0)
        }
        fn random_key(&mut self, _: u64, _: i64) -> Result<Option<Bytes>, NotLoaded> {
            Ok(None)
        }
        fn subscriber_count(&self, _: &[u8]) -> usize {
            self.starts.replace(self.starts.get() + 1)
        }
    }
    let script = format!("redis.call('publish', 'started', '') {script}");
    let mut keys = LazyKeys::default();
    let mut progress = BatchProgress::new(0);
    loop {
        // It continues in another interpreter, as it does on another thread.
        let database = Database::new();
        let mut batch = Batch::resume(&mut keys, &database.interpreter, &database.limits, 0, progress);
        let reply = batch.run(&[b"eval", script.as_bytes(), b"0"]);
        progress = batch.suspend();
        match reply {
            Ok(reply) => return (reply, keys.starts.get()),
            Err(NotLoaded) => keys.loaded.insert(keys.wanted.clone(), None),
        };
    }
}

#[test]
fn a_script_waits_for_its_keys_and_runs_once() {
    let sum = "local sum = 0 for i = 1, 20 do sum = sum + redis.call('incrby', 'key' .. i % 10, i) end return sum";
    assert_eq!(run_suspended(sum), (Reply::Integer(265), 1));
    assert_eq!(run_suspended(&format!("return select(2, pcall(function() {sum} end))")), (Reply::Integer(265), 1));
    // Lua cannot wait in an iterator, so the script starts again there.
    let iterator = "for count in function() return redis.call('incr', 'count') end do return count end";
    assert_eq!(run_suspended(iterator), (Reply::Integer(1), 2));
}

#[test]
fn interpreters_share_a_cache_that_drops_its_oldest_script_when_full() {
    let cache = Arc::new(ScriptCache::new(1000));
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut database = Database::new();
        database.interpreter = Interpreter::new(Arc::clone(&cache), || Duration::ZERO).expect("an interpreter");
        database
    });
    let digests = [1, 2, 3, 4].map(|number| first.call(&format!("script load return({number})")).split_off(4));
    let replies = digests.map(|digest| second.call(&format!("evalsha {digest} 0")));
    assert_eq!(replies, ["-NOSCRIPT No matching script. Please use EVAL.", ":2", ":3", ":4"]);
}
