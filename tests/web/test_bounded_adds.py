"""Bounded adds in a batch, through REST and kvctl on real nodes."""

import json
import subprocess
import unittest

from http_client import KEYS, Json, fetch, ok
from nodes import BINARIES, COVERAGE, Node, cluster
from ports import grpc_port
from tiers import HANG_SECONDS

SPACE = "/v1/keyspaces/default"
BATCH = f"POST {SPACE}/batch"
INT64_MAX = 2**63 - 1


def add(key: str, delta: object, **fields: object) -> Json:
    return {"op": "add", "key": key, "delta": delta, **fields}


class BoundedAdds(unittest.TestCase):
    """Each test has its own keys."""

    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.node = cls.enterClassContext(cluster(shards=4))[0]

    def kvctl(self, command: str, lines: str, exit_code: int = 0) -> str:
        """Runs a command on lines of standard input, and returns its output or its error."""
        options = [f"--endpoints={self.node.host}:{grpc_port()}", f"--timeout={HANG_SECONDS}s"]
        arguments = [str(BINARIES / "kvctl"), *options, *command.split(), "-"]
        done = subprocess.run(arguments, env=COVERAGE, input=lines, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, exit_code, done.stderr)
        return done.stderr if exit_code else done.stdout

    def assert_absent(self, key: str) -> None:
        self.assertEqual(fetch(self.node, f"GET {KEYS}/{key}").status, 404)

    def test_rest_keeps_64_bits_and_a_retry_gets_the_same_values(self) -> None:
        operations = [add("high", str(INT64_MAX), max=INT64_MAX), add("low", -INT64_MAX, min=str(-INT64_MAX), ttl="1h")]
        for _ in range(2):
            applied = ok(self.node, BATCH, {"operations": operations}, {"Idempotency-Key": "adds-1"})
            self.assertEqual(applied["values"], [str(INT64_MAX), str(-INT64_MAX)])
        self.assertLess(ok(self.node, f"GET {KEYS}/low")["ttl_ms"], 3_700_000)

    def test_rest_names_the_key_of_a_violated_bound(self) -> None:
        ok(self.node, f"PUT {KEYS}/stock", b"2")
        refused = fetch(self.node, BATCH, {"operations": [{"key": "order", "value": ""}, add("stock", -3, min=0)]})
        self.assertEqual((refused.status, refused.json["reason"]), (412, "OUT_OF_BOUNDS"))
        self.assertEqual(refused.json["bound_violation"], {"key": "stock", "operation": 1, "current": "2"})
        self.assert_absent("order")

    def test_rest_explains_an_invalid_add(self) -> None:
        for operation, part in (
            (add("bad", None), "operations[0].delta: is required"),
            (add("bad", 1.5), "64-bit"),
            (add("bad", INT64_MAX + 1), "64-bit"),
            (add("bad", 1, max="1e3"), "operations[0].max"),
            (add("bad", 1, min=2, max=1), "operations[0].min"),
            (add("bad", 1, value="1"), "use delta"),
            ({"key": "bad", "value": "1", "min": 0}, "must be add"),
        ):
            refused = fetch(self.node, BATCH, {"operations": [operation]})
            self.assertEqual(refused.status, 400, operation)
            self.assertIn(part, refused.json["detail"])
        either = {"conditions": [{"key": "bad", "exists": False}], "operations": [add("bad", 1)]}
        self.assertEqual(fetch(self.node, f"POST {SPACE}/txn", either).status, 400)
        self.assert_absent("bad")

    def test_kvctl_applies_a_transfer_once_and_names_the_line_that_refuses_it(self) -> None:
        funded = self.kvctl("-o json batch --atomic", json.dumps(add("{b}ann", 100)))
        self.assertEqual(json.loads(funded)["values"], ["100"])
        transfer = "absent {b}t1\nput {b}t1 60\nadd {b}ann -60 --min 0\nadd {b}bob 60\n"
        self.assertEqual(
            self.kvctl("batch --atomic", transfer), "{b}ann is 40\n{b}bob is 60\n3 writes applied together\n"
        )
        error = json.loads(self.kvctl("-o json batch --atomic", transfer, 1))["error"]
        self.assertEqual((error["reason"], error["line"], error["key"]), ("CONDITION_NOT_MET", 1, "{b}t1"))
        error = json.loads(self.kvctl("-o json batch --atomic", transfer.replace("t1", "t2"), 1))["error"]
        self.assertEqual(
            [error[name] for name in ("reason", "line", "key", "current")], ["OUT_OF_BOUNDS", 3, "{b}ann", "40"]
        )
        self.kvctl("batch --atomic", "is {b}ann 40\nis {b}bob 60\nexists {b}t1\nabsent {b}t2")

    def test_kvctl_does_not_present_an_overwritten_sum_as_the_value(self) -> None:
        shown = self.kvctl("batch --atomic", "add twice 1\nadd twice 2\nadd reset 5\nput reset 0\n")
        self.assertEqual(shown.splitlines()[:3], ["twice was 1 after line 1", "twice is 3", "reset was 5 after line 3"])

    def test_kvctl_refuses_a_misplaced_add_or_condition(self) -> None:
        for command in ("batch", "txn"):
            for line in ("add misplaced 1", json.dumps(add("misplaced", 1))):
                self.assertIn("batch --atomic", self.kvctl(command, line, 2))
        self.assertIn("must precede", self.kvctl("batch --atomic", "add misplaced 1\nexists misplaced", 2))
        self.assert_absent("misplaced")
