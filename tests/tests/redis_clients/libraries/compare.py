"""Runs each suite against Redis and against six daemons. Fails if a test passes only on Redis, unless the manual's table says why."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from xml.etree import ElementTree

import redis
from suites import FILLER, SUITES, Server, Suite

from daemons import Daemon, cluster, free_ports
from system import environment, running

MANUAL = Path(__file__).parents[4] / "docs/redis-libraries.md"
REGIONS = [region for region in ("us-east", "eu-west", "ap-northeast") for _ in range(2)]
SETTINGS = 'store.memory_bytes = "32MiB"\nstore.evictable_bytes = "64MiB"'
CLUSTER_FILE = """
namespace = [
  { name = "tagged", mode = "eventual", kind = "evictable", evict = "expiring" },
  { name = "filler", mode = "eventual", kind = "evictable" },
]
redis_database = [
  { number = 0, namespace = "cache" },
  { number = 1, namespace = "tagged" },
  { number = 2, namespace = "strong" },
  { number = 3, namespace = "filler" },
  { number = 4, namespace = "tagged", strong_keys = ["*:signal"] },
]
"""
SUITE_SECONDS_MAX = 1800


def fill_caches(daemons: list[Daemon]) -> None:
    """All evictable namespaces share one cache, so it stays full when a suite flushes its own database."""
    clients = [daemon.client(FILLER) for daemon in daemons]
    for batch in range(10_000):
        if all(client.info("stats")["evicted_keys"] > 0 for client in clients):
            return
        clients[batch % len(clients)].mset({f"{batch}:{number}": os.urandom(8000) for number in range(100)})
        clients[batch % len(clients)].wait(2, 5000)
    raise RuntimeError("the caches did not fill")


@contextlib.contextmanager
def real_redis(directory: Path) -> Iterator[Server]:
    # Debian's redis-tools has the server under another name.
    (directory / "redis-server").symlink_to("/usr/bin/redis-check-rdb")
    [port] = free_ports(1)
    command: list[str | Path | int] = [directory / "redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", directory]
    with running(command, directory / "redis.log") as process:
        process.wait_for_output("Ready to accept connections")
        yield Server([port] * len(REGIONS))


def run_suite(suite: Suite, server: Server, state: Path, label: str) -> dict[str, bool]:
    """Whether each test has passed. Skipped tests are left out."""
    directory = state / "runs" / label / suite.name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    redis.Redis("127.0.0.1", server.ports[0], suite.database).flushdb()
    command = suite.prepare(directory, state, server.ports[0])
    variables = {"REDIS_PORTS": ",".join(map(str, server.ports)), "REDIS_DATABASE": str(suite.database), "PYTHONPATH": str(directory)}
    with (directory / "output.log").open("wb") as log:
        subprocess.run(
            command, cwd=directory, env=environment() | variables, stdout=log, stderr=log, timeout=SUITE_SECONDS_MAX, check=False
        )
    results = {}
    for case in ElementTree.parse(directory / "results.xml").iter("testcase"):
        outcomes = {child.tag for child in case}
        if "skipped" not in outcomes:
            results[f"{case.get('classname')}::{case.get('name')}"] = not outcomes & {"failure", "error"}
    return results


def compare(suite: Suite, peer: Server, daemons: Server, state: Path) -> bool:
    with ThreadPoolExecutor(2) as pool:
        expected, actual = pool.map(lambda server, label: run_suite(suite, server, state, label), [peer, daemons], ["redis", "isochrone"])
    passing = [name for name, has_passed in expected.items() if has_passed]
    failing = [name for name in passing if not actual.get(name)]
    row = next((line for line in MANUAL.read_text().splitlines() if line.lower().startswith(f"| {suite.name} ")), "")
    explained = re.findall(r"`(test\w+)`", row)
    unexplained = [name for name in failing if not any(re.search(rf"::{test}\b", name) for test in explained)]
    print(f"{suite.name}: {len(passing)} of {len(expected)} pass on Redis, and {len(passing) - len(failing)} of those here", flush=True)
    for name in unexplained:
        print(f"  fails only here: {name}", flush=True)
    if f" {suite.version}" not in row:
        print(f"  {MANUAL.name} lacks version {suite.version}")
        return False
    # A suite that mostly fails on Redis is set up wrongly.
    return not unexplained and len(passing) > len(expected) * 0.8


def main(state: Path, names: list[str]) -> bool:
    unknown = set(names) - {suite.name for suite in SUITES}
    if unknown:
        sys.exit(f"unknown libraries: {', '.join(unknown)}; choose among {', '.join(suite.name for suite in SUITES)}")
    with tempfile.TemporaryDirectory() as name, real_redis(Path(name)) as peer, cluster(Path(name), REGIONS, SETTINGS) as daemons:
        daemons[0].apply(CLUSTER_FILE)
        fill_caches(daemons)
        ours = Server([daemon.port for daemon in daemons])
        results = [compare(suite, peer, ours, state) for suite in SUITES if suite.name in names or not names]
    print(f"the output of each suite is in {state / 'runs'}")
    return all(results)


if __name__ == "__main__":
    sys.exit(0 if main(Path(sys.argv[1]), sys.argv[2:]) else 1)
