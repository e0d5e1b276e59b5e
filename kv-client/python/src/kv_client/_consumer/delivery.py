"""Deliveries on their way to the application, and their acknowledgement.

Invariants: an acknowledgement is a compare-and-set on the stored position, so it fails once another member reads the
partition; it commits atomically with the writes that accompany it.
"""

import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from time import monotonic

from .. import _arguments as arguments
from .._core import Deadline
from .._requests import writes
from .._requests.lease import Kept
from .._requests.transaction import Run
from .._scope import Scope
from .._waiting import Cell
from ..data import Condition, Entry, Event, Operation, Put, Written
from ..errors import KvError, OutOfBoundsError


@dataclass
class PendingDelivery:
    """Changes that await their acknowledgement."""

    events: list[Event]
    partition: int
    attempt: int
    checkpoint: Entry
    """The stored position before the changes."""
    after: bytes
    lock: Kept
    settled: Cell[int] = field(default_factory=Cell)
    """The version of the acknowledgement, or 0 if only the stored position shows whether there was one."""

    async def acknowledge(
        self, operations: Iterable[Operation], when: Iterable[Condition], scope: Scope, deadline: Deadline
    ) -> Written:
        key, _, version = self.checkpoint
        try:
            conditions = [*arguments.several(when, "when"), Condition(key, version=version)]
            changes = [*arguments.several(operations, "operations"), Put(key, self.after)]
            written = await writes.batch(scope, changes, conditions, deadline)
            if written.failed_condition == len(conditions) - 1:
                raise self._outdated()
        except OutOfBoundsError:
            # As after a failed condition, the caller may try another batch.
            raise
        except BaseException:
            self.release()
            raise
        if written:
            self.settled.set(written.version)
        return written

    async def acknowledge_in(self, run: Run) -> None:
        found = await run.get(self.checkpoint.key)
        if found is None or found.version != self.checkpoint.version:
            raise self._outdated()
        run.write(Put(self.checkpoint.key, self.after))

    def release(self) -> None:
        self.settled.set(0)

    def _outdated(self) -> KvError:
        why = f"partition {self.partition} moved to another member or was reset, or this delivery has already ended"
        return KvError(f"{why}: unacknowledged changes will be redelivered", reason="REFUSED")


class DeliveryQueue:
    """A thread-safe FIFO queue with at most one delivery or error per source: a partition, or None for the member."""

    def __init__(self) -> None:
        self.closed: Cell[bool] = Cell()
        self._items: dict[int | None, PendingDelivery | Exception] = {}
        self._added: Cell[bool] = Cell()
        self._lock = threading.Lock()

    def put(self, source: int | None, item: PendingDelivery | Exception) -> None:
        with self._lock:
            self._items[source] = item
            added, self._added = self._added, Cell()
        added.set(True)

    def take_back(self, source: int) -> bool:
        with self._lock:
            return self._items.pop(source, None) is not None

    def clear(self) -> None:
        with self._lock:
            self._items.clear()

    async def take(self, scope: Scope, until: float) -> PendingDelivery | None:
        """Raises a queued error. Returns None on timeout, or once the queue is closed."""
        while not self.closed.value:
            scope.check_open()
            with self._lock:
                added = self._added
                item = self._items.pop(next(iter(self._items))) if self._items else None
            if isinstance(item, Exception):
                raise item
            if item is not None or monotonic() >= until:
                return item
            await scope.wait(until, added, self.closed, scope.core.closed)
        return None
