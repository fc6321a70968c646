"""RESP2 on a plain socket, for what client libraries hide: the exact error text, and when a connection closes."""

import contextlib
import io
import socket
from collections.abc import Iterator
from typing import BinaryIO

from system import TIMEOUT_SECONDS

# Bulk strings are bytes. Simple strings and errors are text, with their marker: "+OK", "-ERR syntax error".
Reply = str | bytes | int | list["Reply"] | None


def encode(*arguments: str | bytes | int) -> bytes:
    words = [word if isinstance(word, bytes) else str(word).encode() for word in arguments]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def decode(data: bytes) -> Reply:
    stream = io.BytesIO(data)
    reply = read_reply(stream)
    assert not stream.read(), f"trailing bytes in {data!r}"
    return reply


def read_reply(stream: BinaryIO) -> Reply:
    line = stream.readline()
    assert line.endswith(b"\r\n"), f"expected a reply, but the input ended after {line!r}"
    marker, text = line[:1], line[1:-2].decode()
    match marker:
        case b"+" | b"-":
            return marker.decode() + text
        case b":":
            return int(text)
        case b"$":
            return None if text == "-1" else stream.read(int(text) + 2)[:-2]
        case b"*":
            return None if text == "-1" else [read_reply(stream) for _ in range(int(text))]
    raise AssertionError(f"invalid RESP2 reply: {line!r}")


class Connection:
    def __init__(self, tcp: socket.socket, stream: BinaryIO) -> None:
        self.tcp = tcp
        self.stream = stream

    def call(self, *arguments: str | bytes | int) -> Reply:
        self.tcp.sendall(encode(*arguments))
        return self.read()

    def read(self) -> Reply:
        return read_reply(self.stream)

    def read_until_closed(self) -> bytes:
        """Raises `TimeoutError` if the daemon keeps the connection open."""
        received = bytearray()
        with contextlib.suppress(ConnectionResetError):
            while chunk := self.tcp.recv(1 << 16):
                received += chunk
        return bytes(received)


@contextlib.contextmanager
def connect(port: int, database: int = 0) -> Iterator[Connection]:
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS) as tcp, tcp.makefile("rb") as stream:
        connection = Connection(tcp, stream)
        if database != 0:
            assert connection.call("SELECT", database) == "+OK"
        yield connection
