"""Lists and blocking pops, across regions."""

import contextlib
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from daemons import CACHE, DATABASES, STRONG, single_daemon
from system import eventually, request
from wire import connect, encode


def blocked_clients(daemons):
    return sum(daemon.client().info("clients")["blocked_clients"] for daemon in daemons)


def test_each_element_goes_to_one_of_the_clients_that_wait_in_all_regions(regions, key):
    clients = [region.client(STRONG) for region in regions for _ in range(4)]
    with ThreadPoolExecutor(len(clients)) as pool:
        pops = [pool.submit(client.blpop, [f"{key}:other", key], 25) for client in clients]
        eventually(lambda: blocked_clients(regions), len(clients))
        pushed_at = time.monotonic()
        regions[1].client(STRONG).rpush(key, *range(len(clients) + 1))
        assert sorted(int(pop.result()[1]) for pop in pops) == list(range(len(clients)))
    assert time.monotonic() - pushed_at < 8, "a client was woken only by its periodic retry"
    assert clients[0].lrange(key, 0, -1) == [b"12"]


def test_a_daemon_that_is_no_replica_wakes_its_client(neighbours, key):
    for daemon in neighbours:
        with connect(daemon.port) as waiter:
            waiter.tcp.sendall(encode("PING") + encode("BRPOP", f"lock:{key}", 5) + encode("PING"))
            assert waiter.read() == "+PONG"
            eventually(lambda: blocked_clients(neighbours), 1)
            neighbours[3].client(CACHE).lpush(f"lock:{key}", "free")
            assert [waiter.read(), waiter.read()] == [[f"lock:{key}".encode(), b"free"], "+PONG"]


def test_a_client_that_has_timed_out_or_left_takes_nothing(daemon, key):
    client = daemon.client(STRONG)
    assert client.blpop(key, 0.2) is None
    with connect(daemon.port, STRONG) as waiter:
        waiter.tcp.sendall(encode("BLPOP", key, 0))
        eventually(lambda: blocked_clients([daemon]), 1)
    eventually(lambda: blocked_clients([daemon]), 0)
    client.rpush(key, "kept")
    time.sleep(0.3)
    assert client.lrange(key, 0, -1) == [b"kept"]


@pytest.mark.parametrize("command", [["BRPOP", "jobs", 0], ["BLMOVE", "jobs", "taken", "RIGHT", "LEFT", 0]], ids=["pop", "move"])
def test_r12_an_element_goes_back_if_its_client_leaves_during_the_write(own_regions, command):
    far = own_regions[2]
    client = own_regions[0].client(STRONG)
    client.rpush("jobs", "job", "job")
    # A later and later disconnect falls into the write at some point.
    for milliseconds in range(10, 1000, 20):
        with connect(far.port, STRONG) as worker:
            worker.tcp.sendall(encode(*command))
            time.sleep(milliseconds / 1000)
            worker.tcp.shutdown(socket.SHUT_WR)
            if worker.read_until_closed():
                client.pipeline().rpush("jobs", "job").lpop("taken").execute()
        time.sleep(1)
        if b"isochrone_redis_pops_undone_total" in request("GET", f"{far.admin}/metrics").body:
            break
    else:
        pytest.fail("no pop was undone")
    eventually(lambda: [client.lrange(name, 0, -1) for name in ("jobs", "taken")], [[b"job", b"job"], []])


def test_waiters_for_other_types_and_destinations_do_not_hide_a_push(daemon, key):
    commands = [["BLMOVE", f"{key}:source", key, "LEFT", "RIGHT", 0], ["BZPOPMIN", key, 0], ["BLPOP", key, 5]]
    with contextlib.ExitStack() as stack:
        for count, command in enumerate(commands, 1):
            waiter = stack.enter_context(connect(daemon.port, STRONG))
            waiter.tcp.sendall(encode(*command))
            eventually(lambda: blocked_clients([daemon]), count)
        daemon.client(STRONG).rpush(key, "job")
        assert waiter.read() == [key.encode(), b"job"]


def test_the_error_on_an_eventual_key_names_the_remedy(daemon, key):
    with connect(daemon.port) as connection:
        assert "strong_keys" in connection.call("RPUSH", key, "job")
        assert "strong_keys" in connection.call("BLPOP", key, 0)
        assert connection.call("RPUSH", f"lock:{key}", "job") == 1
        assert "strong_keys" in connection.call("RENAME", f"lock:{key}", key)
    response = request("GET", f"{daemon.http}/v1/kv/strong/lock:{key}")
    assert (response.headers["content-type"], response.body) == ("application/vnd.isochrone.list", encode("job"))


def test_a_client_that_writes_faster_than_a_key_allows_is_slowed_evenly(tmp_path):
    with single_daemon(tmp_path, "strong.ring = 64") as daemon:
        daemon.apply(DATABASES)
        client = daemon.client(STRONG)
        for length in range(1, 71):
            began = time.monotonic()
            assert client.rpush("jobs", "job") == length
            assert time.monotonic() - began < 4, "it waited until the ring had emptied"
