"""Transactions of each client, with concurrent writes by other clients."""

import unittest
from concurrent.futures import ThreadPoolExecutor

from drivers import ORDERED, Handle, clients, for_each_client, fresh


def add(kv: Handle, amounts: dict[str, int]) -> None:
    txn, state = kv.make("begin"), "running"
    while state == "running":
        for key, amount in amounts.items():
            txn.call("put", key=key, value=str(int(txn.value(key) or 0) + amount))
        state = txn.call("end")["state"]
    assert state == "committed"


class Transactions(unittest.TestCase):
    """A transaction is a function that the client may run several times."""

    @for_each_client
    def test_a_transaction_reads_its_own_writes_which_are_invisible_until_it_commits(self, kv: Handle) -> None:
        kv, low, high = kv.within(ORDERED), fresh("a"), fresh("z")
        kv.put_all({f"{low}1": "old", f"{low}2": "old", f"{low}4": "old"})
        txn = kv.make("begin")
        txn.call("put", key=f"{low}3", value="new")
        txn.call("put", key=high, value="new", ttl_ms=3_600_000)
        txn.call("delete", key=f"{low}1")
        self.assertEqual([txn.value(f"{low}1"), txn.value(high), kv.value(high)], [None, "new", None])
        self.assertEqual(txn.keys(prefix=low, limit=2), [f"{low}2", f"{low}3"])
        self.assertEqual(txn.keys(prefix=low), [f"{low}2", f"{low}3", f"{low}4"])
        ended = txn.call("end")
        self.assertEqual(ended["state"], "committed")
        self.assertEqual(kv.keys(prefix=low), [f"{low}2", f"{low}3", f"{low}4"])
        self.assertEqual(kv.call("get", key=high)["entry"]["version"], ended["version"])
        self.assertIsNotNone(kv.call("time_to_live", key=high)["ttl_ms"])

    @for_each_client
    def test_a_transaction_is_retried_if_a_key_that_it_read_is_changed_or_created(self, kv: Handle) -> None:
        for before in (None, "old"):
            read, written = fresh(), fresh()
            if before:
                kv.put(read, before)
            txn = kv.make("begin")
            self.assertEqual(txn.value(read), before)
            txn.call("put", key=written + "first", value="v")
            kv.put(read, "new")
            self.assertEqual([txn.value(read), txn.call("end")["state"]], [before, "running"])
            self.assertEqual(txn.value(read), "new")
            txn.call("put", key=written + "second", value="v")
            self.assertEqual([txn.call("end")["state"], kv.keys(prefix=written)], ["committed", [written + "second"]])

    @for_each_client
    def test_a_transaction_is_retried_if_a_key_is_inserted_into_a_scanned_range(self, kv: Handle) -> None:
        for keyspace, prefix in ((ORDERED, fresh("a")), ("default", fresh("{seats}"))):
            keys = kv.within(keyspace)
            keys.put(prefix + "1", "v")
            txn = keys.make("begin")
            for expected, state in ((1, "running"), (2, "committed")):
                self.assertEqual(len(txn.keys(prefix=prefix)), expected)
                txn.call("put", key="count" + prefix, value=str(expected))
                if state == "running":
                    keys.put(prefix + "2", "v")
                self.assertEqual(txn.call("end")["state"], state)
            self.assertEqual(keys.value("count" + prefix), "2")

    @for_each_client
    def test_a_transaction_is_retried_if_its_second_scan_finds_a_new_key(self, kv: Handle) -> None:
        for writes in (True, False):
            prefix = fresh("{seats}")
            txn = kv.make("begin")
            self.assertEqual(txn.keys(prefix=prefix), [])
            kv.put(prefix + "1", "v")
            txn.keys(prefix=prefix)
            if writes:
                txn.call("put", key="none" + prefix, value="v")
            self.assertEqual([txn.call("end")["state"], txn.call("end")["state"]], ["running", "committed"])

    @for_each_client
    def test_a_key_that_is_inserted_and_deleted_hides_no_other_from_a_limited_scan(self, kv: Handle) -> None:
        for first_read in ("get", "scan"):
            prefix = fresh("{seats}")
            kv.put(prefix + "2", "v")
            txn = kv.make("begin")
            txn.call(
                first_read, **({"key": prefix + "1"} if first_read == "get" else {"start": prefix, "end": prefix + "2"})
            )
            kv.put(prefix + "1", "v")
            found = txn.keys(prefix=prefix, limit=1)
            kv.call("delete", key=prefix + "1")
            txn.call("put", key="first" + prefix, value="".join(found))
            if txn.call("end")["state"] == "running":
                txn.call("put", key="first" + prefix, value="".join(txn.keys(prefix=prefix, limit=1)))
                self.assertEqual(txn.call("end")["state"], "committed")
            self.assertEqual(kv.value("first" + prefix), prefix + "2")

    @for_each_client
    def test_a_read_only_transaction_is_retried_after_read_skew(self, kv: Handle) -> None:
        kv, low, high = kv.within(ORDERED), fresh("a"), fresh("z")
        kv.put_all({low: "1", high: "1"})
        txn = kv.make("begin")
        txn.value(low)
        kv.put_all({low: "2", high: "2"})
        self.assertEqual([txn.value(high), txn.call("end")["state"]], ["2", "running"])
        self.assertEqual([txn.value(low), txn.value(high)], ["2", "2"])
        self.assertEqual(txn.call("end"), {"state": "committed", "version": "0"})

    @for_each_client
    def test_a_callers_error_writes_nothing_and_is_returned_only_after_consistent_reads(self, kv: Handle) -> None:
        one, other = fresh(), fresh()
        txn = kv.make("begin")
        txn.value(one)
        kv.put_all({one: "1", other: "1"})
        for state in ("running", "failed"):
            self.assertEqual(txn.value(other), "1")
            txn.call("put", key=other, value="never")
            self.assertEqual(txn.call("end", fail=True)["state"], state)
        self.assertEqual(kv.value(other), "1")

    @for_each_client
    def test_a_read_only_transaction_may_read_more_than_one_response_holds(self, kv: Handle) -> None:
        keys = [fresh("{large}") for _ in range(5)]
        for key in keys:
            kv.put(key, "v" * 1_000_000)
        txn = kv.make("begin")
        self.assertEqual([len(txn.value(key) or "") for key in keys], [1_000_000] * len(keys))
        self.assertEqual(txn.call("end")["state"], "committed")

    def test_all_languages_at_once_lose_no_update(self) -> None:
        ann, bob, tellers = fresh(), fresh(), clients() * 20
        with ThreadPoolExecutor(2 * len(clients())) as pool:
            list(pool.map(lambda kv: add(kv, {ann: -1, bob: 1}), tellers))
        self.assertEqual([tellers[0].value(key) for key in (ann, bob)], [str(-len(tellers)), str(len(tellers))])
