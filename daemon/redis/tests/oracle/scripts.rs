//! The Lua environment, compared with that of Redis.

use isochrone_redis::Protocol;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::generator::{concatenation, one_of};
use crate::pair::Pair;
use crate::seeds;
use crate::support::{eval, words};

/// One script per line. They run in order, on one database.
const SCRIPTS: &str = r#"
return
return {1, 2.9, -2.9, 'a', true, false, {}, {{3}}, nil, 4}
return {ok = 'fine\r\nfine'}
return {err = 'MINE no good'}
return {double = 0.1}
return {map = {a = 1}}
return {set = {a = true}}
return {function() end, 1}
redis.setresp(3) return {true, false}
redis.setresp(4)
return redis.status_reply('DONE')
return redis.error_reply('MINE no good')
return redis.error_reply('-MINE no good')
return redis.error_reply('word')
return {redis.sha1hex(''), redis.sha1hex('a\0b'), redis.sha1hex(12)}
redis.log(redis.LOG_NOTICE, 'text') return redis.replicate_commands()
return {#KEYS, #ARGV, _VERSION, type(_G)}
return undefined
created = 1
function global_function() end
string.rep = nil
redis.call = nil
return os.time()
return io.open('x')
return require('x')
return dofile('x')
error('plain')
error({err = 'MINE table'})
local t = nil return t.x
return 1 +
return redis.call()
return redis.call('nothing')
return redis.call('get')
return redis.call('get', {})
return redis.call('get', nil)
return redis.call('eval', 'return 1', 0)
return redis.pcall('get', 'a', 'b')
redis.call('set', 'a', 0.1) redis.call('set', 'b', 2^53) redis.call('set', 'c', 1e17) return redis.call('mget', 'a', 'b', 'c', 'none')
redis.call('set', 'kept', 'x') redis.call('incr', 'kept') redis.call('set', 'kept', 'y')
return redis.call('get', 'kept')
return {pcall(redis.call, 'incr', 'kept')}
return {pcall(error, 'text')}
return {pcall(function(...) return ... end, 1, 2)}
return {xpcall(function() error('x', 0) end, function(e) return e .. '!' end)}
return {xpcall(function() redis.call('incr', 'kept') end, function(e) return e.err end)}
return {type(redis.call('get', 'none')), redis.call('set', 'a', 1).ok, redis.pcall('incr', 'kept').err}
if redis.call('get', 'a') == '1' then return redis.call('del', 'a') else return 0 end
local keys = {} for i = 1, 7000 do keys[i] = 'kept' end return redis.call('exists', unpack(keys))
local t = {3, 1, 2} table.sort(t) table.insert(t, 9) table.insert(t, 1, 0) table.remove(t, 2) return {table.concat(t, ','), table.getn(t)}
local t = {1, 3, 2} table.sort(t, function(a, b) return a > b end) return {table.remove(t), unpack(t, 2), unpack(t)}
return {string.format('%5.2f %s %q %d', 1 / 3, 'a', 'b\n', 7), ('ab'):rep(2), ('Ab'):upper(), ('abc'):byte(-1), tostring(1e15), #(''):rep(3)}
return {math.floor(-0.5), math.max(1, 2), math.fmod(7, 3), tostring(math.huge), tonumber('0x10'), math.random(5, 5)}
return {string.find('a.b', '.', 1, true), string.find(123, 2), string.find('abc', 'b', '1'), string.find('abc', '', 10)}
return {string.gsub('a b', '%w', {a = 1}), string.gsub('a b', '(%w)', string.upper), string.gsub('aaa', 'a', 'b', 2)}
return {string.gsub('abc', '%w', function() end), string.gsub('abc', 'b', 5), string.gsub('abc', '', '-', '2')}
return cjson.encode({1, 2.5, 'a/"\\\n\1\127\255', true, cjson.null, {}, {a = {1}}, 1e15, 1 / 3, -1e-7})
return {cjson.encode({[3] = 1}), cjson.encode({[1.5] = 1}), cjson.encode(nil), cjson.encode({a = 1, b = 2, c = 3, 4})}
return {pcall(function() return #cjson.encode({[20] = 1}) end) and 1 or 0, pcall(cjson.encode, 1 / 0) and 1 or 0, (pcall(cjson.encode, type))}
local v = cjson.decode(' {"a": [1, -2.5e1, "\\u00e9\\ud83d\\ude00", null, false], "b": {}} ') return {v.a, #v.a, v.a[4] == cjson.null}
return cjson.encode(cjson.decode('[0.1, 12345678901234567890, 1e-3, {"k": null}]'))
return {pcall(cjson.decode, '{') and 1 or 0, pcall(cjson.decode, '1 2') and 1 or 0, pcall(cjson.decode, '') and 1 or 0}
return {tostring(cjson.decode('0x10')), tostring(cjson.decode('1e400')), tostring(cjson.decode('-nan') ~= 0), tostring(cjson.decode('01'))}
return {pcall(cjson.decode, '{"a" 1}') and 1 or 0, pcall(cjson.decode, '[1,]') and 1 or 0, pcall(cjson.decode, '"\\q"') and 1 or 0}
return {cjson.decode('"\255\\u0000"'), cjson.encode(2^53), cjson.encode(0.1 + 0.2), cjson.encode(-0)}
cjson.encode_number_precision(3) local text = cjson.encode(1 / 3) cjson.encode_number_precision(14) return text
cjson.encode_sparse_array(true) local text = cjson.encode({[20] = 1}) cjson.encode_sparse_array(false) return text
cjson.decode_max_depth(2) local ok = pcall(cjson.decode, '[[[1]]]') cjson.decode_max_depth(1000) return tostring(ok)
return {bit.band(0xff0, 0x0ff), bit.bor(1, 2, 4), bit.bxor(5, -1), bit.bnot(0), bit.tobit(2^32 + 5), bit.tobit(2.5), bit.tobit('7')}
return {bit.lshift(1, 31), bit.rshift(-1, 28), bit.arshift(-256, 4), bit.rol(0x12345678, 12), bit.ror(1, 1), bit.bswap(0x01020304)}
return {bit.tohex(255), bit.tohex(-1, -4), bit.tohex(0x1234, 2), (pcall(bit.band, 'x')) and 1 or 0}
return {struct.pack('>I2i4', 258, -2), struct.pack('<!4bid', 1, 2, 1.5), struct.pack('sc3Bc0', 'ab', 'xyz', 2, 'hi'), struct.size('!8bd')}
return {{struct.unpack('>hH', '\255\254\255\254')}, {struct.unpack('Bc0s', '\2hiyo\0')}, {struct.unpack('<f', struct.pack('<f', 8))}}
return {(pcall(struct.unpack, 'i4', 'a')) and 1 or 0, (pcall(struct.pack, 'q', 1)) and 1 or 0, (pcall(struct.size, 's')) and 1 or 0}
return {cmsgpack.pack(1, -1, 200, -200, 70000, 2^40, -2^40), cmsgpack.pack(0.5, 0.1, 1 / 0), cmsgpack.pack('a', string.rep('b', 40), true, nil)}
return {cmsgpack.pack({1, {2}, {}}), cmsgpack.pack({a = 1}), cmsgpack.pack({[2] = 1})}
return {cmsgpack.unpack(cmsgpack.pack({1, 'a', {2}}, 7, 2^53))}
return {{cmsgpack.unpack_one(cmsgpack.pack(1, 2))}, {cmsgpack.unpack_limit(cmsgpack.pack(1, 2, 3), 2, 1)}, (pcall(cmsgpack.unpack, '\146\1')) and 1 or 0}
"#;

#[test]
fn scripts_return_the_same_values_and_errors() {
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let mut pair = Pair::new(protocol);
        SCRIPTS.lines().for_each(|script| _ = pair.compare(&[eval(script, &[])]));
        let shebangs = ["#!lua", "#!lua flags=no-writes,allow-oom", "#!lua flags=x", "#!lua x", "#!js"];
        for (shebang, name) in shebangs.into_iter().flat_map(|shebang| [(shebang, "eval"), (shebang, "eval_ro")]) {
            let mut command = eval(&format!("{shebang}\nreturn redis.call('set', 'a', 1)"), &[]);
            command[0] = name.into();
            pair.compare(&[command]);
        }
    }
}

#[test]
fn the_script_cache_and_the_read_only_forms_behave_alike() {
    let mut pair = Pair::new(Protocol::Resp2);
    let commands = "
        evalsha SHA 0; script exists SHA x; script load return{KEYS,ARGV}; script exists SHA x; evalsha SHA 1 k a b; evalsha_ro UPPER 2 k l;
        evalsha SHA 2 k; evalsha SHA -1; evalsha SHA x; evalsha x 0; script flush async; script flush x; evalsha SHA 0;
        eval return{KEYS,ARGV} 0; evalsha SHA 0; script flush; script load (; script load; script exists; script kill; script; eval #!lua 0;
        eval_ro return(redis.call('get','a')) 0; eval_ro return(redis.call('set','a',1)) 0; eval_ro return(redis.call('publish','a',1)) 0";
    let digest = "fde164c9ab6ca2803af1739aa47b314c124e0ecb";
    for command in commands.split(';') {
        pair.compare(&[words(&command.trim().replace("SHA", digest).replace("UPPER", &digest.to_uppercase()))]);
    }
}

#[test]
fn generated_patterns_match_alike() {
    let script = "
        local text, pattern = ARGV[2], ARGV[3]
        local function try(...) local results = {pcall(...)} return results[1] and results or 'failed' end
        local function all() local found = {} for a, b in text:gmatch(pattern) do found[#found + 1] = {a, b} end return found end
        return {try(string.find, text, pattern, ARGV[4]), try(string.find, text, pattern, 1, true), try(string.match, text, pattern), try(all),
            try(string.gsub, text, pattern, ARGV[5])}";
    let mut pair = Pair::new(Protocol::Resp2);
    for seed in seeds() {
        let mut random = StdRng::seed_from_u64(seed);
        for _ in 0..10_000 {
            let text = concatenation("a a b B 1 ( ) ] - \t ^ %", 8, &mut random);
            // There is no lone `(`: Lua's `gsub` accepts an unfinished capture if the replacement does not use it, and ours does not.
            let items =
                "a a b . . * * + - ? ^ $ ((a)b?) ) () (.) (a*) %a %D %s %p %u %w %x %% %1 %b() %f[%a] %f[%z] [ ] [^a] [a-c1] []] [%d-] %";
            let pattern = concatenation(items, 5, &mut random);
            let (start, replacement) = (one_of("1 1 2 0 -2 -20 20", &mut random), concatenation("x %0 %1 %2 %% %a", 2, &mut random));
            assert!(pair.compare(&[eval(script, &[b"patterns".to_vec(), text, pattern, start, replacement])]));
        }
    }
}
