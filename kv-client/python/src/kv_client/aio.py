"""The asyncio client. Each call runs in the caller's task.

Not here: the blocking client (blocking), the common base classes (shared).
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
    """The handle through which a transaction's function reads and writes."""

    async def get(self, key: Data) -> Entry | None:
        """Reads a key. Reads are repeatable and see the transaction's own writes, which have version 0."""
        return await self._run.get(key)

    async def scan(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", limit: int | None = None
    ) -> list[Entry]:
        """Reads up to 4,000 keys in order. A concurrent insert into the range is a conflict (no phantoms).

        In a hash keyspace, the range must be within one hash tag.
        """
        return await self._run.scan((prefix, start, end), limit)


class AsyncWatch(WatchBase):
    """An iterator that yields the events of one commit at a time. Reconnects indefinitely if its node fails."""

    async def poll(self, timeout: Seconds) -> list[Event] | None:
        """Returns the next commit, or None on timeout or if the watch is closed."""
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
    """A lease, which is renewed until it is revoked, its `async with` block exits, or the client is closed."""

    async def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lease has ended or may have expired. Returns False on timeout."""
        return await self._kept.wait_lost(timeout)

    async def revoke(self) -> None:
        """Revokes the lease, and its keys are deleted within about a second. On failure, retry or let it expire."""
        await self._kept.end()

    async def __aenter__(self) -> "AsyncLease":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._kept.leave()


class AsyncLock(LockBase):
    """A distributed lock, held until it is released, its `async with` block exits, or it expires without renewal."""

    async def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lock is lost or may have expired. Returns False on timeout."""
        return await self._kept.wait_lost(timeout)

    async def release(self) -> None:
        """Releases the lock. On failure, retry or let it expire."""
        await self._kept.end()

    async def __aenter__(self) -> "AsyncLock":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._kept.leave()


class AsyncKeyspace(KeyspaceBase):
    """The operations on one keyspace. A call's `timeout` overrides the client's and includes all retries."""

    async def get(self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None) -> Entry | None:
        """Reads a key. Returns None if it does not exist."""
        scope, deadline = self._begin(timeout)
        return await reads.get(scope, key, read, deadline)

    async def get_many(
        self, keys: Iterable[Data], *, read: Read = "linearizable", timeout: Seconds | None = None
    ) -> list[Entry | None]:
        """Reads keys from any shards, in request order. Read at a snapshot for a consistent view of all keys."""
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
        """Iterates over the keys with a prefix, or in `[start, end)`, fetching pages on demand.

        The timeout applies to each page. A range keyspace returns keys in order. A hash keyspace orders them by slot,
        and by key within a slot.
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
        """Writes a key, optionally with a TTL or attached to a lease, and returns its new version."""
        scope, deadline = self._begin(timeout)
        return await writes.put(scope, key, value, arguments.expiry(ttl, lease), deadline)

    async def delete(self, key: Data, *, timeout: Seconds | None = None) -> Deleted:
        """Deletes a key. A missing key is not an error."""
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
        """Writes the condition's key if the condition holds. A value of None deletes the key."""
        scope, deadline = self._begin(timeout)
        return await writes.compare_and_set(scope, condition, value, arguments.expiry(ttl, lease), deadline)

    async def batch(
        self, operations: Iterable[Put | Delete], *, when: Iterable[Condition] = (), timeout: Seconds | None = None
    ) -> Written:
        """Applies all operations atomically if all conditions hold, and none otherwise. The keys may span shards."""
        scope, deadline = self._begin(timeout)
        return await writes.batch(scope, operations, when, deadline)

    async def expire(self, key: Data, ttl: Seconds | None, *, timeout: Seconds | None = None) -> bool:
        """Sets a key's TTL, or removes it with None, creating a new version. Returns whether the key exists."""
        scope, deadline = self._begin(timeout)
        return await writes.expire(scope, key, arguments.expiry(ttl), deadline)

    async def time_to_live(
        self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None
    ) -> float | None:
        """Returns a key's remaining TTL in seconds, `math.inf` if it has none, or None if the key does not exist."""
        scope, deadline = self._begin(timeout)
        return await reads.time_to_live(scope, key, read, deadline)

    async def snapshot(self, keep: Seconds = 60.0, *, timeout: Seconds | None = None) -> Snapshot:
        """Takes a snapshot of the keyspace to pass as `read`. It stays readable for `keep`, at most one hour."""
        scope, deadline = self._begin(timeout)
        return await reads.snapshot(scope, keep, deadline)

    async def transaction(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Seconds | None = None
    ) -> T:
        """Runs a function as a serializable transaction and returns its result.

        The function is retried on a conflict, so it should have no side effects. The timeout covers all retries. If the
        function raises, nothing is written.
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
        """Watches a key, a prefix, a range or all keys, starting now or `after` the position of an earlier watch.

        `previous` requires a keyspace with retention. The timeout applies only to starting the watch.
        """
        scope, deadline = self._begin(timeout)
        asked = start_of(key, (prefix, start, end), keys_only, previous)

        async def begin() -> AsyncWatch:
            return AsyncWatch(self._handle, await Watching.begin(scope, asked, after, deadline))

        return Opening(begin())

    def lease(self, ttl: Seconds = 10.0, *, owner: str | None = None) -> Opening[AsyncLease]:
        """Grants a lease that expires if it is not renewed within `ttl`, which is at least one second."""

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
        """Acquires a lock in FIFO order. Raises LockBusyError if it is not granted within `wait`.

        The holder loses the lock if no renewal succeeds within `ttl`. Locks are not reentrant.
        """

        async def begin() -> AsyncLock:
            return AsyncLock(self._handle, await locks.acquire(self._scope(), name, mode, owner, ttl, wait))

        return Opening(begin())

    async def claims(self, name: str, *, timeout: Seconds | None = None) -> list[Claim]:
        """Returns the holders and waiters of a lock in queue order."""
        scope, deadline = self._begin(timeout)
        return await locks.claims(scope, name, deadline)


class AsyncClient(ClientBase, AsyncKeyspace):
    """An asyncio client for a cluster. Tasks of any event loop can share it, even in a forked child."""

    _IS_BLOCKING = False

    def keyspace(self, name: str) -> AsyncKeyspace:
        """Returns another keyspace that shares this client's connections."""
        return AsyncKeyspace(self._handle, name)

    async def connect(self) -> None:
        """Connects now, as `async with` does. Raises UnreachableError if no node responds."""
        await reach(self._scope())

    async def close(self) -> None:
        """Closes all connections and stops all threads.

        Pending calls fail. Leases and locks that are still held are left to expire.
        """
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
