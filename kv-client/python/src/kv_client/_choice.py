"""Chooses the node for each attempt of a request.

The shard's leader is preferred. If it has just failed, another replica is tried, because replicas learn of the new
leader first. A leader that was never reachable may be alive on another network, such as a container's, so the request
is then forwarded through a connected node.
"""

from typing import NamedTuple

from ._connection.pool import Node, Standing
from ._routes import Replica, Route
from ._scope import Scope


class Choice(NamedTuple):
    """Where an attempt goes."""

    node: Node
    replica: int
    """The node's id; 0 if it only sends the request on."""
    is_only: bool = True
    """Whether connecting may take all the time there is."""


def choose(scope: Scope, route: Route, anywhere: bool, avoid: str, turn: int) -> Choice | None:
    """`avoid` did not serve the last attempt, and `turn` is where the round through the replicas begins."""
    pool, replicas = scope.core.pool, route.replicas
    leader = None
    for replica in () if anywhere else replicas:
        if replica.node == route.leader:
            leader = replica
    if leader is not None:
        if leader.address != avoid and (choice := _live(scope, leader, avoid)):
            return choice
        if pool.get(leader.address).standing() is Standing.BEYOND and (choice := _detour(scope, avoid)):
            return choice
    if not replicas:
        return _detour(scope, avoid)
    first = turn % len(replicas)
    others = [replica for replica in replicas[first:] + replicas[:first] if replica.address != avoid]
    for replica in sorted(others, key=lambda replica: not replica.voter):
        if choice := _live(scope, replica, avoid):
            return choice
    last = leader if leader is not None and leader.address != avoid else (others or replicas)[0]
    return _detour(scope, avoid) or Choice(pool.get(last.address), last.node)


def _live(scope: Scope, replica: Replica, avoid: str) -> Choice | None:
    node = scope.core.pool.get(replica.address)
    standing = node.standing()
    if standing is Standing.UP:
        return Choice(node, replica.node)
    return Choice(node, replica.node, _detour(scope, avoid) is None) if standing is Standing.UNTRIED else None


def _detour(scope: Scope, avoid: str) -> Choice | None:
    for address in scope.core.addresses(scope.routes.known):
        node = scope.core.pool.get(address)
        if address != avoid and node.standing() is Standing.UP:
            return Choice(node, 0)
    return None
