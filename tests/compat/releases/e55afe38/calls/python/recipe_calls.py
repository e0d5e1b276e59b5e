"""Uses the calls that release e55afe38 added to the Python client, blocking and with asyncio, and prints OK."""

import asyncio
import os
from pathlib import Path

import kv_client as kv

ENDPOINTS = os.environ["KV_ENDPOINTS"].split(",")
TLS = kv.Tls(Path(os.environ["CA_FILE"]).read_bytes())
TOKEN_FILE = os.environ["TOKEN_FILE"]
RANGE: kv.KeyspaceKind = "range"


def blocking(client: kv.Client) -> None:
    users = client.create_keyspace("users", kind=RANGE, split_keys=["m"], replicas=3, retention=3600)
    client.create_keyspace("users", kind=RANGE, if_not_exists=True)
    try:
        client.create_keyspace("users")
    except kv.AlreadyExistsError:
        pass
    else:
        raise AssertionError("a keyspace was created twice")
    info: kv.KeyspaceInfo = next(one for one in client.keyspaces() if one.name == "users")
    assert (info.kind, info.shards, info.replicas, info.retention) == (RANGE, 2, 3, 3600)
    for key in ("ann:name", "ann:mail", "zoe:name"):
        users.put(key, "1")
    assert [entry.key for entry in users.scan(pattern="*:name")] == [b"ann:name", b"zoe:name"]
    assert users.count(pattern="ann:*") == 2
    assert client.delete_keyspace("users") and not client.delete_keyspace("nowhere")


async def with_asyncio() -> None:
    async with kv.AsyncClient(ENDPOINTS, tls=TLS, token_file=TOKEN_FILE, timeout=60) as client:
        carts = await client.create_keyspace("carts", kind="hash", shards=1)
        await carts.put("cart:7:apple", "2")
        assert [entry.key async for entry in carts.scan(pattern="*:apple")] == [b"cart:7:apple"]
        assert await carts.count(pattern="*:pear") == 0
        assert "carts" in [info.name for info in await client.keyspaces()]
        assert await client.delete_keyspace("carts")


def main() -> None:
    with kv.Client(ENDPOINTS, tls=TLS, token_file=TOKEN_FILE, timeout=60) as client:
        blocking(client)
    asyncio.run(with_asyncio())
    print("OK")


main()
