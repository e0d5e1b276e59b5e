"""Counters of each client, and of all together."""

import unittest

from drivers import Handle, clients, for_each_client, fresh
from nodes import WAIT_SECONDS

INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)


def increment(kv: Handle, key: str, delta: int, **fields: object) -> int:
    return int(kv.call("increment", key=key, delta=str(delta), **fields)["value"])


def add(key: str, delta: int, **bounds: int) -> dict[str, str]:
    return {"key": key, "delta": str(delta)} | {name: str(bound) for name, bound in bounds.items()}


class Counters(unittest.TestCase):
    """Signed 64-bit integers, stored in decimal."""

    @for_each_client
    def test_a_counter_starts_at_zero_and_keeps_all_64_bits(self, kv: Handle) -> None:
        key, expected = fresh(), 0
        for delta in (0, 5, -5, INT64_MAX, INT64_MIN, -INT64_MAX):
            expected += delta
            result = kv.call("increment", key=key, delta=str(delta))
            self.assertEqual(result["value"], str(expected))
            self.assertEqual(kv.call("get", key=key)["entry"], {"key": key, **result})

    @for_each_client
    def test_an_overflow_or_another_value_is_refused_and_changes_nothing(self, kv: Handle) -> None:
        for value, delta in ((str(INT64_MAX), 1), (str(INT64_MIN), -1), ("text", 1)):
            key = fresh()
            version = kv.put(key, value)
            error = kv.refusal("increment", key=key, delta=str(delta))
            self.assertEqual((error.reason, error.outcome), ("REFUSED", "NOT_APPLIED"))
            self.assertEqual(kv.call("get", key=key)["entry"], {"key": key, "value": value, "version": version})

    @for_each_client
    def test_only_the_increment_that_creates_a_counter_sets_its_ttl(self, kv: Handle) -> None:
        key = fresh()
        increment(kv, key, 1, ttl_ms=3_600_000)
        self.assertEqual([increment(kv, key, 1, ttl_ms=7_200_000), increment(kv, key, 1)], [2, 3])
        self.assertTrue(3_000_000 < kv.call("time_to_live", key=key)["ttl_ms"] <= 3_600_000)

    def test_concurrent_increments_of_all_languages_get_consecutive_values(self) -> None:
        key = fresh()
        sent = [kv.send("increment", key=key, delta="1") for _ in range(50) for kv in clients()]
        values = sorted(int(one.result(WAIT_SECONDS)["value"]) for one in sent)
        self.assertEqual(values, list(range(1, len(sent) + 1)))


class BoundedAdds(unittest.TestCase):
    """Adds in a batch. Keys without a hash tag are spread over the shards."""

    @for_each_client
    def test_a_batch_returns_the_sum_of_each_add_in_order(self, kv: Handle) -> None:
        deltas = [INT64_MIN, INT64_MAX, *range(-4, 4)]
        for prefix in (fresh(), f"{{{fresh()}}}"):
            adds = [add(f"{prefix}{delta}", delta, min=delta, max=delta) for delta in deltas]
            brief = {**add(prefix, 5), "ttl_ms": 3_600_000}
            result = kv.call("batch", conditions=[], operations=[brief, *adds, add(prefix, 2)])
            self.assertEqual(result["values"], [str(value) for value in (5, *deltas, 7)])
            self.assertTrue(3_000_000 < kv.call("time_to_live", key=prefix)["ttl_ms"] <= 3_600_000)

    @for_each_client
    def test_a_violated_bound_names_its_key_and_refuses_the_whole_batch(self, kv: Handle) -> None:
        for prefix in (fresh(), f"{{{fresh()}}}"):
            key = prefix + "\xff"
            kv.put(key, "3")
            others = [{"key": prefix + "record", "value": ""}, *(add(f"{prefix}{n}", 1) for n in range(8))]
            error = kv.call("batch", conditions=[], operations=[*others, add(key, -4, min=0)])
            self.assertEqual((error["key"], error["operation"], error["current"]), (key, 9, "3"))
            self.assertEqual([entry["value"] for entry in kv.call("scan", prefix=prefix)["entries"]], ["3"])

    @for_each_client
    def test_an_impossible_add_is_explained_and_changes_nothing(self, kv: Handle) -> None:
        for value, bounds, reason, part in (
            (str(INT64_MAX), {"max": 9}, "REFUSED", "overflow"),
            ("1.50", {}, "REFUSED", "integer"),
            ("0", {"min": 2, "max": 1}, "INVALID_REQUEST", "min"),
        ):
            key = fresh()
            kv.put(key, value)
            error = kv.refusal("batch", conditions=[], operations=[add(key + "other", 1), add(key, 1, **bounds)])
            self.assertEqual((error.reason, error.outcome), (reason, "NOT_APPLIED"))
            self.assertIn(part, str(error))
            self.assertEqual([entry["value"] for entry in kv.call("scan", prefix=key)["entries"]], [value])

    def test_transfers_that_all_languages_repeat_are_applied_once_and_never_overdraw(self) -> None:
        bank = f"{{{fresh()}}}"
        clients()[0].put(bank + "ann", "30")
        payment = [add(bank + "ann", -1, min=0), add(bank + "bob", 1)]
        sent = [
            kv.send(
                "batch", conditions=[{"key": key, "exists": False}], operations=[{"key": key, "value": ""}, *payment]
            )
            for key in (f"{bank}transfer{number}" for number in range(40))
            for kv in clients()
        ]
        results = [one.result(WAIT_SECONDS) for one in sent]
        balances = [result["values"] for result in results if result["applied"]]
        self.assertCountEqual(balances, [[str(left), str(30 - left)] for left in range(30)])
        self.assertEqual(clients()[0].call("count", prefix=bank + "transfer")["count"], 30)
