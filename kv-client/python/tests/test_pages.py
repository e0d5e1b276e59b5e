"""Pages, scans without internal rows, and reads of a keyspace that was created again, mostly against a real node."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import kv_client as kv
from fakes import ADDRESS, LIMITS, PATIENT, Fake


def pages(keys: kv.Keyspace, **options: Any) -> list[list[bytes]]:  # noqa: ANN401 - those of scan_page
    found = [keys.scan_page(**options)]
    while found[-1].cursor is not None:
        found.append(keys.scan_page(cursor=found[-1].cursor, **options))
    return [[entry.key for entry in page.entries] for page in found if page.entries]


def test_pages_of_a_hash_keyspace_are_full_and_continue_in_another_client(real: kv.Client) -> None:
    async def page_after(cursor: str | None) -> kv.Page:
        async with kv.AsyncClient(ADDRESS, **LIMITS) as other:
            return await other.scan_page("paged:", limit=10, cursor=cursor)

    real.batch(kv.Put(f"paged:{number}", "") for number in range(25))
    keys = [entry.key for entry in real.scan("paged:")]
    assert pages(real, prefix="paged:", limit=10) == [keys[:10], keys[10:20], keys[20:]]
    second = asyncio.run(page_after(real.scan_page("paged:", limit=10, cursor="").cursor))
    assert [entry.key for entry in second.entries] == keys[10:20]
    with pytest.raises(kv.KvError) as raised:
        real.scan_page("other:", cursor=second.cursor)
    assert raised.value.reason == "CURSOR_MISMATCH"


def test_pages_take_the_options_of_a_scan(shop: kv.Keyspace) -> None:
    shop.batch(kv.Put(key, "value") for key in "abcxyz")
    assert pages(shop, pattern="[^b]", limit=2, reverse=True) == [[b"z", b"y"], [b"x", b"c"], [b"a"]]
    assert [entry.value for entry in shop.scan_page(start="y", keys_only=True).entries] == [b"", b""]
    assert shop.scan_page(start="b", end="a") == kv.Page([], None)


@pytest.mark.parametrize(
    "options", [{"limit": 0}, {"limit": 10_001}, {"limit": None}, {"cursor": "A"}, {"cursor": b"AA"}]
)
def test_an_invalid_page_is_not_requested(fake: Fake, client: kv.Client, options: dict[str, Any]) -> None:
    with pytest.raises(kv.InvalidRequestError, match=next(iter(options))):
        client.scan_page(**options)
    assert fake.sent() == []


def test_scans_and_counts_can_omit_internal_rows(shop: kv.Keyspace) -> None:
    with shop.lease(PATIENT) as lease, shop.lock("a", ttl=PATIENT):
        shop.put("mine", "", lease=lease)
        assert shop.count() >= 4
        assert shop.count(user_keys_only=True) == 1
        assert [entry.key for entry in shop.scan(user_keys_only=True)] == [b"mine"]
        assert pages(shop, limit=1, user_keys_only=True) == [[b"mine"]]


@pytest.mark.parametrize(
    "read",
    [
        lambda client: list(client.scan(user_keys_only=True)),
        lambda client: client.scan_page(user_keys_only=True),
        lambda client: client.count(user_keys_only=True),
    ],
)
def test_a_node_that_ignores_user_keys_only_is_not_believed(
    fake: Fake, client: kv.Client, read: Callable[[kv.Client], object]
) -> None:
    fake.tell("older")
    with pytest.raises(kv.KvError, match="cannot omit internal rows"):
        read(client)


def recreate(name: str, *keys: str, kind: kv.KeyspaceKind = "range") -> None:
    """Through another client, so that the test's client keeps its routes."""
    with kv.Client(ADDRESS, **LIMITS) as other:
        other.delete_keyspace(name)
        other.create_keyspace(name, kind=kind, shards=1 if kind == "hash" else None).batch(
            kv.Put(key, "") for key in keys
        )


@pytest.mark.parametrize(
    "count",
    [
        lambda keys: len(list(keys.scan("new"))),
        lambda keys: keys.count("new"),
        lambda keys: len(keys.scan_page("new").entries),
        lambda keys: len(list(filter(None, keys.get_many(["new", "old"])))),
        lambda keys: keys.delete_prefix("new").deleted,
        lambda keys: len(keys.transaction(lambda tx: tx.scan("new", reverse=True))),
    ],
)
def test_the_first_read_after_a_recreation_follows_the_name(
    real: kv.Client, name: str, count: Callable[[kv.Keyspace], int]
) -> None:
    recreate(name, "old", kind="hash")
    assert real.keyspace(name).get("old")
    recreate(name, "new")
    assert count(real.keyspace(name)) == 1


def test_a_scan_does_not_continue_in_the_next_keyspace_of_its_name(real: kv.Client, name: str) -> None:
    recreate(name, "a", "b")
    entries = real.keyspace(name).scan(page_size=1)
    assert next(entries).key == b"a"
    recreate(name, "a", "c")
    with pytest.raises(kv.KvError, match="was deleted and created again"):
        next(entries)


def test_a_transaction_on_a_snapshot_does_not_read_the_next_keyspace_of_its_name(real: kv.Client, name: str) -> None:
    def audit(tx: kv.Transaction) -> None:
        runs.append(tx.get("a"))
        if len(runs) == 1:
            bank.put("a", "changed")
        else:
            recreate(name, "a", "b")
        assert tx.get("b")

    runs: list[object] = []
    recreate(name, "a", "b")
    bank = real.keyspace(name)
    with pytest.raises(kv.KvError, match="was deleted and created again") as raised:
        bank.transaction(audit)
    assert (raised.value.reason, len(runs)) == ("REFUSED", 2)
