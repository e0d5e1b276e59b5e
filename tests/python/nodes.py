"""Runs nodes, clusters and kvctl as processes. Each node has its own loopback address."""

import json
import os
import shlex
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ports import grpc_port, http_port, redis_cluster_port, redis_port
from tiers import HANG_SECONDS, choose, limit

ROOT = Path(__file__).resolve().parents[2]
BINARIES = Path(os.environ["KV_BINARIES"]).resolve()
# Each node has its own address in this network.
NET = "127.0.71"
WAIT_SECONDS = 90
# In the gate, a node that waits for a busy CPU keeps its leadership and its connections. A test's flags override these.
GATE_SETTINGS = {
    "KV_ELECTION_TIMEOUT_MIN": "1500ms",
    "KV_ELECTION_TIMEOUT_MAX": "2000ms",
    "KV_HANDSHAKE_TIMEOUT": f"{HANG_SECONDS}s",
    "KV_KEEPALIVE_TIMEOUT": f"{HANG_SECONDS}s",
    "KV_SHUTDOWN_TIMEOUT": f"{HANG_SECONDS}s",
}
# The file to which instrumented programs write their coverage data (scripts/coverage).
COVERAGE = {name: value for name, value in os.environ.items() if name == "LLVM_PROFILE_FILE"}

Json = dict[str, Any]


