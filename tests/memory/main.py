"""Runs a daemon with default settings in a control group of 256 and 512 MB. Usage: main.py BINARY [CASE...]. It needs root."""

import contextlib
import http.client
import itertools
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

BINARY = str(Path(sys.argv[1]).resolve())
MB = 1_000_000
LARGE = os.urandom(MB)
LOAD_SECONDS = 45
RESTART_BYTES = 32 << 20
DATABASES = '[[redis_database]]\nnumber = 0\nnamespace = "cache"\n[[redis_database]]\nnumber = 1\nnamespace = "data"\n'


class Origin(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def do_GET(self):
        body = LARGE[: int(self.path.split("/")[1])]
        self.send_response(200)
        self.send_header("Cache-Control", "max-age=3600")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        with contextlib.suppress(OSError):
            self.wfile.write(body)


class ControlGroup:
    """With version 1 it is a child of this process's group. Version 2 allows no limits below a group that has processes."""

    def __init__(self, limit):
        own = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().splitlines()).get("memory")
        self.path = Path(f"/sys/fs/cgroup/memory{own}" if own else "/sys/fs/cgroup", f"isochrone-test-{os.getpid()}")
        self.path.mkdir()
        (self.path / ("memory.limit_in_bytes" if own else "memory.max")).write_text(str(limit))
        with contextlib.suppress(OSError):
            (self.path / ("memory.swappiness" if own else "memory.swap.max")).write_text("0")
        self.events = self.path / ("memory.oom_control" if own else "memory.events")
        self.limit = limit
        self.peak = 0

    def measure(self):
        stats = dict(line.split() for line in (self.path / "memory.stat").read_text().splitlines())
        used = int(stats.get("anon") or stats["total_rss"])
        self.peak = max(self.peak, used)
        return used

    def signal(self, number):
        """Returns whether the group has a process."""
        pids = (self.path / "cgroup.procs").read_text().split()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), number)
        return bool(pids)

    def kills(self):
        return int(dict(line.split() for line in self.events.read_text().splitlines())["oom_kill"])


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class Daemon:
    """It joins the cluster of `seed`, or bootstraps one. Without a group its memory is not limited."""

    def __init__(self, directory, group, more_settings, region="us-east", seed=None):
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.group = group
        self.ports = {name: free_port() for name in ("http", "admin", "redis", "peer", "proxy")}
        if not seed:
            self.run("certs", "ca", "--dir", "ca")
        self.run("certs", "node", "--ca-dir", (seed or self).directory / "ca", "--region", region, "--dir", ".")
        settings = {f"{name}.listen": f"127.0.0.1:{port}" for name, port in self.ports.items()}
        settings |= {"node.region": region, "node.data_dir": "data", "peer.join": [f"127.0.0.1:{seed.ports['peer']}"] if seed else []}
        settings |= {"peer.ca": "ca.crt", "peer.cert": "node.crt", "peer.key": "node.key"} | more_settings
        (directory / "node.toml").write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
        enter_group = f"echo $$ > {group.path}/cgroup.procs;" if group else ""
        serve = f"{enter_group} exec {BINARY} serve --supervise {'' if seed else '--found'} --config node.toml 2>log"
        self.process = subprocess.Popen(["sh", "-c", serve], cwd=directory, stdout=subprocess.DEVNULL)
        deadline = time.monotonic() + 60
        while not (directory / "data/supervisor.sock").exists() or ": ready" not in (directory / "log").read_text():
            assert time.monotonic() < deadline and self.process.poll() is None, (directory / "log").read_text()
            time.sleep(0.1)
        if not seed:
            (directory / "cluster.toml").write_text(DATABASES)
            self.run("apply", "cluster.toml", "--admin-url", f"http://127.0.0.1:{self.ports['admin']}")

    def run(self, *words):
        subprocess.run([BINARY, *words], cwd=self.directory, check=True, stdout=subprocess.DEVNULL)

    def restart(self):
        self.run("restart", "--data-dir", "data")

    def watch(self, seconds):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            assert self.process.poll() is None and self.group.kills() == 0, "the daemon was killed"
            self.group.measure()
            time.sleep(0.02)

    def request(self, listener, method, path, body=None):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.ports[listener], timeout=30)) as connection:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read()


