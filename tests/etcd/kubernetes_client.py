"""Clients of a Kubernetes API server that check its responses: writers of ConfigMaps, and a list-and-watch loop."""

import http.client
import json
import re
import ssl
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import urlencode

from control_plane import ControlPlane
from nodes import WAIT_SECONDS, Json

CONFIG_MAPS = "/api/v1/namespaces/test/configmaps"
# Longer than the API server's own timeout of a request.
SOCKET_TIMEOUT_SECONDS = 120
# The API server closes a connection that has been idle for 90 s.
IDLE_TIMEOUT_SECONDS = 30
RETRY_BACKOFF_SECONDS = 0.2
# A watch is resumed this often.
WATCH_TIMEOUT_SECONDS = 5
PAYLOAD_BYTES = 1024


def version_of(item: Json) -> int:
    return int(item["metadata"]["resourceVersion"])


def is_transient(status: int) -> bool:
    return status == HTTPStatus.TOO_MANY_REQUESTS or status >= HTTPStatus.INTERNAL_SERVER_ERROR


@dataclass
class Response:
    """The first definite response to a request."""

    status: int
    body: Json
    # If so, an earlier attempt may have been applied.
    was_retried: bool

    def success(self) -> Json:
        assert self.status in (HTTPStatus.OK, HTTPStatus.CREATED), self
        return self.body


class Api:
    """The administrator's client, with a connection for each thread."""

    def __init__(self, plane: ControlPlane) -> None:
        """Does not connect yet."""
        self.port = plane.port
        self.tls = ssl.create_default_context(cafile=plane.ca)
        self.headers = {"Authorization": f"Bearer {plane.token}", "Content-Type": "application/json"}
        self.connections: dict[int, tuple[http.client.HTTPSConnection, float]] = {}
        self.server_errors: list[str] = []

    def close(self) -> None:
        for connection, _ in self.connections.values():
            connection.close()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=SOCKET_TIMEOUT_SECONDS, context=self.tls)

    def attempt(self, method: str, path: str, body: Json | None = None) -> tuple[int, str]:
        connection, last_use = self.connections.get(threading.get_ident()) or (self.connect(), 0.0)
        if time.monotonic() - last_use > IDLE_TIMEOUT_SECONDS:
            connection.close()
        self.connections[threading.get_ident()] = (connection, time.monotonic())
        connection.request(method, path, json.dumps(body).encode() if body else None, self.headers)
        response = connection.getresponse()
        return response.status, response.read().decode()

    def request(self, method: str, path: str, body: Json | None = None) -> Response:
        """Retries while the API server is overloaded or its store is unavailable."""
        deadline = time.monotonic() + WAIT_SECONDS
        was_retried = False
        while True:
            status, text = self.attempt(method, path, body)
            if not is_transient(status):
                return Response(status, json.loads(text), was_retried)
            assert time.monotonic() < deadline, f"{method} {path}: {text}"
            if status != HTTPStatus.TOO_MANY_REQUESTS:
                self.server_errors.append(f"{method} {path}: {text}")
                was_retried = True
            time.sleep(RETRY_BACKOFF_SECONDS)

    def get(self, path: str) -> Json:
        return self.request("GET", path).success()

    def list_in_pages(self, path: str, limit: int) -> list[Json]:
        """All pages must have one resource version, and count the remaining objects exactly."""
        pages = [self.get(f"{path}?limit={limit}")]
        while token := pages[-1]["metadata"].get("continue"):
            pages.append(self.get(f"{path}?{urlencode({'limit': limit, 'continue': token})}"))
        items = [item for page in pages for item in page["items"]]
        remaining = len(items)
        for page in pages:
            remaining -= len(page["items"])
            assert len(page["items"]) <= limit
            assert version_of(page) == version_of(pages[0])
            assert page["metadata"].get("remainingItemCount", 0) == remaining, (page["metadata"], remaining)
        assert len({item["metadata"]["uid"] for item in items}) == len(items), "an object was listed twice"
        return items

    def watch(self, path: str, after: int) -> Iterator[Json]:
        """The events of one watch request. A refusal becomes an event of the type ERROR."""
        query = urlencode({"watch": "true", "resourceVersion": after, "timeoutSeconds": WATCH_TIMEOUT_SECONDS})
        with closing(self.connect()) as connection:
            connection.request("GET", f"{path}?{query}", headers=self.headers)
            response = connection.getresponse()
            if response.status == HTTPStatus.OK:
                yield from map(json.loads, response)
            else:
                yield {"type": "ERROR", "object": {"code": response.status, "message": response.read()}}

    def metric(self, name: str, **labels: str) -> float:
        """The sum of the API server's series that have these labels."""
        status, text = self.attempt("GET", "/metrics")
        assert status == HTTPStatus.OK, text
        wanted = {f'{label}="{value}"' for label, value in labels.items()}
        series = re.findall(rf"^{name}{{(.*)}} (\S+)$", text, re.MULTILINE)
        return sum(float(value) for found, value in series if wanted <= set(found.split(",")))


