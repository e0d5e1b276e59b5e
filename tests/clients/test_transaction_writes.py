"""Adds, required conditions, kept TTLs and reverse scans in each client's transactions."""

import unittest
from contextlib import suppress

from drivers import ORDERED, FailedError, Handle, Json, for_each_client, fresh
from nodes import until

HOUR_MS = 3_600_000
# The timeout of a transaction that can never commit.
HOPELESS_TIMEOUT_MS = 1000

Step = tuple[str, Json]


def first_error(kv: Handle, *steps: Step) -> FailedError:
    """Runs a transaction that must fail. A method that cannot return an error makes the commit fail instead."""
    txn = kv.make("begin")
    for op, fields in steps:
        try:
            txn.call(op, **fields)
        except FailedError as error:
            with suppress(FailedError):
                txn.call("end", fail=True)
            return error
    return txn.refusal("end")


def commit(txn: Handle) -> None:
    assert txn.call("end")["state"] == "committed"


class Adds(unittest.TestCase):
    """An add is a part of the commit, and reads nothing."""

    @for_each_client
    def test_concurrent_adds_do_not_conflict_and_stop_at_their_bound(self, kv: Handle) -> None:
        kv, stock, user, order = kv.within(ORDERED), fresh("z"), fresh("a"), fresh("a")
        kv.put_all({stock: "2", user: "ann"})
        txns = [kv.make("begin") for _ in range(3)]
        for number, txn in enumerate(txns):
            txn.call("put", key=f"{order}{number}", value=txn.value(user))
            txn.call("add", key=stock, delta="-1", min="0")
        commit(txns[0])
        commit(txns[1])
        error = txns[2].refusal("end")
        self.assertEqual((error.reason, error.outcome), ("OUT_OF_BOUNDS", "NOT_APPLIED"))
        self.assertIn(stock, error.message)
        self.assertEqual((kv.value(stock), kv.keys(prefix=order)), ("0", [f"{order}0", f"{order}1"]))

    @for_each_client
    def test_adds_to_one_key_apply_in_order_and_create_it_with_their_ttl(self, kv: Handle) -> None:
        key = fresh()
        txn = kv.make("begin")
        self.assertIsNone(txn.value(key))
        txn.call("add", key=key, delta=str(2**62 + 1), ttl_ms=HOUR_MS)
        txn.call("add", key=key, delta="-2", min="0", max=str(2**62))
        commit(txn)
        self.assertEqual(kv.value(key), str(2**62 - 1))
        self.assertIsNotNone(kv.call("time_to_live", key=key)["ttl_ms"])

    @for_each_client
    def test_a_bound_is_not_reported_if_a_read_has_changed(self, kv: Handle) -> None:
        # Either shard may be the first to refuse.
        for stock, order in ((fresh("a"), fresh("z")), (fresh("z"), fresh("a"))):
            keys = kv.within(ORDERED)
            txn = keys.make("begin")
            self.assertIsNone(txn.value(order))
            txn.call("add", key=stock, delta="-1", min="0")
            keys.put(order, "placed by another client")
            self.assertEqual(txn.call("end")["state"], "running")
            commit(txn)

    @for_each_client
    def test_a_key_with_an_add_cannot_be_read_or_written_otherwise(self, kv: Handle) -> None:
        prefix = fresh("{stock}")
        key = prefix + "lamp"
        add: Step = ("add", {"key": key, "delta": "1"})
        put: Step = ("put", {"key": key, "value": "1"})
        delete: Step = ("delete", {"key": key})
        get: Step = ("get", {"key": key})
        scan: Step = ("scan", {"prefix": prefix})
        too_many: list[Step] = [add] * 65
        for steps in ([add, get], [add, scan], [add, put], [add, delete], [put, add], [delete, add], too_many):
            self.assertEqual(first_error(kv, *steps).reason, "INVALID_REQUEST", steps)
        self.assertIsNone(kv.value(key))


class RequiredConditions(unittest.TestCase):
    """A required condition that fails ends the transaction."""

    @for_each_client
    def test_a_transaction_commits_only_while_its_lock_or_lease_is_held(self, kv: Handle) -> None:
        name = fresh()
        lock, lease = kv.make("lock", name=name, ttl_ms=600_000), kv.make("lease", ttl_ms=600_000)
        guards = ({"guard": lock.fields["lock"]}, {"lease": lease.fields["lease"]})
        for guard, holder, release in zip(guards, (lock, lease), ("release", "revoke"), strict=True):
            key = fresh()
            early, late, without_writes = (kv.make("begin") for _ in range(3))
            for txn in (early, late, without_writes):
                txn.call("require", **guard)
            early.call("put", key=key, value="early")
            late.call("put", key=key, value="late")
            commit(early)
            holder.call(release)
            for txn in (late, without_writes):
                error = txn.refusal("end")
                self.assertEqual((error.reason, error.outcome), ("REFUSED", "NOT_APPLIED"))
            self.assertEqual(kv.value(key), "early")

    @for_each_client
    def test_a_changed_read_is_retried_before_a_required_condition_is_reported(self, kv: Handle) -> None:
        key = fresh()
        kv.put(key, "open")
        txn = kv.make("begin")
        txn.value(key)
        txn.call("require", condition={"key": key, "value": "open"})
        kv.put(key, "closed")
        self.assertEqual(txn.call("end")["state"], "running")
        self.assertEqual(txn.value(key), "closed")
        txn.call("require", condition={"key": key, "value": "closed"})
        self.assertEqual(txn.call("end"), {"state": "committed", "version": "0"})

    @for_each_client
    def test_a_required_condition_hides_no_insert_into_a_scanned_range(self, kv: Handle) -> None:
        prefix = fresh("{seats}")
        txn = kv.make("begin")
        self.assertEqual(txn.keys(prefix=prefix), [])
        txn.call("require", condition={"key": prefix + "1", "exists": True})
        txn.call("put", key="none" + prefix, value="v")
        kv.put(prefix + "1", "v")
        self.assertEqual(txn.call("end")["state"], "running")
        commit(txn)