class Redis:
    def __init__(self, daemon, database):
        self.socket = socket.create_connection(("127.0.0.1", daemon.ports["redis"]), 30)
        self.replies = self.socket.makefile("rb")
        self("SELECT", database)

    def __call__(self, *words):
        words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        return self.reply()

    def reply(self):
        line = self.replies.readline()
        if not line or line[:1] == b"-":
            raise ConnectionError(line)
        if line[:1] == b"*":
            return [self.reply() for _ in range(int(line[1:]))]
        if line[:1] == b"$":
            return None if int(line[1:]) < 0 else self.replies.read(int(line[1:]) + 2)[:-2]
        return line[1:-2]


def loads(daemon):
    """Each kind of load: its number of clients, and one request. That returns whether it was served."""

    def key():
        return random.randrange(400)

    def redis_value(database):
        redis = Redis(daemon, database)
        return redis("SET", name := f"large:{key()}", LARGE) == b"OK" and redis("GET", name) == LARGE

    def redis_set():
        redis = Redis(daemon, 0)
        redis("SADD", name := f"set:{key()}", *random.sample(range(MB), 5000))
        return len(redis("SMEMBERS", name)) >= 5000

    def redis_small():
        return Redis(daemon, 0)("MSET", *[word for _ in range(500) for word in (random.randrange(10 * MB), LARGE[:100])]) == b"OK"

    def http_value(namespace):
        path = f"/v1/kv/{namespace}/http-{key()}"
        return daemon.request("http", "PUT", path, LARGE)[0] < 300 and daemon.request("http", "GET", path) == (200, LARGE)

    def page(size):
        return daemon.request("proxy", "GET", f"/{size}/{random.randrange(MB)}") == (200, LARGE[:size])

    def stall(listener, request):
        with socket.create_connection(("127.0.0.1", daemon.ports[listener]), 30) as connection:
            connection.sendall(request)
            time.sleep(5)
        return True

    return {
        "redis durable": (100, lambda: redis_value(1)),
        "redis cache": (100, lambda: redis_value(0)),
        "redis sets": (8, redis_set),
        "redis small": (8, redis_small),
        "redis unread": (50, lambda: stall("redis", b"GET large:%d\r\n" % key() * 20)),
        "http durable": (60, lambda: http_value("data")),
        "http cache": (60, lambda: http_value("cache")),
        "http strong": (30, lambda: http_value("strong")),
        "proxy large": (100, lambda: page(MB)),
        "proxy small": (20, lambda: page(20_000)),
        "proxy unread": (200, lambda: stall("proxy", b"GET /%d/%d HTTP/1.1\r\nhost: a\r\n\r\n" % (MB, random.randrange(MB)))),
    }


def survive(daemon, prefix, entry=None, before_restart=lambda: None, restarts=2):
    """Clients may be refused, or wait. The daemon restarts meanwhile. The clients use `entry`, if there is one."""
    served = Counter()
    is_over = threading.Event()

    def repeat(name, request):
        while not is_over.is_set():
            try:
                is_served = request()
            except (OSError, http.client.HTTPException):
                is_served = False
            served[name] += is_served
            time.sleep(0 if is_served else 0.2)

    chosen = {name: load for name, load in loads(entry or daemon).items() if name.startswith(prefix)}
    clients = [(name, request) for name, (count, request) in chosen.items() for _ in range(count)]
    threads = [threading.Thread(target=repeat, args=client, daemon=True) for client in clients]
    try:
        for thread in threads:
            thread.start()
        for _ in range(restarts):
            daemon.watch(LOAD_SECONDS / 3 / restarts)
            before_restart()
            daemon.watch(LOAD_SECONDS / 3 / restarts)
            daemon.restart()
        daemon.watch(LOAD_SECONDS / 3)
    finally:
        is_over.set()
    for thread in threads:
        thread.join()
    daemon.watch(1)
    assert all(served[name] for name in chosen), served
    return dict(served)


def stall_at_once(daemon):
    """Open connections all request a large value of their own at the same moment, and do not read it."""
    redis = Redis(daemon, 1)
    for number in range(600):
        redis("SET", number, LARGE)
    requests = {
        "http": b"GET /v1/kv/data/%d HTTP/1.1\r\nhost: localhost\r\n\r\n",
        "redis": b"SELECT 1\r\n" + b"GET %d\r\n",
        "proxy": b"GET /1000000/%d HTTP/1.1\r\nhost: a\r\n\r\n",
    }
    for listener, request in requests.items():
        connections = [socket.socket() for _ in range(2000)]
        for connection in connections:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
            connection.connect(("127.0.0.1", daemon.ports[listener]))
        daemon.watch(1)
        for number, connection in enumerate(connections):
            connection.sendall(request % (number if listener == "proxy" else number % 600))
        daemon.watch(8)
        for connection in connections:
            connection.close()
        daemon.watch(2)
    # Requests wait this long for memory, even if their clients have left.
    daemon.watch(10)
    assert daemon.request("http", "GET", "/v1/kv/data/0") == daemon.request("proxy", "GET", "/1000000/0") == (200, LARGE)
    return "it serves afterwards"


