"""Reads one partition of a consumer group while it is assigned to this member. Runs on the background event loop.

Invariants: a delivery follows only after the previous one is acknowledged; a reassigned partition is released as soon
as the application holds no delivery from it; a reader adopts a stored position only under the member's definition of
the group, and all its writes depend on that position's version.
"""

import asyncio
from contextlib import suppress
from math import inf
from time import monotonic

from .._background import first_of
from .._requests import reads, writes
from .._requests.lease import Kept
from .._requests.watch import Watching
from ..data import Condition, Entry, Event, Put
from ..errors import KvError
from .delivery import PendingDelivery
from .group import StaleGroupError, deliverable
from .member import Member

IDLE_CHECKPOINT_INTERVAL = 10.0
"""An idle partition stores its position this often, so that the position is not compacted."""
DELIVERY_BYTES_MAX = 1 << 20
"""No further commit is added to a delivery of this size."""
REDELIVERY_BACKOFF_MIN = 0.1
REDELIVERY_BACKOFF_MAX = 10.0


def redelivery_backoff(attempt: int) -> float:
    """The pause after the application has released this attempt."""
    return min(REDELIVERY_BACKOFF_MIN * (1 << min(attempt - 1, 16)), REDELIVERY_BACKOFF_MAX)


class PartitionReader:
    """The task of one partition."""

    def __init__(self, member: Member, number: int) -> None:
        self._member = member
        self._scope = member.scope
        self._number = number
        self._lock: Kept | None = None
        self._pending: PendingDelivery | None = None
        self._attempted = b""
        """The stored position from which the application has received `_attempts` deliveries."""
        self._attempts = 0

    async def run(self) -> None:
        """Runs until cancelled or the group is stale."""
        while True:
            await self._member.wait_assigned(self._number, to_self=True)
            try:
                await self._hold()
            except StaleGroupError:
                raise
            except Exception as error:
                await self._member.back_off(self._number, error)

    async def _hold(self) -> None:
        try:
            await first_of(self._lock_and_read(), self._member.wait_assigned(self._number, to_self=False))
            if self._pending is not None and not self._withdraw():
                await self._scope.wait(inf, self._pending.settled)
        finally:
            if self._pending is not None:
                self._withdraw()
            if self._lock is not None:
                await self._lock.leave()
            self._lock = self._pending = None

    def _withdraw(self) -> bool:
        """Takes the pending delivery back, unless the application has received it."""
        if is_withdrawn := self._member.ready.take_back(self._number):
            self._attempts -= 1
        return is_withdrawn

    async def _lock_and_read(self) -> None:
        self._lock = await self._member.lock(self._member.group.reader(self._number), "exclusive")
        await first_of(self._read(self._lock), self._lock.wait_lost(None))

    async def _read(self, lock: Kept) -> None:
        """Returns when the partition must be read again from its stored position."""
        found = await self._load()
        # Rewriting the position changes its version, which fences off the previous reader.
        group = self._member.group
        checkpoint = await self._store(found, found.value, Condition(lock.key, version=lock.version), group.unchanged)
        if checkpoint is None:
            await group.verify(self._scope)
            return
        # A partition that covers no keys has an empty position.
        changes = await group.watch(self._scope, self._number, checkpoint.value or None, keys_only=False)
        try:
            while checkpoint is not None:
                events = await self._gather(changes)
                position = bytes(changes.positions)
                if events:
                    checkpoint = await self._deliver(events, checkpoint, position, lock)
                elif position != checkpoint.value:
                    checkpoint = await self._store(checkpoint, position)
        finally:
            changes.stop()

    async def _gather(self, changes: Watching) -> list[Event]:
        """Waits for a commit, and adds later ones that have arrived. Returns no events if an idle checkpoint is due."""
        until = monotonic() + IDLE_CHECKPOINT_INTERVAL
        events: list[Event] = []
        while not events and monotonic() < until:
            events = deliverable(await changes.next(until) or [])
        size = _size(events)
        # The watch repeats an error on the next call.
        with suppress(KvError):
            while 0 < len(events) < self._member.options.batch_size and size < DELIVERY_BYTES_MAX:
                if (commit := await changes.next(0)) is None:
                    break
                events += deliverable(commit)
                size += _size(commit)
        return events

    async def _deliver(self, events: list[Event], checkpoint: Entry, after: bytes, lock: Kept) -> Entry | None:
        """Returns the new checkpoint, or None if the changes were not acknowledged."""
        self._attempts = self._attempts + 1 if checkpoint.value == self._attempted else 1
        self._attempted = checkpoint.value
        pending = self._pending = PendingDelivery(events, self._number, self._attempts, checkpoint, after, lock)
        self._member.ready.put(self._number, pending)
        await self._scope.wait(inf, pending.settled)
        self._pending = None
        if pending.settled.value:
            return Entry(checkpoint.key, after, pending.settled.value)
        stored = await self._load()
        if stored.value == after:
            await self._member.group.verify(self._scope)
            return stored
        if stored.value == checkpoint.value:
            await asyncio.sleep(redelivery_backoff(pending.attempt))
        return None

    async def _load(self) -> Entry:
        group = self._member.group
        key = group.position_key(self._number)
        if (found := await reads.get(self._scope, key, "linearizable", self._scope.core.deadline())) is None:
            await group.verify(self._scope)
            raise KvError(f"consumer {group.name!r} was deleted", reason="NOT_FOUND")
        return found

    async def _store(self, checkpoint: Entry, position: bytes, *guards: Condition) -> Entry | None:
        when = [*guards, Condition(checkpoint.key, version=checkpoint.version)]
        written = await writes.batch(self._scope, [Put(checkpoint.key, position)], when, self._scope.core.deadline())
        return Entry(checkpoint.key, position, written.version) if written else None


def _size(events: list[Event]) -> int:
    return sum(len(event.key) + len(event.value or b"") for event in events)
