"""A service keeps all keys that begin with `config:` in memory, with asyncio."""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from kv_client import AsyncClient, Entry, PositionCollectedError


async def configurations(client: AsyncClient) -> AsyncGenerator[dict[bytes, Entry]]:
    """Yields the current settings, and again after each change."""
    while True:
        with suppress(PositionCollectedError):
            # The watch begins before the scan, so that nothing is missed in between.
            async with client.watch(prefix="config:") as changes:
                known = {entry.key: entry async for entry in client.scan("config:")}
                yield known
                async for events in changes:
                    for event in events:
                        if event.key in known and event.version <= known[event.key].version:
                            continue
                        if event.value is None:
                            known.pop(event.key, None)
                        else:
                            known[event.key] = Entry(event.key, event.value, event.version)
                    yield known


def show(known: dict[bytes, Entry]) -> None:
    timeout = known.get(b"config:timeout")
    print(f"timeout is {timeout.text if timeout else 'not set'}")


async def main() -> None:
    async with AsyncClient(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001")) as client:
        await client.put("config:timeout", "30")
        async with aclosing(configurations(client)) as states:
            show(await anext(states))
            await client.put("config:timeout", "60")
            show(await anext(states))
            await client.delete("config:timeout")
            show(await anext(states))


asyncio.run(main())
