"""The routing table of a keyspace: each shard's range, epoch, leader and addresses.

Invariants: routes are sorted and disjoint; a route is never replaced by one with a lower epoch. Only a route's leader
is mutable, so reads need no lock.

Not here: fetching routes (route_cache), choosing a node (choice).
"""

from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from ._generated import messages as pb
from ._keys import KeyRange, Layout
from ._session import Lane


class Replica(NamedTuple):
    """One that may be asked."""

    node: int
    address: str
    voter: bool


class Identity(NamedTuple):
    """Distinguishes a keyspace from the others that have had its name. Older nodes report no generation."""

    id: int
    generation: int | None = None

    def precedes(self, other: Identity) -> bool:
        if self.generation is not None and other.generation is not None and self.generation < other.generation:
            return True
        return self.id < other.id


class Route:
    """Where one shard is served. Its leader is 0 if it is not known."""

    def __init__(self, received: pb.ShardRoute, before: Route | None) -> None:
        self.shard = received.shard_id
        self.epoch = received.epoch
        self.range = KeyRange(received.start, received.end)
        self.leader = received.leader_node_id
        self.replicas = [Replica(replica.node_id, replica.address, replica.voter) for replica in received.replicas]
        self.lane: Lane = before.lane if before else Lane()

    def displaces(self, other: Route) -> bool:
        return self.shard == other.shard or self.range.overlaps(other.range)


class Routes:
    """Those of one keyspace at one moment. They may have holes."""

    def __init__(self, layout: Layout, generation: int | None, shards: Iterable[Route]) -> None:
        self.layout = layout
        self.identity = Identity(layout.keyspace_id, generation)
        self.shards = sorted(shards, key=lambda route: route.range.start)
        self.addresses = list(dict.fromkeys(replica.address for route in self.shards for replica in route.replicas))
        self._starts = [route.range.start for route in self.shards]
        self._by_id = {route.shard: route for route in self.shards}

    def of(self, key: bytes) -> Route | None:
        return self.at(self.layout.encode(key))

    def at(self, encoded: bytes) -> Route | None:
        after = bisect_right(self._starts, encoded)
        if after and (route := self.shards[after - 1]).range.holds(encoded):
            return route
        return None

    @staticmethod
    def listed(answer: pb.ListRoutesResponse, before: Routes | None) -> Routes | None:
        """From an answer; None if it is damaged. What is known to be newer than the node's catalog stays."""
        known = before._by_id if before else {}
        layout = Layout(answer.keyspace_id, answer.hashed)
        generation = answer.generation if answer.HasField("generation") else None
        received = Routes(layout, generation, (Route(route, known.get(route.shard_id)) for route in answer.shards))
        if any(route.range.is_empty() for route in received.shards):
            return None
        if any(left.displaces(right) for left, right in pairwise(received.shards)):
            return None
        kept = [own for route in received.shards if (own := known.get(route.shard)) and own.epoch > route.epoch]
        if not kept:
            return received
        for route in (*received.shards, *known.values()):
            if not any(route.displaces(other) for other in kept):
                kept.append(route)
        return Routes(layout, generation, kept)

    def merged(self, received: pb.ShardRoute) -> Routes:
        """With what a node said.

        Routes that overlap it go; a hole that is left has the next request there fetch all.
        """
        if received.keyspace_id != self.layout.keyspace_id or KeyRange(received.start, received.end).is_empty():
            return self
        known = self._by_id.get(received.shard_id)
        if known and known.epoch > received.epoch:
            return self
        new = Route(received, known)
        # A node's address can change within an epoch.
        if known and known.epoch == new.epoch and known.replicas == new.replicas:
            known.leader = new.leader
            return self
        others = (route for route in self.shards if not new.displaces(route))
        return Routes(self.layout, self.identity.generation, [new, *others])
