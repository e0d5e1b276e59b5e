"""Adds, required conditions, kept TTLs, reverse scans and endless conflicts of transactions, against a real node."""

import asyncio
import math
from collections.abc import Callable

import pytest

import kv_client as kv
from fakes import ADDRESS, LIMITS, PATIENT, eventually
from kv_client._core import Deadline
from kv_client._requests import reads
from kv_client._waiting import run

type Function = Callable[[kv.Transaction], object]


def contents(shop: kv.Keyspace) -> dict[str, str]:
    return {entry.key.decode(): entry.text for entry in shop.scan() if not entry.key.startswith((b"lock:", b"lease:"))}


def expiry(shop: kv.Keyspace, key: str) -> tuple[int, int]:
    row = run(reads.row(shop._scope(), key, "linearizable", shop._scope().core.deadline()))
    assert row
    return row.expires_ms, row.lease_id


def test_an_add_does_not_conflict_and_a_violated_bound_is_final(shop: kv.Keyspace) -> None:
    def order(tx: kv.Transaction) -> None:
        runs.append(tx.get("ann"))
        tx.put(f"order{len(runs)}", "")
        tx.add("sold", 1, ttl=3600)
        tx.add("stock", -2, min=0)
        shop.increment("stock", 1)

    runs: list[object] = []
    shop.put("stock", "1")
    shop.transaction(order)
    with pytest.raises(kv.OutOfBoundsError) as raised:
        shop.transaction(order)
    assert (raised.value.key, raised.value.operation, raised.value.current) == (b"stock", 1, 1)
    assert (len(runs), contents(shop)) == (2, {"order1": "", "sold": "1", "stock": "1"})
    assert 0 < (shop.time_to_live("sold") or 0) <= 3600


@pytest.mark.parametrize(("read", "other"), [("a", "z"), ("z", "a"), ("a", "b")])
@pytest.mark.parametrize("refusal", ["bound", "condition"])
def test_a_refusal_that_follows_from_an_outdated_read_is_a_conflict(
    shop: kv.Keyspace, read: str, other: str, refusal: str
) -> None:
    def once(tx: kv.Transaction) -> str:
        if tx.get(read):
            return "second run"
        shop.put(read, "")
        if refusal == "bound":
            tx.add(other, -1, min=0)
        else:
            tx.require(kv.Condition(other, exists=True))
        return "first run"

    assert shop.transaction(once) == "second run"


def test_a_guard_ends_the_transaction_once_its_lock_is_lost(shop: kv.Keyspace) -> None:
    def guarded(tx: kv.Transaction) -> None:
        runs.append(tx)
        tx.require(lock.guard)
        tx.put("report", str(len(runs)))

    def only_guard(tx: kv.Transaction) -> kv.Transaction:
        tx.require(lock.guard)
        return tx

    runs: list[kv.Transaction] = []
    with shop.lock("report", ttl=PATIENT) as lock:
        shop.transaction(guarded)
        assert shop.transaction(only_guard).version == 0
    for function in (guarded, only_guard):
        with pytest.raises(kv.KvError, match=r'a required condition on key "lock:\{report\}:.*does not hold') as raised:
            shop.transaction(function)
        assert (raised.value.reason, raised.value.outcome) == ("REFUSED", kv.Outcome.NOT_APPLIED)
    assert (len(runs), contents(shop)) == (2, {"report": "1"})


def test_a_required_key_does_not_hide_a_phantom(shop: kv.Keyspace) -> None:
    def count(tx: kv.Transaction) -> int:
        found = len(tx.scan("a"))
        if not found:
            shop.put("a1", "")
        tx.require(kv.Condition("a1", exists=True))
        return found

    assert shop.transaction(count) == 1


@pytest.mark.parametrize(
    "function",
    [
        lambda tx: (tx.add("a", 1), tx.get("a")),
        lambda tx: (tx.add("a", 1), tx.scan(end="b")),
        lambda tx: (tx.add("a", 1), tx.put("a", "")),
        lambda tx: (tx.add("a", 1), tx.put("a", "", keep_ttl=True)),
        lambda tx: (tx.add("a", 1), tx.delete("a")),
        lambda tx: (tx.put("a", ""), tx.add("a", 1)),
        lambda tx: (tx.delete("a"), tx.add("a", 1)),
        lambda tx: [tx.add("a", 1) for _ in range(65)],
        lambda tx: tx.put("a", "", ttl=1, keep_ttl=True),
        lambda tx: (tx.put("a", ""), tx.require(kv.Condition("a"))),
    ],
)
def test_an_invalid_combination_writes_nothing(shop: kv.Keyspace, function: Function) -> None:
    with pytest.raises(kv.InvalidRequestError):
        shop.transaction(function)
    assert contents(shop) == {}


