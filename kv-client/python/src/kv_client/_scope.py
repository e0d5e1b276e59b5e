"""The context of a request: the client's state, the keyspace's routes, and whether the caller blocks or awaits."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic

from ._core import Core
from ._route_cache import RouteCache
from ._waiting import ASYNCIO, Wait

FAN_OUT_MAX = 16
"""Requests of one call that are under way at once."""


class Scope:
    """See the module."""

    def __init__(self, core: Core, routes: RouteCache, wait: Wait) -> None:
        self.core = core
        self.routes = routes
        self.wait = wait
        # A shard's own keyspace needs no name, which keeps the common requests short.
        self.wire_name = "" if routes.keyspace == "default" else routes.keyspace

    def behind(self) -> Scope:
        """The same, for what runs in the background."""
        return Scope(self.core, self.routes, ASYNCIO)

    def check_open(self) -> None:
        if self.core.closed.value:
            raise self.core.closed_error()

    async def pause(self, seconds: float) -> None:
        """Ends early if the client is closed."""
        if seconds > 0:
            await self.wait(monotonic() + seconds, self.core.closed)

    async def each[T, R](self, items: Sequence[T], read: Callable[[Scope, T], Awaitable[R]]) -> list[R]:
        """Reads at the same time. A thread cannot do that by itself, so it is done in the background."""
        if len(items) < 2:
            return [await read(self, item) for item in items]
        job = self.core.background.spawn(self.behind()._gather(items, read))
        try:
            return await job.result(self.wait)
        finally:
            job.cancel()

    async def _gather[T, R](self, items: Sequence[T], read: Callable[[Scope, T], Awaitable[R]]) -> list[R]:
        room = asyncio.Semaphore(FAN_OUT_MAX)

        async def one(item: T) -> R:
            async with room:
                return await read(self, item)

        tasks = [asyncio.create_task(one(item)) for item in items]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
