"""Clients of the site, the API and the Redis listener. Each request opens a connection, verifies the certificate and is not retried."""

import http.client
import json
import socket
import ssl
import threading
import time
import urllib.request
from collections import Counter

from hosts import CLIENTS, DNS, PUBLIC, run
from services import DOWNLOAD_PIECE

TIMEOUT = 45


def resolve(client):
    """The region that DNS names for a client in that region's network."""
    address = run("dig", "+short", "-b", CLIENTS[client], f"@{DNS}", "shop.example").stdout.strip()
    return next(name for name, public in PUBLIC.items() if public == address)


def site_health(region):
    connection = http.client.HTTPConnection(PUBLIC[region], 80, timeout=5)
    connection.request("GET", "/.well-known/isochrone/health", headers={"Host": "shop.example"})
    return connection.getresponse().status


def query_prometheus(expression):
    with urllib.request.urlopen(f"http://localhost:9090/api/v1/query?query={expression}") as response:
        return json.load(response)["data"]["result"]


def alerts(region):
    """Those whose condition holds, although most fire only after some minutes."""
    return {row["metric"]["alertname"] for row in query_prometheus("ALERTS") if row["metric"]["instance"].startswith(region)}


class Clients:
    def __init__(self, site_ca, api_ca, token):
        self.site_tls = ssl.create_default_context(cafile=site_ca)
        self.api_tls = ssl.create_default_context(cafile=api_ca)
        self.token = token

    def connect_to_site(self, region, host="shop.example"):
        return self.site_tls.wrap_socket(socket.create_connection((PUBLIC[region], 443), TIMEOUT), server_hostname=host)

    def open(self, region, path, method="GET", body=None, headers=None):
        connection = http.client.HTTPConnection("shop.example")
        connection.sock = self.connect_to_site(region)
        connection.request(method, path, body, headers or {})
        return connection.getresponse()

    def has_certificate(self, region, host="shop.example"):
        try:
            self.connect_to_site(region, host).close()
        except OSError:
            return False
        return True

    def page(self, region, path):
        response = self.open(region, path)
        assert (response.status, response.read()) == (200, f"<body>{path} for None".encode()), response.headers
        return response.headers["Cache-Status"]

    def request(self, region, method, path, body=None):
        connection = http.client.HTTPSConnection(f"{region}.example.net", 8080, timeout=TIMEOUT, context=self.api_tls)
        connection.request(method, path, body, {"Authorization": f"Bearer {self.token}"})
        response = connection.getresponse()
        return response.status, response.read()

    def api(self, region, method, key, value=None):
        status, body = self.request(region, method, f"/v1/kv/{key}", value)
        assert status < 300, (status, body)
        return body.decode()

    def redis_set(self, region, key):
        host = f"{region}.example.net"
        with self.api_tls.wrap_socket(socket.create_connection((host, 6379), TIMEOUT), server_hostname=host) as connection:
            connection.sendall(f"AUTH {self.token}\r\nSET {key} 1\r\n".encode())
            replies = connection.makefile("rb")
            lines = [replies.readline(), replies.readline()]
            assert lines == [b"+OK\r\n"] * 2, lines

    def download(self, region, seconds, cache_control="max-age=3600"):
        response = self.open(region, f"/download/{10 * seconds}/{cache_control}/{time.time()}")
        assert response.read() == DOWNLOAD_PIECE * 10 * seconds

    def download_uncacheable(self, region, seconds):
        """It cannot be resumed. Two in three pass through another region's daemon, which is the home of their URL."""
        self.download(region, seconds, "no-store")

    def read_events(self, region, seconds):
        response = self.open(region, "/events", headers={"Accept": "text/event-stream"})
        for _ in range(10 * seconds):
            assert response.read(12) == b"data: tick\n\n"

    def chat(self, region, seconds):
        with self.connect_to_site(region) as connection:
            connection.sendall(b"GET /chat HTTP/1.1\r\nHost: shop.example\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
            assert b" 101 " in connection.recv(4096)
            for _ in range(10 * seconds):
                connection.sendall(b"ping")
                assert connection.recv(4) == b"ping"
                time.sleep(0.1)


class Load:
    """Runs `repeated` jobs until the block ends, and `single` ones once. Each repeated job gets the number of its run."""

    def __init__(self, repeated, single=None):
        self.failures = Counter()
        self.succeeded = {name: [] for name in repeated}
        self.slowest = dict.fromkeys(repeated, 0.0)
        self.is_over = False
        self.threads = [threading.Thread(target=self.repeat, args=job, daemon=True) for job in repeated.items()]
        self.threads += [threading.Thread(target=self.attempt, args=job, daemon=True) for job in (single or {}).items()]

    def attempt(self, name, job, *arguments):
        try:
            job(*arguments)
        except (AssertionError, OSError, http.client.HTTPException) as error:
            self.failures[name, repr(error)[:200]] += 1
            return False
        return True

    def repeat(self, name, job):
        number = 0
        while not self.is_over:
            number += 1
            began = time.monotonic()
            if self.attempt(name, job, number):
                self.succeeded[name].append(number)
            self.slowest[name] = max(self.slowest[name], time.monotonic() - began)
            time.sleep(0.05)

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        time.sleep(2)
        return self

    def __exit__(self, *_):
        time.sleep(2)
        self.is_over = True
        for thread in self.threads:
            thread.join()
        assert all(self.succeeded.values()), self.failures
        print("slowest requests in seconds:", {name: round(seconds, 2) for name, seconds in self.slowest.items()})
