"""Client-side caching, keyspace notifications and subscriber counts, across daemons."""

import contextlib
import time

import pytest
from redis.cache import CacheConfig
from redis.connection import CacheProxyConnection

from daemons import CACHE, DATA, DATABASES, STRONG, cluster, partitioned, single_daemon
from system import eventually, request
from wire import connect


@contextlib.contextmanager
def tracking(daemon, database, *options):
    """A connection with tracking, and a function that reads its next invalidation."""
    with connect(daemon.port) as listener, connect(daemon.port, database) as reader:
        target = listener.call("CLIENT", "ID")
        listener.call("SUBSCRIBE", "__redis__:invalidate")
        assert reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", target, *options) == "+OK"
        yield reader, lambda: listener.read()[2]


def test_a_write_in_one_region_reaches_the_caches_of_redis_py_in_all(neighbours, database, key, monkeypatch):
    monkeypatch.setattr(CacheProxyConnection, "MIN_ALLOWED_VERSION", "7.0.0")
    writer = neighbours[3].client(database)
    readers = [daemon.client(database, protocol=3, cache_config=CacheConfig()) for daemon in neighbours]
    for value in (b"1", b"2", b"3"):
        writer.set(key, value)
        eventually(lambda: [reader.get(key) for reader in readers], [value] * len(readers))
    assert [reader.get_cache().size for reader in readers] == [1] * len(readers)


def test_a_key_is_invalidated_when_it_expires_and_when_its_database_is_flushed(own_regions, key):
    own_regions[0].client().set(key, "short", px=500)
    with tracking(own_regions[0], CACHE) as (reader, invalidation):
        assert reader.call("GET", key) == b"short"
        assert invalidation() == [key.encode()]
        # That may have been the invalidation of the SET, which can arrive after the read. The expiry must then bring another.
        if reader.call("GET", key) == b"short":
            assert invalidation() == [key.encode()]
        assert reader.call("GET", key) is None
        own_regions[2].client().flushdb()
        assert invalidation() is None


def test_a_write_during_a_partition_is_reported_afterwards(own_regions, key):
    with tracking(own_regions[0], DATA) as (reader, invalidation):
        assert reader.call("GET", key) is None
        with partitioned(own_regions, own_regions[0]):
            own_regions[1].client(DATA).set(key, "new")
            assert reader.call("GET", key) is None
        assert invalidation() == [key.encode()]
        assert reader.call("GET", key) == b"new"


def test_a_client_drops_its_strong_keys_when_its_daemon_loses_the_majority(own_regions, key):
    with tracking(own_regions[0], STRONG) as (reader, invalidation):
        assert reader.call("GET", key) is None
        with partitioned(own_regions, own_regions[0]):
            assert invalidation() is None


def test_a_client_learns_that_the_target_of_its_redirect_is_closed(daemon, key):
    with connect(daemon.port) as reader:
        with connect(daemon.port) as listener:
            target = listener.call("CLIENT", "ID")
            assert reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", target) == "+OK"
        eventually(lambda: reader.call("CLIENT", "TRACKINGINFO")[1], [b"on", b"broken_redirect"])
        reader.tcp.sendall(f"HELLO 3\r\nGET {key}\r\nSET {key} 1\r\nQUIT\r\n".encode())
        assert reader.read_until_closed().endswith(b"+OK\r\n>2\r\n$21\r\ntracking-redir-broken\r\n:%d\r\n+OK\r\n" % target)


def test_a_namespace_that_replicates_only_keys_invalidates_at_both_homes(tmp_path, key):
    namespace = '[[namespace]]\nname = "pages"\nmode = "eventual"\nkind = "evictable"\nreplicate = "keys"\n'
    with cluster(tmp_path, ["us-east", "us-east", "eu-west"]) as [near, _, far]:
        near.apply(namespace + DATABASES.replace('"data"', '"pages"'))
        with tracking(near, DATA) as (reader, invalidation):
            for name in (f"{key}{number}" for number in range(8)):
                near.client(DATA).set(name, bytes(20_000))
                reader.call("GET", name)
                far.client(DATA).set(name, b"n" * 20_000)
                while reader.call("GET", name) == bytes(20_000):
                    invalidation()


@pytest.mark.parametrize(
    ("options", "caching", "reported"), [(["OPTIN"], "YES", "b"), (["OPTOUT"], "NO", "c"), (["BCAST", "PREFIX", "modes:c"], None, "c")]
)
def test_the_modes_select_the_keys(regions, options, caching, reported, key):
    with tracking(regions[0], DATA, *options) as (reader, invalidation):
        if caching:
            assert reader.call("CLIENT", "CACHING", caching) == "+OK"
        reader.call("GET", f"modes:b{key}")
        reader.call("GET", f"modes:c{key}")
        for name in "abc":
            regions[1].client(DATA).set(f"modes:{name}{key}", 1)
        assert invalidation() == [f"modes:{reported}{key}".encode()]


