"""An application never lands in another's database (rule R10)."""

import json
import subprocess

import pytest

from daemons import BINARY, CACHE, DATA, DATABASES, cluster, single_daemon
from system import NODE_PROGRAMS, PROGRAMS, environment, eventually, request, run
from wire import connect, encode

DEFAULTS = range(16)
MISSING = 99


@pytest.fixture(scope="module")
def defaults(tmp_path_factory):
    """A cluster without a cluster file. It has more regions than replicas, and two daemons in its first region."""
    with cluster(tmp_path_factory.mktemp("defaults"), ["us-east", "us-east", "eu-west", "ap-northeast", "sa-east"]) as daemons:
        yield daemons


def test_there_are_16_databases_with_separate_keys(defaults, key):
    for number in DEFAULTS:
        assert defaults[number % len(defaults)].client(number).set(key, number)
    for daemon in defaults:
        clients = [daemon.client(number) for number in DEFAULTS]
        eventually(lambda clients=clients: [client.get(key) for client in clients], [b"%d" % number for number in DEFAULTS])
    assert defaults[0].client().config_get("databases") == {"databases": "16"}
    assert request("GET", f"{defaults[0].http}/v1/kv/isochrone-db7/{key}").body == b"7"

    assert defaults[0].client(7).flushdb()
    for daemon in defaults:
        eventually(daemon.client(7).dbsize, 0)
        assert [daemon.client(number).get(key) for number in (0, 6, 8)] == [b"0", b"6", b"8"]
    eventually(lambda: set(defaults[1].client().info("keyspace")), {f"db{number}" for number in DEFAULTS if number != 7})

    assert request("PUT", f"{defaults[0].http}/v1/kv/data/{key}", b"paid").status == 204
    assert defaults[0].client(3).flushall()
    assert [defaults[1].client(number).get(key) for number in DEFAULTS] == [None] * len(DEFAULTS)
    eventually(lambda: request("GET", f"{defaults[0].http}/v1/kv/data/{key}").body, b"paid")


def test_the_default_databases_share_their_channels(defaults, key):
    with connect(defaults[2].port) as subscriber:
        subscriber.call("SUBSCRIBE", key)
        publisher = defaults[0].client(5)
        eventually(lambda: publisher.pubsub_numsub(key), [(key.encode(), 1)])
        assert publisher.publish(key, "direct") == 1
        assert subscriber.read()[2] == b"direct"
        # A script runs at the home of its key, which is the other daemon of the region for about half of them.
        for number in range(20):
            publisher.eval("redis.call('set', KEYS[1], 1) redis.call('publish', ARGV[1], KEYS[1])", 1, f"{key}:{number}", key)
            assert subscriber.read()[2] == f"{key}:{number}".encode()


def test_listed_databases_share_their_channels_only_with_the_setting(tmp_path):
    with single_daemon(tmp_path) as daemon, connect(daemon.port) as subscriber:
        subscriber.call("SUBSCRIBE", "backplane")
        daemon.apply(DATABASES)
        assert daemon.client(DATA).publish("backplane", "lost") == 0
        daemon.apply(DATABASES.replace('"data"', '"data"\nchannels = "cache"'))
        assert daemon.client(DATA).publish("backplane", "shared") == 1
        assert subscriber.read() == [b"message", b"backplane", b"shared"]


def test_a_default_database_keeps_its_keys_until_the_cluster_file_lists_it_again(tmp_path):
    with single_daemon(tmp_path) as daemon, connect(daemon.port, 9) as connection:
        assert connection.call("SET", "user", "ann") == "+OK"
        assert "isochrone-db1" in run([BINARY, "apply", "-", "--yes", "--admin-url", daemon.admin], DATABASES.encode())
        assert connection.call("GET", "user").startswith("-NODB")
        daemon.apply(DATABASES + '[[redis_database]]\nnumber = 9\nnamespace = "isochrone-db9"')
        assert connection.call("GET", "user") == b"ann"


