"""Invalid commands get an error, invalid frames close the connection, and neither disturbs other clients."""

import contextlib
import re
import time
from pathlib import Path

import pytest

from daemons import STRONG, single_daemon
from system import eventually
from wire import connect, encode

MIB = 1 << 20


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("NOSUCHCOMMAND a", "-ERR unknown command"),
        ("LPUSH list a", "-LIMIT unsupported command"),
        ("BLPOP list 0", "-LIMIT unsupported command"),
        ("XADD stream * a b", "-LIMIT unsupported command"),
        ("PFADD users a", "-LIMIT unsupported command"),
        ("GET", "-ERR wrong number of arguments for 'get' command"),
        ("HSET hash field", "-ERR wrong number of arguments for 'hset' command"),
        ("SET a b NX XX", "-ERR syntax error"),
        ("SET a b EX 0", "-ERR invalid expire time"),
        ("INCRBY a b", "-ERR value is not an integer"),
        ("SELECT 9", "-ERR DB index is out of range"),
        ("HELLO 4", "-NOPROTO"),
        ("EXEC", "-ERR EXEC without MULTI"),
        ("EVAL ( 0", "-ERR Error compiling script"),
    ],
)
def test_an_invalid_command_leaves_the_connection_usable(daemon, command, error):
    with connect(daemon.port) as connection:
        connection.tcp.sendall(encode(*command.split()) + encode("PING"))
        assert connection.read().startswith(error)
        assert connection.read() == "+PONG"


def test_an_unsupported_command_aborts_its_transaction(daemon, key):
    with connect(daemon.port) as connection:
        assert [connection.call("MULTI"), connection.call("SET", key, 1)] == ["+OK", "+QUEUED"]
        assert connection.call("PFADD", "users", "a").startswith("-LIMIT unsupported command")
        assert connection.call("EXEC").startswith("-EXECABORT")
        assert connection.call("GET", key) is None


def test_a_key_or_value_past_its_limit_is_rejected(daemon, database, key):
    value_bytes = MIB if database == STRONG else 16 * MIB
    with connect(daemon.port, database) as connection:
        assert connection.call("SET", key.ljust(65536, "k"), "value", "EX", 1) == "+OK"
        assert connection.call("SET", key.ljust(65537, "k"), "value").startswith("-LIMIT")
        assert connection.call("SET", key, "kept") == "+OK"
        assert connection.call("SET", key, bytes(value_bytes + 1)).startswith("-LIMIT")
        assert str(connection.call("SETRANGE", key, value_bytes, "x")).startswith("-LIMIT")
        assert connection.call("GET", key) == b"kept"


