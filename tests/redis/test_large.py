"""Values that are larger than a row, and transactions that are larger than a log entry."""

import unittest
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event

from compare import contents
from nodes import Node, await_catalog, until
from support.large_workloads import ALL, MIB, QUICK, expect, noise, number, transaction
from support.redis_cluster import (
    OK,
    connect,
    control,
    create_database,
    killed,
    redis_cluster,
    reset_database,
    shards,
    transfer_leaders,
)
from support.wire import Connection, Reply, Word
from tiers import choose

# More keys than one log entry holds.
KEYS = [f"key:{key}" for key in range(5000)]
# The most keys in one part of a staged transaction.
PART_KEYS_MAX = 4096


def create(nodes: list[Node], server: Connection, *options: str) -> None:
    control(nodes, "keyspace", "create", "redis0", *options)
    create_database(server)


def split_first_shard(nodes: list[Node]) -> None:
    """This succeeds only once the shard has no unresolved transaction."""
    first = str(shards(nodes, "redis0")[0]["shard"])
    until(lambda: control(nodes, "shard", "split", first))


def increment_all(server: Connection) -> Reply:
    """Adds 1 to all keys, and 1 MiB to a string."""
    commands: list[list[Word]] = [["INCR", key] for key in KEYS]
    return server.call_all([["MULTI"], *commands, ["APPEND", "log", noise(MIB)], ["EXEC"]])[-1]


def increments(server: Connection) -> int:
    """How often `increment_all` was applied. Fails if it was applied in part."""
    values, length = transaction(server, [("MGET", *KEYS), ("STRLEN", "log")])
    (count,) = {int(value.text or 0) for value in values.items}
    if length != number(count * MIB):
        raise ValueError(f"the string has {length} bytes after {count} increments")
    return count


class Sizes(unittest.TestCase):
    """Without faults."""

    def test_the_commands_of_libraries_work_through_a_follower(self) -> None:
        for shard_count in choose(["6"], ["1", "6"]):
            with redis_cluster(databases=()) as nodes, connect(nodes[0]) as server:
                create(nodes, server, "--shards", shard_count)
                transfer_leaders(nodes, nodes[1])
                for workload in choose(QUICK, ALL):
                    with self.subTest(workload.__name__, shards=shard_count):
                        workload(server, choose(1, 10))()

    def test_encrypted_large_values_survive_a_split_a_restore_and_an_import(self) -> None:
        with redis_cluster(secure=True, databases=()) as nodes, connect(nodes[0]) as server:
            control(nodes, "user", "create", "ann", "--admin", "--no-password")
            key = control(nodes, "api-key", "create", "ann").strip()
            control(nodes, "tenant", "create", "vault", "--encrypted")
            await_catalog(nodes)
            expect(server, ["AUTH", key], OK)
            create(nodes, server, "--shards=2", "--tenant=vault")
            transfer_leaders(nodes, nodes[1])
            value = noise(choose(2, 20) * MIB)
            writes: list[list[Word]] = [["SET", "long", value], ["SET", "edge", value[:MIB]], ["GET", "long"]]
            writes += [["HSET", "hash", "a", value, "b", "c"], ["XADD", "stream", "1-1", "a", value]]
            self.assertTrue(transaction(server, writes)[2].text == value)
            before = contents(server)
            stored = [path for path in nodes[0].directory.glob("*/log/*") if path.is_file()]
            self.assertTrue(stored and not any(value[:32] in path.read_bytes() for path in stored))

            backups, file = nodes[0].directory / "backups", nodes[0].directory / "export.jsonl"
            split_first_shard(nodes)
            control(nodes, "backup", "create", backups, "--only=redis0")
            control(nodes, "-k", "redis0", "export", file)
            for command in (["backup", "restore", str(backups), "--overwrite"], ["-k", "redis0", "import", str(file)]):
                reset_database(server)
                control(nodes, *command)
                self.assertTrue(contents(server) == before, command)