def test_a_backup_has_the_default_databases_that_are_in_use(tmp_path):
    with single_daemon(tmp_path) as daemon:
        client = daemon.client(4)
        client.hset("user", "name", "Ann")
        run([BINARY, "backup", "--to", tmp_path / "backup", "--admin-url", daemon.admin])
        client.flushall()
        report = run([BINARY, "restore", "--from", tmp_path / "backup", "--admin-url", daemon.admin])
        assert client.hgetall("user") == {b"name": b"Ann"}
        for listing in (report, request("GET", f"{daemon.admin}/v1/admin/namespaces").body.decode()):
            assert "isochrone-db4" in listing
            assert "isochrone-db5" not in listing


@pytest.mark.parametrize(
    "commands",
    [
        [f"SELECT {MISSING}"],
        ["SELECT -1"],
        ["SELECT one"],
        ["SELECT 1 2"],
        ["SUBSCRIBE news", "SELECT 1", "UNSUBSCRIBE"],
        ["MULTI", f"SELECT {MISSING}", "EXEC"],
    ],
    ids="; ".join,
)
def test_a_connection_has_no_database_after_a_failed_select(daemon, key, commands):
    daemon.client().set(key, "secret")
    refused = [f"GET {key}", f"DEL {key}", f"WATCH {key}", "KEYS *", "FLUSHDB", "FLUSHALL", "PUBLISH a b", "SUBSCRIBE a", "EVAL return 0"]
    with connect(daemon.port) as connection:
        connection.tcp.sendall(b"".join(encode(*command.split()) for command in commands + refused))
        replies = [connection.read() for _ in commands + refused]
        assert [reply.split()[0] for reply in replies[len(commands) :]] == ["-NODB"] * len(refused)
        assert connection.call("PING") == "+PONG"
        assert b"redis_version" in connection.call("INFO")
        assert connection.call("SELECT", CACHE) == "+OK"
        assert connection.call("GET", key) == b"secret"


def test_a_transaction_and_a_script_do_not_go_on_after_a_failed_select(daemon, key):
    with connect(daemon.port) as connection:
        for command in (["MULTI"], ["SELECT", MISSING], ["SET", key, 1], ["SELECT", DATA], ["SET", key, 2]):
            connection.call(*command)
        assert [reply.split()[0] for reply in connection.call("EXEC")] == ["-ERR", "-NODB", "+OK", "+OK"]
        assert connection.call("RESET") == "+RESET"
        assert "'select'" in connection.call("EVAL", "redis.pcall('select', 1) return redis.call('set', KEYS[1], 3)", 1, key)
    assert [daemon.client(database).get(key) for database in (CACHE, DATA)] == [None, b"2"]


def test_a_select_that_its_transaction_did_not_reach_has_failed(tmp_path):
    with single_daemon(tmp_path, 'redis.memory_bytes = "16MiB"') as daemon, connect(daemon.port) as connection:
        assert connection.call("SET", "key", bytes(2 << 20)) == "+OK"
        for command in [["MULTI"], *[["GET", "key"], ["SELECT", CACHE]] * 20, ["SELECT", 1]]:
            connection.call(*command)
        assert "redis.memory_bytes" in connection.call("EXEC")[-1]
        assert connection.call("EXISTS", "key").startswith("-NODB")


@pytest.mark.parametrize(("runtime", "program"), [("php", PROGRAMS / "phpredis_select.php"), ("node", NODE_PROGRAMS / "ioredis_select.js")])
def test_clients_that_ignore_a_failed_select_get_an_exception(tmp_path, runtime, program):
    with single_daemon(tmp_path) as daemon:
        daemon.client().set("user", "site A")
        daemon.client(3).set("user", "site B")
        assert run([runtime, program, str(daemon.port), "3"]) == "site B\n"
        assert run([runtime, program, str(daemon.port), str(MISSING)]).startswith("exception: NODB")
        command = [BINARY, "doctor", "--admin-url", daemon.admin, "--output", "json"]
        checks = json.loads(subprocess.run(command, capture_output=True, env=environment(), check=False).stdout)["checks"]
        assert f"map database {MISSING}" in json.dumps(checks)
