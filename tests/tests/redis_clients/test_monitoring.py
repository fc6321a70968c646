"""What operators and their tools learn: INFO, CLIENT LIST, SLOWLOG, and the commands that were refused."""

import json
import subprocess

from daemons import BINARY, single_daemon
from system import environment, eventually, request
from wire import connect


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
        command = [BINARY, "doctor", "--admin-url", daemon.admin, "--output", "json"]
        checks = json.loads(subprocess.run(command, capture_output=True, env=environment(), check=False).stdout)["checks"]
        [findings] = [json.dumps(check) for check in checks if "redis" in check.values()]
        assert all(f"calls of {name} since the daemon started: 2" in findings for name in ("RPUSH", "XADD", "JSON.GET"))
        assert "strong_keys" in findings
