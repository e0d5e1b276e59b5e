"""Each client, when another cluster replaces its own at the same address."""

import shutil
import tempfile
import unittest
from pathlib import Path

from containers import NET, WITHIN_SECONDS, Node, kvctl, plain, until
from drivers import CHOSEN, FailedError, Handle, connect

# No node listens there.
SILENT = Node(f"{NET}.32", Path(), [], {}, [], 0)


def start(node: Node) -> None:
    """Starts an empty cluster of one node."""
    shutil.rmtree(node.folder / node.host, ignore_errors=True)
    node.start()
    node.await_probes()
    until(lambda: kvctl([node], "put", "greeting", "hello"))


class ReplacedCluster(unittest.TestCase):
    """Nothing waits without end, and no position of the old cluster is accepted."""

    def await_waiter(self, kv: Handle, name: str) -> None:
        until(lambda: self.assertEqual(len(kv.ask("claims", name=name)["claims"]), 2))

    def test_watches_and_lock_waiters_fail_and_stored_positions_are_refused(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        node = plain(f"{NET}.31", directory, ["--bootstrap", "--default-shards=1"], {})
        self.addCleanup(node.kill)
        start(node)
        old, waiting, positions = [], {}, {}
        for language in CHOSEN:
            # The second client must give up on an endpoint that never answers.
            kv, with_silent = connect(language, [node]), connect(language, [node, SILENT])
            old += [kv, with_silent]
            kv.make("lock", name=language, ttl_ms=60_000)
            waiting[language, "lock"] = kv.send("lock", lock=f"waiter of {language}", name=language, ttl_ms=60_000)
            self.await_waiter(kv, language)
            watch = kv.make("watch", key=language)
            kv.put(language, "lost")
            positions[language] = watch.ask("next")["position"]
            waiting[language, "watch"] = watch.send("next")
            waiting[language, "silent endpoint"] = with_silent.make("watch", key="quiet").send("next")

        node.kill()
        start(node)

        for case, answer in waiting.items():
            with self.subTest(case):
                error = answer.exception(3 * WITHIN_SECONDS)
                self.assertEqual(error.reason if isinstance(error, FailedError) else error, "CLUSTER_MISMATCH")
        for language, position in positions.items():
            with self.subTest(language):
                kv = connect(language, [node])
                refusal = kv.refusal("watch", watch=f"resumed by {language}", key=language, after=position)
                self.assertEqual(refusal.reason, "POSITION_COLLECTED")
                self.assertIn("another cluster", refusal.message)
                kv.ask("close")
        for kv in old:
            kv.send("close")
