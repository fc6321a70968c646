"""The memory budget that all clients share (rule R8)."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from daemons import DATA, single_daemon
from system import eventually
from wire import connect, encode

MIB = 1 << 20
BUDGET = 32 * MIB


@pytest.fixture
def small(tmp_path):
    with single_daemon(tmp_path, f'redis.memory_bytes = "{BUDGET // MIB}MiB"\nredis.builtin_databases = true') as daemon:
        yield daemon


def used_bytes(daemon):
    return daemon.client().info("memory")["mem_clients_normal"]


def test_clients_that_do_not_read_stay_within_the_budget_and_give_way(small):
    client = small.client(DATA)
    # A reply must exceed what the kernel buffers for a socket. With smaller ones, the clients pause at half of the budget.
    client.set("large", bytes(6 * MIB))
    with contextlib.ExitStack() as stack:
        for _ in range(24):
            stack.enter_context(connect(small.port, DATA)).tcp.sendall(encode("INCR", "count") + encode("GET", "large") * 100)
        eventually(lambda: used_bytes(small) > BUDGET * 5 / 8, True)
        peak = 0
        for _ in range(20):
            time.sleep(0.05)
            peak = max(peak, used_bytes(small))
        assert BUDGET * 5 / 8 < peak < BUDGET + 8 * MIB
        assert client.set("small", 1)
        assert len(client.get("large")) == 6 * MIB
    eventually(lambda: used_bytes(small) < MIB, True)


def test_requests_and_replies_that_exceed_the_budget_together_take_turns(small):
    def round_trip(number):
        client = small.client()
        value = bytes([number]) * (6 * MIB)
        return client.set(number, value) and client.get(number) == value

    with ThreadPoolExecutor(16) as pool:
        assert all(pool.map(round_trip, range(16)))


def test_a_pipeline_that_is_cut_runs_each_command_once(neighbours, key):
    client = neighbours[0].client(DATA)
    names = [f"{key}:{number}" for number in range(6)]
    for name in names:
        client.set(name, bytes(MIB))
    with client.pipeline(transaction=False) as pipeline:
        for name in names * 5:
            pipeline.get(name).incr(f"{name}:reads")
        replies = pipeline.execute()
    assert replies[::2] == [bytes(MIB)] * 30
    assert replies[1::2] == [count for count in range(1, 6) for _ in names]


def test_a_transaction_and_subscriptions_beyond_the_budget_get_an_error(small):
    with connect(small.port) as connection:
        assert connection.call("MULTI") == "+OK"
        replies = [connection.call("SET", number, bytes(MIB)) for number in range(40)]
        assert sum("redis.memory_bytes" in reply for reply in replies) == 1
        assert connection.call("EXEC").startswith("-EXECABORT")
        assert "redis.memory_bytes" in connection.call("SUBSCRIBE", *range(90_000))
        assert connection.call("DBSIZE") == 0
