"""Assigns sequence numbers to writes, so that a retried write is applied exactly once.

Each shard has its own sequence (a lane), so that a write that is stuck on one shard does not force other shards to
retain replies. A shard stores a limited number of replies per client id, so a lane switches to a new id when its window
is full. A write keeps its id and sequence when its key moves to another shard, because the session moves with the key.

Invariants: a sequence number is never reused; the lowest unfinished sequence never passes a pending write.
"""

import os
import threading

WINDOW_MAX = 1024


class Numbers:
    """A client id and its sequences."""

    def __init__(self) -> None:
        self.client_id = os.urandom(16)
        self.lowest = 1
        self.next = 1
        self.unfinished: set[int] = set()


class Write:
    """A write that is awaited, until `finish`."""

    __slots__ = ("_lock", "numbers", "sequence")

    def __init__(self, numbers: Numbers, sequence: int, lock: threading.Lock) -> None:
        self.numbers = numbers
        self.sequence = sequence
        self._lock = lock

    def finish(self) -> None:
        numbers = self.numbers
        with self._lock:
            numbers.unfinished.discard(self.sequence)
            while numbers.lowest < numbers.next and numbers.lowest not in numbers.unfinished:
                numbers.lowest += 1


class Lane:
    """Numbers for the writes of one route."""

    def __init__(self) -> None:
        self._numbers = Numbers()
        self._lock = threading.Lock()

    def begin(self) -> Write:
        with self._lock:
            numbers = self._numbers
            if numbers.next - numbers.lowest >= WINDOW_MAX:
                numbers = self._numbers = Numbers()
            sequence = numbers.next
            numbers.next += 1
            numbers.unfinished.add(sequence)
            return Write(numbers, sequence, self._lock)
