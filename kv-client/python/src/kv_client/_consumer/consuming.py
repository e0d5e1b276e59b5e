"""Starts and stops the background tasks of a member of a consumer group, and passes its deliveries to the caller."""

from math import inf
from time import monotonic

from .. import _arguments as arguments
from .._background import first_of
from .._requests.lease import Kept, owner_or_process
from .._scope import Scope
from .._waiting import Cell
from ..data import Data, Seconds
from .delivery import PendingDelivery
from .group import StaleGroupError, find_or_create
from .member import Member, MemberOptions
from .partition import PartitionReader


def member_options(owner: str | None, ttl: Seconds, batch_size: int) -> MemberOptions:
    size = arguments.number(batch_size, "batch_size", 1)
    return MemberOptions(owner_or_process(owner), arguments.seconds(ttl, "ttl"), size)


class Consuming:
    """The caller's end of a member."""

    def __init__(self, scope: Scope, member: Member) -> None:
        self.scope = scope
        self._ready = member.ready
        self._joined: Cell[bool] = Cell()
        self._job = scope.core.background.spawn_detached(_run(member, self._joined))

    @staticmethod
    async def join(
        scope: Scope, name: str, prefix: Data | None, partitions: int, after: bytes | None, options: MemberOptions
    ) -> Consuming:
        group = await find_or_create(scope, name, prefix, partitions, after)
        consuming = Consuming(scope, Member(scope.behind(), group, options))
        try:
            await scope.wait(inf, consuming._joined, consuming._job.ended)
            if not consuming._joined.value:
                await consuming._job.result(scope.wait)
        except BaseException:
            consuming.stop()
            raise
        return consuming

    async def receive(self, timeout: Seconds | None) -> PendingDelivery | None:
        return await self._ready.take(self.scope, monotonic() + arguments.patience(timeout, "timeout"))

    def stop(self) -> None:
        if not self.scope.core.closed.value:
            self._ready.closed.set(True)

    async def leave(self) -> None:
        self.stop()
        await self.scope.wait(inf, self._job.ended, self.scope.core.closed)


async def _run(member: Member, joined: Cell[bool]) -> None:
    membership = await member.join()
    joined.set(True)
    await first_of(_serve(member, membership), member.scope.wait(inf, member.ready.closed, member.scope.core.closed))


async def _serve(member: Member, membership: Kept) -> None:
    while True:
        readers = [PartitionReader(member, number).run() for number in range(member.group.partitions)]
        try:
            await first_of(member.stay(membership), *readers)
        except StaleGroupError as error:
            membership = await member.suspend(error)
