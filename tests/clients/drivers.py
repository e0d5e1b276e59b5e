"""The clients of all languages behind their drivers (kv-client/spec), and a cluster for them.

To run these tests for some of the clients, after scripts/clients has built them:

    KV_CLIENTS=rust,go KV_BINARIES=DIRECTORY python -B tests/suite.py tests/clients
"""

import atexit
import itertools
import json
import os
import subprocess
import threading
import unittest
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

from nodes import BINARIES, WAIT_SECONDS, Node, await_catalog, cluster, kvctl, node_directory
from ports import grpc_port, http_port
from tiers import HANG_SECONDS, choose

Json = dict[str, Any]

BUILT = Path(os.environ.get("CARGO_TARGET_DIR", BINARIES.parent)) / "clients"
PROGRAMS: dict[str, list[str | Path]] = {
    "rust": [BINARIES / "kv-spec", "drive"],
    "python": [BUILT / "python/driver"],
    "python-blocking": [BUILT / "python/driver-blocking"],
    "typescript": [BUILT / "typescript/driver"],
    "go": [BUILT / "go/driver"],
    "java": [BUILT / "java/driver"],
}
COOKBOOKS = {language: BUILT / language / "cookbook" for language in ("python", "typescript", "go", "java")}
COOKBOOKS["rust"] = BINARIES / "examples/cookbook"
CHOSEN = os.environ.get("KV_CLIENTS", ",".join(PROGRAMS)).split(",")
# A range keyspace that is split at "m" and retains old versions.
ORDERED = "ordered"
# A busy machine must not fail a request, or a connection with its TLS handshake and login.
LONG_TIMEOUTS = {"timeout_ms": HANG_SECONDS * 1000, "connect_timeout_ms": HANG_SECONDS * 1000}
# In the gate, it must not cause a retry either.
LONG_TIMEOUTS |= choose({"attempt_timeout_ms": HANG_SECONDS * 1000}, {})
# The field that names the object which an op creates, where it differs from the op.
NAME_FIELDS = {"connect": "client", "begin": "txn", "campaign": "lock", "observe": "watch", "consume": "consumer"}

cleanup = ExitStack()
atexit.register(cleanup.close)
numbers = itertools.count(1)
shared_nodes: list[Node] = []


class FailedError(Exception):
    """An error that a client returned."""

    def __init__(self, error: Json) -> None:
        """Takes the `error` object of the driver's response."""
        super().__init__(f"{error['reason']} ({error['outcome']}): {error['message']}")
        self.reason, self.outcome, self.message = str(error["reason"]), str(error["outcome"]), str(error["message"])


