"""Runs what the files of deploy/ would run in containers, as processes: each has a loopback address and a folder."""

import json
import os
import re
import shlex
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from ports import GRPC_PORT, HTTP_PORT, REDIS_CLUSTER_PORT, REDIS_PORT
from tiers import HANG_SECONDS, choose, limit

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
BINARIES = Path(os.environ["KV_BINARIES"]).resolve()
# Each node has its own address in this network.
NET = "127.0.71"
WITHIN_SECONDS = 90
# In the gate, a node that waits for a busy CPU keeps its leadership and its connections. A test's flags override these.
GATE_SETTINGS = {
    "KV_ELECTION_TIMEOUT_MIN": "1500ms",
    "KV_ELECTION_TIMEOUT_MAX": "2000ms",
    "KV_HANDSHAKE_TIMEOUT": f"{HANG_SECONDS}s",
    "KV_KEEPALIVE_TIMEOUT": f"{HANG_SECONDS}s",
    "KV_SHUTDOWN_TIMEOUT": f"{HANG_SECONDS}s",
}
# Where instrumented programs count the lines that they run (scripts/coverage).
COVERAGE = {name: value for name, value in os.environ.items() if name == "LLVM_PROFILE_FILE"}
ZONE_LABEL = "topology.kubernetes.io/zone"

Json = dict[str, Any]


def run(*command: str | Path, env: Mapping[str, str] | None = None, stdin: str | None = None) -> str:
    """What a command prints, which has to succeed."""
    if env is not None:
        env = {**COVERAGE, **env}
    ran = subprocess.run(command, env=env, input=stdin, capture_output=True, text=True, timeout=300, check=False)
    assert ran.returncode == 0, f"{command} ended with {ran.returncode}:\n{ran.stdout}{ran.stderr}"
    return ran.stdout


def get(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=limit(30)) as answer:
        return str(answer.read().decode())


def until(attempt: Callable[[], object]) -> None:
    """Tries until it does not fail."""
    last = time.monotonic() + WITHIN_SECONDS
    while True:
        try:
            attempt()
            return
        except (AssertionError, OSError):
            if time.monotonic() > last:
                raise
            time.sleep(0.1)


@dataclass
class Node:
    """One kv-node."""

    host: str
    folder: Path
    arguments: list[str]
    env: dict[str, str]
    probes: list[str]
    grace_seconds: int
    process: subprocess.Popen[bytes] | None = None
    program: str = "kv-node"

    def __post_init__(self) -> None:
        """Pins the budget unless a flag sets it, so that results do not depend on the machine."""
        self.env.setdefault("KV_MEMORY_BUDGET", "512MiB")
        self.env |= COVERAGE

    def start(self) -> None:
        with (self.folder / f"{self.host}.log").open("ab") as log:
            env = choose(GATE_SETTINGS | self.env, self.env)
            self.process = subprocess.Popen([BINARIES / self.program, *self.arguments], env=env, stdout=log, stderr=log)

    def await_probes(self) -> None:
        try:
            until(lambda: [get(probe) for probe in self.probes])
        except OSError as error:
            error.add_note((self.folder / f"{self.host}.log").read_text()[-4000:])
            raise

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        assert self.process.wait(limit(self.grace_seconds)) == 0

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


def plain(host: str, folder: Path, arguments: Sequence[str], env: Mapping[str, str]) -> Node:
    """One that no file describes."""
    own = [f"--data-dir={folder / host}", f"--listen={host}:{GRPC_PORT}", f"--http-listen={host}:{HTTP_PORT}"]
    return Node(host, folder, [*own, *arguments], dict(env), [f"http://{host}:{HTTP_PORT}/readyz"], 30)


def kvctl(nodes: Sequence[Node], *arguments: str | Path) -> str:
    """With the variables that it would have in the first one's container, and in the gate with a long timeout."""
    has_timeout = any(str(argument).startswith("--timeout") for argument in arguments)
    timeout = [] if has_timeout else choose([f"--timeout={HANG_SECONDS}s"], [])
    endpoints = ",".join(f"{node.host}:{GRPC_PORT}" for node in nodes)
    return run(BINARIES / "kvctl", "--endpoints", endpoints, *timeout, *arguments, env=nodes[0].env)


def await_catalog(nodes: Sequence[Node]) -> None:
    """Until all nodes know the changes that one of them knows now: a change waits only briefly for a slow node."""
    newest = 0

    def all_know_it() -> None:
        nonlocal newest
        listed = json.loads(kvctl(nodes, "-o", "json", "node", "list"))["nodes"]
        assert all(one["answers"] for one in listed), listed
        known = [int(one["status"]["catalog_version"]) for one in listed]
        newest = newest or max(known)
        assert min(known) >= newest, known

    until(all_know_it)


def load(nodes: Sequence[Node]) -> None:
    """Reads and writes for three seconds, and none of it may fail."""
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


