"""The objects that the asyncio client returns: transactions, watches, leases, locks, elections and consumers.

Not here: the calls that create them (aio), their non-blocking methods (shared).
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from math import inf
from time import monotonic
from typing import cast

from . import _arguments as arguments
from ._opening import Opening
from ._requests import lock as locks
from ._requests.election import LeaderChanges, leader_of
from ._requests.transaction import Run, too_slow, transact
from ._shared import (
    ConsumerBase,
    DeliveryBase,
    ElectionBase,
    LeaderWatchBase,
    LeaseBase,
    LockBase,
    TransactionBase,
    WatchBase,
)
from .data import (
    Condition,
    Data,
    Entry,
    Event,
    Leader,
    Operation,
    Seconds,
    Written,
)


class AsyncTransaction(TransactionBase):
    """The handle through which a transaction's function reads and writes."""

    async def get(self, key: Data) -> Entry | None:
        """Reads a key. Reads are repeatable and see the transaction's own writes, which have version 0."""
        return await self._run.get(key)

    async def scan(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", limit: int | None = None, reverse: bool = False
    ) -> list[Entry]:
        """Reads up to 4,000 keys in order. A concurrent insert into the range is a conflict (no phantoms).

        In a hash keyspace, the range must be within one hash tag, and `reverse` is not possible.
        """
        return await self._run.scan((prefix, start, end), limit, reverse)


async def call_function[T](function: Callable[[AsyncTransaction], Awaitable[T]], one: Run) -> T:
    """Calls the application's function for one attempt of a transaction."""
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


class AsyncWatch(WatchBase):
    """An iterator that yields the events of one commit at a time. Reconnects indefinitely if its node fails."""

    async def poll(self, timeout: Seconds) -> list[Event] | None:
        """Returns the next commit, or None on timeout or if the watch is closed."""
        return await self._watching.next(monotonic() + arguments.patience(timeout, "timeout"))

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> list[Event]:
        if (events := await self._watching.next(inf)) is None:
            raise StopAsyncIteration
        return events

    async def __aenter__(self) -> AsyncWatch:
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

    async def __aenter__(self) -> AsyncLease:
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

    async def __aenter__(self) -> AsyncLock:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._kept.leave()


class AsyncLeaderWatch(LeaderWatchBase):
    """Yields the current leader and then each change, with None for no leader. A slow reader skips past terms."""

    def __aiter__(self) -> AsyncLeaderWatch:
        return self

    async def __anext__(self) -> Leader | None:
        if not await self._changes.advance():
            raise StopAsyncIteration
        return self._changes.leader

    async def __aenter__(self) -> AsyncLeaderWatch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class AsyncElection(ElectionBase):
    """A leader election. Candidates of all languages, and `kvctl elect`, lead in the order in which they campaigned."""

    def campaign(self, value: str, *, ttl: Seconds = 10.0, wait: Seconds | None = None) -> Opening[AsyncLock]:
        """Waits to be elected, and raises LockBusyError after `wait`. Releasing the returned lock resigns.

        Observers see `value`, such as this process's address. The term ends if no renewal succeeds within `ttl`.
        """
        owner = arguments.text(value, "value")

        async def begin() -> AsyncLock:
            return AsyncLock(
                self._handle, await locks.acquire(self._scope(), self._queue, "exclusive", owner, ttl, wait)
            )

        return Opening(begin())

    async def leader(self, *, timeout: Seconds | None = None) -> Leader | None:
        """Returns the current leader, or None if there is no candidate."""
        scope = self._scope()
        return leader_of(await locks.claims(scope, self._queue, scope.core.deadline(timeout)))

    def observe(self) -> AsyncLeaderWatch:
        """Follows the leader without campaigning."""
        return AsyncLeaderWatch(self._handle, LeaderChanges(self._scope(), self._queue))


class AsyncDelivery(DeliveryBase):
    """Changes from one partition, which delivers nothing else until they are acknowledged or released.

    An acknowledgement raises an error with the reason REFUSED if the partition has moved to another member. Any error
    releases the delivery.
    """

    async def acknowledge(
        self, operations: Iterable[Operation] = (), *, when: Iterable[Condition] = (), timeout: Seconds | None = None
    ) -> Written:
        """Acknowledges the changes, atomically with the operations, which therefore take effect exactly once.

        If a condition fails, nothing is written or acknowledged, and the caller may try again. A batch has at most 64
        adds, fewer than a delivery may have changes, so sum the adds to each key.
        """
        return await self._pending.acknowledge(operations, when, self._scope, self._scope.core.deadline(timeout))

    async def transaction[T](
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Seconds | None = None
    ) -> T:
        """Runs a transaction in the consumer's keyspace, whose commit also acknowledges the changes."""

        async def call(one: Run) -> T:
            await self._pending.acknowledge_in(one)
            return await call_function(function, one)

        try:
            return await transact(self._scope, call, self._scope.core.deadline(timeout))
        finally:
            self.release()

    async def __aenter__(self) -> AsyncDelivery:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.release()


class AsyncConsumer(ConsumerBase):
    """A member of a consumer group. Iteration yields deliveries, and releases each when the loop continues."""

    async def receive(self, timeout: Seconds | None = None) -> AsyncDelivery | None:
        """Returns the next delivery, or None on timeout or after `leave`. Concurrent callers get different partitions.

        Raises if a partition cannot be read; the member continues. After PositionCollectedError, reset the group.
        If the group was created again with another definition, the reason is REFUSED: leave it and join again.
        """
        pending = await self._consuming.receive(timeout)
        return None if pending is None else AsyncDelivery(self, pending)

    async def leave(self) -> None:
        """Leaves the group and releases this member's partitions. Unacknowledged changes go to other members."""
        await self._consuming.leave()

    async def __aiter__(self) -> AsyncIterator[AsyncDelivery]:
        while delivery := await self.receive():
            try:
                yield delivery
            finally:
                delivery.release()

    async def __aenter__(self) -> AsyncConsumer:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.leave()
