"""Upgrades of clusters with Redis data, also from each release with a Redis port while clients write all types."""

import subprocess
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event

from compare import contents
from nodes import ROOT, Node, await_catalog, until
from support.large_workloads import MIB, QUICK, expect, noise, number, transaction
from support.redis_cluster import (
    OK,
    connect,
    control,
    create_database,
    info,
    killed,
    logged_bytes,
    redis_cluster,
    transfer_leaders,
)
from support.wire import Connection, Reply, Word
from tiers import is_long, long_tier

WRITES_MAX = 20_000
WRITE_INTERVAL_SECONDS = 0.01
# How many writes each client has acknowledged between two steps of the upgrade.
WRITES_PER_STEP = 20


def released_node(release: str) -> Path:
    built = subprocess.run([ROOT / "scripts/released", release], capture_output=True, text=True, check=False)
    if "does not hold commit" in built.stderr:
        raise unittest.SkipTest(built.stderr.strip())
    assert built.returncode == 0, built.stderr
    return Path(built.stdout.strip()) / "kv-node"


def additions(prefix: str, write_id: int) -> list[list[Word]]:
    """Records a write in a value of each type. A few dozen elements fill a page."""
    element = f"{write_id:080}"
    return [
        ["RPUSH", f"{prefix}list", element],
        ["SADD", f"{prefix}set", element],
        ["HSET", f"{prefix}hash", element, write_id],
        ["ZADD", f"{prefix}zset", write_id, element],
        ["XADD", f"{prefix}stream", f"{write_id}-1", "element", element],
        ["APPEND", f"{prefix}string", f"{write_id},"],
        ["SETBIT", f"{prefix}bitmap", write_id, 1],
        ["PFADD", f"{prefix}hyperloglog", element],
        ["GEOADD", f"{prefix}places", write_id % 180, write_id % 80, element],
        ["SET", f"{prefix}expiring:{write_id}", element, "EX", 86400],
        ["EVAL", "return redis.call('INCR', KEYS[1])", 1, f"{prefix}count"],
    ]


@dataclass
class Writer:
    """Sends each transaction once, through one node."""

    node: Node
    prefix: str
    acknowledged: list[int] = field(default_factory=list)
    unknown: list[int] = field(default_factory=list)

    def run(self, stop: Event) -> None:
        for write_id in range(WRITES_MAX):
            if stop.wait(WRITE_INTERVAL_SECONDS):
                return
            with suppress(ConnectionError), connect(self.node) as server:
                self.write(server, write_id)

    def write(self, server: Connection, write_id: int) -> None:
        try:
            reply = server.call_all([["MULTI"], *additions(self.prefix, write_id), ["EXEC"]])[-1]
        except OSError:
            self.unknown.append(write_id)
            return
        if reply.text.startswith(b"UNKNOWN"):
            self.unknown.append(write_id)
        elif not reply.text.startswith(b"LOADING"):
            assert reply.kind == "*" and all(item.kind != "-" for item in reply.items), reply
            self.acknowledged.append(write_id)


class Patches(unittest.TestCase):
    """The gate's nodes pretend to be at feature level 18. The long tier's cannot, so it starts with a release."""

    def test_old_pages_are_patched_only_after_the_upgrade_and_followers_rebuild_them(self) -> None:
        program = str(released_node("07e7b54f")) if is_long() else "kv-node-failpoints"
        variables = {"KNOWN_FEATURE_LEVEL": "18"}
        nodes = self.enterContext(redis_cluster(shards=1, databases=(), program=program, variables=variables))
        elements = [noise(100 + index % 7) for index in range(400)]
        with connect(nodes[0]) as server:
            create_database(server)
            expect(server, ["RPUSH", "list", *elements], number(len(elements)))
        for node in nodes:
            node.stop()
            node.program = "kv-node"
            del node.env["KNOWN_FEATURE_LEVEL"]
            node.start()
            node.await_probes()

        def change_elements(mark: bytes) -> float:
            """Changes each element once, in ten transactions, and returns the growth of the log."""
            transfer_leaders(nodes, nodes[0])
            before = logged_bytes(nodes[0])
            with connect(nodes[0]) as server:
                for first in range(10):
                    indexes = range(first, len(elements), 10)
                    for index in indexes:
                        elements[index] = mark + elements[index][1:]
                    transaction(server, [["LSET", "list", index, elements[index]] for index in indexes])
            return logged_bytes(nodes[0]) - before

        whole_bytes = change_elements(b"a")
        until(lambda: control(nodes, "upgrade", "finish"))
        await_catalog(nodes)
        self.assertLess(change_elements(b"b"), whole_bytes / 2)
        with killed(nodes, nodes[0]), connect(nodes[1]) as server:
            until(lambda: self.assertEqual([one.text for one in server.call("LRANGE", "list", 0, -1).items], elements))