def hold_a_million_keys(daemon):
    """They outlast a burst and a restart."""
    redis = Redis(daemon, 0)
    for first in range(0, MB, 500):
        redis("MSET", *itertools.chain(*((f"key:{number:012}", f"{number:0100}") for number in range(first, first + 500))))
        daemon.group.measure()
    survive(daemon, ("redis durable", "proxy large"))
    redis = Redis(daemon, 0)
    assert int(redis("DBSIZE")) == MB, redis("DBSIZE")
    assert all(redis("GET", f"key:{number:012}") == b"%0100d" % number for number in range(0, MB, 97))
    return "all are kept"


def fill_tables(daemon):
    """Clients fill tables that outlive their requests. Unlike cached values, those do not make way for the next process in a restart."""
    daemon.watch(1)
    before = daemon.group.measure()
    for key in range(150):
        assert daemon.request("http", "PUT", f"/v1/kv/strong/{key}", LARGE)[0] < 300
    # The store is busy with the last writes for a few seconds.
    daemon.watch(10)
    growth_mb = (daemon.group.measure() - before) // MB
    assert growth_mb < 48, f"strong writes left {growth_mb} MB behind"

    redis = Redis(daemon, 0)
    digests = [redis("SCRIPT", "LOAD", f"return {number} --".ljust(100_000, "x")) for number in range(50)]
    assert redis("SCRIPT", "EXISTS", digests[0], digests[-30]) == [b"0", b"1"]

    redis("MSET", "a" * 60_000, 1, "b" * 60_000, 1)
    cursors = [redis("SCAN", 0, "COUNT", 1)[0] for _ in range(100)]
    assert redis("SCAN", cursors[-50])[1]
    try:
        oldest = redis("SCAN", cursors[0])[0]
    except ConnectionError as error:
        oldest = error
    assert "cursor" in str(oldest), "the oldest cursor is still valid"
    return f"strong writes left {growth_mb} MB behind"


def restart_without_memory(daemon):
    """Another process leaves too little for a new one, as replaced ones with slow clients can. A restart waits, and then gives up."""
    daemon.watch(1)
    size = daemon.group.limit - daemon.group.measure() - RESTART_BYTES * 3 // 4
    hold = f"dd if=/dev/zero bs={size} count=1 iflag=fullblock"
    # It blocks with a full buffer, because nothing reads the pipe.
    with subprocess.Popen(["sh", "-c", f"echo $$ > {daemon.group.path}/cgroup.procs; exec {hold}"], stdout=subprocess.PIPE) as other:
        other.stdout.read(1)
        command = [BINARY, "restart", "--data-dir", "data"]
        refused = subprocess.run(command, cwd=daemon.directory, check=False, capture_output=True, text=True)
        assert refused.returncode and "needs 32 MiB of memory" in refused.stderr, refused
        assert Redis(daemon, 1)("SET", "key", "kept") == b"OK"
        threading.Timer(3, other.kill).start()
        daemon.restart()
    daemon.watch(1)
    assert Redis(daemon, 1)("GET", "key") == b"kept"
    return " ".join(refused.stderr.split())


def replicate(daemon):
    """Larger daemons write, and this one falls behind twice. There are more regions than replicas, and its own has two daemons."""

    def pause():
        daemon.group.signal(signal.SIGSTOP)
        time.sleep(5)
        daemon.group.signal(signal.SIGCONT)

    others = []
    try:
        for number, region in enumerate(["us-east", "eu-west", "ap-northeast", "sa-east"]):
            others.append(Daemon(daemon.directory / str(number), None, {}, region, daemon))
        return [survive(daemon, ("redis durable", "redis cache", "http strong"), entry, pause) for entry in others[:2]]
    finally:
        for other in others:
            other.process.kill()


