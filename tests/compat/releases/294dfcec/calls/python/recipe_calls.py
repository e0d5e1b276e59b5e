"""Uses the calls that release 0.1.2 added to the Python client, blocking and with asyncio, and prints OK."""

import asyncio
import os
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path

import kv_client as kv

ENDPOINTS = os.environ["KV_ENDPOINTS"].split(",")
TLS = kv.Tls(Path(os.environ["CA_FILE"]).read_bytes())
TOKEN_FILE = os.environ["TOKEN_FILE"]
ITEMS = [b"item/1", b"item/2", b"item/3"]
HOUR = 3600


def keys(entries: Iterable[kv.Entry]) -> list[bytes]:
    return [entry.key for entry in entries]


def failure(call: Callable[[], object]) -> kv.KvError:
    try:
        call()
    except kv.KvError as error:
        return error
    raise AssertionError("the call succeeded")


def ordered_keys() -> None:
    joined = kv.key("a/b", datetime(2030, 1, 4, 17, 38, 5, tzinfo=UTC), 42, -1)
    assert joined == "a%2Fb/20300104T173805.000000Z/00000000000000000042/-99999999999999999999"
    assert kv.split_key(joined)[:2] == ["a/b", "20300104T173805.000000Z"]
    assert kv.key_prefix("a/b") == "a%2Fb/"


def pages(keyspace: kv.Keyspace) -> None:
    keyspace.batch([kv.Put(item, "1") for item in ITEMS])
    first: kv.Page = keyspace.scan_page("item/", limit=2)
    assert keys(first.entries) == ITEMS[:2]
    last = keyspace.scan_page("item/", limit=2, cursor=first.cursor)
    assert (keys(last.entries), last.cursor) == (ITEMS[2:], None)
    assert failure(lambda: keyspace.scan_page("i", cursor=first.cursor)).reason == "CURSOR_MISMATCH"
    matching = keyspace.scan_page(start="a", end="z", pattern="*/[12]", keys_only=True, reverse=True)
    assert keys(matching.entries) == [b"item/2", b"item/1"]


def user_keys(keyspace: kv.Keyspace) -> None:
    with keyspace.lease(60):
        assert (keyspace.count(), keyspace.count(user_keys_only=True)) == (4, 3)
        assert keys(keyspace.scan(user_keys_only=True)) == ITEMS
        assert keys(keyspace.scan_page(user_keys_only=True).entries) == ITEMS


def transactions(keyspace: kv.Keyspace) -> None:
    keyspace.put("session", "empty", ttl=HOUR)
    with keyspace.lock("checkout", ttl=60) as lock:

        def checkout(tx: kv.Transaction) -> list[kv.Entry]:
            tx.require(lock.guard)
            tx.add("stock", 2, min=0, max=5)
            tx.add("visits", 1, ttl=HOUR)
            tx.put("session", "full", keep_ttl=True)
            return tx.scan("item/", limit=2, reverse=True)

        assert keys(keyspace.transaction(checkout)) == [b"item/3", b"item/2"]
    for expiring in ("session", "visits"):
        assert 0 < (keyspace.time_to_live(expiring) or 0) <= HOUR


def refusals(keyspace: kv.Keyspace) -> None:
    def oversell(tx: kv.Transaction) -> None:
        tx.add("stock", -3, min=0)

    def sell_unguarded(tx: kv.Transaction) -> None:
        tx.require(kv.Condition("stock", exists=False))
        tx.put("sold", "1")

    violation = failure(lambda: keyspace.transaction(oversell))
    assert isinstance(violation, kv.OutOfBoundsError)
    assert (violation.key, violation.operation, violation.current) == (b"stock", 0, 2)
    assert failure(lambda: keyspace.transaction(sell_unguarded)).reason == "REFUSED"
    assert issubclass(kv.DeadlineExceededError, TimeoutError)


def redelivery(keyspace: kv.Keyspace) -> None:
    with keyspace.consumer("mails", prefix="order/", partitions=1) as mails:
        keyspace.put("order/1", "paid")
        first = mails.receive(60)
        assert first and first.attempt == 1
        first.release()
        second = mails.receive(60)
        assert second and second.attempt == 2
        assert second.acknowledge()


async def sell(tx: kv.AsyncTransaction) -> list[kv.Entry]:
    tx.require(kv.Condition("item/1", value="1"))
    tx.add("stock", -1, min=0)
    tx.put("session", "paid", keep_ttl=True)
    return await tx.scan("item/", limit=1, reverse=True)


async def with_asyncio() -> None:
    async with kv.AsyncClient(ENDPOINTS, tls=TLS, token_file=TOKEN_FILE, timeout=60) as client:
        keyspace = client.keyspace("calls")
        first = await keyspace.scan_page("item/", limit=2)
        assert keys((await keyspace.scan_page("item/", limit=2, cursor=first.cursor)).entries) == ITEMS[2:]
        assert keys(await keyspace.transaction(sell)) == ITEMS[2:]
        found = [entry.key async for entry in keyspace.scan(user_keys_only=True)]
        assert found == [*ITEMS, b"order/1", b"session", b"stock", b"visits"]
        assert await keyspace.count(user_keys_only=True) == len(found)
        async with keyspace.consumer("mails", prefix="order/", partitions=1) as mails:
            await keyspace.put("order/2", "paid")
            delivery = await mails.receive(60)
            assert delivery and delivery.attempt == 1
            assert await delivery.acknowledge()


def main() -> None:
    ordered_keys()
    with kv.Client(ENDPOINTS, tls=TLS, token_file=TOKEN_FILE, timeout=60) as client:
        for use in (pages, user_keys, transactions, refusals, redelivery):
            use(client.keyspace("calls"))
    asyncio.run(with_asyncio())
    print("OK")


main()
