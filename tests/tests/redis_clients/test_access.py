"""Tokens and TLS, on single daemons."""

import hashlib

import pytest
import redis

from daemons import CACHE, DATA, DATABASES, single_daemon
from system import eventually, run
from wire import connect, encode

# Each token's secret is its name followed by "-secret".
RIGHTS = {
    "writer": '{ namespace = "cache", allow = ["read", "write"] }',
    "reader": '{ namespace = "cache", allow = ["read"] }',
    "other": '{ namespace = "data", allow = ["read", "write"] }',
}


def token_entry(table, name, rights):
    return f'[[{table}]]\nname = "{name}"\nsha256 = "{hashlib.sha256(f"{name}-secret".encode()).hexdigest()}"\nrights = [{rights}]\n'


def apply_tokens(daemon, tokens):
    daemon.apply(DATABASES + "".join(token_entry("token", *token) for token in tokens.items()), "--token", "admin-secret")


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    admin = token_entry("auth.token", "admin", '{ namespace = "*", allow = ["read", "write", "admin"] }')
    with single_daemon(tmp_path_factory.mktemp("guarded"), f'auth.mode = "tokens"\n{admin}') as daemon:
        apply_tokens(daemon, RIGHTS)
        yield daemon


def test_commands_need_a_valid_token(guarded, key):
    with connect(guarded.port) as connection:
        for command in (["GET", key], ["SET", key, 1], ["KEYS", "*"], ["INFO"], ["SUBSCRIBE", key], ["EVAL", "return 1", 0], ["HELLO", 3]):
            assert connection.call(*command).startswith("-NOAUTH"), command
        assert connection.call("AUTH", "wrong").startswith("-WRONGPASS")
        assert connection.call("HELLO", 3, "AUTH", "anyuser", "wrong").startswith("-WRONGPASS")
        assert connection.call("GET", key).startswith("-NOAUTH")
        assert connection.call("AUTH", "writer-secret") == "+OK"
        assert connection.call("GET", key) is None
        assert connection.call("RESET") == "+RESET"
        assert connection.call("GET", key).startswith("-NOAUTH")


@pytest.mark.parametrize("protocol", [2, 3], ids=["resp2", "resp3"])
@pytest.mark.parametrize("username", [None, "anyuser"])
def test_redis_py_sends_a_token_as_its_password(guarded, key, protocol, username):
    assert guarded.client(username=username, password="writer-secret", protocol=protocol).incr(key) == 1
    with pytest.raises(redis.AuthenticationError):
        guarded.client(username=username, password="wrong", protocol=protocol).get(key)


def test_a_read_only_token_cannot_write(guarded, key):
    guarded.client(password="writer-secret").set(key, "kept")
    with connect(guarded.port) as connection:
        assert connection.call("AUTH", "reader-secret") == "+OK"
        for command in (["SET", key, 1], ["DEL", key], ["GETDEL", key], ["EXPIRE", key, 0], ["FLUSHDB"], ["FLUSHALL"], ["PUBLISH", key, 1]):
            assert str(connection.call(*command)).startswith("-NOPERM"), command
        assert "NOPERM" in str(connection.call("EVAL", "return redis.call('DEL', KEYS[1])", 1, key))
        assert connection.call("MULTI") == "+OK"
        assert "NOPERM" in str([connection.call("DEL", key), connection.call("EXEC")])
        assert connection.call("GET", key) == b"kept"


def test_a_token_is_limited_to_its_namespace(guarded, key):
    writer = guarded.client(password="writer-secret")
    writer.set(key, "kept")
    # A client starts in database 0, so it must be able to authenticate there without any right on it.
    assert guarded.client(DATA, password="other-secret").set(key, "own")
    with connect(guarded.port) as connection:
        assert connection.call("AUTH", "other-secret") == "+OK"
        for command in (["GET", key], ["SET", key, 1], ["SCAN", 0], ["DBSIZE"], ["SUBSCRIBE", key]):
            assert str(connection.call(*command)).startswith("-NOPERM"), command
        assert connection.call("SELECT", DATA) == "+OK"
        connection.call("FLUSHALL")
    assert writer.get(key) == b"kept"


