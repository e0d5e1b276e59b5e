"""Finds and follows the leader of an election: the holder of the exclusive lock with the election's name.

Not here: campaigning, which acquires that lock (lock).
"""

from .._scope import Scope
from ..data import Claim, Leader
from .lock import ClaimChanges, Queue


def leader_of(claims: list[Claim]) -> Leader | None:
    return next((Leader(claim.owner, claim.token) for claim in claims if claim.holds), None)


class LeaderChanges:
    """Follows an election. A term that begins and ends between two calls of `advance` is skipped."""

    def __init__(self, scope: Scope, queue: Queue) -> None:
        self.leader: Leader | None = None
        self._claims = ClaimChanges(scope, queue)
        self._is_known = False

    async def advance(self) -> bool:
        """Reads the leader at first, and later waits for a change. Returns False once stopped."""
        while (claims := await self._claims.next()) is not None:
            leader = leader_of(claims)
            if not self._is_known or leader != self.leader:
                self.leader = leader
                self._is_known = True
                return True
        return False

    def stop(self) -> None:
        self._claims.stop()
