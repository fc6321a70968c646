"""Uses every operation of the API through the clients of openapi-python-client and of openapi-generator. Usage: operations.py URL"""

import importlib
import io
import json
import re
import sys
import threading
import typing
from pathlib import Path

import attrs_client
import openapi_client
from attrs_client.types import File

URL = sys.argv[1]
BINARY = bytes(range(256))


class Reply(typing.NamedTuple):
    status: int
    headers: dict
    # Bytes or text, or a model as a dict. None for an error.
    data: typing.Any


def plain(parsed):
    if isinstance(parsed, File):
        return parsed.payload.read()
    return parsed.to_dict() if hasattr(parsed, "to_dict") else parsed


class AttrsClient:
    """The client of openapi-python-client."""

    name = "attrs"

    def call(self, operation, path, body, options):
        function = importlib.import_module(f"attrs_client.api.default.{operation}").sync_detailed
        if body is not None:
            options["body"] = File(io.BytesIO(body)) if isinstance(body, bytes) else typing.get_type_hints(function)["body"].from_dict(body)
        response = function(*path, client=attrs_client.Client(URL, raise_on_unexpected_status=True), **options)
        return response.status_code, response.headers, plain(response.parsed)

    def watch(self, ns, prefix):
        """This generator reads a response to its end, so its request is sent as a stream."""
        request = importlib.import_module("attrs_client.api.default.watch")._get_kwargs(ns, prefix=prefix)
        with attrs_client.Client(URL).get_httpx_client().stream(**request) as response:
            yield from response.iter_lines()


class PydanticClient:
    """The client of openapi-generator."""

    name = "pydantic"
    api = openapi_client.DefaultApi(openapi_client.ApiClient(openapi_client.Configuration(URL)))

    def call(self, operation, path, body, options):
        function = getattr(self.api, f"{operation}_with_http_info")
        if body is not None:
            # The body follows the path's parameters.
            model = list(typing.get_type_hints(function).values())[len(path)]
            path = (*path, model.from_dict(body) if hasattr(model, "from_dict") else body)
        try:
            response = function(*path, **options)
        except openapi_client.ApiException as error:
            return error.status, error.headers, None
        return response.status_code, response.headers, plain(response.data)

    def watch(self, ns, prefix):
        yield from (line.decode() for line in self.api.watch_without_preload_content(ns, prefix=prefix))


class Session:
    def __init__(self, client):
        self.client = client
        self.key = f"{client.name}/ü 1"
        self.used = {"watch"}

    def __call__(self, operation, *path, body=None, expect=(200, 201, 202, 204), **options):
        status, headers, data = self.client.call(operation, path, body, options)
        assert status in expect, (operation, status, data)
        self.used.add(operation)
        return Reply(status, {name.lower(): value for name, value in headers.items()}, data)

    def listed(self, operation, *path, **options):
        return [json.loads(line) for line in bytes(self(operation, *path, **options).data).splitlines()]

    def assert_listed(self, operation):
        assert [line.get("key") for line in self.listed(operation, "data", prefix=self.key) if "etag" in line] == [self.key], operation


def values(call, key):
    etag = call("put_key", "data", key, body=BINARY, ttl="1h").headers["etag"]
    assert call("get_key", "data", key).data == BINARY
    assert call("head_key", "data", key).headers["etag"] == etag
    call.assert_listed("list_keys")
    lines = json.dumps({"op": "get", "ns": "data", "key": key}) + "\n"
    assert call.listed("batch", body=lines.encode())[0]["etag"] == etag
    call("delete_key", "data", key)
    call("get_key", "data", key, expect=[404])


def cache_aside(call, key):
    token = call("get_key", "cache", key, fill="10s", expect=[404]).headers["isochrone-fill"]
    call("put_key", "cache", key, body=b"row", isochrone_fill=token, surrogate_key="a b", cache_control="max-age=60")
    assert call("get_key", "cache", key).data == b"row"
    receipt = call("invalidate", "cache", tag="b", wait="5s").data
    assert receipt["settled"] and len(receipt["regions"]) == 3
    call("get_key", "cache", key, expect=[404])


def data_types(call, key):
    call("add_to_counter", "data", key, body={"add": 5})
    assert call("get_counter", "data", key).data == {"value": 5}
    call("update_set", "data", key, body={"add": ["a", {"base64": "/w=="}]})
    assert call("get_set", "data", key).data == {"members": ["a", {"base64": "/w=="}]}
    call("update_map", "data", key, body={"set": {"name": "Ada", "tags": [1]}, "add": {"visits": 2}})
    assert call("get_map", "data", key).data["fields"] == {"name": "Ada", "tags": [1], "visits": 2}
    call("put_register", "data", key, body={"text": "first"})
    assert [value["text"] for value in call("get_register", "data", key).data["values"]] == ["first"]
    for kind in ("counters", "sets", "maps", "registers"):
        call.assert_listed(f"list_{kind}")


def coordination(call, key):
    place = {"ns": "strong", "key": key}
    transaction = {"if": [{**place, "absent": True}], "then": [{"put": {**place, "text": "1"}}], "else": [{"get": place}]}
    assert call("transact", body=transaction).data["committed"]
    assert call("transact", body=transaction).data["results"][0]["text"] == "1"

    name = call.client.name
    held = call("acquire_lock", name, body={"ttl_ms": 30_000, "owner": "test"}).data
    assert call("renew_lock", name, body={"lease": held["lease"], "ttl_ms": 30_000}).data["token"] == held["token"]
    assert call("get_lock", name).data["owner"] == "test"
    steps = [{"do": {"lock": {"name": name, "wait_ms": 30_000}}}, {"do": {"unlock": {"name": name}}}]
    saga = call("begin_saga", body={"steps": steps}).data["id"]
    assert len(call("get_saga", saga).data["steps"]) == 2
    assert saga in [line.get("id") for line in call.listed("list_sagas")]
    assert call("cancel_saga", saga).data["id"] == saga
    call("release_lock", name=name, lease=held["lease"])


def terraform(call, key):
    for serial, operation in enumerate(["post_state", "put_state"]):
        call(operation, "strong", f"state/{key}", body={"version": 4, "serial": serial})
        assert call("get_state", "strong", f"state/{key}").data["serial"] == serial
    call("delete_state", "strong", f"state/{key}")


def watch(call, key):
    writer = threading.Timer(1, lambda: call("put_key", "data", f"watched/{key}", body=b"changed"))
    writer.start()
    assert any("changed" in line for line in call.client.watch("data", "watched/"))
    writer.join()


def discovery(call, _):
    assert len(call("list_regions").data["regions"]) == 3
    assert call("health").data
    assert "paths" in call("openapi").data
    assert "token" in call("problem", "fill-lost").data


paths = json.loads(Path("openapi.json").read_text())["paths"].values()
names = [item[method]["operationId"] for item in paths for method in ("get", "head", "put", "post", "delete") if method in item]
operations = {re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", name) for name in names}
for client in (AttrsClient(), PydanticClient()):
    session = Session(client)
    for scenario in (values, cache_aside, data_types, coordination, terraform, watch, discovery):
        scenario(session, session.key)
    assert session.used == operations, f"not used: {operations - session.used}"
    print(f"{client.name}: {len(operations)} operations work")