def test_strong_keys_need_rights_on_the_strong_namespace(guarded, key):
    with pytest.raises(redis.exceptions.NoPermissionError):
        guarded.client(password="writer-secret").set(f"lock:{key}", "token")
    assert guarded.client(password="admin-secret").set(f"lock:{key}", "token", nx=True)


def test_removing_a_token_locks_out_its_open_connections(guarded, key):
    apply_tokens(guarded, RIGHTS | {"removed": RIGHTS["writer"]})
    client = guarded.client(password="removed-secret", single_connection_client=True)
    assert client.set(key, "value")
    apply_tokens(guarded, RIGHTS)
    with pytest.raises((redis.ConnectionError, redis.exceptions.NoPermissionError)):
        client.get(key)


def test_r10_rights_on_the_cache_cover_the_default_databases(tmp_path):
    admin = token_entry("auth.token", "admin", '{ namespace = "*", allow = ["admin"] }')
    tokens = RIGHTS | {"third": '{ namespace = "isochrone-db3", allow = ["read", "write"] }'}
    with single_daemon(tmp_path, f'auth.mode = "tokens"\n{admin}') as daemon:
        daemon.apply("".join(token_entry("token", *token) for token in tokens.items()), "--token", "admin-secret")

        def denied(token, database):
            with connect(daemon.port) as connection:
                assert [connection.call("AUTH", f"{token}-secret"), connection.call("SELECT", database)] == ["+OK", "+OK"]
                replies = [connection.call(*command) for command in (["GET", "a"], ["SET", "a", 1], ["PUBLISH", "a", 1], ["FLUSHALL"])]
            return [isinstance(reply, str) and reply.startswith("-NOPERM") for reply in replies]

        assert denied("writer", 3) == [False, False, False, False]
        assert denied("reader", 3) == [False, True, True, True]
        assert denied("other", 3) == [True, True, True, True]
        assert denied("third", 3) == [False, False, False, True]
        assert denied("third", 4) == denied("third", 0) == [True, True, True, True]


def test_r10_a_select_before_auth_leaves_no_database(guarded, key):
    with connect(guarded.port) as connection:
        assert connection.call("SELECT", DATA).startswith("-NOAUTH")
        assert connection.call("AUTH", "writer-secret") == "+OK"
        assert connection.call("GET", key).startswith("-NODB")


def test_connections_above_the_limit_are_refused(tmp_path):
    def is_accepted():
        with connect(daemon.port) as connection:
            return connection.call("PING") == "+PONG"

    with single_daemon(tmp_path, "redis.connections_max = 2") as daemon, connect(daemon.port) as first:
        with connect(daemon.port) as second:
            assert first.call("PING") == second.call("PING") == "+PONG"
            with connect(daemon.port) as third:
                assert third.read_until_closed().startswith(b"-ERR max number of clients")
        eventually(is_accepted, True)


def test_tls_uses_the_certificate_of_the_http_api(tmp_path, key):
    certificate = tmp_path / "api.crt"
    subject = ["-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1"]
    private_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-keyout", tmp_path / "api.key"]
    run(["openssl", "req", "-x509", *subject, *private_key, "-out", certificate])

    with single_daemon(tmp_path, 'redis.tls = true\nhttp.tls = { cert = "api.crt", key = "api.key" }') as daemon:
        with connect(daemon.port) as plain:
            plain.tcp.sendall(encode("SET", key, "plain"))
            assert b"+OK" not in plain.read_until_closed()
        with pytest.raises(redis.ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
            daemon.client(ssl=True).ping()

        client = daemon.client(ssl=True, ssl_ca_certs=str(certificate))
        assert client.set(key, "secure", nx=True)
        assert run(["redis-cli", "--tls", "--cacert", certificate, "-u", daemon.url(CACHE), "GET", key]) == "secure\n"
        large = bytes(range(256)) * 16_000
        assert client.pipeline(transaction=False).set(key, large).get(key).execute() == [True, large]
