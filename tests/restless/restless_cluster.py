"""A cluster of five nodes whose shards keep moving, for the tests of the other suites.

Clients connect to the gateway, which has no replica and never restarts. A background thread makes one change at a time,
so every shard keeps its quorum. A change counts only after the cluster's status has confirmed it.

Not here: faults that may fail a request, such as partitions. The storms inject those (tests/src/nemesis).

RESTLESS_LOG=1 prints each change. Otherwise only a failure shows the last ones.
"""

import binascii
import itertools
import json
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from enum import Enum
from pathlib import Path

from nodes import Json, Node, await_catalog, cluster, kvctl, logs_kept_on_failure, until
from ports import grpc_port
from tiers import choose, seed

NODES = 5
SHARDS = 4
# Splits would otherwise go on while merges are refused.
SHARDS_MAX = 12
# The keyspace of the catalog, whose only shard neither splits nor merges. Its changes are not counted.
CATALOG = "system"
CATALOG_SHARE = 0.4
# Transfers are quick, so a cycle has several.
TRANSFERS_PER_CYCLE = 4
PAUSE_SECONDS_MAX = 0.1
# Long, because a snapshot that a test has pinned may prevent merges until the end of its round.
STALL_SECONDS = 300
SHOWN_CHANGES = 12
SLOTS = 16_384
SPLIT_KEYS_MAX = 5000


class Change(Enum):
    """The kinds of change, each with its name in reports."""

    TRANSFER = "leader transfers"
    MOVE = "replica moves"
    SPLIT = "splits"
    MERGE = "merges"
    RESTART = "restarts"


def holders(shard: Json) -> set[int]:
    return {replica["node"] for replica in shard["replicas"]}


