"""Numbers for writes, so that one that is sent again is applied once.

Each route has a lane of its own: a write that waits long for one shard does not make the others remember replies for
it. A write keeps its numbers when its key moves to another shard, because the session moves with the key.

Invariants: a sequence is given once; the lowest unfinished one never passes a write that is awaited; before a window
grows beyond what a shard remembers, the lane goes on under a new client id.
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