def forward(daemon):
    """A larger neighbour forwards 200 MB of writes at once, while a script has their key. This daemon is the home of half the keys."""
    slow_script = "for _ = 1, 4e7 do end return redis.call('strlen', KEYS[1])"
    neighbour = Daemon(daemon.directory / "neighbour", None, {}, seed=daemon)
    try:
        served = []
        clients = [Redis(neighbour, 1) for _ in range(204)]
        with ThreadPoolExecutor(len(clients)) as threads:
            for key in range(8):
                scripts = [threads.submit(client, "EVAL", slow_script, 1, key) for client in clients[:4]]
                writes = [threads.submit(client, "SETRANGE", key, 0, LARGE) for client in clients[4:]]
                while not all(future.done() for future in scripts + writes):
                    daemon.watch(0.1)
                served.append(sum(not write.exception() for write in writes))
        assert all(served), served
        return f"{served} of 200 writes were served"
    finally:
        neighbour.process.terminate()
        neighbour.process.wait()


def multiplex(daemon, urls, clients):
    """Every 5 s more clients of HTTP/2 arrive. Each requests 100 large responses at once, through small windows."""
    (daemon.directory / "urls").write_text("\n".join(urls))
    command = ["h2load", f"--clients={clients}", "--max-concurrent-streams=100", "-w14", "-W16", "--input-file=urls", "--duration=60"]
    waves = []
    try:
        for wave in range(6):
            waves.append(subprocess.Popen([*command, f"--log-file={wave}.requests"], cwd=daemon.directory, stdout=subprocess.DEVNULL))
            daemon.watch(2)
            if wave == 3:
                assert daemon.group.peak + RESTART_BYTES < daemon.group.limit, "no memory was kept for a restart"
                daemon.restart()
            daemon.watch(3)
    finally:
        # h2load can outlast its duration, so it is not waited for.
        for process in waves:
            process.kill()
            process.wait()
    served = sum(log.read_text().count("\t200\t") for log in daemon.directory.glob("*.requests"))
    assert served
    return f"{served} were served"


def multiplex_pages(daemon):
    return multiplex(daemon, [f"https://127.0.0.1:{daemon.ports['proxy']}/{MB}/{number}" for number in range(10_000)], 100)


def multiplex_values(daemon):
    assert daemon.request("http", "PUT", "/v1/kv/cache/large", LARGE)[0] < 300
    return multiplex(daemon, [f"http://127.0.0.1:{daemon.ports['http']}/v1/kv/cache/large"], 900)


CASES = {
    "replica-256": (256, replicate),
    "forwarded-256": (256, forward),
    "http2-256": (256, multiplex_pages),
    "api-http2-256": (256, multiplex_values),
    "keys-256": (256, hold_a_million_keys),
    "tables-256": (256, fill_tables),
    # Several replaced processes are still finishing their responses when the next one starts.
    "restarts-256": (256, lambda daemon: survive(daemon, "", restarts=8)),
    "no-restart-256": (256, restart_without_memory),
    "stalled-256": (256, stall_at_once),
    **{
        f"{kind or 'mixed'}-{limit}": (limit, lambda daemon, kind=kind: survive(daemon, kind))
        for limit in (256, 512)
        for kind in ("", "redis", "http", "proxy")
    },
}


def certify(directory):
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=site -keyout site.key -out site.crt"
    subprocess.run([*request.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=directory, check=True, stderr=subprocess.DEVNULL)
    return {"proxy.tls.cert": "site.crt", "proxy.tls.key": "site.key"}


def main():
    ThreadingHTTPServer.request_queue_size = 1024
    origin = ThreadingHTTPServer(("127.0.0.1", 0), Origin)
    origin.handle_error = lambda *_: None
    threading.Thread(target=origin.serve_forever, daemon=True).start()
    for name in sys.argv[2:] or CASES:
        limit, case = CASES[name]
        group = ControlGroup(limit * MB)
        # Files on a tmpfs would count as memory.
        with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
            try:
                settings = {"proxy.to": f"http://127.0.0.1:{origin.server_port}"} | (certify(directory) if case is multiplex_pages else {})
                result = case(Daemon(Path(directory), group, settings))
                print(f"ok {name}: anonymous memory reached {group.peak // MB} MB; {result}")
            except BaseException:
                print(f"failed {name} at {group.peak // MB} MB:", Path(directory, "log").read_text()[-4000:])
                raise
            finally:
                while group.signal(signal.SIGKILL):
                    time.sleep(0.2)
                group.path.rmdir()


main()
