"""The daemons under test: the three regions of `isochrone dev`, or daemons with their own node files."""

import contextlib
import json
import os
import random
import signal
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from system import TIMEOUT_SECONDS, eventually, request, run, running

BINARY = Path(os.environ["ISOCHRONE_BINARY"])

# The databases of `isochrone dev`.
CACHE, DATA, STRONG = 0, 1, 2
NAMESPACES = {CACHE: "cache", DATA: "data", STRONG: "strong"}
# A cluster file with the same databases, in which database 0 also sends `lock:*` to the strong namespace.
DATABASES = """
[[redis_database]]
number = 0
namespace = "cache"
strong_keys = ["lock:*"]
strong_namespace = "strong"

[[redis_database]]
number = 1
namespace = "data"

[[redis_database]]
number = 2
namespace = "strong"
"""


@dataclass
class Daemon:
    region: str
    port: int
    http: str
    admin: str
    directory: Path
    pid: int

    def url(self, database: int) -> str:
        return f"redis://127.0.0.1:{self.port}/{database}"

    def client(self, database: int = CACHE, **options: Any) -> redis.Redis:  # noqa: ANN401
        """A redis-py client that does not retry, because a retry would hide a dropped connection."""
        return redis.Redis("127.0.0.1", self.port, database, socket_timeout=TIMEOUT_SECONDS, retry=Retry(NoBackoff(), 0), **options)

    def apply(self, cluster_file: str, *arguments: str) -> None:
        run([BINARY, "apply", "-", "--yes", "--admin-url", self.admin, *arguments], cluster_file.encode())

    def is_ready(self) -> bool:
        try:
            return request("GET", f"{self.admin}/readyz").status == 200
        except ConnectionError:
            return False

    def is_balanced(self, replicas: int) -> bool:
        placement = json.loads(run([BINARY, "placement", "--admin-url", self.admin, "--output", "json"]))
        is_spread = len(placement["slots_by_node"]) == len(placement["strong"]["slots_by_node"]) == replicas
        return is_spread and placement["slots_moving"] == 0

    def has_settled(self, members: int) -> bool:
        """Whether every member has its share of the eventual slots."""
        placement = json.loads(run([BINARY, "placement", "--admin-url", self.admin, "--output", "json"]))
        return len(placement["slots_by_node"]) == members and placement["slots_moving"] == 0

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        eventually(Path(f"/proc/{self.pid}").exists, False)

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Starts the daemon from the node file in its directory."""
        command: list[str | Path] = [BINARY, "serve", "--config", self.directory / "node.toml", "--exit-with-stdin"]
        with running(command, self.directory / "daemon.log") as process:
            self.pid = process.child.pid
            try:
                eventually(lambda: process.child.poll() is not None or self.is_ready(), True)
            except AssertionError as error:
                error.add_note(process.log.read_text()[-4000:])
                with contextlib.suppress(OSError):
                    error.add_note(request("GET", f"{self.admin}/readyz").body.decode())
                raise
            assert process.child.poll() is None, process.log.read_text()
            yield


@contextlib.contextmanager
def three_regions(directory: Path) -> Iterator[list[Daemon]]:
    # A fifth of the real latency still makes writes concurrent, and keeps tests of the strong database short.
    command: list[str | Path] = [BINARY, "dev", "--output", "json", "--port-base", "0", "--delay-scale", "0.2"]
    with running(command, directory / "dev.log", {"XDG_STATE_HOME": str(directory)}) as process:
        regions = json.loads(process.wait_for_output(r'^\{"ready":true.*\n')[0])["regions"]
        daemons = [
            Daemon(each["region"], int(each["redis"].rpartition(":")[2]), each["http"], each["admin"], Path(each["data"]), each["pid"])
            for each in regions
        ]
        assert all(daemon.is_balanced(len(daemons)) for daemon in daemons), "`dev` was ready before its first rebalance"
        yield daemons


@contextlib.contextmanager
def partitioned(regions: list[Daemon], isolated: Daemon) -> Iterator[None]:
    """Drops all packets between one region and the others."""

    def set_links(cut: str) -> None:
        for region in regions:
            if region is not isolated:
                response = request(
                    "PUT", f"{region.admin}/v1/admin/emulation", json.dumps({"region": isolated.region, "cut": cut}).encode()
                )
                assert response.status < 300, response.body

    set_links("both")
    try:
        yield
    finally:
        set_links("none")


def free_ports(count: int) -> list[int]:
    """Ports that are free for TCP and UDP. They are below the ephemeral range, so no outgoing connection takes one."""
    ports: list[int] = []
    for port in random.sample(range(20_000, 32_000), 100):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            ports.append(port)
        if len(ports) == count:
            return ports
    raise RuntimeError(f"found only {len(ports)} of {count} free ports")


@contextlib.contextmanager
def cluster(directory: Path, regions: Sequence[str], settings: str = "") -> Iterator[list[Daemon]]:
    """A daemon for each entry of `regions`, without delays between them. `settings` is TOML with dotted keys, for every node file."""
    ports = free_ports(4 * len(regions))
    seeds = [f"127.0.0.1:{port}" for port in ports[3::4]]
    run([BINARY, "certs", "ca", "--dir", directory / "ca"])
    daemons = []
    with contextlib.ExitStack() as stack:
        for number, region in enumerate(regions):
            port, http, admin, peer = ports[4 * number : 4 * number + 4]
            home = directory / str(number) if number > 0 else directory
            run([BINARY, "certs", "node", "--ca-dir", directory / "ca", "--region", region, "--dir", home])
            (home / "node.toml").write_text(f"""
                node.region = "{region}"
                node.data_dir = "data"
                peer.listen = "127.0.0.1:{peer}"
                peer.join = {json.dumps(seeds[:number])}
                peer.ca = "ca.crt"
                peer.cert = "node.crt"
                peer.key = "node.key"
                http.listen = "127.0.0.1:{http}"
                admin.listen = "127.0.0.1:{admin}"
                redis.listen = "127.0.0.1:{port}"
                {settings}
            """)
            daemons.append(Daemon(region, port, f"http://127.0.0.1:{http}", f"http://127.0.0.1:{admin}", home, pid=0))
            stack.enter_context(daemons[-1].serving())
        if len(daemons) > 1:
            eventually(lambda: all(daemon.has_settled(len(daemons)) for daemon in daemons), True, seconds=4 * TIMEOUT_SECONDS)
        yield daemons


@contextlib.contextmanager
def single_daemon(directory: Path, settings: str = "") -> Iterator[Daemon]:
    with cluster(directory, ["us-east"], settings) as [daemon]:
        yield daemon