def with_own_ports(text: str) -> str:
    """Replaces the default ports, which the files of deploy/ name, with those of this process."""
    own = {"7001": GRPC_PORT, "7101": HTTP_PORT, "6379": REDIS_PORT, "6380": REDIS_CLUSTER_PORT}
    return re.sub(r":(\d+)\b", lambda port: f":{own.get(port[1], port[1])}", text)


def with_own_addresses(text: str, host: str) -> str:
    """Replaces the addresses in a container's settings with those of the process at `host` and its peers."""
    text = re.sub(r"\bkv-(\d)(\.kv-nodes\.test\.svc)?:", rf"{NET}.1\1:", text)
    return re.sub(r"\[::\]|127\.0\.0\.1", host, with_own_ports(text))


def image_variables() -> dict[str, str]:
    return dict(re.findall(r"^ENV (\w+)=(.*)$", (DEPLOY / "docker/Dockerfile").read_text(), re.MULTILINE))


def contained(node: Node, with_own_paths: Callable[[str], str] | None = None) -> Node:
    """Gives a node the variables of the image, and this machine's addresses and folders for those of its container."""

    def here(text: str) -> str:
        text = with_own_addresses(text, node.host)
        if with_own_paths:
            return with_own_paths(text)
        return text.replace("/var/lib/kv", str(node.folder / node.host)).replace("/etc/kv", str(node.folder))

    node.env = {name: here(value) for name, value in (image_variables() | node.env).items()}
    node.arguments, node.probes = list(map(here, node.arguments)), list(map(here, node.probes))
    (node.folder / node.host).mkdir()
    return node


def stateful_set() -> Json:
    objects = yaml.safe_load_all((DEPLOY / "kubernetes/kv.yaml").read_text())
    return dict(next(one["spec"] for one in objects if one["kind"] == "StatefulSet"))


def expanded(text: str, env: Mapping[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], text)


def variables(manifest: Json, container: Json) -> dict[str, str]:
    """The variables of one of a pod's containers, with the values of the downward API."""
    fields = {
        "metadata.name": manifest["metadata"]["name"],
        "metadata.namespace": manifest["metadata"]["namespace"],
        f"metadata.labels['{ZONE_LABEL}']": manifest["metadata"]["labels"].get(ZONE_LABEL, ""),
        "spec.nodeName": manifest["spec"].get("nodeName"),
    }
    env: dict[str, str] = {}
    for one in container["env"]:
        env[one["name"]] = expanded(one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]], env)
    return env


def node_of(folder: Path, manifest: Json) -> Node:
    """The node that a pod runs, still with the addresses and paths of its container."""
    (container,) = manifest["spec"]["containers"]
    env = variables(manifest, container)
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    gets = [container[probe]["httpGet"] for probe in ("livenessProbe", "readinessProbe")]
    probes = [f"http://127.0.0.1:{ports[one['port']]}{one['path']}" for one in gets]
    arguments = [expanded(argument, env) for argument in container["args"]]
    host = f"{NET}.1{manifest['metadata']['name'][-1]}"
    return Node(host, folder, arguments, env, probes, manifest["spec"]["terminationGracePeriodSeconds"])


def pod(folder: Path, ordinal: int, spec: Json | None = None) -> Node:
    """A pod of the StatefulSet with this spec, by default the plain manifest's."""
    metadata = {"name": f"kv-{ordinal}", "namespace": "test", "labels": {ZONE_LABEL: f"zone-{ordinal}"}}
    return contained(node_of(folder, (spec or stateful_set())["template"] | {"metadata": metadata}))


def pods(folder: Path) -> list[Node]:
    run(BINARIES / "kvctl", "cluster-secret", "--out", folder / "secret")
    return [pod(folder, ordinal) for ordinal in range(stateful_set()["replicas"])]


def services(folder: Path) -> list[Node]:
    """Those of the compose file."""
    probes = re.findall(r'^HEALTHCHECK .*"(http:.*)"', (DEPLOY / "docker/Dockerfile").read_text(), re.MULTILINE)
    nodes = []
    for name, one in yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())["services"].items():
        grace = int(one["stop_grace_period"].removesuffix("s"))
        nodes.append(contained(Node(f"{NET}.1{name[-1]}", folder, one["command"], one["environment"], probes, grace)))
    return nodes


@contextmanager
def cluster_of(make: Callable[[Path], list[Node]]) -> Iterator[list[Node]]:
    """Starts all nodes at once, and waits until doctor finds nothing wrong."""
    with ExitStack() as ending:
        nodes = make(Path(ending.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-"))))
        for node in nodes:
            node.env["KV_BACKUP_FOLDER"] = str(node.folder)
            ending.callback(node.kill)
            node.start()
        for node in nodes:
            node.await_probes()
        until(lambda: kvctl(nodes, "put", "greeting", "hello"))
        until(lambda: kvctl(nodes, "doctor"))
        await_catalog(nodes)
        yield nodes
