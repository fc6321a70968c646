"""redis-py at one daemon, in each database and both protocol versions, and Django's cache on top of it."""

import asyncio

import pytest
import redis
import redis.asyncio
from django.core.cache.backends.redis import RedisCache

from daemons import CACHE
from system import TIMEOUT_SECONDS, eventually


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def client(request, daemon, database):
    with daemon.client(database, protocol=request.param, client_name="shop") as client:
        yield client


def test_the_server_describes_itself(client):
    assert client.ping()
    assert client.client_getname() in ("shop", b"shop")
    assert int(client.info()["redis_version"].split(".")[0]) >= 7
    assert client.command_count() > 100
    assert int(client.config_get("databases")["databases"]) >= 3


def test_info_says_whether_the_selected_database_evicts_keys(client, database):
    memory, policy = client.info("memory"), "allkeys-lru" if database == CACHE else "noeviction"
    assert memory["used_memory"] < memory["maxmemory"]
    assert memory["maxmemory_policy"] == client.config_get("maxmemory-policy")["maxmemory-policy"] == policy


def test_keys_and_values_are_binary_safe(client, key):
    binary = bytes(range(256))
    name = key.encode() + binary
    assert client.set(name, binary * 400)
    assert client.mget(name, key) == [binary * 400, None]
    assert client.delete(name, key) == 1
    assert client.hset(name, binary, b"") == 1
    assert client.hgetall(name) == {binary: b""}


def test_all_types_share_one_key_space(client, key):
    assert client.sadd(key, "a", "b") == 2
    assert set(client.smembers(key)) == {b"a", b"b"}
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        client.get(key)
    assert client.srem(key, "a", "b") == 2
    assert not client.exists(key)
    assert client.zadd(key, {"a": 2, "b": 1.5}) == 2
    assert [tuple(pair) for pair in client.zrange(key, 0, -1, withscores=True)] == [(b"b", 1.5), (b"a", 2)]
    assert client.set(key, "text")
    assert client.type(key) == b"string"


def test_a_ttl_can_be_lengthened_removed_and_shortened(client, key):
    client.set(key, 1, ex=100)
    client.incr(key)
    assert 90 < client.ttl(key) <= 100
    assert client.expire(key, 1000)
    assert 990 < client.ttl(key) <= 1000
    assert client.persist(key)
    assert client.ttl(key) == -1
    assert client.pexpire(key, 50)
    eventually(lambda: client.get(key), None)
    assert client.incr(key) == 1


@pytest.mark.parametrize("transaction", [False, True], ids=["plain", "multi"])
def test_a_pipeline_replies_in_order_and_continues_after_an_error(client, key, transaction):
    pipeline = client.pipeline(transaction=transaction)
    pipeline.set(key, 10).incr(key).hset(f"{key}:hash", "name", "Ann").sadd(key, "a").incrby(key, 5).get(key)
    replies = pipeline.execute(raise_on_error=False)
    assert "WRONGTYPE" in str(replies.pop(3))
    assert replies == [True, 11, 1, 16, b"16"]


def test_watch_aborts_a_transaction_only_if_the_key_was_written(client, key):
    client.set(key, "first")
    with client.pipeline() as pipeline:
        pipeline.watch(key)
        client.set(key, "first")
        pipeline.multi()
        with pytest.raises(redis.WatchError):
            pipeline.set(key, "second").execute()
        assert client.get(key) == b"first"
        pipeline.watch(key)
        pipeline.multi()
        assert pipeline.set(key, "third").execute() == [True]
    assert client.get(key) == b"third"


def test_a_registered_script_is_loaded_again_after_script_flush(client, key):
    transfer = client.register_script("""
        local amount = cjson.decode(ARGV[1]).amount
        return {redis.call('DECRBY', KEYS[1], amount), redis.call('INCRBY', KEYS[2], amount)}
    """)
    keys = [f"{key}:from", f"{key}:to"]
    assert transfer(keys, ['{"amount": 3}']) == [-3, 3]
    client.script_flush()
    assert client.script_exists(transfer.sha) == [False]
    assert transfer(keys, ['{"amount": 4}']) == [-7, 7]


def test_a_subscriber_receives_messages_until_it_unsubscribes(client, key):
    with client.pubsub() as subscriber:

        def receive():
            message = subscriber.get_message(timeout=TIMEOUT_SECONDS)
            return message["type"], message["data"]

        subscriber.subscribe(key)
        subscriber.psubscribe(f"{key}*")
        assert [receive(), receive()] == [("subscribe", 1), ("psubscribe", 2)]
        assert client.publish(key, "hello") == 2
        assert [receive(), receive()] == [("message", b"hello"), ("pmessage", b"hello")]
        subscriber.unsubscribe()
        subscriber.punsubscribe()
        assert [receive(), receive()] == [("unsubscribe", 1), ("punsubscribe", 0)]
        assert client.publish(key, "again") == 0


def test_concurrent_asyncio_connections_get_each_number_once(daemon, key):
    async def increment():
        async with redis.asyncio.from_url(daemon.url(CACHE), socket_timeout=TIMEOUT_SECONDS) as client:
            return await asyncio.gather(*(client.incr(key) for _ in range(50)))

    assert sorted(asyncio.run(increment())) == list(range(1, 51))


def test_django_cache(daemon, database, key):
    cache = RedisCache(daemon.url(database), {"KEY_PREFIX": key})
    assert cache.add("cart", {"items": [1, 2]})
    assert not cache.add("cart", "other")
    assert cache.get_or_set("cart", "other") == {"items": [1, 2]}

    assert cache.set_many({"visits": 1, "name": "Ann"}, timeout=100) == []
    assert cache.incr("visits", 10) == 11
    assert cache.decr("visits") == 10
    assert cache.get_many(["visits", "name", "absent"]) == {"visits": 10, "name": "Ann"}
    assert cache.touch("visits", None)
    assert not cache.touch("absent")

    cache.set("name", "Bo", timeout=0)
    assert not cache.has_key("name")
    cache.delete_many(["visits", "absent"])
    assert cache.get("visits") is None
    assert cache.clear()
    assert cache.get("cart") is None
