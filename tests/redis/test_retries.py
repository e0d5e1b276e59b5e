"""No error and no lost connection makes a library repeat a write, or gives a job to a client that has left.

A program gets a host, a port, and `cluster` or `standalone`. It reads a JSON list of pipelines, sends them in order,
and prints `done` or an error for each command. It has its library's default retries and timeouts.
"""

import json
import os
import shutil
import signal
import ssl
import tempfile
import unittest
from binascii import crc_hqx
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from nodes import Node, run, until
from ports import redis_cluster_port, redis_port
from support.large_workloads import MIB, number
from support.programs import APPLICATIONS, PYTHON
from support.redis_cluster import OK, connect, control, create_database, info, node_id, redis_cluster, shards
from support.wire import Connection

# Hash tags of the first and of the second of two shards.
FIRST, SECOND = "{b}", "{a}"
SLOTS = 16384


@dataclass
class Sender:
    """A running program, each of whose commands pushes another element."""

    name: str
    pushes: list[list[str]]
    output: Future[str]

    def results(self) -> list[str]:
        return self.output.result().splitlines()


@unittest.skipUnless(os.environ.get("NODE_PATH"), "the packages of npm are missing")
@unittest.skipUnless(shutil.which("go"), "Go is not installed")
class Pipelines(unittest.TestCase):
    """redis-py, go-redis and ioredis send the same pipelines at the same time."""

    programs: dict[str, list[str | Path]]

    @classmethod
    def setUpClass(cls) -> None:
        built = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="kv-test-"))) / "go-redis"
        flags = ["-trimpath", "-buildvcs=false"]
        run("go", "-C", APPLICATIONS / "pipeline_go", "build", *flags, "-o", built, env={**os.environ, "GOWORK": "off"})
        cls.programs = {
            "redis-py": [*PYTHON, APPLICATIONS / "pipeline_redis_py.py"],
            "go-redis": [built],
            "ioredis": ["node", APPLICATIONS / "pipeline_ioredis.js"],
        }

    def setUp(self) -> None:
        self.pool = self.enterContext(ThreadPoolExecutor(64))

    def send(
        self, node: Node, label: str, tags: Sequence[Sequence[str]], mode: str = "standalone", width: int = 0
    ) -> list[Sender]:
        """Starts each library. `tags` has the hash tag of each push of each pipeline, and `width` pads the elements."""
        port = redis_cluster_port() if mode == "cluster" else redis_port()
        senders = []
        for library, program in self.programs.items():
            name = f"{label} {mode} {library}"
            pipelines = [
                [["rpush", tag + name, f"{outer}.{inner}".ljust(width)] for inner, tag in enumerate(pipeline)]
                for outer, pipeline in enumerate(tags)
            ]
            output = self.pool.submit(run, *program, node.host, str(port), mode, stdin=json.dumps(pipelines))
            senders.append(Sender(name, [push for pipeline in pipelines for push in pipeline], output))
        return senders

    def check(self, server: Connection, sender: Sender) -> None:
        """Checks that each push was applied at most once, and as its result says."""
        results = sender.results()
        stored: Counter[str] = Counter()
        for key in {key for _, key, _ in sender.pushes}:
            reply = server.call("LRANGE", key, 0, -1)
            self.assertEqual(reply.kind, "*", reply)
            stored.update(item.text.decode() for item in reply.items)
        for (_, _, element), result in zip(sender.pushes, results, strict=True):
            allowed = [1] if result == "done" else [0, 1] if "may have been applied" in result else [0]
            self.assertIn(stored[element], allowed, f"{sender.name}: push {element.strip()} got {result!r}")

    def test_a_rate_limit_repeats_no_write_and_only_slows_single_commands(self) -> None:
        with redis_cluster(size=1, databases=()) as nodes, connect(nodes[0]) as server:
            control(nodes, "tenant", "create", "shop")
            control(nodes, "keyspace", "create", "redis0", "--tenant=shop", "--shards=1")
            create_database(server)
            control(nodes, "tenant", "update", "shop", "--ops=100")
            bulk = [
                sender
                for mode in ("standalone", "cluster")
                for sender in self.send(nodes[0], "bulk", [[FIRST], [FIRST] * 1000, [FIRST] * 1000], mode)
            ]
            results = [result for sender in bulk for result in sender.results()]
            # The three clients exceed the limit together.
            single = self.send(nodes[0], "single", [[FIRST]] * 100)
            single_results = {result for sender in single for result in sender.results()}
            control(nodes, "tenant", "update", "shop", "--ops=0")
            for sender in bulk + single:
                self.check(server, sender)
            self.assertTrue(any("operations/s" in result for result in results))
            self.assertEqual(single_results, {"done"})

    def test_overload_that_outlasts_the_timeouts_of_libraries_repeats_no_write(self) -> None:
        with redis_cluster("--memory-budget=128MiB", size=1) as nodes, connect(nodes[0]) as server:
            create_database(server)
            others = [self.enterContext(connect(nodes[0])) for _ in range(40)]
            server.send(*[["EVAL", "while os.clock() < 2 do end", "1", FIRST]] * 4)
            load = [self.pool.submit(other.call, "SET", FIRST, bytes(800_000)) for other in others]
            senders = self.send(nodes[0], "large", [[SECOND] + [FIRST] * 50], width=20_000)
            self.assertEqual([server.read().kind for _ in range(4)], ["$null"] * 4)
            self.assertEqual({reply.result() for reply in load}, {OK})
            for sender in senders:
                self.check(server, sender)
            # ioredis has no timeout, so overload only slows it.
            self.assertEqual(set(senders[-1].results()), {"done"})

    def test_a_shard_without_a_leader_repeats_no_write_and_a_deletion_is_partial(self) -> None:
        with redis_cluster(databases=()) as nodes:
            control(nodes, "keyspace", "create", "redis0", "--shards=2", "--replicas=1")
            by_id = {node_id(nodes, node): node for node in nodes}
            home, victim = (by_id[shard["replicas"][0]["node"]] for shard in shards(nodes, "redis0"))
            self.assertIsNot(home, victim)
            assert victim.process
            server = self.enterContext(connect(home))
            create_database(server)
            keys = [f"key{index}" for index in range(3000)]
            self.assertEqual(server.call("MSET", *(word for key in keys for word in (key, 1))), OK)
            # The read waits until the transaction has released its locks.
            self.assertEqual(server.call("EXISTS", *keys), number(len(keys)))

            victim.process.send_signal(signal.SIGSTOP)
            try:
                # redis-py would repeat a pipeline for any failed command, and go-redis for its first.
                failing = self.send(home, "middle", [[FIRST, SECOND, FIRST]])
                failing += self.send(home, "first", [[FIRST], [SECOND, FIRST]])
                fresh = self.send(home, "fresh", [[SECOND, FIRST]])
                deleted = server.call("DEL", *keys)
                results = [sender.results() for sender in failing]
            finally:
                victim.process.send_signal(signal.SIGCONT)
            until(lambda: self.assertEqual(server.call("SET", SECOND, 1), OK))
            for sender in failing + fresh:
                self.check(server, sender)
            for first, second, _ in results:
                self.assertRegex(f"{first}, {second}", "^done, (NOTAPPLIED|UNKNOWN) ")
            # No part of the deletion spans both shards, because it would hold up the pushes to the first.
            in_first_shard = sum(crc_hqx(key.encode(), 0) % SLOTS < SLOTS // 2 for key in keys)
            self.assertRegex(deleted.text.decode(), f"^PARTIAL at least {in_first_shard} keys were deleted")


class HeldCommands(unittest.TestCase):
    """Commands that a node holds while it waits."""

    def test_a_command_whose_client_has_given_up_is_not_applied_beside_its_second_copy(self) -> None:
        with redis_cluster(databases=()) as nodes:
            control(nodes, "keyspace", "create", "redis0", "--shards=2", "--replicas=1")
            by_id = {node_id(nodes, node): node for node in nodes}
            home, victim = (by_id[shard["replicas"][0]["node"]] for shard in shards(nodes, "redis0"))
            server = self.enterContext(connect(home))
            create_database(server)
            victim.kill()
            with connect(home) as first:
                first.call("CLIENT", "SETNAME", "first")
                first.send(["INCR", SECOND])
            until(lambda: self.assertNotIn(b"name=first", server.call("CLIENT", "LIST").text))
            victim.start()
            # This write is queued behind the first copy.
            until(lambda: self.assertEqual(server.call("SET", f"{SECOND}other", 1), OK))
            self.assertEqual(server.call("INCR", SECOND), number(1))


class Backlog(unittest.TestCase):
    """A client sends commands behind one that waits, and closes its connection."""

    node: Node
    key: str

    @classmethod
    def setUpClass(cls) -> None:
        nodes = cls.enterClassContext(redis_cluster("--memory-budget=128MiB", size=1, secure=True))
        control(nodes, "user", "create", "ann", "--admin", "--no-password")
        cls.node, cls.key = nodes[0], control(nodes, "api-key", "create", "ann").strip()

    def setUp(self) -> None:
        self.server = self.log_in()
        until(lambda: self.assertEqual(self.log_in().call("SET", "first", "use"), OK))

    def log_in(self, tls: bool = False) -> Connection:
        server = self.enterContext(connect(self.node))
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            server.input.close()
            server.socket = context.wrap_socket(server.socket)
            server.input = server.socket.makefile("rb")
        self.assertEqual(server.call("AUTH", self.key), OK)
        return server

    def await_blocked(self, count: int) -> None:
        until(lambda: self.assertEqual(info(self.server, "clients")["blocked_clients"], str(count)))

    def test_a_blocked_client_that_has_closed_takes_no_job(self) -> None:
        # The second size exceeds the sockets' buffers, and the third the memory for one connection.
        for tls, size in [(False, 100_000), (True, 100_000), (True, 6 * MIB), (False, 30 * MIB)]:
            worker = self.log_in(tls)
            worker.send(["BLPOP", "jobs", 0])
            self.await_blocked(1)
            worker.send(*[("EXISTS", bytes(4000))] * (size // 4000))
            worker.close()
            self.await_blocked(0)
            self.assertEqual(self.server.call_all([["RPUSH", "jobs", "job"], ["DEL", "jobs"]]), [number(1)] * 2)

    def test_the_backlog_of_a_client_that_has_given_up_on_a_slow_command_is_dropped(self) -> None:
        self.server.call("RPUSH", f"{FIRST}jobs", "job")
        self.addCleanup(self.server.call, "DEL", f"{FIRST}jobs")
        worker = self.log_in(tls=True)
        worker.call("CLIENT", "SETNAME", "worker")
        slow = ["EVAL", "while os.clock() < 3 do end", "1", FIRST]
        # TIME starts only after the scripts, so the node stops reading behind it.
        worker.send(slow, slow, ["TIME"], ["LPOP", f"{FIRST}jobs"], *[("ECHO", bytes(1000))] * 140)
        worker.close()
        until(lambda: self.assertNotIn(b"name=worker", self.server.call("CLIENT", "LIST").text))
        # A write waits for the earlier writes of its shard.
        self.assertEqual(self.server.call("RPUSH", f"{FIRST}jobs", "next"), number(2))