def test_a_short_request_cannot_demand_a_reply_larger_than_memory(daemon, database, key):
    with connect(daemon.port, database) as connection:
        assert connection.call("SET", key, bytes(MIB // 2), "EX", 60) == "+OK"
        assert connection.call("MGET", *[key] * 2000).startswith("-LIMIT the replies of a command or transaction may have at most")
        assert connection.call("DEL", key) == 1


def test_the_memory_budget_covers_a_transaction_that_select_splits(tmp_path):
    commands = [("MULTI",), *[("GET", "key"), ("SELECT", 0)] * 20, ("SET", "late", 1)]
    with single_daemon(tmp_path) as daemon, connect(daemon.port) as connection:
        assert connection.call("SET", "key", bytes(16 * MIB)) == "+OK"
        assert {connection.call(*command) for command in commands} == {"+OK", "+QUEUED"}
        replies = [len(reply) if isinstance(reply, bytes) else reply for reply in connection.call("EXEC")]
        assert replies[:28] == [16 * MIB, "+OK"] * 14
        assert all("redis.memory_bytes" in reply for reply in replies[32:])
        assert daemon.client().get("late") is None


def test_a_command_cannot_load_more_than_the_memory_budget_and_a_delete_loads_no_values(tmp_path):
    keys = range(20)
    with single_daemon(tmp_path, 'redis.memory_bytes = "16MiB"') as daemon, connect(daemon.port) as connection:
        assert {connection.call("SETRANGE", key, MIB - 1, "x") for key in keys} == {MIB}
        assert f"at most {16 * MIB} bytes in its keys and replies (`redis.memory_bytes`)" in connection.call("MGET", *keys)
        assert len(connection.call("MGET", *keys[:14])) == 14
        assert connection.call("EXISTS", *keys) == 20
        assert connection.call("DEL", *keys) == 20


def test_a_transaction_of_runaway_scripts_ends_at_its_deadline(tmp_path):
    commands = [("MULTI",), ("SET", "key", 1), *[("EVAL", "while true do end", 0)] * 2000]
    with single_daemon(tmp_path) as daemon, connect(daemon.port) as connection:
        assert {connection.call(*command) for command in commands} == {"+OK", "+QUEUED"}
        assert connection.call("EXEC").startswith("-TRYAGAIN")
        assert connection.call("GET", "key") is None


def test_a_request_may_arrive_byte_by_byte(daemon, key):
    with connect(daemon.port) as connection:
        for byte in encode("SET", key, "slow") + f"GET {key}\r\n".encode():
            connection.tcp.sendall(bytes([byte]))
            time.sleep(0.002)
        assert [connection.read(), connection.read()] == ["+OK", b"slow"]


@pytest.mark.parametrize(
    "frame",
    [b"*x\r\n", b"*1\r\n:1\r\n", b"*1\r\n$-5\r\n", b'GET "open\r\n', b"*99999999999\r\n", b"*1\r\n$99999999999\r\n"],
    ids=["count", "marker", "negative length", "quotes", "huge count", "huge length"],
)
def test_a_malformed_frame_closes_the_connection_after_the_earlier_replies(daemon, frame):
    with connect(daemon.port) as connection:
        connection.tcp.sendall(encode("PING") + frame)
        assert re.fullmatch(rb"\+PONG\r\n-ERR Protocol error[^\r]*\r\n", connection.read_until_closed())
    assert daemon.client().ping()


def test_a_declared_length_is_not_allocated(daemon):
    def virtual_bytes():
        return int(re.search(r"VmSize:\s*(\d+) kB", Path(f"/proc/{daemon.pid}/status").read_text())[1]) * 1024

    # The address space also shows an allocation that is never touched. It can grow by one arena of the allocator for other reasons.
    before = virtual_bytes()
    with contextlib.ExitStack() as stack:
        for _ in range(300):
            connection = stack.enter_context(connect(daemon.port))
            connection.tcp.sendall(encode("PING") + b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$%d\r\nstart" % (15 * MIB))
            assert connection.read() == "+PONG"
        assert virtual_bytes() - before < 2048 * MIB


@pytest.mark.parametrize("method", ["POST", "GET", "PUT"])
def test_an_http_request_closes_the_connection_before_its_body_runs(daemon, key, method):
    body = f"SET {key} from-a-browser\r\n"
    with connect(daemon.port) as connection:
        connection.tcp.sendall(f"{method} / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        connection.read_until_closed()
    assert daemon.client().get(key) is None


@pytest.mark.parametrize(
    "runaway",
    ["while true do end", "local t = {} while true do t[#t + 1] = string.rep('x', 1000000) .. #t end"],
    ids=["loop", "allocation"],
)
def test_a_runaway_script_is_stopped_and_writes_nothing(daemon, database, key, runaway):
    with connect(daemon.port, database) as connection:
        reply = connection.call("EVAL", f"redis.call('SET', KEYS[1], 'partial') {runaway}", 1, key)
        assert reply.startswith("-LIMIT the script exceeded the limit")
        assert connection.call("EVAL", "return redis.call('EXISTS', KEYS[1])", 1, key) == 0


@pytest.mark.parametrize(("settings", "limit_bytes"), [("", 32 * MIB), ('redis.output_bytes = "1MiB"', MIB)], ids=["default", "1MiB"])
def test_a_subscriber_that_does_not_read_is_disconnected_at_the_limit(tmp_path, settings, limit_bytes):
    message = bytes(MIB // 4)
    # The kernel's socket buffers hold some messages too.
    slack_bytes = 16 * MIB
    with (
        single_daemon(tmp_path, settings) as daemon,
        connect(daemon.port) as stalled,
        connect(daemon.port) as reading,
        connect(daemon.port) as publisher,
    ):
        assert stalled.call("SUBSCRIBE", "news") == reading.call("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
        for sent_bytes in range(0, limit_bytes + slack_bytes, len(message)):
            receivers = publisher.call("PUBLISH", "news", message)
            assert receivers == 2 or sent_bytes >= limit_bytes - 2 * len(message)
            assert reading.read() == [b"message", b"news", message]
        eventually(lambda: publisher.call("PUBSUB", "NUMSUB", "news"), [b"news", 1])
        stalled.read_until_closed()
