"""redis-cli, redis-benchmark, and the clients for Node.js, PHP and Ruby."""

import csv
import json

import pytest

from daemons import CACHE, DATA
from system import NODE_PROGRAMS, PROGRAMS, eventually, run
from wire import encode


def redis_cli(daemon, database, *arguments, stdin=b""):
    return run(["redis-cli", "-e", "-u", daemon.url(database), *arguments], stdin).strip()


def redis_benchmark(daemon, *arguments):
    """Returns the names of the tests that ran. redis-benchmark exits at an error reply, but spins if it cannot connect."""
    output = run(["timeout", 50, "redis-benchmark", "-h", "127.0.0.1", "-p", daemon.port, "--csv", *arguments])
    assert "WARNING" not in output
    return [row["test"] for row in csv.DictReader(output.splitlines())]


def test_redis_cli_writes_in_one_region_and_reads_in_another(regions, database, key):
    assert redis_cli(regions[0], database, "SET", key, "hello") == "OK"
    eventually(lambda: redis_cli(regions[2], database, "GET", key), "hello")


def test_redis_cli_gets_maps_and_doubles_in_resp3(daemon, key):
    assert json.loads(redis_cli(daemon, CACHE, "-3", "--json", "HELLO"))["proto"] == 3
    redis_cli(daemon, CACHE, "HSET", key, "name", "Ann")
    assert redis_cli(daemon, CACHE, "-3", "--no-raw", "HGETALL", key) == '1# "name" => "Ann"'
    assert redis_cli(daemon, CACHE, "-3", "--no-raw", "ZINCRBY", f"{key}:zset", "1.5", "a") == "(double) 1.5"


def test_redis_cli_runs_a_transaction_from_stdin(daemon, database, key):
    output = redis_cli(daemon, database, stdin=f"MULTI\nSET {key} 41\nINCR {key}\nEXEC\n".encode())
    assert output.split() == ["OK", "QUEUED", "QUEUED", "OK", "42"]


def test_redis_cli_loads_keys_with_pipe_and_lists_them_with_scan(daemon, database, key):
    keys = {f"{key}:{number}" for number in range(1000 if database in (CACHE, DATA) else 30)}
    output = redis_cli(daemon, database, "--pipe", stdin=b"".join(encode("SET", name, "value") for name in keys))
    assert f"errors: 0, replies: {len(keys)}" in output
    assert set(redis_cli(daemon, database, "--scan", "--pattern", f"{key}:*").split()) == keys


@pytest.mark.parametrize("pipeline", [1, 16])
def test_redis_benchmark_runs_its_tests_of_the_offered_commands(daemon, pipeline):
    tests = ["ping_inline", "ping_mbulk", "set", "get", "incr", "sadd", "hset", "spop", "zadd", "zpopmin", "mset"]
    ran = redis_benchmark(daemon, "-n", 800, "-r", 100, "-P", pipeline, "-t", ",".join(tests))
    assert [name.split()[0].lower() for name in ran] == tests


def test_no_increment_from_redis_benchmark_is_lost(regions, database, key):
    count = 500 if database in (CACHE, DATA) else 50
    redis_benchmark(regions[0], "--dbnum", database, "-n", count, "-c", 10, "INCR", key)
    assert regions[0].client(database).get(key) == b"%d" % count
    eventually(lambda: regions[2].client(database).get(key), b"%d" % count)


def test_ioredis(daemon, database, key):
    assert run(["node", NODE_PROGRAMS / "ioredis_client.js", daemon.url(database), key]) == "passed\n"


@pytest.mark.parametrize("protocol", [2, 3], ids=["resp2", "resp3"])
def test_node_redis_and_connect_redis(daemon, database, key, protocol):
    assert run(["node", NODE_PROGRAMS / "node_redis_client.js", daemon.url(database), key, protocol]) == "passed\n"


def test_phpredis(daemon, database, key):
    assert run(["php", PROGRAMS / "phpredis_client.php", daemon.url(database), key]) == "passed\n"


def test_ruby(daemon, database, key):
    assert run(["ruby", PROGRAMS / "ruby_client.rb", daemon.url(database), key]) == "passed\n"


def test_rails_cache_store(daemon, database, key):
    assert run(["ruby", PROGRAMS / "rails_cache.rb", daemon.url(database), key]) == "passed\n"


def test_laravel_cache_tags_locks_limiters_and_sessions(daemon, database, key):
    assert run(["php", PROGRAMS / "laravel_cache.php", daemon.url(database), key]) == "passed\n"
