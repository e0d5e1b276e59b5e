"""Assembles the responses of one watch into commits, and keeps them until the caller takes them. Does no I/O.

Invariants: the buffer is full only between two commits, so a commit of any size passes; progress notifications take no
room, so a quiet watch that is not read keeps a recent position; a watch resumes after its last complete commit.
"""

import threading
from collections import deque
from itertools import groupby
from typing import NamedTuple

from .. import _arguments as arguments
from .._failure import Failure, Silence, silent, unsupported
from .._generated import messages as pb
from .._keys import KeyRange
from .._positions import Positions
from .._waiting import Cell
from .._watch_memory import WatchMemory
from ..data import Event

FULL = silent(Silence.LOST, "the watch's buffer is full")
"""Takes a watch off its stream. It resumes when its buffer is half empty."""

type _Progress = dict[KeyRange, int]
"""Positions in the order in which they were reached."""


class _Commit(NamedTuple):
    events: list[Event]
    size: int
    progress: _Progress
    """Since the previous commit, and including this one."""


class WatchBuffer:
    """One stream at a time writes, and any threads or tasks read."""

    def __init__(self, start: pb.StartWatch, after: Positions, memory: WatchMemory) -> None:
        self.consumed = Positions()
        """The position after the commits that the caller has taken."""
        self.changed: Cell[bool] = Cell()
        """Set and replaced when there is something to take."""
        self.has_room: Cell[bool] = Cell()
        """Replaced when the buffer becomes full, and set when the watch may resume."""
        self._start = start
        self._received = after
        self._has_started = False
        self._is_confirmed = False
        """Whether the current node has confirmed the watch."""
        self._begun: list[pb.KeyChange] = []
        """The changes of a commit whose rest is still to come."""
        self._commits: deque[_Commit] = deque()
        self._memory = memory
        self._size = 0
        self._events = 0
        self._progress: _Progress = {}
        """Since the last commit."""
        self._lock = threading.Lock()

    def restart(self) -> pb.StartWatch:
        """Returns the request for the next node, which sends an incomplete commit again from its beginning."""
        self._begun, self._is_confirmed = [], False
        start = pb.StartWatch(after=self._received.parts())
        start.MergeFrom(self._start)
        if self._has_started:
            start.after_timestamp = 0
        return start

    def receive(self, response: pb.WatchResponse) -> Failure | None:
        """Returns a failure, such as FULL, if the watch must leave its stream."""
        if not self._is_confirmed:
            return self._confirm(response)
        changes = response.changes
        self._begun += changes.changes
        if changes.goes_on or not response.HasField("changes"):
            return None
        keys = KeyRange(changes.position.start, changes.position.end) if changes.HasField("position") else None
        begun, self._begun = self._begun, []
        with self._lock:
            for place, commit in groupby(begun, lambda change: change.place):
                self._reach(keys, place)
                self._append([_event(change) for change in commit])
            self._reach(keys, changes.position.place)
            changed, self.changed = self.changed, Cell()
            if is_full := self._memory.fill(self._size, self._events) >= 1:
                self.has_room = Cell()
        changed.set(True)
        return FULL if is_full else None

    def take(self) -> list[Event] | None:
        """Returns the next commit. Without one, only the position advances."""
        with self._lock:
            if self._commits:
                events, size, progress = self._commits.popleft()
                self._count(-size, -len(events))
            else:
                events, progress, self._progress = None, self._progress, {}
            for keys, place in progress.items():
                self.consumed.reach(keys, place)
            if self._memory.fill(self._size, self._events) <= 0.5:
                self.has_room.set(True)
        return events

    def leave_account(self) -> None:
        """Once the watch has ended, its remaining commits no longer shrink the buffers of other watches."""
        with self._lock:
            self._memory.add(-self._size, -self._events)
            self._memory = WatchMemory()

    def _count(self, size: int, events: int) -> None:
        self._size += size
        self._events += events
        self._memory.add(size, events)

    def _confirm(self, response: pb.WatchResponse) -> Failure | None:
        if not response.HasField("started"):
            return silent(Silence.LOST, "the node did not start the watch")
        if not self._has_started:
            if response.started.after_timestamp != self._start.after_timestamp:
                return unsupported("watches that start after a version")
            self.consumed = Positions(response.started.positions)
        self._received = Positions(response.started.positions)
        self._has_started = self._is_confirmed = True
        return None

    def _reach(self, keys: KeyRange | None, place: int) -> None:
        if keys is not None:
            self._received.reach(keys, place)
            self._progress.pop(keys, None)
            self._progress[keys] = place

    def _append(self, events: list[Event]) -> None:
        size = sum(map(_size, events))
        self._commits.append(_Commit(events, size, self._progress))
        self._count(size, len(events))
        self._progress = {}


def _event(change: pb.KeyChange) -> Event:
    entry, previous = change.entry, arguments.entry(change.previous) if change.HasField("previous") else None
    return Event(entry.key, None if change.deleted else entry.value, entry.commit_timestamp, previous)


def _size(event: Event) -> int:
    return len(event.key) + len(event.value or b"") + (len(event.previous.value) if event.previous else 0)
