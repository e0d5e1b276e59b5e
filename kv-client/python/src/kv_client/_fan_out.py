"""Decides which parts of a call to many shards are in flight.

Small parts go at once, because the parts for one node share a message.

Invariants: a node has at most PARTS_PER_NODE_MAX parts in flight; all parts in flight stay within BYTES_MAX; the parts
of a node start in order.

Not here: sending the parts (scope).
"""

from collections import Counter, defaultdict, deque
from typing import NamedTuple

PARTS_PER_NODE_MAX = 16
BYTES_MAX = 256 << 20
"""Reads count with the largest possible response: 64 parts, or more if they have one key each."""
ENTRY_BYTES_MAX = 2 << 20
"""An upper bound on a key with its value, also in an etcd keyspace."""
PART_BYTES_MAX = 4 << 20
"""An upper bound on the request and on the response of one part."""


class Demand(NamedTuple):
    """The share of the limits that a part takes while it is in flight."""

    node: int = 0
    """The shard's leader. Parts without a known leader count as parts of one node."""
    keys: int = 1

    @property
    def size(self) -> int:
        return min(self.keys * ENTRY_BYTES_MAX, PART_BYTES_MAX)


class FanOut[T]:
    """The waiting parts of one call, and the account of those in flight."""

    def __init__(self) -> None:
        self._waiting: defaultdict[int, deque[tuple[Demand, T]]] = defaultdict(deque)
        self._in_flight: Counter[int] = Counter()
        self._bytes = 0

    def add(self, demand: Demand, part: T) -> None:
        self._waiting[demand.node].append((demand, part))

    def start(self) -> tuple[Demand, T] | None:
        """Takes a part that may start. The least busy node goes first, so that large parts use all nodes."""
        ready = [node for node, parts in self._waiting.items() if parts and self._fits(parts[0][0])]
        if not ready:
            return None
        demand, part = self._waiting[min(ready, key=self._in_flight.__getitem__)].popleft()
        self._in_flight[demand.node] += 1
        self._bytes += demand.size
        return demand, part

    def finish(self, demand: Demand) -> None:
        self._in_flight[demand.node] -= 1
        self._bytes -= demand.size

    def _fits(self, demand: Demand) -> bool:
        return self._in_flight[demand.node] < PARTS_PER_NODE_MAX and self._bytes + demand.size <= BYTES_MAX