def test_keyspace_notifications_report_writes_in_other_regions(regions, database, key):
    writer = regions[2].client(database)
    with connect(regions[0].port) as subscriber:
        assert subscriber.call("CONFIG", "SET", "notify-keyspace-events", "KEA") == "+OK"
        subscriber.call("PSUBSCRIBE", f"__keyspace@{database}__:{key}*")
        subscriber.call("SUBSCRIBE", key)
        eventually(lambda: regions[2].client().pubsub_numsub(key)[0][1], 1)
        for write, event in [(lambda: writer.set(key, 1), b"set"), (lambda: writer.delete(key), b"del")]:
            write()
            assert subscriber.read()[2:] == [f"__keyspace@{database}__:{key}".encode(), event]
        writer.set(key, 1, px=300)
        assert [subscriber.read()[3] for _ in range(3)] == [b"set", b"expire", b"expired"]


def test_r14_writes_without_a_delivered_event_are_reported_from_the_store(own_regions):
    near, _, far = own_regions
    with connect(near.port, DATA) as subscriber:
        subscriber.call("PSUBSCRIBE", "__keyspace@1__:*")
        eventually(far.client(DATA).pubsub_numpat, 1)
        far.client(DATA).pipeline(transaction=False).delete("missing").hset("user", "name", "Ann").execute()
        assert subscriber.read()[2:] == [b"__keyspace@1__:user", b"hset"]
        request("PUT", f"{far.http}/v1/kv/data/page", b"new")
        assert subscriber.read()[2:] == [b"__keyspace@1__:page", b"set"]
        with partitioned(own_regions, near):
            eventually(far.client(DATA).pubsub_numpat, 0)
            far.client(DATA).delete("user")
        assert subscriber.read()[2:] == [b"__keyspace@1__:user", b"del"]


def test_keys_from_before_the_subscription_expire_on_time_although_their_deadlines_do_not_fit_in_memory(tmp_path):
    with cluster(tmp_path, ["us-east", "us-east", "eu-west", "ap-northeast"], 'watch.recent_bytes = "1MiB"') as [daemon, *_]:
        daemon.apply(DATABASES)
        names = {f"{number:04000}".encode() for number in range(600)}
        for database in (CACHE, DATA):
            pipeline = daemon.client(database).pipeline(transaction=False)
            for number, name in enumerate(names):
                pipeline.set(name, 1, px=8000 + 5 * number)
            began = time.monotonic()
            pipeline.execute()
            with connect(daemon.port) as subscriber:
                subscriber.call("SUBSCRIBE", f"__keyevent@{database}__:expired")
                assert {subscriber.read()[2] for _ in names} == names
            assert time.monotonic() - began < 35, "they were left to the sweep"


def test_deleted_keys_do_not_expire_when_they_are_cleaned_up(neighbours, key):
    client = neighbours[0].client(DATA)
    pipeline = client.pipeline(transaction=False)
    for number in range(1500):
        pipeline.sadd(f"{key}{number}", "a").delete(f"{key}{number}")
    pipeline.execute()
    with connect(neighbours[0].port) as subscriber:
        subscriber.call("SUBSCRIBE", "__keyevent@1__:expired")
        client.set(key, 1, ex=8)
        while not (expired := subscriber.read()[2].decode()).startswith(key):
            pass
        assert expired == key


def test_the_flags_are_kept_and_select_the_events(tmp_path):
    with single_daemon(tmp_path) as daemon, connect(daemon.port) as subscriber:
        client = daemon.client()
        for flags, shown in [("KEA", "AKE"), ("", ""), ("Exe", "xeE")]:
            client.config_set("notify-keyspace-events", flags)
            assert client.config_get("notify-keyspace-events") == {"notify-keyspace-events": shown}
        subscriber.call("PSUBSCRIBE", "__key*@0__:*")
        client.set("token", 1, px=200)
        assert subscriber.read()[2:] == [b"__keyevent@0__:expired", b"token"]


def test_subscribers_are_counted_in_the_whole_cluster(neighbours, key):
    client = neighbours[0].client()
    with connect(neighbours[1].port) as near, connect(neighbours[2].port) as far:
        near.call("SUBSCRIBE", key)
        assert client.publish(key, "at once") == 1
        far.call("PSUBSCRIBE", f"{key}*")
        far.call("SUBSCRIBE", key)
        eventually(lambda: client.publish(key, "later"), 3)
        assert client.pubsub_numsub(key) == [(key.encode(), 2)]
        # Each region learns of a subscription on its own stream.
        eventually(lambda: neighbours[3].client().pubsub_channels(f"{key}*"), [key.encode()])
    eventually(lambda: client.publish(key, "gone"), 0)


def test_the_subscribers_of_a_dead_daemon_are_not_counted(own_regions, key):
    client = own_regions[0].client()
    with connect(own_regions[1].port) as subscriber:
        subscriber.call("SUBSCRIBE", key)
        eventually(lambda: client.publish(key, "hello"), 1)
        own_regions[1].kill()
        eventually(lambda: client.publish(key, "hello"), 0)
