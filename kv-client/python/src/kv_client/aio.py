"""The client for asyncio. Each call runs the mechanism in the caller's own task.

Not here: the same for threads (blocking), what both have in common (shared).
"""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from math import inf
from time import monotonic
from typing import TypeVar, cast

from . import _arguments as arguments
from ._execute import reach
from ._opening import Opening
from ._requests import lease as leases
from ._requests import lock as locks
from ._requests import reads, writes
from ._requests.scan import PAGE_SIZE, Scan
from ._requests.transaction import Run, too_slow, transact
from ._requests.watch import Watching, start_of
from ._shared import ClientBase, KeyspaceBase, LeaseBase, LockBase, TransactionBase, WatchBase
from ._waiting import ASYNCIO, Cell
from .data import (
    Claim,
    Condition,
    Data,
    Delete,
    Deleted,
    Entry,
    Event,
    HasId,
    LockMode,
    Put,
    Read,
    Seconds,
    Snapshot,
    Written,
)

T = TypeVar("T")


class AsyncTransaction(TransactionBase):
    """What a transaction's function reads and writes by."""

    async def get(self, key: Data) -> Entry | None:
        """Reads a key as it was when it was first read, or as this transaction wrote it, which has version 0."""
        return await self._run.get(key)

    async def scan(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", limit: int | None = None
    ) -> list[Entry]:
        """Reads up to 4,000 keys in order, and goes by those that are missing too.

        In a hash keyspace they need one tag.
        """
        return await self._run.scan((prefix, start, end), limit)


class AsyncWatch(WatchBase):
    """Iterating gives the events of one commit at a time. It goes on at another node for as long as that takes."""

    async def poll(self, timeout: Seconds) -> list[Event] | None:
        """The next commit; None if none came in this time, or the watch is closed."""
        return await self._watching.next(monotonic() + arguments.patience(timeout, "timeout"))

    def __aiter__(self) -> "AsyncWatch":
        return self

    async def __anext__(self) -> list[Event]:
        if (events := await self._watching.next(inf)) is None:
            raise StopAsyncIteration
        return events

    async def __aenter__(self) -> "AsyncWatch":
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class AsyncLease(LeaseBase):
    """It is renewed until it is revoked, its `async with` is left, or the client is closed."""

    async def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until it is over, or nobody can tell any more that it is not; false if the time was up before."""
        return await self._kept.wait_lost(timeout)

    async def revoke(self) -> None:
        """Ends it; its keys are deleted within about a second. If this fails, call it again or let it expire."""
        await self._kept.end()

    async def __aenter__(self) -> "AsyncLease":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._kept.leave()


class AsyncLock(LockBase):
    """It is held until it is released, its `async with` is left, or the cluster does not hear of it in time."""

    async def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until it is lost, or nobody can tell any more that it is not; false if the time was up before."""
        return await self._kept.wait_lost(timeout)

    async def release(self) -> None:
        """Gives it to the next. If this fails, call it again, or the next has it once it has expired."""
        await self._kept.end()

    async def __aenter__(self) -> "AsyncLock":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._kept.leave()


