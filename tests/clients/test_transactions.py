"""Transactions of each client, with concurrent writes by other clients."""

import unittest
from concurrent.futures import ThreadPoolExecutor

from drivers import ORDERED, Handle, clients, each, fresh


def add(kv: Handle, amounts: dict[str, int]) -> None:
    txn, state = kv.make("begin"), "running"
    while state == "running":
        for key, amount in amounts.items():
            txn.ask("put", key=key, value=str(int(txn.value(key) or 0) + amount))
        state = txn.ask("end")["state"]
    assert state == "committed"


class Transactions(unittest.TestCase):
    """A transaction is a function that the client may run several times."""

    @each
    def test_it_reads_its_own_writes_and_nobody_else_does_before_it_commits(self, kv: Handle) -> None:
        kv, low, high = kv.within(ORDERED), fresh("a"), fresh("z")
        kv.put_all({f"{low}1": "old", f"{low}2": "old", f"{low}4": "old"})
        txn = kv.make("begin")
        txn.ask("put", key=f"{low}3", value="new")
        txn.ask("put", key=high, value="new", ttl_ms=3_600_000)
        txn.ask("delete", key=f"{low}1")
        self.assertEqual([txn.value(f"{low}1"), txn.value(high), kv.value(high)], [None, "new", None])
        self.assertEqual(txn.keys(prefix=low, limit=2), [f"{low}2", f"{low}3"])
        self.assertEqual(txn.keys(prefix=low), [f"{low}2", f"{low}3", f"{low}4"])
        ended = txn.ask("end")
        self.assertEqual(ended["state"], "committed")
        self.assertEqual(kv.keys(prefix=low), [f"{low}2", f"{low}3", f"{low}4"])
        self.assertEqual(kv.ask("get", key=high)["entry"]["version"], ended["version"])
        self.assertIsNotNone(kv.ask("time_to_live", key=high)["ttl_ms"])

    @each
    def test_it_runs_again_if_what_it_read_has_changed_or_come(self, kv: Handle) -> None:
        for before in (None, "old"):
            read, written = fresh(), fresh()
            if before:
                kv.put(read, before)
            txn = kv.make("begin")
            self.assertEqual(txn.value(read), before)
            txn.ask("put", key=written + "first", value="v")
            kv.put(read, "new")
            self.assertEqual([txn.value(read), txn.ask("end")["state"]], [before, "running"])
            self.assertEqual(txn.value(read), "new")
            txn.ask("put", key=written + "second", value="v")
            self.assertEqual([txn.ask("end")["state"], kv.keys(prefix=written)], ["committed", [written + "second"]])

    @each
    def test_it_runs_again_if_a_key_has_come_into_a_range_that_it_scanned(self, kv: Handle) -> None:
        for keyspace, begin in ((ORDERED, fresh("a")), ("default", fresh("{seats}"))):
            keys = kv.within(keyspace)
            keys.put(begin + "1", "v")
            txn = keys.make("begin")
            for expected, state in ((1, "running"), (2, "committed")):
                self.assertEqual(len(txn.keys(prefix=begin)), expected)
                txn.ask("put", key="count" + begin, value=str(expected))
                if state == "running":
                    keys.put(begin + "2", "v")
                self.assertEqual(txn.ask("end")["state"], state)
            self.assertEqual(keys.value("count" + begin), "2")

    @each
    def test_it_runs_again_if_a_second_scan_finds_what_the_first_did_not(self, kv: Handle) -> None:
        for writes in (True, False):
            begin = fresh("{seats}")
            txn = kv.make("begin")
            self.assertEqual(txn.keys(prefix=begin), [])
            kv.put(begin + "1", "v")
            txn.keys(prefix=begin)
            if writes:
                txn.ask("put", key="none" + begin, value="v")
            self.assertEqual([txn.ask("end")["state"], txn.ask("end")["state"]], ["running", "committed"])

    @each
    def test_a_key_that_came_and_went_hides_no_other_from_a_scan_with_a_limit(self, kv: Handle) -> None:
        for first_look in ("get", "scan"):
            begin = fresh("{seats}")
            kv.put(begin + "2", "v")
            txn = kv.make("begin")
            txn.ask(
                first_look, **({"key": begin + "1"} if first_look == "get" else {"start": begin, "end": begin + "2"})
            )
            kv.put(begin + "1", "v")
            found = txn.keys(prefix=begin, limit=1)
            kv.ask("delete", key=begin + "1")
            txn.ask("put", key="first" + begin, value="".join(found))
            if txn.ask("end")["state"] == "running":
                txn.ask("put", key="first" + begin, value="".join(txn.keys(prefix=begin, limit=1)))
                self.assertEqual(txn.ask("end")["state"], "committed")
            self.assertEqual(kv.value("first" + begin), begin + "2")

    @each
    def test_one_that_only_reads_is_not_told_two_moments_as_one(self, kv: Handle) -> None:
        kv, low, high = kv.within(ORDERED), fresh("a"), fresh("z")
        kv.put_all({low: "1", high: "1"})
        txn = kv.make("begin")
        txn.value(low)
        kv.put_all({low: "2", high: "2"})
        self.assertEqual([txn.value(high), txn.ask("end")["state"]], ["2", "running"])
        self.assertEqual([txn.value(low), txn.value(high)], ["2", "2"])
        self.assertEqual(txn.ask("end"), {"state": "committed", "version": "0"})

    @each
    def test_a_failure_of_the_caller_writes_nothing_and_is_told_only_if_what_it_went_by_was_so(
        self, kv: Handle
    ) -> None:
        one, other = fresh(), fresh()
        txn = kv.make("begin")
        txn.value(one)
        kv.put_all({one: "1", other: "1"})
        for state in ("running", "failed"):
            self.assertEqual(txn.value(other), "1")
            txn.ask("put", key=other, value="never")
            self.assertEqual(txn.ask("end", fail=True)["state"], state)
        self.assertEqual(kv.value(other), "1")

    @each
    def test_one_that_only_reads_may_read_more_than_one_answer_holds(self, kv: Handle) -> None:
        keys = [fresh("{large}") for _ in range(5)]
        for key in keys:
            kv.put(key, "v" * 1_000_000)
        txn = kv.make("begin")
        self.assertEqual([len(txn.value(key) or "") for key in keys], [1_000_000] * len(keys))
        self.assertEqual(txn.ask("end")["state"], "committed")

    def test_all_languages_at_once_lose_no_update(self) -> None:
        ann, bob, tellers = fresh(), fresh(), clients() * 20
        with ThreadPoolExecutor(2 * len(clients())) as pool:
            list(pool.map(lambda kv: add(kv, {ann: -1, bob: 1}), tellers))
        self.assertEqual([tellers[0].value(key) for key in (ann, bob)], [str(-len(tellers)), str(len(tellers))])
