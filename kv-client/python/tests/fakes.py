"""The fake cluster of kv-spec, and what else the tests share."""

import atexit
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kv_client import AsyncClient, Client
from kv_client._connection import wire

PATIENT = 60.0
"""Seconds. A busy machine is no reason for a test to fail."""
LIMITS: dict[str, Any] = {"timeout": PATIENT, "attempt_timeout": PATIENT, "connect_timeout": PATIENT}
HOST = f"127.73.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
"""Of the real node. Differs between concurrent runs."""
ADDRESS = f"{HOST}:17001"
SOURCE = Path(__file__).resolve().parents[1] / "src"


class Fake:
    """`kv-spec fake`, with one node at first."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.endpoints: list[str] = self.tell("nodes 1")["endpoints"]

    def tell(self, command: str) -> dict[str, list[str]]:
        assert self._process.stdin
        assert self._process.stdout
        print(command, file=self._process.stdin, flush=True)
        answer: dict[str, list[str]] = json.loads(self._process.stdout.readline())
        assert "error" not in answer, answer
        return answer

    def sent(self, count: int = 0) -> list[str]:
        return self.tell(f"sent {count}")["sent"]

    def client(self) -> Client:
        return Client(self.endpoints, **LIMITS)

    def async_client(self) -> AsyncClient:
        return AsyncClient(self.endpoints, **LIMITS)


def pending(client: Client | AsyncClient) -> int:
    return sum(node.up.pipeline.pending() for node in client._handle.core.pool.nodes.values() if node.up)


def eventually(holds: Callable[[], object]) -> None:
    until = time.monotonic() + PATIENT
    while not holds():
        assert time.monotonic() < until
        time.sleep(0.005)


def dead_address() -> str:
    """Refuses connections. The port stays bound, so that no other server gets it."""
    taken = socket.socket()
    atexit.register(taken.close)
    taken.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{taken.getsockname()[1]}"


def relax_pings() -> None:
    """In the gate, keeps the connection to a fake node that waits for a busy CPU. No option of the client does that."""
    if os.environ.get("TEST_TIER") != "long":
        timeouts = dict.fromkeys(["grpc.keepalive_timeout_ms", "grpc.http2.ping_timeout_ms"], int(PATIENT * 1000))
        vars(wire)["_OPTIONS"] = tuple((dict(wire._OPTIONS) | timeouts).items())


def python(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs a program in a process of its own, which must end well and by itself."""
    env = os.environ | {"PYTHONPATH": str(SOURCE)}
    command = [sys.executable, "-B", *arguments]
    ran = subprocess.run(command, env=env, capture_output=True, text=True, timeout=2 * PATIENT, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran
