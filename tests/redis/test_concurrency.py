"""Commands that run at the same time as slow or large ones."""

import select
import unittest
from concurrent.futures import ThreadPoolExecutor

from doors import OK, cluster, connect, create_database, lead
from large_workloads import MIB, expect, number
from wire import Reply


class Concurrency(unittest.TestCase):
    """One node leads all shards."""

    def test_more_large_commands_than_a_node_admits_wait_for_their_turn(self) -> None:
        with cluster("--memory-budget=256MiB") as nodes, connect(nodes[0]) as server, ThreadPoolExecutor(4) as pool:
            create_database(server)
            lead(nodes, nodes[1])
            script = """local length = #redis.call('GET', KEYS[1])
                while os.clock() < 0.3 do end
                return length + redis.call('INCR', '{' .. KEYS[1] .. '}:runs')"""

            def run(key: str) -> Reply:
                with connect(nodes[0]) as client:
                    expect(client, ["SETRANGE", key, 17 * MIB - 1, "x"], number(17 * MIB))
                    return client.ask("EVAL", script, 1, key)

            self.assertEqual(list(pool.map(run, "abcd")), [number(17 * MIB + 1)] * 4)
            expect(server, ["SET", "small", "x"], OK)

    def test_a_slow_script_does_not_hold_up_reads(self) -> None:
        with cluster() as nodes, connect(nodes[0]) as slow, connect(nodes[0]) as follower, connect(nodes[1]) as leader:
            create_database(slow)
            lead(nodes, nodes[1])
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