class KeptTtl(unittest.TestCase):
    """A put with `keep_ttl` leaves a key's expiry time or lease as it is."""

    @for_each_client
    def test_the_expiry_is_kept_however_the_key_was_read(self, kv: Handle) -> None:
        prefix = fresh("{session}")
        scanned, read, unread, rewritten, permanent, absent = (prefix + name for name in "abcdef")
        for key in (scanned, read, unread):
            kv.call("put", key=key, value="old", ttl_ms=HOUR_MS)
        kv.put(permanent, "old")
        txn = kv.make("begin")
        # The second run may get its keys by prefetching.
        for state in ("running", "committed"):
            txn.keys(start=scanned, end=read)
            txn.value(read)
            txn.call("put", key=rewritten, value="old", ttl_ms=HOUR_MS)
            for key in (scanned, read, unread, rewritten, permanent, absent):
                txn.call("put", key=key, value="new", keep_ttl=True)
            if state == "running":
                kv.call("expire", key=read, ttl_ms=3 * HOUR_MS)
            self.assertEqual(txn.call("end")["state"], state)
        for key, hours in ((scanned, 1), (read, 3), (unread, 1), (rewritten, 1), (permanent, None), (absent, None)):
            ttl_ms = kv.call("time_to_live", key=key)["ttl_ms"]
            self.assertEqual((kv.value(key), ttl_ms and round(ttl_ms / HOUR_MS)), ("new", hours), key)

    @for_each_client
    def test_a_key_still_ends_with_its_lease(self, kv: Handle) -> None:
        key, lease = fresh(), kv.make("lease", ttl_ms=600_000)
        kv.call("put", key=key, value="old", lease=lease.fields["lease"])
        txn = kv.make("begin")
        txn.call("put", key=key, value="new", keep_ttl=True)
        commit(txn)
        self.assertEqual(kv.value(key), "new")
        row: Step = ("put", {"key": f"lease:{lease.created['lease_id']}", "value": "", "keep_ttl": True})
        self.assertEqual(first_error(kv, row).reason, "INVALID_REQUEST")
        lease.call("revoke")
        until(lambda: self.assertIsNone(kv.value(key)))


class ReverseScans(unittest.TestCase):
    """A reverse scan with a limit protects the range from its last key to the end."""

    @for_each_client
    def test_only_an_insert_above_the_last_key_is_a_conflict(self, kv: Handle) -> None:
        for inserted, state in (("2", "committed"), ("4", "running"), ("9", "running")):
            keys, prefix = kv.within(ORDERED), fresh("a")
            keys.put_all({prefix + digit: "v" for digit in "1357"})
            txn = keys.make("begin")
            txn.call("delete", key=prefix + "7")
            txn.call("put", key=prefix + "0", value="v")
            self.assertEqual(txn.keys(prefix=prefix, reverse=True, limit=2), [prefix + "5", prefix + "3"])
            keys.put(prefix + inserted, "v")
            self.assertEqual(txn.call("end")["state"], state, inserted)
            if state == "running":
                commit(txn)

    @for_each_client
    def test_own_writes_are_in_order_and_a_hash_keyspace_is_refused(self, kv: Handle) -> None:
        keys, prefix = kv.within(ORDERED), fresh("z")
        keys.put_all({prefix + digit: "v" for digit in "13"})
        txn = keys.make("begin")
        for digit in "024":
            txn.call("put", key=prefix + digit, value="v")
        self.assertEqual(txn.keys(prefix=prefix, reverse=True, limit=2), [prefix + digit for digit in "43"])
        self.assertEqual(txn.keys(prefix=prefix, reverse=True), [prefix + digit for digit in "43210"])
        commit(txn)
        self.assertEqual(first_error(kv, ("scan", {"prefix": "{tag}", "reverse": True})).reason, "INVALID_REQUEST")


def conflict_until_timeout(kv: Handle, timeout_ms: int) -> tuple[int, FailedError]:
    """Changes a transaction's key during each run. Returns the number of conflicts, and the final error."""
    key, conflicts = fresh(), 0
    txn = kv.make("begin", timeout_ms=timeout_ms)
    while True:
        with suppress(FailedError):
            txn.value(key)
            kv.put(key, "outside")
            txn.call("put", key=key, value="inside")
        try:
            assert txn.call("end")["state"] == "running"
        except FailedError as error:
            return conflicts, error
        conflicts += 1


class EndlessConflicts(unittest.TestCase):
    """The timeout of such a transaction names its cause."""

    @for_each_client
    def test_a_transaction_that_always_conflicts_says_so(self, kv: Handle) -> None:
        # On a busy machine, the timeout may pass before the first conflict or during a commit.
        for factor in (1, 1, 2, 4, 8, 16):
            conflicts, error = conflict_until_timeout(kv, HOPELESS_TIMEOUT_MS * factor)
            if conflicts and error.outcome == "NOT_APPLIED":
                break
        self.assertEqual(error.reason, "DEADLINE_EXCEEDED")
        self.assertIn("conflicted with concurrent writes", error.message)
