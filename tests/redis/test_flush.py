"""A flush of a large database deletes all older keys and no later ones, also while its shards change."""

import threading
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from nodes import Node, until
from support.redis_cluster import OK, connect, control, create_database, redis_cluster, shards, transfer_leaders
from support.wire import Reply

# Each of two shards needs more than one log entry.
OLD_KEY_COUNT = 40_000
LATER_KEYS_MIN = 40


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


class ChangingShards(unittest.TestCase):
    """The first node flushes, and clients of the other two write across shards."""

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
