"""Each client gets compressed responses if, and only if, it requests them."""

import json
import unittest

from drivers import CHOSEN, connect, fresh, nodes
from nodes import get
from ports import http_port

# Several blocks of the node's compressor.
VALUE = json.dumps([{"id": number, "status": "paid"} for number in range(10_000)])


def counted(side: str) -> int:
    lines = [line for node in nodes() for line in get(f"http://{node.host}:{http_port()}/metrics").splitlines()]
    return sum(int(line.split()[1]) for line in lines if line.startswith(f"kv_response_compression_{side}_bytes"))


class Compression(unittest.TestCase):
    """One client at a time, because the nodes' counters are shared."""

    def saved_values(self, language: str, **options: bool) -> float:
        """Receives the value from a read and from a watch. Returns the saving, in lengths of the value."""
        before = counted("input") - counted("output")
        kv, key = connect(language, nodes(), **options), fresh()
        watch = kv.make("watch", key=key)
        for value in ("small", VALUE, "small again"):
            kv.put(key, value)
            self.assertEqual(kv.value(key), value)
            self.assertEqual(watch.call("next")["events"][0]["value"], value)
        watch.call("stop")
        kv.call("close")
        return (counted("input") - counted("output") - before) / len(VALUE)

    def test_reads_and_watches_are_compressed_on_request(self) -> None:
        for language in CHOSEN:
            with self.subTest(language):
                self.assertLess(self.saved_values(language), 0.1)
                self.assertGreater(self.saved_values(language, compression=True), 1.5)