@long_tier("builds a released version")
class RollingUpgrade(unittest.TestCase):
    """Old nodes forward to a new leader, and new nodes to an old one."""

    def test_no_acknowledged_write_is_lost_and_large_values_work_afterwards(self) -> None:
        def has_old_limits(server: Connection) -> None:
            self.assertIn(b"feature level", server.call("SET", "early", noise(2 * MIB)).text)
            self.assertEqual(info(server, "server")["redis_version"], "7.2.4")

        server = self.upgrade(self.start_release("10bc577"), has_old_limits)
        for workload in QUICK:
            workload(server, 1)()

    def test_large_values_and_expiring_fields_of_a_release_can_be_changed(self) -> None:
        nodes = self.start_release("07e7b54f")
        large = noise(3 * MIB)
        string = bytearray(large)
        fields = {b"%d" % index: noise(100) for index in range(2000)} | {b"large": large}
        expires_ms = 4_000_000_000_000
        with connect(nodes[0]) as server:
            expect(server, ["SELECT", 2], OK)
            create_database(server)
            expect(server, ["SET", "string", large], OK)
            expect(server, ["HSET", "hash", *(word for pair in fields.items() for word in pair)], number(len(fields)))
            server.call("HPEXPIREAT", "hash", expires_ms, "FIELDS", 1, "1")

        def change_values(server: Connection) -> None:
            expect(server, ["SELECT", 2], OK)
            for index in range(0, 2000, 10):
                fields[b"%d" % index] = b"+" + fields[b"%d" % index]
                expect(server, ["HSET", "hash", index, fields[b"%d" % index]], number(0))
            string[2 * MIB] = (string[2 * MIB] + 1) % 256
            expect(server, ["SETRANGE", "string", 2 * MIB, bytes([string[2 * MIB]])], number(len(string)))
            expect(server, ["GET", "string"], Reply("$", bytes(string)))
            found = [item.text for item in server.call("HMGET", "hash", *fields).items]
            self.assertTrue(found == list(fields.values()))
            self.assertEqual(list(server.call("HPEXPIRETIME", "hash", "FIELDS", 1, "1").items), [number(expires_ms)])

        change_values(self.upgrade(nodes, change_values))

    def start_release(self, release: str) -> list[Node]:
        nodes = self.enterContext(redis_cluster(program=str(released_node(release))))
        with connect(nodes[0]) as server:
            create_database(server)
        return nodes

    def upgrade(self, nodes: list[Node], after_restart: Callable[[Connection], None]) -> Connection:
        """Upgrades under load, checks the writes, and returns a connection to the upgraded cluster."""
        # On each node, one writer across shards and one in a single slot.
        writers = [Writer(node, prefix) for node in nodes for prefix in (f"{node.host}:", f"{{{node.host}}}")]
        self.under_load(writers, self.upgrade_steps(nodes, after_restart))

        server = self.enterContext(connect(nodes[0]))
        self.check_writes(server, writers)
        self.assertEqual(info(server, "server")["redis_version"], "7.4.0")
        transfer_leaders(nodes, nodes[1])
        self.grow_old_values(server, writers[0].prefix)
        return server

    def upgrade_steps(self, nodes: list[Node], after_restart: Callable[[Connection], None]) -> Iterator[str]:
        yield "the start"
        for node in nodes:
            node.stop()
            node.program = "kv-node"
            node.start()
            node.await_probes()
            yield f"the restart of {node.host}"
            for leader in (nodes[-1], nodes[0]):
                transfer_leaders(nodes, leader)
                yield f"a leader transfer to {leader.host}"
            with connect(node) as server:
                after_restart(server)
        until(lambda: control(nodes, "upgrade", "finish"))
        await_catalog(nodes)
        yield "the end of the upgrade"

    def under_load(self, writers: list[Writer], steps: Iterator[str]) -> None:
        stop = Event()

        def progress(writer: Writer, step: str) -> Callable[[], None]:
            goal = len(writer.acknowledged) + WRITES_PER_STEP
            return lambda: self.assertGreaterEqual(len(writer.acknowledged), goal, f"{writer.prefix} after {step}")

        with ThreadPoolExecutor(len(writers)) as pool:
            running = [pool.submit(writer.run, stop) for writer in writers]
            try:
                for step in steps:
                    for check in [progress(writer, step) for writer in writers]:
                        until(check)
            finally:
                stop.set()
                for future in running:
                    future.result()

    def check_writes(self, server: Connection, writers: list[Writer]) -> None:
        """A writer's list records which writes were applied. Replaying them in database 1 must give the same data."""
        with connect(writers[0].node) as replay:
            expect(replay, ["SELECT", 1], OK)
            create_database(replay)
            for writer in writers:
                applied = [int(item.text) for item in server.call("LRANGE", f"{writer.prefix}list", 0, -1).items]
                self.assertEqual(len(applied), len(set(applied)))
                self.assertEqual([one for one in applied if one not in writer.unknown], writer.acknowledged)
                transaction(replay, [command for one in applied for command in additions(writer.prefix, one)])
            for found, expected in zip(contents(server), contents(replay), strict=True):
                self.assertTrue(found == expected, found[0])
        acknowledged = sum(len(writer.acknowledged) for writer in writers)
        print(f"{acknowledged} acknowledged transactions, {sum(len(writer.unknown) for writer in writers)} unknown")

    def grow_old_values(self, server: Connection, prefix: str) -> None:
        value = noise(5 * MIB)
        grown = server.call("GET", f"{prefix}string").text + value
        expect(server, ["APPEND", f"{prefix}string", value], number(len(grown)))
        expect(server, ["GET", f"{prefix}string"], Reply("$", grown))
        expect(server, ["LSET", f"{prefix}list", 0, value], OK)
        expect(server, ["LPOP", f"{prefix}list"], Reply("$", value))
