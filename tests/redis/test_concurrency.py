"""Commands that run at the same time as slow or large ones, and the order between connections."""

import select
import threading
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

from nodes import Node, await_catalog, until
from support.large_workloads import MIB, expect, number
from support.redis_cluster import (
    OK,
    connect,
    control,
    create_database,
    metric,
    move_replicas_off,
    redis_cluster,
    shards,
    transfer_leaders,
)
from support.wire import Connection, Reply

# Each of two shards needs more than one log entry.
OLD_KEY_COUNT = 40_000
LATER_KEYS_MIN = 40


def repeated_rounds(node: Node) -> int:
    return int(metric(node, "kv_redis_rounds_repeated_total"))


class Concurrency(unittest.TestCase):
    """One node leads all shards."""

    def test_more_large_commands_than_a_node_admits_wait_for_their_turn(self) -> None:
        with (
            redis_cluster("--memory-budget=256MiB") as nodes,
            connect(nodes[0]) as server,
            ThreadPoolExecutor(4) as pool,
        ):
            create_database(server)
            transfer_leaders(nodes, nodes[1])
            script = """local length = #redis.call('GET', KEYS[1])
                while os.clock() < 0.3 do end
                return length + redis.call('INCR', '{' .. KEYS[1] .. '}:runs')"""

            def run(key: str) -> Reply:
                with connect(nodes[0]) as client:
                    expect(client, ["SETRANGE", key, 17 * MIB - 1, "x"], number(17 * MIB))
                    return client.call("EVAL", script, 1, key)

            self.assertEqual(list(pool.map(run, "abcd")), [number(17 * MIB + 1)] * 4)
            expect(server, ["SET", "small", "x"], OK)

    def test_a_slow_script_does_not_hold_up_reads(self) -> None:
        with (
            redis_cluster() as nodes,
            connect(nodes[0]) as slow,
            connect(nodes[0]) as follower,
            connect(nodes[1]) as leader,
        ):
            create_database(slow)
            transfer_leaders(nodes, nodes[1])
            expect(slow, ["MSET", "a", "old", "{a}:other", "x", "b", "y"], OK)
            expect(slow, ["HSET", "{a}:hash", "field", "z"], number(1))
            # The script runs until its time limit. It is queued by the time that PING is answered.
            slow.send(["PING"], ["EVAL", "redis.call('SET', KEYS[1], 'new') while true do end", 1, "a"])
            slow.read()
            for reader in (follower, leader):
                expect(reader, ["GET", "a"], Reply("$", b"old"))
                expect(reader, ["HLEN", "{a}:hash"], number(1))
                expect(reader, ["EXISTS", "{a}:other", "b", "c"], number(2))
            self.assertFalse(select.select([slow.socket], [], [], 0)[0], "the script ended before the reads")
            self.assertIn(b"time limit", slow.read().text)

    def test_a_read_that_conflicts_does_not_wait_for_a_slow_script(self) -> None:
        with (
            redis_cluster() as nodes,
            connect(nodes[0]) as slow,
            connect(nodes[0]) as reader,
            ThreadPoolExecutor(3) as pool,
        ):
            create_database(slow)
            transfer_leaders(nodes, nodes[1])
            expect(slow, ["SET", "b", 0], OK)
            slow.send(["PING"], ["EVAL", "while true do end", 1, "a"])
            slow.read()

            def write() -> None:
                with connect(nodes[1]) as writer:
                    for _ in range(20):
                        writer.call("INCR", "b")

            writers = [pool.submit(write) for _ in range(3)]
            while not all(writer.done() for writer in writers):
                expect(reader, ["EXISTS", "a", "b"], number(1))
            expect(reader, ["GET", "b"], Reply("$", b"60"))
            self.assertFalse(select.select([slow.socket], [], [], 0)[0], "the script ended before the reads")

    def test_deep_pipelines_wait_instead_of_exhausting_the_budget(self) -> None:
        with redis_cluster("--memory-budget=128MiB") as nodes, ExitStack() as stack:
            slow, *clients = (stack.enter_context(connect(nodes[0])) for _ in range(31))
            create_database(slow)
            slow.send(["PING"], ["EVAL", "while os.clock() < 1 do end", 1, "n"])
            slow.read()
            for client in clients:
                client.send(*[["INCR", "n"]] * 1000)
            replies = [client.read() for client in clients for _ in range(1000)]
            self.assertEqual({reply.text for reply in replies if reply.kind == "-"}, set())
            expect(clients[0], ["GET", "n"], Reply("$", b"30000"))

    def test_pipelined_reads_of_several_shards_see_writes_in_order(self) -> None:
        with (
            redis_cluster() as nodes,
            connect(nodes[0]) as reader,
            connect(nodes[1]) as writer,
            ThreadPoolExecutor() as pool,
        ):
            create_database(reader)
            transfer_leaders(nodes, nodes[1])
            keys = [f"key-{at}" for at in range(200)]
            acknowledged = [0]

            def write() -> None:
                for value in range(1, 100):
                    expect(writer, ["MSET", *(word for key in keys for word in (key, str(value)))], OK)
                    acknowledged.append(value)

            writing = pool.submit(write)
            while not writing.done():
                floor = acknowledged[-1]
                reader.send(*(["GET", key] for key in keys))
                values = [floor, *(int(reader.read().text or 0) for _ in keys)]
                self.assertEqual(values, sorted(values))
            writing.result()


