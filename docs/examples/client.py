"""A client that finds the nearest region, with deadlines, retries and a session, as ../clients.md describes. Usage: python3 client.py URL..."""

import http.client
import json
import os
import random
import sys
import time
import urllib.error
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor

TRIES = 5


class Failed(Exception):
    """Nothing was applied."""


class OutcomeUnknown(Exception):
    """The write may be applied. Repeat it with this key."""

    def __init__(self, key):
        super().__init__(f"outcome unknown: {key}")
        self.key = key


def look(url):
    """The seconds that a GET without a token took, and its JSON. Infinity where it failed."""
    began = time.monotonic()
    try:
        with urllib.request.urlopen(url, timeout=2) as answer:
            return time.monotonic() - began, json.load(answer)
    except (OSError, http.client.HTTPException, ValueError):
        return float("inf"), {}


def nearest_first(seeds):
    """The seeds and the daemons that they list, by how soon they pass their health check. HTTPS never leads to HTTP."""
    urls = [seed.rstrip("/") for seed in seeds]
    scheme = "https:" if urls[0].startswith("https:") else "http"
    with ThreadPoolExecutor(32) as pool:
        for _, told in pool.map(look, [url + "/v1/regions" for url in urls]):
            listed = (daemon["url"] for region in told.get("regions", []) for daemon in region["daemons"])
            urls += [url for url in listed if url and url.startswith(scheme)]
        urls = list(dict.fromkeys(urls))
        seconds = dict(zip(urls, pool.map(lambda url: look(url + "/v1/health")[0], urls)))
    return sorted(urls, key=seconds.get)


class Client:
    """One session. Its calls are made one after another."""

    def __init__(self, urls, token=None):
        self.urls = list(urls)
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}

    def send(self, method, path, body, key, timeout):
        headers = self.headers | ({"Idempotency-Key": key} if key else {})
        try:
            answer = urllib.request.urlopen(urllib.request.Request(self.urls[0] + path, body, headers, method=method), timeout=timeout)
        except urllib.error.HTTPError as refusal:
            answer = refusal
        with answer:
            if session := answer.headers["Isochrone-Session"]:
                self.headers["Isochrone-Session"] = session
            return answer, answer.read()

    def call(self, method, path, body=None, key=None, seconds=15):
        """Returns the answer's body. `key` is that of an earlier OutcomeUnknown."""
        deadline, unknown = time.monotonic() + seconds, key is not None
        key = None if method == "GET" else key or str(uuid.uuid4())
        for attempt in range(1, TRIES + 1):
            pause = random.uniform(0, 0.05 * 2**attempt)
            try:
                answer, data = self.send(method, path, body, key, max(0.001, min(5, deadline - time.monotonic())))
                if answer.status < 300:
                    return data
                problem = json.loads(data)
                reason = problem["type"]
                unknown |= answer.status in (500, 504) or reason == "/problems/request-in-progress"
                if not problem["retryable"]:
                    break
                pause += int(answer.headers.get("Retry-After", 0))
            except (OSError, http.client.HTTPException, ValueError, KeyError) as error:  # no answer, or not a daemon's
                unknown, reason = True, error
            self.urls.append(self.urls.pop(0))
            if attempt == TRIES or time.monotonic() + pause >= deadline:
                break
            time.sleep(pause)
        raise OutcomeUnknown(key) if key and unknown else Failed(reason)


if __name__ == "__main__":
    client = Client(nearest_first(sys.argv[1:] or sys.exit(__doc__)), os.environ.get("ISOCHRONE_TOKEN"))
    client.call("PUT", "/v1/kv/data/python", b"hello from Python")
    client.urls.reverse()  # the session carries the write to another region
    print(client.call("GET", "/v1/kv/data/python").decode(), f"({len(client.urls)} daemons)")
