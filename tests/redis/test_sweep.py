"""The pages of large values that expire or are flushed are freed long before the hourly sweep."""

import base64
import json
import tempfile
import unittest
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from nodes import Node, until
from ports import redis_cluster_port
from support.large_workloads import transaction
from support.redis_cluster import connect, control, create_database, killed, redis_cluster, transfer_leaders
from support.wire import Connection
from tiers import long_tier

# Enough for two pages.
ELEMENTS = ["x" * 1000] * 3
KEYS = [f"key{number}" for number in range(30)]


def fill(server: Connection, keys: Iterable[str], ttl_ms: int | None = None) -> None:
    """Writes large lists in one pipeline, which continues in cross-shard transactions."""
    commands: list[list[str | int]] = []
    for key in keys:
        commands += [["RPUSH", key, *ELEMENTS], ["PEXPIRE", key, ttl_ms] if ttl_ms else ["PERSIST", key]]
    assert {reply.kind for reply in server.call_all(commands)} == {":"}


def row_keys(nodes: list[Node], prefix: str, keyspace: str = "redis0") -> list[str]:
    """Lists internal rows too. The prefix and the keys are hexadecimal."""
    options = [f"--keyspace={keyspace}", "--key-encoding=hex", "--output=json"]
    page = json.loads(control(nodes, *options, "scan", "--keys-only", f"--prefix={prefix}"))
    return [base64.b64decode(entry["key_base64"]).hex() for entry in page["entries"]]


@long_tier("it waits for sweeps")
class Sweep(unittest.TestCase):
    """Three nodes and three shards. The second node leads, and the client uses the first."""

    nodes: list[Node]

    def setUp(self) -> None:
        self.nodes = self.enterContext(redis_cluster())
        self.server = self.enterContext(connect(self.nodes[0]))
        create_database(self.server)
        transfer_leaders(self.nodes, self.nodes[1])

    def await_no_pages(self) -> None:
        until(lambda: self.assertEqual([row_keys(self.nodes, f"ff{sort.encode().hex()}") for sort in "gop"], [[]] * 3))

    def test_values_that_a_follower_wrote_and_no_sweep_saw(self) -> None:
        fill(self.server, KEYS, 1500)
        self.await_no_pages()

    def test_values_that_expire_soon_after_an_import(self) -> None:
        file = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-"))) / "rows.jsonl"
        fill(self.server, KEYS, 5000)
        control(self.nodes, "-k", "redis0", "export", file)
        self.server.call("FLUSHDB")
        control(self.nodes, "-k", "redis0", "import", file)
        self.await_no_pages()

    def test_values_that_expire_in_a_renamed_copy(self) -> None:
        backups = self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-"))
        fill(self.server, ["kept"])
        kept_pages = len(row_keys(self.nodes, "ff70"))
        # A search must see the values alive, or their pages get a grace period.
        fill(self.server, KEYS, 45_000)
        control(self.nodes, "backup", "create", backups, "--only=redis0")
        control(self.nodes, "backup", "restore", backups, "--rename=redis0=copy")
        self.assertGreater(len(row_keys(self.nodes, "ff70", "copy")), len(KEYS))
        until(lambda: self.assertEqual(len(row_keys(self.nodes, "ff70", "copy")), kept_pages))
        file = Path(backups, "rows.jsonl")
        control(self.nodes, "-k", "copy", "export", file)
        self.server.call("FLUSHDB")
        control(self.nodes, "-k", "redis0", "import", file)
        self.assertEqual([item.text.decode() for item in self.server.call("LRANGE", "kept", 0, -1).items], ELEMENTS)

    def test_values_that_expire_soon_after_a_leader_transfer(self) -> None:
        with connect(self.nodes[1]) as leader:
            fill(leader, KEYS, 3000)
        transfer_leaders(self.nodes, self.nodes[2])
        self.await_no_pages()

    def test_values_that_expire_soon_after_their_leader_was_killed(self) -> None:
        with connect(self.nodes[1]) as leader:
            fill(leader, KEYS, 30_000)

        def await_last_second(_: Node) -> None:
            until(lambda: self.assertLess(int(self.server.call("PTTL", KEYS[0]).text), 500))

        with killed(self.nodes, self.nodes[1], await_last_second):
            self.await_no_pages()

    def test_values_that_were_flushed_before_their_leader_was_killed(self) -> None:
        fill(self.server, KEYS)
        self.assertGreater(len(row_keys(self.nodes, "ff70")), len(KEYS))
        self.server.call("FLUSHALL")
        with killed(self.nodes, self.nodes[1]):
            self.await_no_pages()


@long_tier("it writes thousands of large values")
class ShardWithoutLeader(unittest.TestCase):
    """Each node has the only replica of one shard. The hash tags b, c and a are in the first, second and third."""

    def test_its_expired_values_do_not_delay_those_of_other_shards(self) -> None:
        nodes = self.enterContext(redis_cluster(databases=()))
        control(nodes, "keyspace", "create", "redis0", "--shards=3", "--replicas=1")
        with connect(nodes[0]) as server:
            create_database(server)
        with closing(Connection((nodes[0].host, redis_cluster_port()))) as server:
            hosts = [shard.items[2].items[0].text.decode() for shard in server.call("CLUSTER", "SLOTS").items]
        self.assertCountEqual(hosts, [node.host for node in nodes])
        _, writer, victim = sorted(nodes, key=lambda node: hosts.index(node.host))
        server = self.enterContext(connect(writer))
        server.call("RPUSH", "{b}kept", *ELEMENTS)
        (kept_owner,) = row_keys(nodes, "ff6f")

        # The first key makes the writer's node run each transaction, so that node schedules all values. Trying each of
        # these once would take two minutes.
        keys = [f"{{a}}{number}" for number in range(2000)]
        for start in range(0, len(keys), 200):
            transaction(server, [["INCR", "{c}"], *(["RPUSH", key, *ELEMENTS] for key in keys[start : start + 200])])
        transaction(server, [["PEXPIRE", key, 5000] for key in ["{c}", *keys]])
        victim.kill()
        try:
            until(lambda: self.assertEqual(server.call("EXISTS", "{c}").text, b"0"))
            transaction(server, [["INCR", "{c}"], ["RPUSH", "{b}", *ELEMENTS], ["PEXPIRE", "{b}", 200]])
            slot_prefix = kept_owner[:12]
            until(lambda: self.assertEqual(row_keys([writer], slot_prefix), [kept_owner]))
        finally:
            victim.start()
            victim.await_probes()
