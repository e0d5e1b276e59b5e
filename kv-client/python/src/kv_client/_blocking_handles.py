"""The objects that the blocking client returns: transactions, watches, leases, locks, elections and consumers.

Not here: the calls that create them (blocking), their non-blocking methods (shared).
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from math import inf
from time import monotonic

from . import _arguments as arguments
from ._requests import lock as locks
from ._requests.election import LeaderChanges, leader_of
from ._requests.transaction import Run, transact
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
from ._waiting import run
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


class Transaction(TransactionBase):
    """The handle through which a transaction's function reads and writes."""

    def get(self, key: Data) -> Entry | None:
        """Reads a key. Reads are repeatable and see the transaction's own writes, which have version 0."""
        return run(self._run.get(key))

    def scan(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", limit: int | None = None, reverse: bool = False
    ) -> list[Entry]:
        """Reads up to 4,000 keys in order. A concurrent insert into the range is a conflict (no phantoms).

        In a hash keyspace, the range must be within one hash tag, and `reverse` is not possible.
        """
        return run(self._run.scan((prefix, start, end), limit, reverse))


async def call_function[T](function: Callable[[Transaction], T], one: Run) -> T:
    """Calls the application's function for one attempt of a transaction."""
    result = function(Transaction(one))
    if inspect.iscoroutine(result):
        result.close()
        raise arguments.invalid("function", "is a coroutine function, which needs an AsyncClient")
    return result


class Watch(WatchBase):
    """An iterator that yields the events of one commit at a time. Reconnects indefinitely if its node fails."""

    def poll(self, timeout: Seconds) -> list[Event] | None:
        """Returns the next commit, or None on timeout or if the watch is closed."""
        return run(self._watching.next(monotonic() + arguments.patience(timeout, "timeout")))

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> list[Event]:
        if (events := run(self._watching.next(inf))) is None:
            raise StopIteration
        return events

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lease(LeaseBase):
    """A lease, which is renewed until it is revoked, its `with` block exits, or the client is closed."""

    def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lease has ended or may have expired. Returns False on timeout."""
        return run(self._kept.wait_lost(timeout))

    def revoke(self) -> None:
        """Revokes the lease, and its keys are deleted within about a second. On failure, retry or let it expire."""
        run(self._kept.end())

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, *_: object) -> None:
        run(self._kept.leave())


class Lock(LockBase):
    """A distributed lock, held until it is released, its `with` block exits, or it expires without renewal."""

    def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lock is lost or may have expired. Returns False on timeout."""
        return run(self._kept.wait_lost(timeout))

    def release(self) -> None:
        """Releases the lock. On failure, retry or let it expire."""
        run(self._kept.end())

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, *_: object) -> None:
        run(self._kept.leave())


class LeaderWatch(LeaderWatchBase):
    """Yields the current leader and then each change, with None for no leader. A slow reader skips past terms."""

    def __iter__(self) -> LeaderWatch:
        return self

    def __next__(self) -> Leader | None:
        if not run(self._changes.advance()):
            raise StopIteration
        return self._changes.leader

    def __enter__(self) -> LeaderWatch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Election(ElectionBase):
    """A leader election. Candidates of all languages, and `kvctl elect`, lead in the order in which they campaigned."""

    def campaign(self, value: str, *, ttl: Seconds = 10.0, wait: Seconds | None = None) -> Lock:
        """Waits to be elected, and raises LockBusyError after `wait`. Releasing the returned lock resigns.

        Observers see `value`, such as this process's address. The term ends if no renewal succeeds within `ttl`.
        """
        owner = arguments.text(value, "value")
        return Lock(self._handle, run(locks.acquire(self._scope(), self._queue, "exclusive", owner, ttl, wait)))

    def leader(self, *, timeout: Seconds | None = None) -> Leader | None:
        """Returns the current leader, or None if there is no candidate."""
        scope = self._scope()
        return leader_of(run(locks.claims(scope, self._queue, scope.core.deadline(timeout))))

    def observe(self) -> LeaderWatch:
        """Follows the leader without campaigning."""
        return LeaderWatch(self._handle, LeaderChanges(self._scope(), self._queue))


class Delivery(DeliveryBase):
    """Changes from one partition, which delivers nothing else until they are acknowledged or released.

    An acknowledgement raises an error with the reason REFUSED if the partition has moved to another member. Any error
    releases the delivery.
    """

    def acknowledge(
        self, operations: Iterable[Operation] = (), *, when: Iterable[Condition] = (), timeout: Seconds | None = None
    ) -> Written:
        """Acknowledges the changes, atomically with the operations, which therefore take effect exactly once.

        If a condition fails, nothing is written or acknowledged, and the caller may try again. A batch has at most 64
        adds, fewer than a delivery may have changes, so sum the adds to each key.
        """
        return run(self._pending.acknowledge(operations, when, self._scope, self._scope.core.deadline(timeout)))

    def transaction[T](self, function: Callable[[Transaction], T], *, timeout: Seconds | None = None) -> T:
        """Runs a transaction in the consumer's keyspace, whose commit also acknowledges the changes."""

        async def call(one: Run) -> T:
            await self._pending.acknowledge_in(one)
            return await call_function(function, one)

        try:
            return run(transact(self._scope, call, self._scope.core.deadline(timeout)))
        finally:
            self.release()

    def __enter__(self) -> Delivery:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class Consumer(ConsumerBase):
    """A member of a consumer group. Iteration yields deliveries, and releases each when the loop continues."""

    def receive(self, timeout: Seconds | None = None) -> Delivery | None:
        """Returns the next delivery, or None on timeout or after `leave`. Concurrent callers get different partitions.

        Raises if a partition cannot be read; the member continues. After PositionCollectedError, reset the group.
        If the group was created again with another definition, the reason is REFUSED: leave it and join again.
        """
        pending = run(self._consuming.receive(timeout))
        return None if pending is None else Delivery(self, pending)

    def leave(self) -> None:
        """Leaves the group and releases this member's partitions. Unacknowledged changes go to other members."""
        run(self._consuming.leave())

    def __iter__(self) -> Iterator[Delivery]:
        while delivery := self.receive():
            try:
                yield delivery
            finally:
                delivery.release()

    def __enter__(self) -> Consumer:
        return self

    def __exit__(self, *_: object) -> None:
        self.leave()
