"""A cluster on emulated machines: its start, its keyspaces and its metrics. Each node has its own loopback address."""

import binascii
import bisect
import json
import subprocess
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from emulation import BenchmarkError
from emulation.callers import Address, redis_call
from emulation.machines import Machines
from ports import grpc_port, http_port, redis_port

NET = "127.0.72"
REPLICAS = 3
HASH_SLOTS = 16_384
KEYS_PER_NODE = 2000
VALUE = b"v" * 128
HASHED, ORDERED, REDIS = "hashed", "ordered", "redis0"
NODE_FLAGS = [
    "--worker-threads=1",
    "--memory-budget=512MiB",
    # The setup runs at full speed, where the nodes compete for the real cores.
    "--election-timeout-min=3s",
    "--election-timeout-max=4s",
]
# In real time.
WAIT_SECONDS, POLL_SECONDS, KVCTL_SECONDS = 90, 0.3, 600
LOG_TAIL_CHARACTERS = 2000


@dataclass(frozen=True)
class Layout:
    """One of the clusters that a benchmark compares. `shards` is the size of each keyspace."""

    name: str
    nodes: int
    shards: int
    binaries: Path


@dataclass(frozen=True)
class Routes:
    """The first slot and the leading node of each shard of a hash keyspace."""

    first_slots: Sequence[int]
    leaders: Sequence[int]

    def shard(self, key: bytes) -> int:
        return bisect.bisect(self.first_slots, binascii.crc_hqx(key, 0) % HASH_SLOTS) - 1

    def leader(self, key: bytes) -> int:
        return self.leaders[self.shard(key)]


def key_of(number: int) -> bytes:
    """The key that `kvctl bench` gives this number."""
    return b"k%015d" % number


def output_of(kvctl: subprocess.Popen[str]) -> dict[str, Any]:
    output, errors = kvctl.communicate(timeout=KVCTL_SECONDS)
    if kvctl.returncode:
        raise BenchmarkError(f"kvctl ended with {kvctl.returncode}: {errors.strip()}")
    return dict(json.loads(output))


class Cluster:
    """Running nodes, numbered from 0."""

    def __init__(self, machines: Machines, layout: Layout, settings: Sequence[str]) -> None:
        """Starts the nodes with these lines in their configuration file, and waits until they serve."""
        self.machines, self.layout = machines, layout
        self.nodes = range(layout.nodes)
        self.key_count = KEYS_PER_NODE * layout.nodes
        self._seeds = ",".join(f"{host}:{port}" for host, port in map(self.grpc_address, range(REPLICAS)))
        configuration = machines.directory / "kv.toml"
        configuration.write_text("".join(f"{line}\n" for line in settings))
        self._processes = [self._start_node(node, configuration) for node in self.nodes]
        self._wait("the nodes to join", lambda: len(self._active_nodes()) == layout.nodes)
        self._wait("the first write", lambda: bool(self.kvctl("put", "ready", "1")))

    @staticmethod
    def grpc_address(node: int) -> Address:
        return f"{NET}.{node + 1}", grpc_port()

    @staticmethod
    def redis_address(node: int) -> Address:
        return f"{NET}.{node + 1}", redis_port()

    def _log(self, node: int) -> Path:
        return self.machines.directory / f"{node}.log"

    def _start_node(self, node: int, configuration: Path) -> subprocess.Popen[str]:
        host, _ = self.grpc_address(node)
        command = [
            str(self.layout.binaries / "kv-node"),
            f"--config={configuration}",
            f"--data-dir={self.machines.directory / str(node)}",
            f"--listen={host}:{grpc_port()}",
            f"--http-listen={host}:{http_port()}",
            f"--redis-listen={host}:{redis_port()}",
            f"--join={self._seeds}",
            *(["--bootstrap"] if node < REPLICAS else []),
            *NODE_FLAGS,
        ]
        return self.machines.start_node(command, self._log(node))

    def check_alive(self) -> None:
        for node, process in enumerate(self._processes):
            if process.poll() is not None:
                log = self._log(node).read_text()[-LOG_TAIL_CHARACTERS:]
                raise BenchmarkError(f"a node ended with {process.returncode}:\n{log}")

    def _wait(self, subject: str, is_done: Callable[[], bool]) -> None:
        deadline, reason = time.monotonic() + WAIT_SECONDS, ""
        while time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            self.check_alive()
            try:
                if is_done():
                    return
            except BenchmarkError as error:
                reason = f": {error}"
        raise BenchmarkError(f"timed out waiting for {subject}{reason}")

    def start_kvctl(self, *arguments: str, timeout: str = "60s") -> subprocess.Popen[str]:
        options = [f"--endpoints={self._seeds}", "--output=json", f"--timeout={timeout}"]
        return self.machines.start_client([str(self.layout.binaries / "kvctl"), *options, *arguments])

    def kvctl(self, *arguments: str, timeout: str = "60s") -> dict[str, Any]:
        return output_of(self.start_kvctl(*arguments, timeout=timeout))

    def _active_nodes(self) -> dict[int, int]:
        """Maps the ID of each active node to its number."""
        numbers = {"{}:{}".format(*self.grpc_address(node)): node for node in self.nodes}
        listed = self.kvctl("node", "list", timeout="5s")["nodes"]
        return {one["node"]: numbers[one["address"]] for one in listed if one["state"] == "active"}

    def shards(self, keyspace: str) -> list[dict[str, Any]]:
        return list(self.kvctl("shard", "list", keyspace)["shards"])

    def routes(self, keyspace: str) -> Routes:
        numbers = self._active_nodes()
        shards = sorted(self.shards(keyspace), key=lambda shard: shard["range"]["first_slot"])
        if not all(shard["leader_node"] in numbers for shard in shards):
            raise BenchmarkError(f"a shard of {keyspace} has no leader")
        return Routes([one["range"]["first_slot"] for one in shards], [numbers[one["leader_node"]] for one in shards])

    def create_keyspace(self, keyspace: str) -> None:
        """Creates the keyspace, and writes all its keys."""
        shards = self.layout.shards
        points = (key_of(self.key_count * shard // shards).decode() for shard in range(1, shards))
        options = ["--range", *(f"--split={key}" for key in points)] if keyspace == ORDERED else [f"--shards={shards}"]
        self.kvctl("keyspace", "create", keyspace, *options)
        if keyspace != REDIS:
            only_load = ["--keep", "--overwrite", "--duration=10ms", "--warm-up=0s"]
            self.kvctl(f"--keyspace={keyspace}", "bench", "get", f"--keys={self.key_count}", *only_load)
            return
        routes = self.routes(keyspace)
        for _, keys in groupby(sorted(map(key_of, range(self.key_count)), key=routes.shard), routes.shard):
            redis_call(self.redis_address(0), b"MSET", *(word for key in keys for word in (key, VALUE)))

    def counters(self) -> dict[str, float]:
        """The Prometheus counters of all nodes, added up by name."""
        totals = defaultdict[str, float](float)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for host, _ in map(self.grpc_address, self.nodes):
            with opener.open(f"http://{host}:{http_port()}/metrics", timeout=WAIT_SECONDS) as response:
                for line in response.read().decode().splitlines():
                    name, is_counter, _ = line.partition("_total")
                    if is_counter and name.startswith("kv_"):
                        totals[name] += float(line.rpartition(" ")[2])
        return totals
