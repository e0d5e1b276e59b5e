"""Commands that run at the same time as slow or large ones."""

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
