"""Keys that are written over RESP, as the HTTP API, watches, backups and exports see them."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from daemons import BINARY, CACHE, DATABASES, NAMESPACES, STRONG, single_daemon
from system import eventually, request, run, running
from wire import decode, encode


def kv_url(daemon, database, key):
    return f"{daemon.http}/v1/kv/{NAMESPACES[database]}/{key}"


def test_a_string_written_over_resp_is_read_over_http(regions, database, key):
    client = regions[0].client(database)
    client.set(key, b"\0\xff\r\n")
    assert request("GET", kv_url(regions[0], database, key)).body == b"\0\xff\r\n"
    client.set(key, 40)
    client.incrby(key, 2)
    eventually(lambda: request("GET", kv_url(regions[2], database, key)).body, b"42")
    client.delete(key)
    assert request("GET", kv_url(regions[0], database, key)).status == 404


def test_a_value_written_over_http_is_read_over_resp(regions, database, key):
    client, url = regions[0].client(database), kv_url(regions[0], database, key)
    assert request("PUT", f"{url}?ttl=100s", b"41", {"Content-Type": "text/plain"}).status < 300
    assert client.get(key) == b"41"
    assert 90 < client.ttl(key) <= 101
    assert client.incr(key) == 42
    eventually(lambda: regions[2].client(database).get(key), b"42")
    assert request("DELETE", url).status == 204
    assert client.get(key) is None


def test_a_key_that_matches_the_strong_pattern_is_stored_in_the_strong_namespace(regions, key):
    regions[0].client(CACHE).set(f"lock:{key}", "token", ex=100)
    assert request("GET", kv_url(regions[2], STRONG, f"lock:{key}")).body == b"token"
    assert request("GET", kv_url(regions[0], CACHE, f"lock:{key}")).status == 404


@pytest.mark.parametrize(
    ("kind", "write", "items"),
    [
        ("hash", ["HSET", "name", "Ann"], [b"name", b"Ann"]),
        ("set", ["SADD", "ann"], [b"ann"]),
        ("zset", ["ZADD", 1.5, "ann"], [b"ann", b"1.5"]),
    ],
    ids=["hash", "set", "zset"],
)
def test_a_collection_is_a_resp_array_over_http(daemon, database, key, kind, write, items):
    client, content_type = daemon.client(database), f"application/vnd.isochrone.{kind}"
    client.execute_command(write[0], key, *write[1:])
    response = request("GET", kv_url(daemon, database, key))
    assert (response.headers["Content-Type"], decode(response.body)) == (content_type, items)

    assert request("PUT", kv_url(daemon, database, f"{key}:copy"), encode(*items), {"Content-Type": content_type}).status < 300
    assert client.type(f"{key}:copy") == kind.encode()
    assert client.execute_command(write[0], f"{key}:copy", *write[1:]) == 0


def events_of(watch):
    return [json.loads(line) for line in watch.log.read_text().split("\n")[:-1]]


def test_a_watch_reports_every_type(regions, database, key, tmp_path):
    client = regions[0].client(database)
    command = [BINARY, "watch", NAMESPACES[database], "--prefix", key, "--url", regions[1].http, "--output", "json"]
    with running(command, tmp_path / "watch.log") as watch:

        def latest(name):
            """The value in the key's last event, or that event's name."""
            events = events_of(watch)
            return next((each.get("text", each["event"]) for each in reversed(events) if each.get("key") == f"{key}:{name}"), None)

        # The command prints nothing when it has connected.
        eventually(lambda: client.set(f"{key}:probe", "ready") and latest("probe"), "ready")
        client.set(f"{key}:count", 40)
        client.incrby(f"{key}:count", 2)
        client.hincrby(f"{key}:hash", "visits", 3)
        client.sadd(f"{key}:set", "ann", "bo")
        client.srem(f"{key}:set", "bo")
        client.zincrby(f"{key}:zset", 1.5, "ann")
        expected = ["42", encode("visits", 3).decode(), encode("ann").decode(), encode("ann", "1.5").decode()]
        eventually(lambda: [latest(name) for name in ("count", "hash", "set", "zset")], expected)

        client.srem(f"{key}:set", "ann")
        client.pexpire(f"{key}:hash", 100)
        eventually(lambda: [latest("set"), latest("hash")], ["delete", "expire"])


def test_a_watch_reports_each_of_many_concurrent_writes_to_a_strong_key(daemon, key, tmp_path):
    client = daemon.client(STRONG)
    command = [BINARY, "watch", NAMESPACES[STRONG], "--prefix", key, "--url", daemon.http, "--output", "json"]
    with running(command, tmp_path / "watch.log") as watch, ThreadPoolExecutor(12) as pool:

        def values(name):
            return [each["text"] for each in events_of(watch) if each.get("key") == name]

        eventually(lambda: client.set(f"{key}:probe", "ready") and values(f"{key}:probe")[:1], ["ready"])
        assert sorted(pool.map(client.incr, [key] * 12)) == list(range(1, 13))
        eventually(lambda: values(key), [str(number) for number in range(1, 13)])


SAMPLE = {
    "strings": [b"\0\xff", b"42", None],
    "hash": {b"\xff": b"\0\r\n", b"visits": b"3"},
    "set": {b"ann", b"\xff"},
    "zset": {b"ann": 0.1 + 0.2, b"bo": float("-inf")},
    "ttls": ["set", "none", "set", "none", "set"],
}


def write_sample(client):
    client.set("string", b"\0\xff", ex=1000)
    client.set("count", 40)
    client.incrby("count", 2)
    client.hset("hash", b"\xff", b"\0\r\n")
    client.hincrby("hash", "visits", 3)
    client.expire("hash", 1000)
    client.sadd("set", "ann", "removed", b"\xff")
    client.srem("set", "removed")
    client.zadd("zset", {"ann": 0.1, "bo": float("-inf")})
    client.zincrby("zset", 0.2, "ann")
    client.expire("zset", 5000)
    client.expire("zset", 1000)


def read_sample(client):
    ttls = [client.ttl(name) for name in ("string", "count", "hash", "set", "zset")]
    return {
        "strings": client.mget("string", "count", "flushed"),
        "hash": client.hgetall("hash"),
        "set": set(client.smembers("set")),
        "zset": dict(client.zrange("zset", 0, -1, withscores=True)),
        "ttls": ["none" if ttl == -1 else "set" if 800 < ttl <= 1001 else ttl for ttl in ttls],
    }


@pytest.fixture(scope="module")
def saved(regions, tmp_path_factory):
    """A directory with a backup and exports of a cluster that has only the sample in each database."""
    directory = tmp_path_factory.mktemp("saved")
    first, second, _ = regions
    for database, namespace in NAMESPACES.items():
        first.client(database).set("flushed", "must not be saved")
        first.client(database).flushdb()
        write_sample(first.client(database))
        eventually(lambda database=database: read_sample(second.client(database)), SAMPLE)
        run([BINARY, "export", "--namespace", namespace, "--ndjson", directory / f"{namespace}.ndjson", "--url", second.http])
    run([BINARY, "backup", "--to", directory / "backup", "--admin-url", second.admin])
    return directory


def check_sample_and_change_it(daemon):
    for database in NAMESPACES:
        client = daemon.client(database)
        eventually(lambda client=client: read_sample(client), SAMPLE)
        assert (client.incr("count"), client.hincrby("hash", "visits"), client.sadd("set", "bo")) == (43, 4, 1)


def test_a_restore_keeps_every_type_and_ttl(saved, own_regions):
    restore = [BINARY, "restore", "--from", saved / "backup", "--admin-url", own_regions[0].admin]
    run(restore)
    check_sample_and_change_it(own_regions[2])
    run([*restore, "--replace", "--yes"])
    check_sample_and_change_it(own_regions[2])


def test_an_import_keeps_every_type_and_ttl(saved, tmp_path):
    with single_daemon(tmp_path) as daemon:
        daemon.apply(DATABASES)
        for namespace in NAMESPACES.values():
            run([BINARY, "import", "--namespace", namespace, "--ndjson", saved / f"{namespace}.ndjson", "--url", daemon.http])
        check_sample_and_change_it(daemon)


def test_an_import_from_a_redis_server_keeps_every_type_and_ttl(tmp_path):
    with single_daemon(tmp_path) as daemon:
        daemon.apply(DATABASES)
        write_sample(daemon.client(CACHE))
        for namespace in ("data", "strong"):
            run([BINARY, "import", "--namespace", namespace, "--redis", daemon.url(CACHE), "--redis-types", "--url", daemon.http])
        check_sample_and_change_it(daemon)