class Atomicity(unittest.TestCase):
    """With crashes of the node that coordinates."""

    def setUp(self) -> None:
        self.nodes = self.enterContext(redis_cluster(databases=()))
        self.server = self.enterContext(connect(self.nodes[0]))
        create(self.nodes, self.server, "--shards=1")

    def leader_with(self, failpoints: str) -> Node:
        node = self.nodes[1]
        node.kill()
        node.program = "kv-node-failpoints"
        node.env["FAILPOINTS"] = failpoints
        node.start()
        node.await_probes()
        transfer_leaders(self.nodes, node)
        return node

    def test_a_transaction_applies_once_if_the_last_request_or_its_response_is_lost(self) -> None:
        seen = self.nodes[1].directory / "failpoints-seen"
        self.nodes[1].env["FAILPOINTS_SEEN"] = str(seen)
        # The first attempt is aborted by the coordinator's inquiry. The inquiry finds the second one committed.
        with connect(self.leader_with("staged.request=1*return;staged.response=1*return")) as server:
            self.assertEqual(increment_all(server).items[-1], number(MIB))
        self.assertIn("staged.response", seen.read_text())
        self.assertEqual(increments(self.server), 1)
        split_first_shard(self.nodes)

    def test_a_read_waits_for_a_slow_transaction_and_sees_all_of_it_or_none(self) -> None:
        # The locks outlast one attempt of a request, which takes two seconds.
        seconds = 3
        keys = [f"key:{key}" for key in range((seconds + 1) * PART_KEYS_MAX)]
        seen = self.nodes[1].directory / "failpoints-seen"
        self.nodes[1].env["FAILPOINTS_SEEN"] = str(seen)
        leader = self.leader_with(f"transact.part={seconds}*sleep(1000)")
        with connect(leader) as slow, connect(leader) as reader, ThreadPoolExecutor() as pool:
            written = pool.submit(slow.call, "MSET", *(word for key in keys for word in (key, "1")))
            until(lambda: self.assertIn("transact.part", seen.read_text()))
            # Some of these keys are in the first part, which is already locked. A write would wait in the job queue.
            sample = keys[::100]
            self.assertIn(reader.call("EXISTS", *sample), [number(0), number(len(sample))])
            self.assertEqual(written.result(), OK)
        self.assertEqual(self.server.call("EXISTS", *sample), number(len(sample)))

    def test_a_crash_at_each_step_applies_all_or_nothing_and_leaves_no_part_behind(self) -> None:
        for failpoint, applied in [("part", 0), ("prepared", 1), ("decided", 2), ("finished", 3)]:
            victim = self.leader_with(f"transact.{failpoint}=panic")
            with connect(victim) as doomed, self.assertRaises(ConnectionError):
                increment_all(doomed)
            until(lambda: increments(self.server))
            self.assertEqual(increments(self.server), applied, failpoint)
            if applied == 0:
                self.assertEqual(control(self.nodes, "-k", "redis0", "scan", "--keys-only").strip(), "")
            else:
                # No record may remain, because its recovery would trigger the next failpoint.
                split_first_shard(self.nodes)

    def test_transactions_apply_once_and_whole_through_leader_kills_and_splits(self) -> None:
        stop = Event()
        acknowledged: list[int] = []
        writer: Future[None]

        def write() -> None:
            with connect(self.nodes[0]) as server:
                while not stop.wait(0.3) and len(acknowledged) < 60:
                    reply = increment_all(server)
                    if reply.text.startswith(b"LOADING"):
                        server.reconnect()
                    elif not reply.text.startswith(b"NOTAPPLIED LOADING"):
                        (count,) = {int(item.text) for item in reply.items[:-1]}
                        acknowledged.append(count)

        def await_progress() -> None:
            before = len(acknowledged)
            until(lambda: self.assertTrue(writer.done() or increments(self.server) > before))

        with ThreadPoolExecutor() as pool:
            writer = pool.submit(write)
            try:
                for victim in self.nodes[1:] * choose(1, 2):
                    with killed(self.nodes, victim):
                        await_progress()
                    split_first_shard(self.nodes)
                    await_progress()
            finally:
                stop.set()
        writer.result()
        self.assertEqual(acknowledged, list(range(1, increments(self.server) + 1)))