class Driver:
    """The driver process of one language."""

    def __init__(self, language: str) -> None:
        """Starts the process."""
        self.process = subprocess.Popen(PROGRAMS[language], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.waiting: dict[int, Future[Json]] = {}
        self.writing = threading.Lock()
        cleanup.enter_context(self.process)
        cleanup.callback(self.process.kill)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            response = json.loads(line)
            waiting = self.waiting.pop(response["id"])
            if "error" in response:
                waiting.set_exception(FailedError(response["error"]))
            else:
                waiting.set_result(response["ok"])
        for waiting in list(self.waiting.values()):
            waiting.set_exception(ChildProcessError("the driver has exited"))

    def send(self, request: Json) -> Future[Json]:
        assert self.process.stdin
        number, waiting = next(numbers), Future[Json]()
        self.waiting[number] = waiting
        with self.writing:
            self.process.stdin.write(json.dumps(request | {"id": number}).encode() + b"\n")
            self.process.stdin.flush()
        return waiting


@dataclass(frozen=True)
class Handle:
    """An object in a driver: a client, a transaction, a watch, a lease, a lock or a consumer."""

    language: str
    # The fields that identify the object in requests.
    fields: Json = field(default_factory=dict)
    # The driver's response to the request that created the object.
    created: Json = field(default_factory=dict)

    def send(self, op: str, **fields: object) -> Future[Json]:
        return driver(self.language).send(self.fields | fields | {"op": op})

    def call(self, op: str, **fields: object) -> Json:
        return self.send(op, **fields).result(WAIT_SECONDS)

    def refusal(self, op: str, **fields: object) -> FailedError:
        try:
            response = self.call(op, **fields)
        except FailedError as error:
            return error
        raise AssertionError(f"{op} succeeded with {response}")

    def make(self, op: str, **fields: object) -> Handle:
        named = {NAME_FIELDS.get(op, op): fresh(op)}
        return Handle(self.language, dict(named), self.call(op, **named, **fields))

    def within(self, keyspace: str) -> Handle:
        return replace(self, fields=self.fields | {"keyspace": keyspace})

    def put(self, key: str, value: str) -> str:
        return str(self.call("put", key=key, value=value)["version"])

    def value(self, key: str, **fields: object) -> str | None:
        entry = self.call("get", key=key, **fields)["entry"]
        return None if entry is None else str(entry["value"])

    def keys(self, **fields: object) -> list[str]:
        return [entry["key"] for entry in self.call("scan", **fields)["entries"]]

    def put_all(self, values: dict[str, str]) -> None:
        assert self.call("batch", conditions=[], operations=puts(values))["applied"]


def puts(values: dict[str, str]) -> list[Json]:
    return [{"key": key, "value": value} for key, value in values.items()]


def fresh(prefix: str = "") -> str:
    """Returns an unused name or key prefix."""
    return f"{prefix}{next(numbers):06}/"


@cache
def driver(language: str) -> Driver:
    return Driver(language)


def share(running: list[Node]) -> None:
    """Makes these nodes the cluster that the tests share."""
    kvctl(running, "--timeout=60s", "keyspace", "create", ORDERED, "--range", "--split=m", "--retention=1h")
    shared_nodes[:] = running


def nodes() -> list[Node]:
    """The insecure cluster that the tests share. The first call starts it, unless `share` has supplied one."""
    if not shared_nodes:
        share(cleanup.enter_context(cluster()))
    return shared_nodes


def start_dev_node(host: str) -> Node:
    directory = cleanup.enter_context(node_directory())
    arguments = ["--dev", f"--listen={host}:{grpc_port()}", f"--http-listen={host}:{http_port()}"]
    node = Node(
        host, directory, [*arguments, f"--redis-listen={host}:0"], {}, [f"http://{host}:{http_port()}/readyz"], 30
    )
    cleanup.callback(node.kill)
    node.start()
    node.await_probes()
    return node


def fresh_name() -> str:
    return fresh("test-").removesuffix("/")


def create_keyspace(*options: str, name: str = "") -> str:
    """Creates a keyspace in the shared cluster, with options of kvctl. Returns its name once all nodes know it."""
    name = name or fresh_name()
    kvctl(nodes(), "keyspace", "create", name, *options)
    await_catalog(nodes())
    return name


def delete_keyspace(name: str) -> None:
    kvctl(nodes(), "keyspace", "delete", name, "--yes")


def endpoints(of: list[Node]) -> list[str]:
    return [f"{node.host}:{grpc_port()}" for node in of]


def connect(language: str, to: list[Node], **fields: object) -> Handle:
    return Handle(language).make("connect", endpoints=endpoints(to), **LONG_TIMEOUTS, **fields)


@cache
def clients() -> list[Handle]:
    """One client of each language."""
    return [connect(language, nodes()) for language in CHOSEN]


def for_each_client[Case: unittest.TestCase](test: Callable[[Case, Handle], None]) -> Callable[[Case], None]:
    """Runs a test for the client of each language, all at once."""

    def for_all(case: Case) -> None:
        with ThreadPoolExecutor(len(CHOSEN)) as pool:
            for client, future in [(client, pool.submit(test, case, client)) for client in clients()]:
                with case.subTest(client.language):
                    future.result()

    return for_all
