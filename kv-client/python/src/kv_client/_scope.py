"""The context of a request: the client's state, the keyspace's routes, and whether the caller blocks or awaits."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic

from ._core import Core
from ._fan_out import Demand, FanOut
from ._route_cache import RouteCache
from ._routes import Identity
from ._waiting import ASYNCIO, Wait


class Scope:
    """See the module."""

    def __init__(self, core: Core, routes: RouteCache, wait: Wait, identity: Identity | None = None) -> None:
        self.core = core
        self.routes = routes
        self.wait = wait
        self.identity = identity
        """The only keyspace that may serve requests. Without one, they follow the name."""
        # A shard's own keyspace needs no name, which keeps the common requests short.
        self.wire_name = "" if routes.keyspace == "default" else routes.keyspace

    def behind(self) -> Scope:
        """The same, for what runs in the background."""
        return Scope(self.core, self.routes, ASYNCIO, self.identity)

    def bound_to(self, identity: Identity) -> Scope:
        return Scope(self.core, self.routes, self.wait, identity)

    def check_open(self) -> None:
        if self.core.closed.value:
            raise self.core.closed_error()

    async def pause(self, seconds: float) -> None:
        """Ends early if the client is closed."""
        if seconds > 0:
            await self.wait(monotonic() + seconds, self.core.closed)

    async def each[T, R](
        self,
        items: Sequence[T],
        read: Callable[[Scope, T], Awaitable[R]],
        demand_of: Callable[[T], Demand] = lambda _: Demand(),
    ) -> list[R]:
        """Reads at the same time. A thread cannot do that by itself, so it is done in the background."""
        if len(items) < 2:
            return [await read(self, item) for item in items]
        fan_out = FanOut[int]()
        for index, item in enumerate(items):
            fan_out.add(demand_of(item), index)
        behind = self.behind()
        job = self.core.background.spawn(_gather(fan_out, lambda index: read(behind, items[index])))
        try:
            return await job.result(self.wait)
        finally:
            job.cancel()


async def _gather[R](fan_out: FanOut[int], read: Callable[[int], Awaitable[R]]) -> list[R]:
    """Reads each index as soon as it may start. The first error cancels the other reads."""
    results: dict[int, R] = {}
    in_flight: dict[asyncio.Future[R], tuple[Demand, int]] = {}
    finished = asyncio.Queue[asyncio.Future[R]]()
    try:
        while True:
            for demand, index in iter(fan_out.start, None):
                task: asyncio.Future[R] = asyncio.ensure_future(read(index))
                task.add_done_callback(finished.put_nowait)
                in_flight[task] = demand, index
            if not in_flight:
                return [results[index] for index in range(len(results))]
            task = await finished.get()
            demand, index = in_flight.pop(task)
            results[index] = task.result()
            fan_out.finish(demand)
    finally:
        for task in in_flight:
            task.cancel()
