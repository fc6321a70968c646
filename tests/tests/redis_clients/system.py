"""Child processes, HTTP requests and polling."""

import contextlib
import http.client
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

PROGRAMS = Path(__file__).parent / "programs"
# `run` copies the programs for Node.js here.
NODE_PROGRAMS = Path(__file__).resolve().parents[3] / "target/redis-clients/node"
TIMEOUT_SECONDS = 30

Command = Sequence[str | Path | int]


def environment() -> dict[str, str]:
    """The environment without the user's own addresses, tokens and settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ISOCHRONE_", "REDISCLI_"))}


def run(command: Command, stdin: bytes = b"") -> str:
    """Runs a command that must succeed, and returns its stdout followed by its stderr."""
    words = [str(word) for word in command]
    result = subprocess.run(words, input=stdin, capture_output=True, env=environment(), timeout=2 * TIMEOUT_SECONDS)
    output = (result.stdout + result.stderr).decode(errors="replace")
    assert result.returncode == 0, f"{' '.join(words)} exited with {result.returncode}:\n{output}"
    return output


class Process(NamedTuple):
    child: subprocess.Popen[bytes]
    log: Path

    def wait_for_output(self, pattern: str) -> re.Match[str]:
        deadline = time.monotonic() + 2 * TIMEOUT_SECONDS
        while not (match := re.search(pattern, output := self.log.read_text(), re.MULTILINE)):
            assert self.child.poll() is None, f"{self.child.args!r} exited:\n{output}"
            assert time.monotonic() < deadline, f"{self.child.args!r} did not print {pattern}:\n{output}"
            time.sleep(0.05)
        return match


@contextlib.contextmanager
def running(command: Command, log: Path, variables: Mapping[str, str] | None = None) -> Iterator[Process]:
    """Runs a command in the background. Its stdin is a pipe that stays open until this process exits."""
    words, env = [str(word) for word in command], {**environment(), **(variables or {})}
    with log.open("ab") as output, subprocess.Popen(words, stdin=subprocess.PIPE, stdout=output, stderr=output, env=env) as child:
        try:
            yield Process(child, log)
        finally:
            child.terminate()
            try:
                child.wait(TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                child.kill()


def eventually(read: Callable[[], object], expected: object, seconds: float = TIMEOUT_SECONDS) -> None:
    """Polls until `read` returns the expected value."""
    deadline = time.monotonic() + seconds
    while (actual := read()) != expected:
        assert time.monotonic() < deadline, f"expected {expected!r}, but it is still {actual!r}"
        time.sleep(0.05)


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes


def request(method: str, url: str, body: bytes | None = None, headers: Mapping[str, str] | None = None) -> Response:
    host = urlsplit(url).netloc
    with contextlib.closing(http.client.HTTPConnection(host, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, url.partition(host)[2], body, headers or {})
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())