def run(*command: str | Path, env: Mapping[str, str] | None = None, stdin: str | None = None) -> str:
    """Runs a command, which must succeed, and returns its standard output."""
    if env is not None:
        env = {**COVERAGE, **env}
    result = subprocess.run(command, env=env, input=stdin, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, f"{command} ended with {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout


def get(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=limit(30)) as response:
        return str(response.read().decode())


def until(attempt: Callable[[], object]) -> None:
    """Retries until the attempt succeeds. Raises its last error after WAIT_SECONDS."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            attempt()
            return
        except AssertionError, OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def cores() -> int:
    """The cores that this process may use, within a container's CPU limit."""
    allowed = len(os.sched_getaffinity(0))
    try:
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_text().split())
    except OSError, ValueError:
        return allowed
    return min(allowed, quota // period)


@dataclass
class Node:
    """One kv-node."""

    host: str
    directory: Path
    arguments: list[str]
    env: dict[str, str]
    probes: list[str]
    grace_seconds: int
    process: subprocess.Popen[bytes] | None = None
    program: str = "kv-node"

    def __post_init__(self) -> None:
        """Nodes share the machine, so each gets a fixed budget and half of the cores, unless flags set them."""
        self.env.setdefault("KV_MEMORY_BUDGET", "512MiB")
        self.env.setdefault("KV_WORKER_THREADS", str(max(1, cores() // 2)))
        self.env |= COVERAGE

    def start(self) -> None:
        with (self.directory / f"{self.host}.log").open("ab") as log:
            env = choose(GATE_SETTINGS | self.env, self.env)
            self.process = subprocess.Popen([BINARIES / self.program, *self.arguments], env=env, stdout=log, stderr=log)

    def await_probes(self) -> None:
        try:
            until(lambda: [get(probe) for probe in self.probes])
        except OSError as error:
            error.add_note((self.directory / f"{self.host}.log").read_text()[-4000:])
            raise

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        assert self.process.wait(limit(self.grace_seconds)) == 0

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


def plain_node(host: str, directory: Path, arguments: Sequence[str], env: Mapping[str, str]) -> Node:
    """A node that is configured only by flags and variables, without a deployment file."""
    own = [f"--data-dir={directory / host}", f"--listen={host}:{grpc_port()}", f"--http-listen={host}:{http_port()}"]
    return Node(host, directory, [*own, *arguments], dict(env), [f"http://{host}:{http_port()}/readyz"], 30)


def kvctl(nodes: Sequence[Node], *arguments: str | Path) -> str:
    """Runs kvctl with the first node's environment. In the gate, the default timeout is long."""
    has_timeout = any(str(argument).startswith("--timeout") for argument in arguments)
    timeout = [] if has_timeout else choose([f"--timeout={HANG_SECONDS}s"], [])
    endpoints = ",".join(f"{node.host}:{grpc_port()}" for node in nodes)
    return run(BINARIES / "kvctl", "--endpoints", endpoints, *timeout, *arguments, env=nodes[0].env)


def problems(nodes: Sequence[Node]) -> set[str]:
    """The ids of doctor's findings, except notes."""
    endpoints = ",".join(f"{node.host}:{grpc_port()}" for node in nodes)
    doctor = [str(BINARIES / "kvctl"), f"--endpoints={endpoints}", f"--timeout={HANG_SECONDS}s", "-o", "json", "doctor"]
    result = subprocess.run(doctor, env=nodes[0].env, capture_output=True, text=True, timeout=300, check=False)
    assert result.stdout, result.stderr
    return {one["problem"] for one in json.loads(result.stdout)["findings"] if one["severity"] != "note"}


def await_recovery(nodes: Sequence[Node]) -> None:
    """Waits until doctor reports no problem except the kills of the test itself."""

    def check() -> None:
        remaining = problems(nodes) - {"unclean-restarts"}
        assert not remaining, remaining

    until(check)


def await_catalog(nodes: Sequence[Node]) -> None:
    """Waits until all nodes have the newest catalog version. A change waits only briefly for a slow node."""
    newest = 0

    def all_have_newest() -> None:
        nonlocal newest
        listed = json.loads(kvctl(nodes, "-o", "json", "node", "list"))["nodes"]
        assert all(one["answers"] for one in listed), listed
        known = [int(one["status"]["catalog_version"]) for one in listed]
        newest = newest or max(known)
        assert min(known) >= newest, known

    until(all_have_newest)


def load(nodes: Sequence[Node]) -> None:
    """Reads and writes for three seconds. No request may fail."""
    options = "-k default -o json bench mixed --reads 50 --rate 300 --clients 8 --keys 100 --warm-up 0s --duration 3s"
    total = json.loads(kvctl(nodes, *shlex.split(options), "--overwrite", "--keep"))["total"]
    assert total["count"] > 0 and total["failed"] == 0, total


def placements(nodes: Sequence[Node]) -> list[tuple[str, float]]:
    """The zone and weight of each active node, in the order of their addresses."""
    listed = json.loads(kvctl(nodes, "-o", "json", "node", "list"))["nodes"]
    listed.sort(key=lambda one: one["address"])
    return [(one["zone"], one["weight"]) for one in listed if one["state"] == "active"]


def redis_ping(node: Node, port: int, ca_pem: str, name: str) -> bytes:
    """The reply to an anonymous PING over TLS, by a client that verifies the host name."""
    with (
        socket.create_connection((node.host, port), HANG_SECONDS) as connection,
        ssl.create_default_context(cadata=ca_pem).wrap_socket(connection, server_hostname=name) as tls,
    ):
        tls.sendall(b"PING\r\n")
        return tls.recv(1024)


@contextmanager
def logs_kept_on_failure(nodes: Sequence[Node]) -> Iterator[None]:
    """If the block fails, copies the nodes' logs to a directory that outlives the cluster, and names it in the error.

    `cluster_of` does this itself, but cannot see the failure of a subtest, or of a test that used `enterContext`.
    """
    try:
        yield
    except (AssertionError, OSError) as error:
        kept = tempfile.mkdtemp(prefix="kv-test-logs-")
        for log in {log for node in nodes for log in node.directory.glob("*.log")}:
            shutil.copy(log, kept)
        error.add_note(f"The nodes' logs are kept in {kept}")
        raise


@contextmanager
def node_directory() -> Iterator[Path]:
    """A temporary directory for nodes. At exit, `TemporaryDirectory` would remove it while they are still running."""
    directory = Path(tempfile.mkdtemp(prefix="kv-test-"))
    try:
        yield directory
    finally:
        shutil.rmtree(directory)


@contextmanager
def cluster_of(make: Callable[[Path], list[Node]], check: str = "doctor") -> Iterator[list[Node]]:
    """Starts all nodes at once, and waits until the kvctl command `check` finds nothing wrong."""
    with ExitStack() as cleanup:
        nodes = make(cleanup.enter_context(node_directory()))
        cleanup.enter_context(logs_kept_on_failure(nodes))
        for node in nodes:
            node.env["KV_BACKUP_FOLDER"] = str(node.directory)
            cleanup.callback(node.kill)
            node.start()
        for node in nodes:
            node.await_probes()
        until(lambda: kvctl(nodes, "put", "greeting", "hello"))
        until(lambda: kvctl(nodes, check))
        await_catalog(nodes)
        yield nodes


@contextmanager
def cluster(
    *arguments: str,
    size: int = 3,
    shards: int = 3,
    secure: bool = False,
    redis: bool = False,
    etcd: Mapping[str, int] | None = None,
    balancing: bool = True,
    program: str = "kv-node",
    variables: Mapping[str, str] | None = None,
) -> Iterator[list[Node]]:
    """Runs a cluster whose nodes all get these arguments and environment variables.

    A secure cluster has other addresses than an insecure one, so a process can run one of each. With `redis`, the nodes
    serve both Redis ports. `etcd` maps keyspaces to the ports of their etcd listeners. Without `balancing`, leaders and
    replicas stay where the test puts them.
    """

    def make(directory: Path) -> list[Node]:
        hosts = [f"{NET}.{2 if secure else 1}{number}" for number in range(size)]
        env = {}
        if secure:
            run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
            env["KV_CLUSTER_SECRET_FILE"] = str(directory / "secret")
        env |= variables or {}
        join = ",".join(f"{host}:{grpc_port()}" for host in hosts)
        nodes = []
        for host in hosts:
            flags = ["--bootstrap", f"--join={join}", f"--default-shards={shards}"]
            if redis:
                flags += [
                    f"--redis-listen={host}:{redis_port()}",
                    f"--redis-cluster-listen={host}:{redis_cluster_port()}",
                ]
            if etcd:
                flags.append("--etcd-listen=" + ",".join(f"{host}:{port}={name}" for name, port in etcd.items()))
            nodes.append(replace(plain_node(host, directory, [*flags, *arguments], env), program=program))
        return nodes

    # doctor warns that a single node has too few replicas.
    with cluster_of(make, "health" if size == 1 else "doctor") as nodes:
        if not balancing:
            until(lambda: kvctl(nodes, f"--timeout={HANG_SECONDS}s", "balance", "pause"))
        yield nodes
