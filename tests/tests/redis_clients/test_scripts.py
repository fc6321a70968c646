"""Scripts that find their keys as they run, in a region whose keys have two homes."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from redis.exceptions import ResponseError

from daemons import CACHE, DATA, STRONG
from system import eventually

INVALIDATE = """
local entries = redis.call('SMEMBERS', KEYS[1])
local deleted = 0
for n = 1, #entries do deleted = deleted + redis.call('UNLINK', entries[n]) end
redis.call('UNLINK', KEYS[1])
return deleted"""
SWEEP = """
local cursor, deleted = '0', 0
repeat
  local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1])
  cursor = page[1]
  for _, key in ipairs(page[2]) do deleted = deleted + redis.call('DEL', key) end
until cursor == '0'
return deleted"""


def fill(client, names):
    for start in range(0, len(names), 1000):
        client.mset(dict.fromkeys(names[start : start + 1000], "old"))


def test_a_large_tag_is_invalidated(neighbours, key):
    client = neighbours[0].client(DATA)
    entries = [f"{key}:{number}" for number in range(15_000)]
    fill(client, entries)
    client.sadd(key, *entries)
    assert client.eval(INVALIDATE, 1, key) == len(entries)
    assert neighbours[1].client(DATA).exists(key, *entries) == 0


@pytest.mark.parametrize("database", [CACHE, DATA])
def test_a_script_deletes_by_pattern(neighbours, database, key):
    client = neighbours[1].client(database)
    fill(client, [f"{key}:{group}:{number}" for group in "ab" for number in range(3000)])
    assert client.eval(SWEEP, 0, f"{key}:a:*") == 3000
    assert len(client.keys(f"{key}:*")) == 3000


def test_scripts_that_take_their_keys_in_opposite_orders_are_isolated(neighbours, key):
    script = """
    local first = redis.call('INCR', ARGV[1] .. ARGV[2])
    for n = ARGV[2] + ARGV[4], ARGV[3], ARGV[4] do
      if redis.call('INCR', ARGV[1] .. n) ~= first then return 'saw part of another script' end
    end
    return first"""

    def run(number):
        order = (1, 200, 1) if number % 2 else (200, 1, -1)
        return neighbours[number // 2 % 2].client(DATA).eval(script, 0, key, *order)

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(run, range(12))) == set(range(1, 13))


def test_a_script_that_is_stopped_leaves_the_values_that_it_deleted(neighbours, key):
    client = neighbours[0].client(DATA)
    names = [f"{key}:{number}" for number in range(10)]
    fill(client, names)
    with client.pipeline() as transaction:
        transaction.eval("for n = 0, 9 do redis.call('DEL', ARGV[1] .. n) end while true do end", 0, f"{key}:").mget(names)
        stopped, values = transaction.execute(raise_on_error=False)
    assert isinstance(stopped, ResponseError)
    assert values == [b"old"] * 10


def test_long_keys_are_replicated_listed_and_deleted(neighbours, database, key):
    client = neighbours[0].client(database)
    names = sorted(f"{key}:{number}:".ljust(65536, "k").encode() for number in range(80))
    for name in names:
        client.hset(name, "field", "value")
    eventually(lambda: sorted(neighbours[2].client(database).scan_iter(f"{key}:*", count=1000)) == names, True)
    if database == STRONG:
        with pytest.raises(ResponseError, match="names of strong keys"):
            client.delete(*names[:9])
        assert [client.delete(*names[start : start + 8]) for start in range(0, len(names), 8)] == [8] * 10
    else:
        assert client.delete(*names) == len(names)
