"""One client with more watches than a connection has streams."""

import re
import unittest
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import batched

from drivers import CHOSEN, ORDERED, Handle, clients, connect, fresh, nodes, start_dev_node
from nodes import NET, Node, await_recovery, get, kvctl, until
from ports import http_port
from tiers import choose, long_tier

# A connection has 1,024 streams, and a stream 16,384 watches.
WATCHES = choose(1100, 10_000)
MORE_THAN_A_STREAM_HOLDS = 17_000
CONCURRENT_COMMANDS = 32
# A driver may keep a thread for each concurrent command, and the library needs a few for its stream.
NEW_THREADS_MAX = CONCURRENT_COMMANDS + 8
UNREAD_WATCHES = 3
# Together they exceed the 4 MiB that a watch may buffer.
LARGE_VALUES = [f"{number:02}" * 100_000 for number in range(32)]


def concurrently[Item, Result](action: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    with ThreadPoolExecutor(CONCURRENT_COMMANDS) as pool:
        return list(pool.map(action, items))


def watch_inboxes(kv: Handle, count: int) -> dict[str, Handle]:
    prefix = fresh("z")
    keys = [f"{prefix}{number}" for number in range(count)]
    return dict(zip(keys, concurrently(lambda key: kv.make("watch", key=key), keys), strict=True))


def write_keys_as_values(kv: Handle, keys: Iterable[str]) -> None:
    for batch in batched(keys, 1000, strict=False):
        kv.put_all({key: key for key in batch})


def next_value(watch: Handle) -> str:
    (event,) = watch.call("next")["events"]
    return str(event["value"])


def python_threads(language: str) -> int:
    return int(Handle(language).call("threads")["threads"]) if language.startswith("python") else 0


class ManyWatches(unittest.TestCase):
    """The languages run one after the other, so that the node's gauge counts the watches of one client."""

    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.node = start_dev_node(f"{NET}.63")
        cls.addClassCleanup(cls.node.kill)
        kvctl([cls.node], "keyspace", "create", ORDERED, "--range", "--retention=1h")

    def await_watches(self, expected: int) -> None:
        def check() -> None:
            metrics = get(f"http://{self.node.host}:{http_port()}/metrics")
            self.assertEqual(re.findall(r"^kv_watches (\d+)$", metrics, re.MULTILINE), [str(expected)])

        until(check)

    def for_each(self, test: Callable[[Handle], None]) -> None:
        for language in CHOSEN:
            with self.subTest(language):
                kv = connect(language, [self.node])
                try:
                    test(kv.within(ORDERED))
                finally:
                    kv.call("close")
                self.await_watches(0)

    def test_unread_watches_delay_no_others_and_lose_no_change(self) -> None:
        def test(kv: Handle) -> None:
            threads, busy = python_threads(kv.language), fresh("a")
            unread = [kv.make("watch", key=busy) for _ in range(UNREAD_WATCHES)]
            inboxes = watch_inboxes(kv, WATCHES)
            self.await_watches(WATCHES + UNREAD_WATCHES)
            self.assertLessEqual(python_threads(kv.language) - threads, NEW_THREADS_MAX)
            for value in LARGE_VALUES:
                kv.put(busy, value)
            # The client stops a watch whose buffer is full.
            self.await_watches(WATCHES)
            # This keyspace's routes need a stream of their own.
            self.assertIsNone(kv.within("default").value(busy))
            write_keys_as_values(kv, inboxes)
            self.assertEqual(concurrently(next_value, inboxes.values()), list(inboxes))
            kv.put(busy, "last")
            for watch in unread:
                self.assertTrue([next_value(watch) for _ in LARGE_VALUES] == LARGE_VALUES)
                self.assertEqual(next_value(watch), "last")
                watch.call("stop")
            self.await_watches(WATCHES)

        self.for_each(test)

    @long_tier("starts more than 16,384 watches in each language")
    def test_a_client_opens_another_stream_when_one_is_full(self) -> None:
        def test(kv: Handle) -> None:
            inboxes = watch_inboxes(kv, MORE_THAN_A_STREAM_HOLDS)
            self.await_watches(MORE_THAN_A_STREAM_HOLDS)
            sample = list(inboxes)[::100]
            write_keys_as_values(kv, sample)
            self.assertEqual([next_value(inboxes[key]) for key in sample], sample)

        self.for_each(test)


class BrokenStream(unittest.TestCase):
    """All watches of a stream resume at another node."""

    @long_tier("restarts each node in turn, for each language")
    def test_many_watches_resume_after_any_node_is_killed(self) -> None:
        for language in CHOSEN:
            with self.subTest(language):
                kv = connect(language, nodes())
                try:
                    self.kill_each_node(watch_inboxes(kv.within(ORDERED), WATCHES))
                finally:
                    kv.call("close")
        await_recovery(nodes())

    def kill_each_node(self, inboxes: dict[str, Handle]) -> None:
        writer = clients()[0].within(ORDERED)
        for node in nodes():
            node.kill()
            try:
                for batch in batched(inboxes, 1000, strict=False):
                    writer.put_all(dict.fromkeys(batch, node.host))
                self.assertEqual(set(concurrently(next_value, inboxes.values())), {node.host})
            finally:
                node.start()
                node.await_probes()
