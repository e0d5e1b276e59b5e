"""Counters of each client, and of all together."""

import unittest

from drivers import Handle, clients, for_each_client, fresh
from nodes import WAIT_SECONDS

INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)


def increment(kv: Handle, key: str, delta: int, **fields: object) -> int:
    return int(kv.call("increment", key=key, delta=str(delta), **fields)["value"])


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