@dataclass(frozen=True)
class ConfigMap:
    """One version of a ConfigMap. No two writes have the same payload."""

    version: int
    payload: str

    @staticmethod
    def of(item: Json) -> ConfigMap:
        return ConfigMap(version_of(item), item["data"]["payload"])

    def __repr__(self) -> str:
        """Abbreviates the payload."""
        return f"{self.payload[:8]}@{self.version}"


def config_maps(items: list[Json]) -> dict[str, ConfigMap]:
    return {item["metadata"]["name"]: ConfigMap.of(item) for item in items}


class Writer:
    """Writes ConfigMaps, and records the acknowledged state. Threads may share it if they write different names.

    Every write is conditional on the last acknowledged version, so it cannot hide the loss of an earlier write.
    """

    def __init__(self, api: Api) -> None:
        """Expects an empty namespace."""
        self.api = api
        self.state: dict[str, ConfigMap] = {}
        # The versions of all acknowledged creations and updates.
        self.versions: set[int] = set()
        self.newest = 0
        self.lock = threading.Lock()

    def put(self, name: str, size: int = PAYLOAD_BYTES) -> None:
        newest_before = self.newest
        payload = uuid.uuid4().hex.ljust(size, ".")
        body = {"metadata": {"name": name}, "data": {"payload": payload}}
        if previous := self.state.get(name):
            body["metadata"]["resourceVersion"] = str(previous.version)
            response = self.api.request("PUT", f"{CONFIG_MAPS}/{name}", body)
        else:
            response = self.api.request("POST", CONFIG_MAPS, body)
        if response.was_retried and response.status == HTTPStatus.CONFLICT:
            response = self.api.request("GET", f"{CONFIG_MAPS}/{name}")
        written = ConfigMap.of(response.success())
        assert written.payload == payload, f"{name} is {written} after a write that replaced {previous}"
        assert written.version > newest_before, f"{name} is {written} after version {newest_before} was acknowledged"
        with self.lock:
            assert written.version not in self.versions, f"two writes have version {written.version}"
            self.versions.add(written.version)
            self.newest = max(self.newest, written.version)
            self.state[name] = written

    def delete(self, name: str) -> None:
        options = {"preconditions": {"resourceVersion": str(self.state.pop(name).version)}}
        response = self.api.request("DELETE", f"{CONFIG_MAPS}/{name}", options)
        if not (response.was_retried and response.status == HTTPStatus.NOT_FOUND):
            response.success()


class Informer:
    """Lists and then watches the ConfigMaps, as controllers do. It lists again only when its version has expired."""

    def __init__(self, api: Api) -> None:
        """Makes the first list."""
        self.api = api
        self.state: dict[str, ConfigMap] = {}
        self.version = 0
        self.event_versions: set[int] = set()
        # For each list, the versions whose events it replaced.
        self.skipped: list[range] = []
        self.stop = threading.Event()
        self.relist()

    def relist(self) -> None:
        listed = self.api.get(CONFIG_MAPS)
        assert version_of(listed) >= self.version, f"a list has version {version_of(listed)} after {self.version}"
        self.skipped.append(range(self.version + 1, version_of(listed) + 1))
        self.version = version_of(listed)
        self.state = config_maps(listed["items"])

    def run(self) -> None:
        while not self.stop.is_set():
            for event in self.api.watch(CONFIG_MAPS, self.version):
                if event["type"] != "ERROR":
                    self.apply(event["type"], event["object"]["metadata"]["name"], ConfigMap.of(event["object"]))
                elif event["object"]["code"] == HTTPStatus.GONE:
                    self.relist()
                else:
                    assert is_transient(event["object"]["code"]), event
                    time.sleep(RETRY_BACKOFF_SECONDS)

    def apply(self, kind: str, name: str, item: ConfigMap) -> None:
        description = f"{kind} {name} {item} follows {self.state.get(name)} at version {self.version}"
        assert item.version > self.version, description
        assert (kind == "ADDED") == (name not in self.state), description
        self.version = item.version
        self.event_versions.add(item.version)
        if kind == "DELETED":
            # The API server takes a deleted object from the event's `prev_kv`.
            assert self.state.pop(name).payload == item.payload, description
        else:
            self.state[name] = item

    def missed(self, versions: set[int]) -> list[int]:
        """The versions that neither an event nor a list has covered."""
        return sorted(one for one in versions - self.event_versions if not any(one in gap for gap in self.skipped))