class AsyncKeyspace(KeyspaceBase):
    """The keys of one keyspace. A call's `timeout` covers all its retries, in place of the client's."""

    async def get(self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None) -> Entry | None:
        """Reads a key; None if it does not exist."""
        scope, deadline = self._begin(timeout)
        return await reads.get(scope, key, read, deadline)

    async def get_many(
        self, keys: Iterable[Data], *, read: Read = "linearizable", timeout: Seconds | None = None
    ) -> list[Entry | None]:
        """Reads keys of any shards, in the order given. Only at a snapshot are all read at one moment."""
        scope, deadline = self._begin(timeout)
        return await reads.get_many(scope, keys, read, deadline)

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        page_size: int = PAGE_SIZE,
        keys_only: bool = False,
        read: Read = "linearizable",
        timeout: Seconds | None = None,
    ) -> AsyncIterator[Entry]:
        """Reads the keys with a prefix, or from `start` on and before `end`, as they are taken.

        The timeout is for each page.

        A range keyspace gives them in order; a hash keyspace by slot, and in order within a slot.
        """
        self._begin(timeout)
        scan = Scan((prefix, start, end), limit, page_size, keys_only, read)

        async def entries() -> AsyncIterator[Entry]:
            while not scan.is_over:
                for entry in await scan.page(*self._begin(timeout)):
                    yield entry

        return entries()

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Seconds | None = None,
        lease: HasId | int | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Writes a key, which ceases to exist after `ttl` or with a lease, and gives its version."""
        scope, deadline = self._begin(timeout)
        return await writes.put(scope, key, value, arguments.expiry(ttl, lease), deadline)

    async def delete(self, key: Data, *, timeout: Seconds | None = None) -> Deleted:
        """Deletes a key, if there is one."""
        scope, deadline = self._begin(timeout)
        return await writes.delete(scope, key, deadline)

    async def compare_and_set(
        self,
        condition: Condition,
        value: Data | None,
        *,
        ttl: Seconds | None = None,
        lease: HasId | int | None = None,
        timeout: Seconds | None = None,
    ) -> Written:
        """Writes the key of the condition if that holds. None deletes it."""
        scope, deadline = self._begin(timeout)
        return await writes.compare_and_set(scope, condition, value, arguments.expiry(ttl, lease), deadline)

    async def batch(
        self, operations: Iterable[Put | Delete], *, when: Iterable[Condition] = (), timeout: Seconds | None = None
    ) -> Written:
        """Applies all operations at one moment if all conditions hold, and else none.

        Their keys may lie in any shards.
        """
        scope, deadline = self._begin(timeout)
        return await writes.batch(scope, operations, when, deadline)

    async def expire(self, key: Data, ttl: Seconds | None, *, timeout: Seconds | None = None) -> bool:
        """Has a key cease to exist after this time, or never; false if there is none. It gets a new version."""
        scope, deadline = self._begin(timeout)
        return await writes.expire(scope, key, arguments.expiry(ttl), deadline)

    async def time_to_live(
        self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None
    ) -> float | None:
        """The seconds that a key has left; `math.inf` if it has no time of its own, and None if it does not exist."""
        scope, deadline = self._begin(timeout)
        return await reads.time_to_live(scope, key, read, deadline)

    async def snapshot(self, keep: Seconds = 60.0, *, timeout: Seconds | None = None) -> Snapshot:
        """One moment of all shards, to be given as `read` for as long as it is kept: an hour at most."""
        scope, deadline = self._begin(timeout)
        return await reads.snapshot(scope, keep, deadline)

    async def transaction(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Seconds | None = None
    ) -> T:
        """Runs a function whose reads and writes take effect together, and gives what it returned.

        It runs again if others changed what it read, so it should do nothing but read, compute and write. If it raises,
        nothing is written. The timeout is for all runs together.
        """

        async def call(one: Run) -> T:
            running = function(AsyncTransaction(one))
            if not inspect.isawaitable(cast("object", running)):
                raise arguments.invalid("function", "must be a coroutine function: write `async def`")
            # In a task of its own, so that the deadline ends it also if it waits for something else than its reads.
            task = asyncio.ensure_future(running)
            try:
                await asyncio.wait([task], timeout=one.deadline.remaining())
            finally:
                if is_late := task.cancel():
                    await asyncio.gather(task, return_exceptions=True)
            if is_late:
                raise too_slow(one)
            return task.result()

        scope, deadline = self._begin(timeout)
        return await transact(scope, call, deadline)

    def watch(
        self,
        *,
        key: Data | None = None,
        prefix: Data = b"",
        start: Data = b"",
        end: Data = b"",
        keys_only: bool = False,
        previous: bool = False,
        after: bytes | None = None,
        timeout: Seconds | None = None,
    ) -> Opening[AsyncWatch]:
        """Watches a key, a prefix, a range or all keys: from now on, or `after` the position of an earlier watch.

        `previous` needs a keyspace that keeps old versions. The timeout is for its start.
        """
        scope, deadline = self._begin(timeout)
        asked = start_of(key, (prefix, start, end), keys_only, previous)

        async def begin() -> AsyncWatch:
            return AsyncWatch(self._handle, await Watching.begin(scope, asked, after, deadline))

        return Opening(begin())

    def lease(self, ttl: Seconds = 10.0, *, owner: str | None = None) -> Opening[AsyncLease]:
        """Begins a lease, which ends once the cluster has not heard of this process for `ttl`, a second at least."""

        async def begin() -> AsyncLease:
            return AsyncLease(self._handle, *await leases.grant(self._scope(), ttl, owner))

        return Opening(begin())

    def lock(
        self,
        name: str,
        *,
        mode: LockMode = "exclusive",
        wait: Seconds | None = None,
        ttl: Seconds = 10.0,
        owner: str | None = None,
    ) -> Opening[AsyncLock]:
        """Waits for a lock, in the order of coming; raises LockBusyError if others hold it for all of `wait`.

        A holder of which the cluster has not heard for `ttl` loses it. It is not reentrant.
        """

        async def begin() -> AsyncLock:
            return AsyncLock(self._handle, await locks.acquire(self._scope(), name, mode, owner, ttl, wait))

        return Opening(begin())

    async def claims(self, name: str, *, timeout: Seconds | None = None) -> list[Claim]:
        """Who holds a lock and who waits for it, the first first."""
        scope, deadline = self._begin(timeout)
        return await locks.claims(scope, name, deadline)


class AsyncClient(ClientBase, AsyncKeyspace):
    """A connection to a cluster. It belongs to no loop: all tasks can share one, also in the child of a fork."""

    _IS_BLOCKING = False

    def keyspace(self, name: str) -> AsyncKeyspace:
        """Another keyspace, over the same connections."""
        return AsyncKeyspace(self._handle, name)

    async def connect(self) -> None:
        """Reaches the cluster now, as `async with` does, or raises UnreachableError."""
        await reach(self._scope())

    async def close(self) -> None:
        """Fails what is in flight, and ends all connections and threads. Leases and locks that are left expire."""
        closed: Cell[bool] = Cell()

        def close() -> None:
            try:
                self._handle.close()
            finally:
                closed.set(True)

        # It waits for threads, which the loop must not.
        self._handle.is_closed = True
        thread = threading.Thread(target=close, name="kv-close")
        thread.start()
        await ASYNCIO(inf, closed)
        thread.join()

    async def __aenter__(self) -> "AsyncClient":
        try:
            await self.connect()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
