"""Hash fields expire by the clocks of real nodes: across shards, after a failover, a restore, and on a standby."""

import itertools
import subprocess
import tempfile
import unittest
from pathlib import Path

from nodes import BINARIES, NET, Node, plain_node, until
from ports import grpc_port, redis_port
from support.redis_cluster import connect, control, create_database, killed, redis_cluster, until_written
from support.wire import Connection, Word
from tiers import long_tier

FAR_MS = "9000000000000"
# Enough for several pages.
PAIRS = [word for number in range(300) for word in (f"f{number}", "value")]


def call(server: Connection, line: str) -> str:
    reply = server.call(*line.split())
    return b" ".join(item.text for item in reply.items or [reply]).decode()


def expiring_hashes(keys: list[str], ttl_ms: int) -> list[list[Word]]:
    """The commands that give each key a lasting field and one that expires."""
    writes: list[list[Word]] = [["HSET", key, "stays", 1, "ends", 1] for key in keys]
    expiries: list[list[Word]] = [["HPEXPIRE", key, ttl_ms, "FIELDS", 1, "ends"] for key in keys]
    return writes + expiries


class FieldExpiry(unittest.TestCase):
    """Three nodes and three shards."""

    nodes: list[Node]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(redis_cluster("--redis-notifications=KEhgx"))

    def setUp(self) -> None:
        self.server = self.enterContext(connect(self.nodes[0]))
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        create_database(self.server)
        call(self.server, f"HSETEX mixed PXAT {FAR_MS} FIELDS 1 lasting 1")
        for key in ("mixed", "brief", "short"):
            self.assertEqual(self.server.call("HSETEX", key, "PX", 300, "FIELDS", 300, *PAIRS).text, b"1")
        until(lambda: self.assertEqual(call(self.server, "KEYS *"), "mixed"))

    def assert_only_the_lasting_field(self, server: Connection) -> None:
        keys = call(server, "KEYS *").split()
        self.assertEqual(call(server, "DBSIZE"), str(len(keys)))
        self.assertEqual(keys, ["mixed"])
        self.assertEqual(call(server, "EXISTS brief short"), "0")
        self.assertEqual(call(server, "HGETALL mixed"), "lasting 1")
        self.assertEqual(call(server, "HPEXPIRETIME mixed FIELDS 2 lasting f1"), f"{FAR_MS} -2")
        self.assertEqual(call(server, "TTL mixed"), "-1")

    def listen(self, node: Node, database: int = 0) -> Connection:
        listener = self.enterContext(connect(node))
        listener.call("SUBSCRIBE", f"__keyevent@{database}__:hexpired", "end")
        listener.read()
        return listener

    def assert_one_event_each(self, listener: Connection, server: Connection, keys: list[str]) -> None:
        """Uses no hash until all events have arrived."""
        events = (listener.read().items[2].text.decode() for _ in itertools.count())
        events = (key for key in events if key not in ("mixed", "brief", "short"))
        self.assertCountEqual(itertools.islice(events, len(keys)), keys)
        self.assertEqual({call(server, f"HKEYS {key}") for key in keys}, {"stays"})
        server.call("PUBLISH", "end", "no further event")
        self.assertEqual(next(events), "no further event")

    def test_idle_hashes_publish_one_event_whichever_node_wrote_them(self) -> None:
        listener = self.listen(self.nodes[0])
        keys = [f"idle{number}" for number in range(12)]
        # This pipeline continues in cross-shard transactions on the client's node.
        self.server.call_all(expiring_hashes(keys, 300))
        moves: list[list[Word]] = [["COPY", "source", "copy"], ["RENAME", "source", "renamed"]]
        self.server.call_all([["MULTI"], *expiring_hashes(["source"], 300), *moves, ["EXEC"]])
        self.assert_one_event_each(listener, self.server, [*keys, "copy", "renamed"])

    def test_a_hash_that_loses_its_last_field_is_deleted_and_does_not_expire(self) -> None:
        for key, field_ms, key_ms, expected in [
            ("emptied", 100, None, ["hexpired", "del"]),
            ("emptied-first", 100, 900_000, ["hexpired", "del"]),
            ("expired-first", 900_000, 100, ["expired"]),
        ]:
            with connect(self.nodes[1]) as listener:
                listener.call("SUBSCRIBE", f"__keyspace@0__:{key}")
                fields: list[Word] = ["HSETEX", key, "PX", field_ms, "FIELDS", 300, *PAIRS]
                expiry: list[Word] = ["PEXPIRE", key, key_ms] if key_ms else ["PING"]
                self.server.call_all([["MULTI"], fields, expiry, ["EXEC"]])
                events: list[str] = []
                while not {"del", "expired"} & set(events):
                    events.append(listener.read().items[2].text.decode())
                self.assertEqual([event for event in events if event not in ("hset", "hexpire", "expire")], expected)

    @long_tier("it waits for an election and a restart")
    def test_a_new_leader_finds_idle_hashes(self) -> None:
        listener = self.listen(self.nodes[0])
        keys = [f"idle{number}" for number in range(12)]

        def write(leader: Node) -> None:
            with connect(leader) as server:
                # The search must pass large values and pages.
                server.call_all([["SET", f"{{{key}}}", "x" * 20_000] for key in keys])
                server.call_all([["RPUSH", f"{{{key}}}list", "x" * 20_000] for key in keys])
                server.call_all([["MULTI"], *expiring_hashes(keys, 4000), ["EXEC"]])

        with killed(self.nodes, self.nodes[1], write):
            self.assert_one_event_each(listener, self.server, keys)

    @long_tier("it waits for a search")
    def test_restored_hashes_are_found(self) -> None:
        listener = self.listen(self.nodes[0], 2)
        self.server.call_all(expiring_hashes(["restored"], 5000))
        control(self.nodes, "backup", "create", self.directory, "--only=redis0")
        control(self.nodes, "backup", "restore", self.directory, "--only=redis0", "--rename=redis0=redis2")
        self.server.call("SELECT", 2)
        self.assert_one_event_each(listener, self.server, ["restored"])

    def test_every_node_hides_expired_fields_also_after_a_restore(self) -> None:
        control(self.nodes, "backup", "create", self.directory, "--only=redis0")
        control(self.nodes, "backup", "restore", self.directory, "--only=redis0", "--rename=redis0=redis1")
        for database in (0, 1):
            for node in self.nodes:
                with connect(node) as server:
                    server.call("SELECT", database)
                    self.assert_only_the_lasting_field(server)

    @long_tier("it waits for an election and a restart")
    def test_deadlines_survive_the_leader(self) -> None:
        with killed(self.nodes, self.nodes[1]):
            until(lambda: self.assert_only_the_lasting_field(self.server))

    @long_tier("it needs a second cluster")
    def test_a_standby_hides_expired_fields_and_deletes_them_once_it_is_promoted(self) -> None:
        host = f"{NET}.57"
        options = ["--bootstrap", f"--redis-listen={host}:{redis_port()}", "--redis-notifications=Eh"]
        standby = plain_node(host, self.directory, options, {})
        self.addCleanup(standby.kill)
        standby.start()
        standby.await_probes()
        arguments = ["replicate", "run", f"--from={self.nodes[0].host}:{grpc_port()}", "--only=redis0"]
        command = [str(BINARIES / "kvctl"), f"--endpoints={host}:{grpc_port()}", *arguments]
        replication = self.enterContext(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        self.addCleanup(replication.kill)
        until(lambda: self.assertIn("redis0", control([standby], "keyspace", "list")))
        with connect(standby) as server:
            until(lambda: self.assert_only_the_lasting_field(server))
            self.assertIn("READONLY", call(server, "HPERSIST mixed FIELDS 1 lasting"))
            listener = self.listen(standby)
            self.server.call_all([["MULTI"], *expiring_hashes(["copied"], 5000), ["EXEC"]])
            until(lambda: self.assertEqual(call(server, "HGET copied stays"), "1"))
            replication.kill()
            until(lambda: self.assertEqual(call(server, "HKEYS copied"), "stays"))
            control([standby], "replicate", "promote", "--yes")
            until_written(server, lambda: self.assertEqual(call(server, "DEL absent"), "0"))
            self.assert_one_event_each(listener, server, ["copied"])
