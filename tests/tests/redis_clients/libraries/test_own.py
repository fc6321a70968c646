"""Our tests of libraries that lose jobs or keep old values without an error."""

import asyncio
import contextlib
import os
import time
from pathlib import Path

import coredis
import redis
from coredis.patterns.cache import LRUCache
from redis.cache import CacheConfig
from redis.connection import CacheProxyConnection

from system import eventually, run, running

HERE = Path(__file__).parent
PORTS = [int(port) for port in os.environ["REDIS_PORTS"].split(",")]
DATABASE = int(os.environ["REDIS_DATABASE"])
KEYS = [f"price:{number}" for number in range(20)]


def test_sidekiq_runs_each_job_once_with_two_queues_in_two_regions(tmp_path, monkeypatch):
    jobs = tmp_path / "jobs"
    jobs.touch()
    monkeypatch.setenv("JOBS_FILE", str(jobs))
    command = ["sidekiq", "-r", HERE / "sidekiq_jobs.rb", "-c", 10, "-q", "critical", "-q", "default"]
    with contextlib.ExitStack() as stack:
        for number, port in enumerate(PORTS[:4]):
            monkeypatch.setenv("REDIS_URL", f"redis://127.0.0.1:{port}/{DATABASE}")
            stack.enter_context(running(command, tmp_path / f"{number}.log"))
        eventually(lambda: redis.Redis(port=PORTS[0], db=DATABASE).scard("processes"), 4)
        run(["ruby", HERE / "sidekiq_jobs.rb", 200])
        eventually(lambda: sorted(map(int, jobs.read_text().split())), list(range(200)))
    assert [line for log in tmp_path.glob("*.log") for line in log.read_text().splitlines() if " ERROR" in line] == []


def test_phpredis_keeps_database_3_apart_and_raises_what_it_cannot_store():
    program = """
        $redis = new Redis; $redis->connect('127.0.0.1', (int) $argv[1]);
        $redis->set('owner', 'zero'); $redis->select(3); $redis->set('owner', 'three');
        echo $redis->get('owner'), ' ';
        try { echo $redis->rPush('jobs', 'job') ? 'handled' : 'lost'; } catch (RedisException $error) { echo 'handled'; }
        $redis->select(0); echo ' ', $redis->get('owner');
    """
    assert run(["php", "-r", program, PORTS[0]]) == "three handled zero"


def test_redis_py_keeps_no_old_value(monkeypatch):
    monkeypatch.setattr(CacheProxyConnection, "MIN_ALLOWED_VERSION", "7.0.0")
    readers = [redis.Redis(port=port, db=DATABASE, protocol=3, cache_config=CacheConfig()) for port in PORTS]
    for value, port in enumerate(PORTS):
        redis.Redis(port=port, db=DATABASE).mset(dict.fromkeys(KEYS, value))
        eventually(lambda: {read for reader in readers for read in [*reader.mget(KEYS[:2]), *map(reader.get, KEYS)]}, {b"%d" % value})
    assert all(reader.get_cache().size > 0 for reader in readers)


def test_coredis_keeps_no_old_value():
    async def check():
        cache = LRUCache()
        async with coredis.Redis(host="127.0.0.1", port=PORTS[0], db=DATABASE, cache=cache) as reader:
            for value, port in enumerate(PORTS):
                redis.Redis(port=port, db=DATABASE).mset(dict.fromkeys(KEYS, value))
                deadline = time.monotonic() + 10
                while (read := {await reader.get(key) for key in KEYS * 2}) != {b"%d" % value}:
                    assert time.monotonic() < deadline, read
                    await asyncio.sleep(0.05)
        assert sum(cache.stats.hits.values()) > 0

    asyncio.run(check())