class RestlessCluster:
    """The cluster is calm except during `changing` and `repeat`."""

    def __init__(self, nodes: list[Node]) -> None:
        """Drains the first node."""
        self.nodes, self.gateway = nodes, nodes[0]
        ids = {one["address"]: one["node"] for one in self.document("node", "list")["nodes"]}
        # The nodes that hold replicas, by their ids.
        self.storage_nodes: dict[int, Node] = {ids[f"{node.host}:{grpc_port()}"]: node for node in nodes[1:]}
        self.rng = random.Random(seed())
        self.change_lock, self.turnstile = threading.Lock(), threading.Lock()
        # The balancer's pause would also hold back the drain.
        until(lambda: self.control("node", "drain", str(ids[f"{self.gateway.host}:{grpc_port()}"])))
        until(lambda: self.control("balance", "pause"))
        until(self.assert_gateway_is_empty)
        await_catalog(nodes)

    def control(self, *arguments: str | Path) -> str:
        return kvctl([self.gateway], "--timeout=60s", *arguments)

    def document(self, *arguments: str) -> Json:
        return dict(json.loads(self.control("-o", "json", *arguments)))

    def create_database(self, name: str) -> None:
        """Creates a Redis database with several shards. Its first use would give it only one."""
        self.control("keyspace", "create", name, f"--shards={SHARDS}")

    def shards(self, *keyspace: str) -> list[Json]:
        return list(self.document("shard", "list", *keyspace)["shards"])

    def keyspaces(self) -> dict[str, Json]:
        return {one["name"]: one for one in self.document("keyspace", "list")["keyspaces"]}

    def assert_gateway_is_empty(self) -> None:
        misplaced = [shard for shard in self.shards() if not holders(shard) <= self.storage_nodes.keys()]
        assert not misplaced, f"the gateway has replicas: {misplaced}"

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Waits for the current change, and delays the next. Keyspaces that change may be recreated in this block."""
        # Python's locks are not fair. The turnstile keeps the holder from taking the lock again before a waiter.
        with self.turnstile:
            self.change_lock.acquire()
        try:
            yield
        finally:
            self.change_lock.release()

    @contextmanager
    def changing(self, *keyspaces: str, times: int | None = None, split_keys: Sequence[str] = ()) -> Iterator[Churn]:
        """Changes the shards of these keyspaces. After the block, waits until each change has been made `times` times.

        A range keyspace splits at one of `split_keys`, or else at one of its keys.
        """
        churn = Churn(self, keyspaces, times or choose(1, 10), split_keys)
        try:
            with logs_kept_on_failure(self.nodes), churn.running():
                yield churn
                churn.await_enough()
        except Exception as error:
            error.add_note("\n".join(["The last changes:", *churn.log[-SHOWN_CHANGES:], f"TEST_SEED={seed()}"]))
            raise
        self.assert_gateway_is_empty()
        made = ", ".join(f"{churn.counts[kind]} {kind.value}" for kind in Change)
        print(f"made {made}; {churn.refusals} changes were refused", flush=True)

    def repeat(
        self, work: Callable[[], object], *keyspaces: str, times: int | None = None, split_keys: Sequence[str] = ()
    ) -> Counter[Change]:
        """Calls `work` until each change has been made `times` times meanwhile, and at least once."""
        with self.changing(*keyspaces, times=times, split_keys=split_keys) as churn:
            work()
            while not churn.has_enough():
                work()
        return churn.counts


class Churn:
    """The background thread of one test. Each cycle makes every change, in random order."""

    def __init__(self, of: RestlessCluster, keyspaces: Sequence[str], times: int, split_keys: Sequence[str]) -> None:
        """The keyspaces must exist."""
        self.cluster, self.times, self.split_keys = of, times, split_keys
        self.rng = random.Random(of.rng.random())
        described = of.keyspaces()
        # An etcd keyspace has exactly one shard.
        self.divisible = [name for name in keyspaces if not described[name]["etcd"]]
        # Each kind of change takes the keyspaces in turn. A merge takes that of the preceding split.
        orders = {kind: self.divisible if kind is Change.SPLIT else keyspaces for kind in Change}
        self.targets = {kind: itertools.cycle(self.rng.sample(names, len(names))) for kind, names in orders.items()}
        self.last_split: int | None = None
        self.refusals = 0
        self.counts = Counter[Change]()
        self.log: list[str] = []
        self.started_at = time.monotonic()
        self.made_at = dict.fromkeys(Change, self.started_at)
        self.must_stop = threading.Event()
        self.thread = Future[None]()

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            self.thread = pool.submit(self.run)
            try:
                yield
            finally:
                self.must_stop.set()
        self.thread.result()
        self.assert_nodes_run()

    def has_enough(self) -> bool:
        """Raises an error if the thread has failed, or if a change that is still needed has stalled."""
        if self.thread.done():
            self.thread.result()
        kinds = set(Change) if self.divisible else set(Change) - {Change.SPLIT, Change.MERGE}
        missing = [kind for kind in kinds if self.counts[kind] < self.times]
        if stalled := [kind.value for kind in missing if time.monotonic() - self.made_at[kind] > STALL_SECONDS]:
            raise TimeoutError(f"the cluster has made no {' or '.join(stalled)} for {STALL_SECONDS} s")
        return not missing

    def await_enough(self) -> None:
        while not self.has_enough():
            time.sleep(PAUSE_SECONDS_MAX)

    def assert_nodes_run(self) -> None:
        for node in self.cluster.nodes:
            if not node.process or node.process.poll() is not None:
                raise ChildProcessError(f"{node.host} has exited by itself")

    def cycle(self) -> list[tuple[Change, str]]:
        kinds = [Change.MOVE, Change.RESTART, *[Change.TRANSFER] * TRANSFERS_PER_CYCLE]
        changes = [(kind, next(self.targets[kind])) for kind in self.rng.sample(kinds, len(kinds))]
        changes += [(kind, CATALOG) for kind in (Change.TRANSFER, Change.MOVE) if self.rng.random() < CATALOG_SHARE]
        if self.divisible:
            # The split comes first, and in the same keyspace, so that the number of shards never falls.
            keyspace = next(self.targets[Change.SPLIT])
            positions = sorted(self.rng.sample(range(len(changes) + 2), 2))
            for position, kind in zip(positions, (Change.SPLIT, Change.MERGE), strict=True):
                changes.insert(position, (kind, keyspace))
        return changes

    def run(self) -> None:
        while True:
            for kind, keyspace in self.cycle():
                if self.must_stop.wait(self.rng.uniform(0, PAUSE_SECONDS_MAX)):
                    return
                self.make(kind, keyspace)

    def make(self, kind: Change, keyspace: str) -> None:
        """The cluster may refuse a change, as it does during an election. `has_enough` notices if it always does."""
        changes = {Change.TRANSFER: self.transfer, Change.MOVE: self.move, Change.RESTART: self.restart}
        changes |= {Change.SPLIT: self.split, Change.MERGE: self.merge}
        # With its own generator, the state of the cluster cannot alter the later cycles.
        rng = random.Random(self.rng.random())
        try:
            with self.cluster.paused():
                self.assert_nodes_run()
                changes[kind](keyspace, rng)
        except AssertionError as error:
            if kind is Change.RESTART:
                raise
            self.refusals += 1
            self.note(f"not made: {str(error).rpartition('error: ')[2].strip():.300}")
        else:
            if keyspace != CATALOG:
                self.counts[kind] += 1
                self.made_at[kind] = time.monotonic()

    def note(self, text: str) -> None:
        self.log.append(f"{time.monotonic() - self.started_at:7.2f} s  {text}")
        if os.environ.get("RESTLESS_LOG"):
            print(self.log[-1], flush=True)

    def command(self, verb: str, shard: Json, *options: str) -> dict[int, Json]:
        """Runs a subcommand of `kvctl shard`, and returns the keyspace's shards afterwards."""
        self.note(f"{shard['keyspace']}: shard {verb} {shard['shard']} {' '.join(options)}")
        self.cluster.control("shard", verb, str(shard["shard"]), *options)
        return {one["shard"]: one for one in self.cluster.shards(shard["keyspace"])}

    def transfer(self, keyspace: str, rng: random.Random) -> None:
        shard = rng.choice(self.cluster.shards(keyspace))
        target = rng.choice(sorted(holders(shard) - {shard["leader_node"]}))
        after = self.command("transfer-leader", shard, f"--to={target}")[shard["shard"]]
        assert after["leader_node"] == target, f"node {after['leader_node']} leads"

    def move(self, keyspace: str, rng: random.Random) -> None:
        shard = rng.choice(self.cluster.shards(keyspace))
        free = sorted(self.cluster.storage_nodes.keys() - holders(shard))
        assert free, "an earlier move has not ended"
        source, target = rng.choice(sorted(holders(shard))), rng.choice(free)
        after = holders(self.command("move", shard, f"--from={source}", f"--to={target}")[shard["shard"]])
        assert target in after and source not in after, f"the replicas are on {after}"

    def split(self, keyspace: str, rng: random.Random) -> None:
        shards = self.cluster.shards(keyspace)
        assert len(shards) < SHARDS_MAX, "the keyspace has enough shards"
        if "first_slot" in shards[0]["range"]:
            key = f"key{rng.randrange(1 << 32)}"
            slot = binascii.crc_hqx(key.encode(), 0) % SLOTS
            shard = next(one for one in shards if one["range"]["first_slot"] <= slot <= one["range"]["last_slot"])
        else:
            key = rng.choice(self.split_keys or self.some_keys(keyspace))
            shard = [one for one in shards if (one["range"].get("start") or "") <= key][-1]
        after = self.command("split", shard, f"--at={key}")
        assert len(after) > len(shards), "there is no new shard"
        self.last_split = shard["shard"]

    def some_keys(self, keyspace: str) -> list[str]:
        """Keys at which to split. An empty keyspace splits anywhere."""
        entries = self.cluster.document("-k", keyspace, "scan", "--keys-only", f"--limit={SPLIT_KEYS_MAX}")["entries"]
        return [entry["key"] for entry in entries if entry.get("key", "\0").isprintable()] + list("bkt")

    def merge(self, keyspace: str, rng: random.Random) -> None:
        """Merges any two neighbours. If a pinned snapshot prevents that, the halves of the last split may do."""
        pairs = list(itertools.pairwise(self.cluster.shards(keyspace)))
        assert pairs, "the keyspace has one shard"
        halves = [pair for pair in pairs if pair[0]["shard"] == self.last_split]
        left, right = rng.choice(pairs)
        try:
            after = self.command("merge", left)
        except AssertionError as error:
            if not halves or "pinned" not in str(error):
                raise
            ((left, right),) = halves
            after = self.command("merge", left)
        assert right["shard"] not in after, "the right shard still exists"

    def restart(self, keyspace: str, rng: random.Random) -> None:
        """Stops or kills the leader of one of the keyspace's shards."""
        shard = rng.choice(self.cluster.shards(keyspace))
        number = shard["leader_node"] or min(holders(shard))
        node, is_killed = self.cluster.storage_nodes[number], rng.random() < 0.5
        self.note(f"{'kill' if is_killed else 'stop'} node {number} ({node.host})")
        node.kill() if is_killed else node.stop()
        node.start()
        node.await_probes()


@contextmanager
def restless_cluster(*arguments: str, etcd: Mapping[str, int] | None = None) -> Iterator[RestlessCluster]:
    """All nodes get these arguments, and serve both Redis ports. `etcd` maps keyspaces to their listeners' ports."""
    with cluster(*arguments, size=NODES, shards=SHARDS, redis=True, etcd=etcd) as nodes:
        yield RestlessCluster(nodes)
