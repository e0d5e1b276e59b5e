"""Hash fields expire by the clocks of real nodes: across shards, after a failover, a restore, and on a standby."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from containers import BINARIES, NET, Node, plain, until
from doors import cluster, connect, control, create_database, dead
from ports import GRPC_PORT, REDIS_PORT
from tiers import long_tier
from wire import Connection

FAR_MS = "9000000000000"
# Enough for several pages.
PAIRS = [word for number in range(300) for word in (f"f{number}", "value")]


def ask(server: Connection, line: str) -> str:
    reply = server.ask(*line.split())
    return b" ".join(item.text for item in reply.items or [reply]).decode()


class FieldExpiry(unittest.TestCase):
    """Three nodes and three shards."""

    nodes: list[Node]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster())

    def setUp(self) -> None:
        self.server = self.enterContext(connect(self.nodes[0]))
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        create_database(self.server)
        ask(self.server, f"HSETEX mixed PXAT {FAR_MS} FIELDS 1 lasting 1")
        for key in ("mixed", "brief", "short"):
            self.assertEqual(self.server.ask("HSETEX", key, "PX", 300, "FIELDS", 300, *PAIRS).text, b"1")
        until(lambda: self.assertEqual(ask(self.server, "KEYS *"), "mixed"))

    def assert_only_the_lasting_field(self, server: Connection) -> None:
        keys = ask(server, "KEYS *").split()
        self.assertEqual(ask(server, "DBSIZE"), str(len(keys)))
        self.assertEqual(keys, ["mixed"])
        self.assertEqual(ask(server, "EXISTS brief short"), "0")
        self.assertEqual(ask(server, "HGETALL mixed"), "lasting 1")
        self.assertEqual(ask(server, "HPEXPIRETIME mixed FIELDS 2 lasting f1"), f"{FAR_MS} -2")
        self.assertEqual(ask(server, "TTL mixed"), "-1")

    def test_every_node_hides_expired_fields_also_after_a_restore(self) -> None:
        control(self.nodes, "backup", "create", self.directory, "--only=redis0")
        control(self.nodes, "backup", "restore", self.directory, "--only=redis0", "--rename=redis0=redis1")
        for database in (0, 1):
            for node in self.nodes:
                with connect(node) as server:
                    server.ask("SELECT", database)
                    self.assert_only_the_lasting_field(server)

    @long_tier("it waits for an election and a restart")
    def test_deadlines_survive_the_leader(self) -> None:
        with dead(self.nodes, self.nodes[1]):
            until(lambda: self.assert_only_the_lasting_field(self.server))

    @long_tier("it needs a second cluster")
    def test_a_standby_hides_fields_that_the_primary_still_stores(self) -> None:
        host = f"{NET}.57"
        standby = plain(host, self.directory, ["--bootstrap", f"--redis-listen={host}:{REDIS_PORT}"], {})
        self.addCleanup(standby.kill)
        standby.start()
        standby.await_probes()
        arguments = ["replicate", "run", f"--from={self.nodes[0].host}:{GRPC_PORT}", "--only=redis0"]
        command = [str(BINARIES / "kvctl"), f"--endpoints={host}:{GRPC_PORT}", *arguments]
        self.addCleanup(self.enterContext(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill)
        until(lambda: self.assertIn("redis0", control([standby], "keyspace", "list")))
        with connect(standby) as server:
            until(lambda: self.assert_only_the_lasting_field(server))
            self.assertIn("READONLY", ask(server, "HPERSIST mixed FIELDS 1 lasting"))
