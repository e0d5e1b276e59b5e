"""The empty stores that scenarios run on: a real etcd, or an etcd keyspace of a kv cluster."""

import os
import re
import subprocess
import tempfile
import unittest
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from etcd_api import Client
from nodes import NET, Node, await_catalog, cluster, get, kvctl, run
from ports import http_port, spare_port
from tiers import HANG_SECONDS

ETCD_VERSION = "3.7.5"
ETCD_HOST = f"{NET}.60"
PROGRESS_INTERVAL = "1s"
NEEDS_ETCD = "it needs a current etcd, which the gate does not build"


@dataclass
class Store:
    """One sequence of revisions, with a client for each of its endpoints."""

    clients: list[Client]
    restart_servers: Callable[[], None]
    # Empty for a real etcd.
    nodes: Sequence[Node] = ()

    def await_ready(self) -> None:
        for client in self.clients:
            client.await_ready()


def etcd_program(variable: str = "ETCD_SERVER") -> str:
    """The server, or with ETCD_CTL and ETCD_UTL its tools."""
    program = os.environ.get(variable, "")
    if not Path(program).is_file():
        raise unittest.SkipTest(f"{variable} does not name a program of etcd {ETCD_VERSION}")
    version = run(program, "--version" if variable == "ETCD_SERVER" else "version")
    assert ETCD_VERSION in version.split(), f"{program} is not etcd {ETCD_VERSION}"
    return program


@contextmanager
def real_etcd() -> Iterator[Store]:
    """Runs one member with the default limits."""
    address = f"{ETCD_HOST}:{spare_port()}"
    with tempfile.TemporaryDirectory(prefix="kv-test-") as directory, closing(Client(address)) as client:
        command = [
            etcd_program(),
            f"--data-dir={directory}/data",
            f"--listen-client-urls=http://{address}",
            f"--advertise-client-urls=http://{address}",
            f"--listen-peer-urls=http://{ETCD_HOST}:{spare_port()}",
            f"--watch-progress-notify-interval={PROGRESS_INTERVAL}",
            "--unsafe-no-fsync",
            "--log-level=panic",
        ]
        process = subprocess.Popen(command, env={})

        def restart() -> None:
            nonlocal process
            process.terminate()
            process.wait(HANG_SECONDS)
            process = subprocess.Popen(command, env={})

        try:
            client.await_ready()
            yield Store([client], restart)
        finally:
            process.kill()
            process.wait()


def shard_indexes(node: Node, kind: str) -> dict[str, int]:
    metrics = get(f"http://{node.host}:{http_port()}/metrics")
    return {shard: int(index) for shard, index in re.findall(rf"(?m)^kv_shard_{kind}_index(\S+) (\d+)", metrics)}


def restart_without_replay(nodes: Sequence[Node]) -> None:
    """Leaves past events only on disk. A clean stop flushes the data, so no log replay refills the change buffer."""
    applied = [shard_indexes(node, "applied") for node in nodes]
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start()
    for node, before in zip(nodes, applied, strict=True):
        node.await_probes()
        durable = shard_indexes(node, "durable")
        assert before and all(durable[shard] >= index for shard, index in before.items()), (before, durable)


@contextmanager
def kv_stores(names: Iterable[str], size: int, replicas: int = 0) -> Iterator[dict[str, Store]]:
    """Runs a cluster with an etcd keyspace of each name. By default, every node has a replica."""
    ports = {name: spare_port() for name in names}
    flag = f"--etcd-progress-interval={PROGRESS_INTERVAL}"
    with cluster(flag, size=size, shards=1, etcd=ports, balancing=False) as nodes, ExitStack() as cleanup:
        stores = {}
        for name, port in ports.items():
            kvctl(nodes, "keyspace", "create", name, "--etcd", f"--replicas={replicas or size}", "--no-wait")
            clients = [cleanup.enter_context(closing(Client(f"{node.host}:{port}"))) for node in nodes]
            stores[name] = Store(clients, partial(restart_without_replay, nodes), nodes)
        await_catalog(nodes)
        for store in stores.values():
            store.await_ready()
        yield stores
