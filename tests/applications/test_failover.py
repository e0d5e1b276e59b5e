"""SeaweedFS and Vault keep every acknowledged file and secret when the leader of their store is killed."""

import itertools
import json
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

from nodes import Node, await_recovery, cluster, kvctl, until
from ports import etcd_port, grpc_port
from programs import ETCD_PORT, Application, SeaweedFs, Vault
from tiers import long_tier

WRITERS = 4
KILLS = 2
# Each writer's acknowledged writes before each kill, and again while the node is down.
WRITES_PER_PHASE = 20
# Limits the load, so that the number of items stays small during the waits.
WRITE_PAUSE_SECONDS = 0.05


def content_of(name: str) -> str:
    return name * 100


class Writers:
    """Threads that write new items, and record which writes were acknowledged."""

    def __init__(self, application: Application) -> None:
        """Starts no thread yet."""
        self.application = application
        self.acknowledged: list[list[str]] = [[] for _ in range(WRITERS)]
        self.failures: list[str] = []
        self.stopped = Event()

    def write(self, writer: int) -> None:
        for number in itertools.count():
            name = f"item-{writer}-{number}"
            try:
                self.application.write(name, content_of(name))
                self.acknowledged[writer].append(name)
            except OSError as error:
                self.failures.append(str(error))
            if self.stopped.wait(WRITE_PAUSE_SECONDS):
                return

    def await_writes(self, count: int) -> None:
        """Waits until every writer has this many further acknowledgements."""
        goals = [(names, len(names) + count) for names in self.acknowledged]

        def have_written() -> None:
            assert all(len(names) >= goal for names, goal in goals), self.failures[-3:]

        until(have_written)


def leader_of(nodes: list[Node], keyspace: str) -> Node:
    (shard,) = json.loads(kvctl(nodes, "-o", "json", "shard", "list", keyspace))["shards"]
    listed = json.loads(kvctl(nodes, "-o", "json", "node", "list"))["nodes"]
    (address,) = [one["address"] for one in listed if one["node"] == shard["leader_node"]]
    return next(node for node in nodes if address == f"{node.host}:{grpc_port()}")


def write_through_failovers(nodes: list[Node], keyspace: str, application: Application) -> set[str]:
    """Returns the names of the acknowledged items."""
    writers, gaps = Writers(application), []
    with ThreadPoolExecutor(WRITERS) as threads:
        running = [threads.submit(writers.write, writer) for writer in range(WRITERS)]
        try:
            for _ in range(KILLS):
                writers.await_writes(WRITES_PER_PHASE)
                leader = leader_of(nodes, keyspace)
                leader.kill()
                killed = time.monotonic()
                # The first acknowledgement may be from before the kill.
                writers.await_writes(2)
                gaps.append(f"{time.monotonic() - killed:.1f} s")
                writers.await_writes(WRITES_PER_PHASE)
                leader.start()
                await_recovery(nodes)
        finally:
            writers.stopped.set()
    for writer in running:
        writer.result()
    names = {name for names in writers.acknowledged for name in names}
    print(f"    {len(names)} writes succeeded, {len(writers.failures)} failed; gaps: {', '.join(gaps)}", flush=True)
    return names


@long_tier("needs SeaweedFS and Vault")
class Failover(unittest.TestCase):
    """Each test has a cluster of three nodes, and a store of one shard."""

    def check(self, start: Callable[[ExitStack, list[Node]], Application], keyspace: str, *flags: str) -> None:
        with ExitStack() as cleanup:
            nodes = cleanup.enter_context(cluster(redis=True, etcd={"etcd": etcd_port(ETCD_PORT)}, balancing=False))
            kvctl(nodes, "keyspace", "create", keyspace, *flags)
            application = start(cleanup, nodes)
            until(lambda: application.write("first", "content"))
            names = write_through_failovers(nodes, keyspace, application)
            application.restart()
            until(lambda: application.read("first"))
            self.assertEqual([name for name in names if application.read(name) != content_of(name)], [])
            self.assertEqual(names - application.names(), set())
            # SeaweedFS uses a local store if it finds no settings.
            self.assertGreater(int(kvctl(nodes, "-k", keyspace, "scan", "--count")), len(names))

    def test_seaweedfs_keeps_its_files_on_the_redis_cluster_port(self) -> None:
        self.check(lambda cleanup, nodes: SeaweedFs(cleanup, nodes, "redis_cluster2"), "redis0", "--shards=1")

    def test_seaweedfs_keeps_its_files_on_the_etcd_port(self) -> None:
        self.check(lambda cleanup, nodes: SeaweedFs(cleanup, nodes, "etcd"), "etcd", "--etcd")

    def test_vault_keeps_its_secrets_on_the_etcd_port(self) -> None:
        self.check(Vault, "etcd", "--etcd")
