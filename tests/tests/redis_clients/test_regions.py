"""Clients in three regions at once, while all regions are connected."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from redis.exceptions import LockNotOwnedError

from daemons import CACHE, DATA, STRONG
from system import TIMEOUT_SECONDS, eventually

strong_keys = pytest.mark.parametrize(("database", "prefix"), [(STRONG, ""), (CACHE, "lock:")], ids=["strong", "pattern"])


def concurrently(work, clients):
    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(work, clients))


def test_concurrent_increments_and_adds_converge(regions, database, key):
    clients = [region.client(database) for region in regions]
    rounds = 5 if database == STRONG else 50
    clients[0].set(f"{key}:preset", 1000)
    eventually(lambda: [client.get(f"{key}:preset") for client in clients], [b"1000"] * 3)

    def write(client):
        for number in range(rounds):
            client.incr(f"{key}:new")
            client.incr(f"{key}:preset")
            client.hincrby(f"{key}:hash", "visits", 2)
            client.zincrby(f"{key}:zset", 0.5, "ann")
            client.sadd(f"{key}:set", f"{id(client)}-{number}")

    def read(client):
        counters = [*client.mget(f"{key}:new", f"{key}:preset"), client.hget(f"{key}:hash", "visits")]
        return [*(int(counter or 0) for counter in counters), client.zscore(f"{key}:zset", "ann"), client.scard(f"{key}:set")]

    concurrently(write, clients)
    total = 3 * rounds
    eventually(lambda: [read(client) for client in clients], [[total, 1000 + total, 2 * total, total / 2, total]] * 3)


@strong_keys
def test_a_lock_has_one_holder_among_three_regions(regions, database, prefix, key):
    inside = threading.Lock()

    def contend(client):
        for _ in range(4):
            with client.lock(prefix + key, timeout=60, sleep=0.02, blocking_timeout=TIMEOUT_SECONDS):
                assert inside.acquire(blocking=False), "two clients hold the lock"
                time.sleep(0.05)
                inside.release()

    concurrently(contend, [region.client(database) for region in regions])


@strong_keys
def test_an_expired_lock_passes_to_another_region_and_its_old_holder_cannot_release_it(regions, database, prefix, key):
    old = regions[0].client(database).lock(prefix + key, timeout=60)
    new = regions[2].client(database).lock(prefix + key, timeout=60)
    assert old.acquire(blocking=False)
    assert old.extend(10)
    assert not new.acquire(blocking=False)
    assert old.extend(0.3, replace_ttl=True)
    assert new.acquire(blocking_timeout=TIMEOUT_SECONDS)
    with pytest.raises(LockNotOwnedError):
        old.release()
    assert new.owned()
    new.release()


def test_watch_in_a_strong_database_loses_no_update(regions, key):
    def add_one(pipeline):
        value = int(pipeline.get(key) or 0)
        pipeline.multi()
        pipeline.set(key, value + 1)

    concurrently(lambda client: [client.transaction(add_one, key) for _ in range(3)], [region.client(STRONG) for region in regions])
    assert regions[1].client(STRONG).get(key) == b"9"


def test_a_shortened_ttl_applies_in_every_region(regions, database, key):
    clients = [region.client(database) for region in regions]
    clients[0].pipeline().hset(key, "name", "Ann").expire(key, 1000).execute()
    eventually(lambda: [900 < client.ttl(key) <= 1000 for client in clients], [True] * 3)
    assert clients[1].pexpire(key, 200)
    eventually(lambda: [client.exists(key) for client in clients], [0] * 3)


def test_flushdb_empties_one_database_in_every_region(regions, database, key):
    clients = [region.client(database) for region in regions]
    other = regions[0].client(CACHE if database == DATA else DATA)
    other.set(key, "kept")
    keys = [f"{key}:{kind}" for kind in ("string", "hash", "count")]
    clients[0].set(keys[0], "text")
    clients[1].hset(keys[1], "name", "Ann")
    clients[2].incrby(keys[2], 5)
    eventually(lambda: [client.exists(*keys) for client in clients], [3] * 3)

    assert clients[1].flushdb()
    assert clients[1].exists(*keys) == 0
    eventually(lambda: [(client.exists(*keys), client.keys(), client.dbsize()) for client in clients], [(0, [], 0)] * 3)
    assert other.get(key) == b"kept"
    assert clients[0].incr(keys[2]) == 1
    eventually(lambda: [client.get(keys[2]) for client in clients], [b"1"] * 3)


class Subscriber:
    def __init__(self, client, channel):
        # redis-py closes a client's connections when the client is garbage collected.
        self.client = client
        self.pubsub = client.pubsub()
        self.pubsub.subscribe(channel)
        assert self.receive() == 1

    def receive(self):
        message = self.pubsub.get_message(timeout=TIMEOUT_SECONDS)
        assert message, "no message arrived"
        return message["data"]


def test_messages_reach_every_region_once_and_in_order(regions, database, key):
    subscribers = [Subscriber(region.client(database), key) for region in regions]
    publisher = regions[1].client(database)
    messages = [b"%d" % number for number in range(20)]
    for message in messages:
        publisher.publish(key, message)
    for subscriber in subscribers:
        assert [subscriber.receive() for _ in messages] == messages


def test_a_channel_belongs_to_its_database(regions, key):
    subscribers = [Subscriber(region.client(DATA), key) for region in regions]
    assert regions[0].client(CACHE).publish(key, "for the cache") == 0
    regions[0].client(DATA).publish(key, "for data")
    assert [subscriber.receive() for subscriber in subscribers] == [b"for data"] * 3
