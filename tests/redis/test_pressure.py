"""Under more work than it has time or memory for, the Redis port slows down, and fails no command."""

import re
import unittest
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from nodes import Node
from support.large_workloads import MIB, expect, number
from support.redis_cluster import OK, connect, create_database, redis_cluster, transfer_leaders
from support.wire import Connection, Reply, Word
from tiers import HANG_SECONDS, long_tier

# 1.25 times the default budget of these clusters.
PEAK_MIB_MAX = 640


def peak_mib(node: Node) -> int:
    assert node.process
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[0]) >> 10


def call_concurrently(clients: Sequence[Connection], *command: Word) -> list[Reply]:
    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(lambda client: client.call(*command), clients))


class Pressure(unittest.TestCase):
    """Clients use the first node."""

    @long_tier("outlasts the ten seconds for which a node holds a command")
    def test_jobs_wait_in_a_queue_that_makes_progress(self) -> None:
        with redis_cluster() as nodes, connect(nodes[0]) as bulk, connect(nodes[0]) as other:
            create_database(bulk)
            transfer_leaders(nodes, nodes[1])
            script = "while os.clock() < 0.2 do end return redis.call('INCR', KEYS[1])"
            command: list[Word] = ["EVAL", script, 1, "n"]
            bulk.send(["PING"], *[command] * 60)
            bulk.read()
            self.assertEqual(bulk.read(), number(1))
            self.assertEqual(other.call_all([["MULTI"], ["INCR", "n"], ["EXEC"]])[-1].items, (number(61),))
            self.assertEqual([bulk.read() for _ in range(59)], [number(count) for count in range(2, 61)])

    def test_more_requests_than_the_budget_holds_wait_in_their_sockets(self) -> None:
        with redis_cluster("--memory-budget=128MiB") as nodes, ExitStack() as stack:
            slow, *clients = (stack.enter_context(connect(nodes[0])) for _ in range(41))
            create_database(slow)
            slow.send(["PING"], ["EVAL", "while os.clock() < 1 do end", 1, "k"])
            slow.read()
            self.assertEqual(call_concurrently(clients, "SET", "k", bytes(800_000)), [OK] * len(clients))

    @long_tier("transfers most of a gigabyte")
    def test_unread_replies_stay_within_the_budget(self) -> None:
        with redis_cluster() as nodes, ExitStack() as stack:
            server, *clients = (stack.enter_context(connect(nodes[0])) for _ in range(61))
            create_database(server)
            value = bytes(12 * MIB)
            expect(server, ["SET", "k", value], OK)
            for client in clients:
                client.send(["PING"], ["GET", "k"])
            for client in clients:
                client.read()
            # This read is queued behind the others.
            expect(server, ["STRLEN", "k"], number(len(value)))
            with ThreadPoolExecutor(len(clients)) as pool:
                self.assertTrue(all(pool.map(lambda client: client.read().text == value, clients)))
            self.assertLess(max(map(peak_mib, nodes)), PEAK_MIB_MAX)

    @long_tier("transfers several gigabytes")
    def test_many_unread_replies_through_a_follower_stay_within_the_budget(self) -> None:
        with redis_cluster() as nodes, ExitStack() as stack:
            server, *clients = (stack.enter_context(connect(nodes[0])) for _ in range(501))
            create_database(server)
            transfer_leaders(nodes, nodes[1])
            value = bytes(900_000)
            server.call_all([["SET", "{k}s", value], ["HSET", "{k}h", "f", value], ["RPUSH", "{k}l", value]])
            reads: list[list[Word]] = [["GET", "{k}s"], ["MGET", "{k}s"], ["HGETALL", "{k}h"], ["LRANGE", "{k}l", 0, 0]]
            # A socket takes a few replies before the node must keep them.
            reads *= 2
            for client in clients:
                client.send(["PING"], *reads)
            for client in clients:
                client.read()
            # This read is queued behind the others.
            server.socket.settimeout(5 * HANG_SECONDS)
            expect(server, ["STRLEN", "{k}s"], number(len(value)))
            # One reply for each client would exceed this.
            self.assertLess(max(map(peak_mib, nodes)), PEAK_MIB_MAX // 2)

    @long_tier("creates eight databases, and allocates a gigabyte")
    def test_concurrent_scripts_stay_within_the_budget(self) -> None:
        with redis_cluster() as nodes, ExitStack() as stack:
            clients = [stack.enter_context(connect(nodes[0])) for _ in range(8)]
            for database, client in enumerate(clients):
                expect(client, ["SELECT", database], OK)
                create_database(client)
            transfer_leaders(nodes, nodes[0])
            script = """local held, piece = {}, string.rep('x', 1e6)
                for index = 1, 100 do held[index] = index .. piece end
                while os.clock() < 0.4 do end
                return #held"""
            self.assertEqual(call_concurrently(clients, "EVAL", script, 0), [number(100)] * len(clients))
            self.assertLess(max(map(peak_mib, nodes)), PEAK_MIB_MAX)

    @long_tier("one command adds three million elements")
    def test_a_command_with_millions_of_small_elements_stays_within_the_budget(self) -> None:
        with redis_cluster() as nodes, connect(nodes[0]) as server:
            create_database(server)
            transfer_leaders(nodes, nodes[0])
            server.socket.settimeout(5 * HANG_SECONDS)
            elements = [f"{index:020}" for index in range(3_000_000)]
            expect(server, ["RPUSH", "k", *elements], number(len(elements)))
            self.assertLess(max(map(peak_mib, nodes)), PEAK_MIB_MAX)
