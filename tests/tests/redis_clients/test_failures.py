"""Network partitions and crashes."""

import time

from daemons import CACHE, DATA, DATABASES, STRONG, partitioned
from system import eventually
from wire import connect


def read_all(client):
    return {
        "strings": client.mget("count", "reset", "last", "deleted"),
        "hash": client.hgetall("hash"),
        "set": set(client.smembers("set")),
        "zset": dict(client.zrange("zset", 0, -1, withscores=True)),
        "dropped": set(client.smembers("dropped")),
    }


def write_before_partition(client):
    client.mset({"count": 100, "reset": 100, "last": "before", "deleted": "before"})
    client.hset("hash", mapping={"contested": "before", "removed": "before", "visits": 10})
    client.sadd("set", "contested", "removed")
    client.zadd("zset", {"contested": 1, "removed": 1, "score": 10})
    client.sadd("dropped", "before")


def write_on_both_sides(minority, majority):
    """The majority writes later by the clock, without having seen the minority's writes."""
    assert minority.incrby("count", 1) == 101
    minority.incr("reset")
    minority.set("last", "minority")
    minority.expire("deleted", 1000)
    minority.hset("hash", "contested", "minority")
    minority.hincrby("hash", "visits", 1)
    minority.sadd("set", "contested", "minority")
    minority.zadd("zset", {"contested": 2})
    minority.zincrby("zset", 1, "score")
    minority.sadd("dropped", "minority")
    minority.sadd("two types", "member")
    time.sleep(0.1)
    assert majority.incrby("count", 10) == 110
    majority.set("reset", 7)
    majority.set("last", "majority")
    majority.delete("deleted", "dropped")
    majority.hdel("hash", "contested", "removed")
    majority.hincrby("hash", "visits", 2)
    majority.srem("set", "contested", "removed")
    majority.zrem("zset", "contested", "removed")
    majority.zincrby("zset", 2, "score")
    majority.hset("two types", "field", "value")


def test_both_sides_of_a_partition_accept_writes_and_merge_them_afterwards(own_regions):
    databases = [[region.client(database) for region in own_regions] for database in (CACHE, DATA)]
    for clients in databases:
        write_before_partition(clients[0])
        eventually(lambda clients=clients: [read_all(client) for client in clients], [read_all(clients[0])] * 3)

    with partitioned(own_regions, own_regions[2]):
        for clients in databases:
            write_on_both_sides(minority=clients[2], majority=clients[0])
            assert clients[2].get("last") == b"minority"

    merged = {
        "strings": [b"111", b"7", b"majority", None],
        "hash": {b"contested": b"minority", b"visits": b"13"},
        "set": {b"contested", b"minority"},
        "zset": {b"contested": 2, b"score": 13},
        "dropped": {b"minority"},
    }
    for clients in databases:
        eventually(lambda clients=clients: [read_all(client) for client in clients], [merged] * 3)
        eventually(lambda clients=clients: {client.type("two types") for client in clients} in ({b"set"}, {b"hash"}), True)


def test_only_the_majority_side_of_a_partition_grants_a_lock(own_regions):
    majority, _, minority = own_regions
    majority.apply(DATABASES)
    with connect(majority.port) as connected, connect(minority.port) as isolated, connect(minority.port, STRONG) as strong:
        with partitioned(own_regions, minority):
            refusal = isolated.call("SET", "lock:minority", "token", "NX", "EX", 100)
            assert refusal.startswith(("-CLUSTERDOWN", "-UNKNOWN"))
            assert strong.call("GET", "config").startswith("-CLUSTERDOWN")
            assert isolated.call("SET", "page", "cached") == "+OK"
            assert connected.call("SET", "lock:majority", "token", "NX", "EX", 100) == "+OK"

        eventually(lambda: isolated.call("GET", "lock:majority"), b"token")
        assert isolated.call("SET", "lock:majority", "other", "NX") is None
        if refusal.startswith("-CLUSTERDOWN"):
            assert isolated.call("GET", "lock:minority") is None


def test_a_killed_daemon_loses_no_acknowledged_write_to_a_durable_database(own_regions):
    victim = own_regions[2]
    # During the partition, the victim's disk has the only copy. The victim has served no Redis command before it.
    with partitioned(own_regions, victim):
        client = victim.client(DATA)
        write_before_partition(client)
        client.expire("hash", 1000)
        client.delete("deleted")
        client.srem("set", "removed")
        written = read_all(client)
        for _ in range(100):
            written["strings"][0] = b"%d" % client.incr("count")
        victim.kill()

    with victim.serving():
        clients = [region.client(DATA) for region in own_regions]
        assert read_all(clients[2]) == written
        assert 900 < clients[2].ttl("hash") <= 1000
        assert clients[2].incr("count") == 201
        written["strings"][0] = b"201"
        eventually(lambda: [read_all(client) for client in clients], [written] * 3)