class ConflictingReads(unittest.TestCase):
    """The cross-shard rounds of one node outlast their key reservations, so a steady writer invalidates them."""

    def slow_down(self, node: Node) -> None:
        node.kill()
        node.program = "kv-node-failpoints"
        node.env["FAILPOINTS"] = "redis.evaluated=sleep(500)"
        node.start()
        node.await_probes()

    def test_a_serial_read_answers_and_its_round_is_withdrawn(self) -> None:
        with redis_cluster(size=4) as nodes:
            slow, leader = nodes[:2]
            # A node that has all replicas would read them, and need no round.
            move_replicas_off(nodes, slow)
            self.slow_down(slow)
            with connect(slow) as reader, connect(leader) as writer, ThreadPoolExecutor(1) as pool:
                create_database(writer)
                transfer_leaders(nodes, leader)
                await_catalog(nodes)
                expect(writer, ["SET", "hot", 0], OK)

                def read_then_write() -> None:
                    # Switching between shards moves the rest of a pipeline to the cross-shard queue.
                    reply = reader.call_all([*(["GET", key] for key in "abca"), ["GET", "hot"]])[-1]
                    self.assertEqual(reply.kind, "$", reply)
                    retries = repeated_rounds(slow)
                    self.assertGreater(retries, 0, "no round conflicted")
                    # The last write waits for the read's queued round. It and a hedged round may finish one attempt.
                    self.assertEqual(reader.call_all([["SET", key, 1] for key in "abcab"]), [OK] * 5)
                    self.assertLessEqual(repeated_rounds(slow), retries + 2)

                reading = pool.submit(read_then_write)
                while not reading.done():
                    self.assertEqual(writer.call("INCR", "hot").kind, ":")
                reading.result()

    def test_a_read_of_several_shards_completes_and_sees_one_state(self) -> None:
        with redis_cluster() as nodes:
            slow, leader = nodes[:2]
            self.slow_down(slow)
            with connect(slow) as reader, connect(leader) as writer, ThreadPoolExecutor(1) as pool:
                create_database(writer)
                transfer_leaders(nodes, leader)
                await_catalog(nodes)

                def write(keys: list[str], value: int) -> None:
                    expect(writer, ["MSET", *(word for key in keys for word in (key, str(value)))], OK)

                # The longer command reads the node's own replicas, and the shorter one sends requests.
                for count in (8, 200):
                    keys = [f"key-{at}" for at in range(count)]
                    floor = value = count * 1_000_000
                    write(keys, value)
                    # Switching between shards moves the rest of a pipeline to the cross-shard queue.
                    reading = pool.submit(reader.call_all, [*(["GET", key] for key in "abca"), ["MGET", *keys]])
                    while not reading.done():
                        value += 1
                        write(keys, value)
                    reply = reading.result()[-1]
                    self.assertEqual(reply.kind, "*", reply)
                    values = {int(item.text) for item in reply.items}
                    self.assertEqual(len(values), 1, values)
                    self.assertGreaterEqual(values.pop(), floor)

                def pins_are_released() -> None:
                    taken, released = (
                        metric(slow, f'kv_requests_served_total{{call="{call}_snapshot"}}')
                        for call in ("take", "release")
                    )
                    self.assertGreaterEqual(released, taken)
                    self.assertNotIn("Redis read", control(nodes, "-o", "json", "disk"))

                until(pins_are_released)