def test_a_key_may_be_read_before_several_adds(shop: kv.Keyspace) -> None:
    def double(tx: kv.Transaction) -> None:
        assert tx.get("a") is None
        tx.add("a", 2)
        tx.add("a", 3, max=5)
        assert tx.scan(start="b", end="c") == []

    shop.transaction(double)
    assert contents(shop) == {"a": "5"}


@pytest.mark.parametrize("read", [lambda _: None, lambda tx: tx.get("a"), lambda tx: tx.scan("a", reverse=True)])
def test_a_put_keeps_the_expiry_time_however_the_key_was_read(shop: kv.Keyspace, read: Function) -> None:
    def change(tx: kv.Transaction) -> None:
        read(tx)
        tx.put("a", "first", keep_ttl=True)
        tx.put("a", "second", keep_ttl=True)

    shop.put("a", "", ttl=3600)
    before = expiry(shop, "a")
    shop.transaction(change)
    assert (contents(shop), expiry(shop, "a")) == ({"a": "second"}, before)


def test_a_kept_ttl_is_that_of_the_committed_run(shop: kv.Keyspace) -> None:
    def change(tx: kv.Transaction) -> None:
        tx.get("a")
        if not extended:
            shop.expire("a", 7200)
            extended.append(expiry(shop, "a"))
        tx.put("a", "new", keep_ttl=True)

    extended: list[tuple[int, int]] = []
    shop.put("a", "", ttl=3600)
    shop.transaction(change)
    assert [expiry(shop, "a")] == extended


def test_a_put_keeps_a_lease_and_the_expiry_of_the_runs_own_write(shop: kv.Keyspace) -> None:
    async def change(tx: kv.AsyncTransaction) -> None:
        tx.put("own", "", ttl=60)
        tx.delete("deleted")
        for key in ("leased", "own", "deleted", "new", "replaced"):
            tx.put(key, "kept", keep_ttl=True)
        tx.put("replaced", "plain")

    async def main() -> None:
        async with kv.AsyncClient(ADDRESS, keyspace="ordered", **LIMITS) as client:
            await client.transaction(change)

    with shop.lease(PATIENT) as lease:
        shop.batch(
            [kv.Put("leased", "", lease=lease), *(kv.Put(key, "", ttl=3600) for key in ("own", "deleted", "replaced"))]
        )
        asyncio.run(main())
        assert expiry(shop, "leased")[1] == lease.id
        assert (shop.time_to_live("own") or math.inf) <= 60
        assert [shop.time_to_live(key) for key in ("deleted", "new", "replaced")] == [math.inf] * 3
        with pytest.raises(kv.InvalidRequestError, match="is a lease"):
            shop.transaction(lambda tx: tx.put(lease.guard.key, "", keep_ttl=True))
    eventually(lambda: shop.get("leased") is None)


@pytest.mark.parametrize(("inserted", "runs"), [("n", [b"zxp"]), ("q", [b"zxp", b"zxq"])])
def test_a_reverse_scan_protects_only_the_keys_from_the_last_one_returned(
    shop: kv.Keyspace, inserted: str, runs: list[bytes]
) -> None:
    def latest(tx: kv.Transaction) -> None:
        tx.delete("y")
        found.append(b"".join(entry.key for entry in tx.scan(limit=3, reverse=True)))
        tx.put("z", "own")
        assert tx.scan(start="y", limit=1, reverse=True) == [kv.Entry(b"z", b"own", 0)]
        if len(found) == 1:
            shop.put(inserted, "")

    found: list[bytes] = []
    shop.batch(kv.Put(key, "") for key in "apxyz")
    shop.transaction(latest)
    assert found == runs


def test_a_reverse_scan_needs_a_range_keyspace(real: kv.Client) -> None:
    with pytest.raises(kv.InvalidRequestError, match="reverse: needs a range keyspace"):
        real.transaction(lambda tx: tx.scan("{a}", reverse=True))


@pytest.mark.parametrize("place", ["read", "function", "other call"])
def test_a_timeout_after_conflicts_names_them_unless_it_is_of_another_call(
    shop: kv.Keyspace, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def conflict(tx: kv.Transaction) -> None:
        runs.append(tx)
        if len(runs) == 3 and place == "other call":
            raise Deadline(0, 1).exceeded("in another call")
        if len(runs) == 3:
            monkeypatch.setattr(Deadline, "remaining", lambda _: 0.0)
            if place == "read":
                raise tx._run.deadline.exceeded("in 1 attempt", obstacle="no leader")
            return
        tx.get("a")
        shop.put("a", "other")
        tx.put("a", "own")

    runs: list[kv.Transaction] = []
    advice = "the transaction conflicted with concurrent writes in 2 runs and did not commit within 60 s: reduce"
    expected = {"read": f"^{advice}.*no leader$", "function": f"^{advice}.*counters$", "other call": "in another call$"}
    with pytest.raises(kv.DeadlineExceededError, match=expected[place]) as raised:
        shop.transaction(conflict)
    assert raised.value.outcome is kv.Outcome.NOT_APPLIED
