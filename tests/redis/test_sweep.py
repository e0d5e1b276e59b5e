"""The pages of large values that expire or are flushed are freed long before the hourly sweep."""

import json
import tempfile
import unittest
from collections.abc import Iterable
from pathlib import Path

from containers import Node, until
from doors import cluster, connect, control, create_database, dead, lead
from tiers import long_tier
from wire import Connection

# Enough for two pages.
ELEMENTS = ["x" * 1000] * 3
KEYS = [f"key{number}" for number in range(30)]


def fill(server: Connection, keys: Iterable[str], ttl_ms: int | None = None) -> None:
    """Writes large lists in one pipeline, which continues in cross-shard transactions."""
    commands: list[list[str | int]] = []
    for key in keys:
        commands += [["RPUSH", key, *ELEMENTS], ["PEXPIRE", key, ttl_ms] if ttl_ms else ["PERSIST", key]]
    assert {reply.kind for reply in server.ask_all(commands)} == {":"}


@long_tier("it waits for sweeps")
class Sweep(unittest.TestCase):
    """Three nodes and three shards. The second node leads, and the client uses the first."""

    nodes: list[Node]

    def setUp(self) -> None:
        self.nodes = self.enterContext(cluster())
        self.server = self.enterContext(connect(self.nodes[0]))
        create_database(self.server)
        lead(self.nodes, self.nodes[1])

    def count_rows(self, prefix: str) -> int:
        """`--count` would leave out the internal rows."""
        options = ["--keyspace=redis0", "--key-encoding=hex", "--output=json"]
        return len(json.loads(control(self.nodes, *options, "scan", "--keys-only", f"--prefix={prefix}"))["entries"])

    def await_no_pages(self) -> None:
        until(lambda: self.assertEqual([self.count_rows(f"ff{sort.encode().hex()}") for sort in "gop"], [0, 0, 0]))

    def test_values_that_a_follower_wrote_and_no_sweep_saw(self) -> None:
        fill(self.server, KEYS, 1500)
        self.await_no_pages()

    def test_values_that_expire_soon_after_an_import(self) -> None:
        file = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-"))) / "rows.jsonl"
        fill(self.server, KEYS, 5000)
        control(self.nodes, "-k", "redis0", "export", file)
        self.server.ask("FLUSHDB")
        control(self.nodes, "-k", "redis0", "import", file)
        self.await_no_pages()

    def test_values_that_expire_soon_after_a_leader_transfer(self) -> None:
        with connect(self.nodes[1]) as leader:
            fill(leader, KEYS, 3000)
        lead(self.nodes, self.nodes[2])
        self.await_no_pages()

    def test_values_that_expire_soon_after_their_leader_was_killed(self) -> None:
        with connect(self.nodes[1]) as leader:
            fill(leader, KEYS, 30_000)

        def await_last_second(_: Node) -> None:
            until(lambda: self.assertLess(int(self.server.ask("PTTL", KEYS[0]).text), 500))

        with dead(self.nodes, self.nodes[1], await_last_second):
            self.await_no_pages()

    def test_values_that_were_flushed_before_their_leader_was_killed(self) -> None:
        fill(self.server, KEYS)
        self.assertGreater(self.count_rows("ff70"), len(KEYS))
        self.server.ask("FLUSHALL")
        with dead(self.nodes, self.nodes[1]):
            self.await_no_pages()
