"""Membership in a consumer group, and the assignment of partitions. Runs on the background event loop.

Invariants: members that see the same claims of the members' lock compute the same assignment, in every language; a
member stays only in a group with the definition that it joined.

Not here: reading an assigned partition (partition).
"""

import asyncio
from math import inf
from typing import NamedTuple

from .._observation import LOGGER
from .._requests.lease import Kept
from .._requests.lock import ClaimChanges, ClaimExpiredError, Queue, acquire
from .._scope import Scope
from .._waiting import Cell
from ..data import LockMode
from ..errors import DeadlineExceededError
from .delivery import DeliveryQueue
from .group import Group, StaleGroupError

RETRY_BACKOFF = 1.0


class MemberOptions(NamedTuple):
    """Validated options of a member."""

    owner: str
    ttl: float
    batch_size: int


def assignment(index: int, members: int, partitions: int) -> list[int]:
    """Returns the contiguous partitions of the member with this index in join order."""
    return [partition for partition in range(partitions) if partition * members // partitions == index]


class Member:
    """The state that the tasks of one member share."""

    def __init__(self, scope: Scope, group: Group, options: MemberOptions) -> None:
        self.scope = scope
        self.group = group
        self.options = options
        self.ready = DeliveryQueue()
        self._assigned: list[int] = []
        self._reassigned: Cell[bool] = Cell()

    async def lock(self, queue: Queue, mode: LockMode) -> Kept:
        return await acquire(self.scope, queue, mode, self.options.owner, self.options.ttl, None)

    async def join(self) -> Kept:
        """Returns the membership. A group that has a member cannot be deleted, so the check comes second."""
        membership = await self.lock(self.group.members, "shared")
        try:
            await self.group.verify(self.scope)
        except BaseException:
            membership.abandon()
            raise
        return membership

    async def rejoin(self) -> Kept:
        await self.group.verify(self.scope)
        return await self.join()

    async def suspend(self, error: Exception) -> Kept:
        """Reports errors until the member's definition is stored again, and then returns a new membership."""
        self._assign([])
        self.ready.clear()
        while True:
            await self.back_off(None, error)
            try:
                membership = await self.rejoin()
            except Exception as again:
                error = again
            else:
                self.ready.clear()
                return membership

    async def wait_assigned(self, partition: int, *, to_self: bool) -> None:
        while (partition in self._assigned) != to_self:
            await self.scope.wait(inf, self._reassigned)

    async def back_off(self, source: int | None, error: Exception) -> None:
        """Passes an error to the application unless it is transient, and waits until a retry is due."""
        if isinstance(error, DeadlineExceededError | ClaimExpiredError):
            LOGGER.warning("consumer %r retries after an error: %s", self.group.name, error)
        else:
            self.ready.put(source, error)
        await asyncio.sleep(RETRY_BACKOFF)

    async def stay(self, membership: Kept) -> None:
        """Updates the assignment until cancelled or the group is stale, and rejoins if the membership has expired."""
        changes = ClaimChanges(self.scope, self.group.members)
        try:
            while True:
                try:
                    tokens = [claim.token for claim in await changes.next() or ()]
                    if membership.version in tokens:
                        self._assign(assignment(tokens.index(membership.version), len(tokens), self.group.partitions))
                    else:
                        self._assign([])
                        membership = await self.rejoin()
                except StaleGroupError:
                    raise
                except Exception as error:
                    changes.restart()
                    await self.back_off(None, error)
        finally:
            changes.stop()
            await membership.leave()

    def _assign(self, partitions: list[int]) -> None:
        self._assigned = partitions
        reassigned, self._reassigned = self._reassigned, Cell()
        reassigned.set(True)
