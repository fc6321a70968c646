"""What operators and their tools learn: INFO, CLIENT LIST, SLOWLOG, and the commands that were refused."""

import json
import re
import subprocess

from daemons import BINARY, DATABASES, STRONG, single_daemon
from system import environment, eventually, request
from wire import connect


def redis_findings(daemon):
    command = [BINARY, "doctor", "--admin-url", daemon.admin, "--output", "json"]
    checks = json.loads(subprocess.run(command, capture_output=True, env=environment(), check=False).stdout)["checks"]
    [check] = [check for check in checks if check["check"] == "redis"]
    return "\n".join(f"{finding['what']}. {finding['advice']}" for finding in check["findings"])


def test_info_counts_keys_commands_and_hits(tmp_path):
    with single_daemon(tmp_path) as daemon:
        client = daemon.client()
        before = client.info("all")
        client.mset({"a": 1, "b": 2})
        client.set("c", bytes(5000), ex=100)
        assert [client.get("a"), client.get("none"), client.get("none")] == [b"1", None, None]
        after = client.info("all")
        grown = {name: after[name] - before[name] for name in ("keyspace_hits", "keyspace_misses", "total_commands_processed")}
        assert grown == {"keyspace_hits": 1, "keyspace_misses": 2, "total_commands_processed": 6}
        assert after["cmdstat_get"]["calls"] == 3
        assert 5000 < after["total_net_input_bytes"] - before["total_net_input_bytes"] < 5500
        eventually(lambda: client.info("keyspace"), {"db0": {"keys": 3, "expires": 1, "avg_ttl": 0}})
        assert 5000 < client.memory_usage("c") < 5500


def test_client_list_and_slowlog_show_other_connections(tmp_path):
    with single_daemon(tmp_path) as daemon, connect(daemon.port) as other:
        assert other.call("CLIENT", "SETNAME", "worker") == "+OK"
        other.call("EVAL", "for n = 1, 5000000 do end", 0, "x" * 200)
        other.call("SUBSCRIBE", "news")
        client = daemon.client()
        [listed] = client.client_list("pubsub")
        assert (listed["name"], listed["sub"], listed["cmd"]) == ("worker", "1", "subscribe")
        assert listed["addr"] == f"127.0.0.1:{other.tcp.getsockname()[1]}"
        [slow] = [entry for entry in client.slowlog_get() if entry["command"].startswith(b"EVAL")]
        assert slow["command"].endswith(b"x... (72 more bytes)")
        assert slow["duration"] >= 10_000
        assert slow["client_name"] == b"worker"


def test_a_missing_command_is_counted_logged_once_and_listed_by_doctor(tmp_path):
    with single_daemon(tmp_path) as daemon, connect(daemon.port) as connection:
        for _ in range(2):
            assert connection.call("EVAL", "redis.pcall('rpush', 'queue', 'job') return 'id'", 0) == b"id"
            assert "'xadd'" in connection.call("XADD", "stream", "*", "a", "b")
            assert "JSON.GET" in connection.call("JSON.GET", "document")
        metrics = request("GET", f"{daemon.admin}/metrics").body.decode()
        for name in ("rpush", "xadd", "unknown"):
            assert f'isochrone_redis_unsupported_total{{command="{name}"}} 2' in metrics
        assert (tmp_path / "daemon.log").read_text().count("refused a Redis command") == 3
        findings = redis_findings(daemon)
        assert all(f"calls of {name} since the daemon started: 2" in findings for name in ("RPUSH", "XADD", "JSON.GET"))
        assert "strong_keys" in findings


def test_r11_a_limit_has_its_own_prefix_and_is_counted_logged_once_and_listed(tmp_path):
    refused = [
        (0, ["SETRANGE", "text", 20_000_000, "x"]),
        (0, ["GET", ""]),
        (0, ["SUBSCRIBE", "c" * 2000]),
        (0, ["SCAN", 12345]),
        (STRONG, ["MGET", *range(300)]),
        (STRONG, ["LPUSH", "jobs", *["x" * 5000] * 220]),
    ]
    with single_daemon(tmp_path) as daemon:
        daemon.apply(DATABASES)
        for database, command in refused * 2:
            with connect(daemon.port, database) as connection:
                assert connection.call(*command).startswith("-LIMIT "), command[0]
        with connect(daemon.port) as connection:
            assert connection.call("EVAL", "redis.pcall('incr', '') return redis.error_reply('LIMIT mine')", 0) == "-LIMIT mine"
            connection.tcp.sendall(b"*2\r\n$4\r\nECHO\r\n$100000000\r\n")
            assert connection.read().startswith("-LIMIT a request may have at most")
        listed = dict(re.findall(r"calls of (\w+) since the daemon started: (\d+)", redis_findings(daemon)))
        assert listed == {command[0]: "2" for _, command in refused} | {"INCR": "1", "UNKNOWN": "1"}
        assert 'isochrone_redis_refusals_total{prefix="LIMIT"} 14' in request("GET", f"{daemon.admin}/metrics").body.decode()
        assert (tmp_path / "daemon.log").read_text().count("refused a Redis command") == len(listed)


def test_doctor_prints_the_strong_keys_for_eventual_locks_until_they_are_applied(own_regions):
    own_regions[0].apply(DATABASES)
    near, far = own_regions[0].client(), own_regions[2].client()
    acquire = "if redis.call('exists', KEYS[1]) == 0 then return redis.call('hincrby', KEYS[1], 'owner', 1) end"
    for number in range(4):
        assert far.set(f"PHPREDIS_SESSION:ab{number}cd_LOCK", "host", nx=True, px=30_000)
        assert near.eval(acquire, 1, f"order:{number}")
        assert near.set(f"page:{number}", "cached", nx=True, ex=60)
        assert near.set(f"post:{number}", "cached")
        assert near.delete(f"order:{number}", f"post:{number}") == 2
    [line] = re.findall(r"strong_keys = .*", redis_findings(own_regions[1]))
    assert line == 'strong_keys = ["PHPREDIS_SESSION:*_LOCK", "lock:*", "order:*"]'
    own_regions[0].apply(DATABASES.replace('strong_keys = ["lock:*"]', line))
    assert redis_findings(own_regions[1]) == ""