class OrderBetweenConnections(unittest.TestCase):
    """Orders that Redis has because it runs on one thread."""

    nodes: list[Node]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(redis_cluster())
        with connect(cls.nodes[0]) as server:
            create_database(server)

    def test_a_message_reaches_a_subscription_that_was_sent_before_it(self) -> None:
        with connect(self.nodes[0]) as subscriber, connect(self.nodes[0]) as publisher:
            for client in (subscriber, publisher):
                client.call("PING")
            for channel in range(1000):
                subscriber.send(["SUBSCRIBE", channel])
                expect(publisher, ["PUBLISH", channel, "x"], number(1))
                self.assertEqual([subscriber.read().items[0].text for _ in range(2)], [b"subscribe", b"message"])

    def test_a_worker_of_any_node_takes_a_job_before_its_producer_sees_it(self) -> None:
        def assert_blocked(observer: Connection) -> None:
            self.assertIn(b"blocked_clients:1\r", observer.call("INFO", "clients").text)

        for node in self.nodes:
            queue = f"queue of {node.host}"
            with connect(node) as worker, connect(node) as observer, connect(self.nodes[0]) as producer:
                for job in range(5):
                    worker.send(["BLMOVE", queue, "running", "LEFT", "RIGHT", 0])
                    until(partial(assert_blocked, observer))
                    self.assertEqual(
                        producer.call_all([["RPUSH", queue, job], ["LLEN", queue]]), [number(1), number(0)]
                    )
                    self.assertEqual(worker.read(), Reply("$", b"%d" % job))


def write_pairs(node: Node, prefix: str, flushed: threading.Event, is_changed: Callable[[], bool]) -> list[str]:
    """Writes to two shards at once. Returns the keys whose writes began after the flush's reply."""
    later: list[str] = []
    number = 0
    with connect(node) as server:
        while len(later) < LATER_KEYS_MIN or not is_changed():
            number += 1
            is_later = flushed.is_set()
            first, last = (f"{{{tag}}}{prefix}:{number}" for tag in "ba")
            reply = server.call("MSET", first, "v", last, "v")
            assert reply == OK, reply
            if is_later:
                later += [first, last]
    return later


class FlushBesideChangingShards(unittest.TestCase):
    """A flush deletes all older keys and no later ones. The first node flushes, and clients of the others write."""

    def setUp(self) -> None:
        self.nodes = self.enterContext(redis_cluster(shards=2))
        self.server = self.enterContext(connect(self.nodes[0]))
        create_database(self.server)

    def flush_during(self, name: str, change: Callable[[], None]) -> None:
        for first in range(0, OLD_KEY_COUNT, 1000):
            words = [word for number in range(first, first + 1000) for word in (f"old{number}", "v")]
            self.assertEqual(self.server.call("MSET", *words), OK)
        flushed = threading.Event()
        with ThreadPoolExecutor(3) as pool:
            changing = pool.submit(change)
            writers = [
                pool.submit(write_pairs, node, f"{name}:{node.host}", flushed, changing.done) for node in self.nodes[1:]
            ]
            try:
                self.assertEqual(self.server.call("FLUSHDB"), OK)
            finally:
                flushed.set()
        changing.result()
        self.assertEqual(self.server.call("KEYS", "old*"), Reply("*"))
        later = {key.encode() for writer in writers for key in writer.result()}
        self.assertEqual(later - {key.text for key in self.server.call("KEYS", "*").items}, set())

    def test_a_flush_beside_a_split_and_a_leader_transfer_deletes_older_keys_and_keeps_later_ones(self) -> None:
        transfer_leaders(self.nodes, self.nodes[1])
        last = str(shards(self.nodes, "redis0")[-1]["shard"])
        self.flush_during("split", lambda: until(lambda: control(self.nodes, "shard", "split", last)))
        self.assertGreater(len(shards(self.nodes, "redis0")), 2)
        self.flush_during("transfer", lambda: transfer_leaders(self.nodes, self.nodes[2]))
