"""Grants and renews leases. A lease is a key that its owner renews and that keeps attached keys alive.

Invariant: the client considers a lease lost as soon as it may have expired in the cluster.
"""

import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic

from .. import _arguments as arguments
from .._background import Job
from .._generated import messages as pb
from .._observation import LOGGER
from .._scope import Scope
from .._waiting import Cell
from ..data import Deleted, Seconds
from ..errors import ClosedError, KvError, Outcome
from . import writes

RENEWALS = 3
"""While a lease lasts."""
RENEWAL_TIMEOUT_SHARE = 0.6
"""The timeout of a renewal, as a share of the TTL. A lease can outlast writes that take up to half of its TTL, and a
renewal that fails does so before the lease lapses."""
TTL_MIN = 1.0


class Kept:
    """A key that is renewed until it is ended, or the cluster says that it is gone."""

    def __init__(self, scope: Scope, key: bytes, ttl: Seconds) -> None:
        self.key = key
        self.ttl = max(arguments.seconds(ttl, "ttl"), TTL_MIN)
        self.ttl_ms = round(self.ttl * 1000)
        self.version = 0
        self._scope = scope
        self._until = 0.0
        """It surely lasts until then."""
        self._gone: Cell[bool] = Cell()
        self._deleting: Job[Deleted] | None = None

    async def begin(self, value: str, when: Sequence[pb.Condition], before: Sequence[pb.WriteOperation]) -> None:
        put = pb.PutOperation(key=self.key, value=value.encode(), expiry=pb.Expiry(lease_ms=self.ttl_ms))
        sent, core = monotonic(), self._scope.core
        try:
            written = await writes.write(self._scope, when, [*before, pb.WriteOperation(put=put)], core.deadline())
        except BaseException as error:
            if not isinstance(error, KvError) or error.outcome is Outcome.UNKNOWN:
                self.abandon()
            raise
        if not written:
            raise KvError("the random id collides with an existing lease: try again", reason="ALREADY_EXISTS")
        self.version, self._until = written.version, sent + self.ttl
        core.background.spawn_detached(self._renew(self._scope.behind(), sent))

    async def _renew(self, scope: Scope, sent: float) -> None:
        every, expiry = self.ttl / RENEWALS, pb.Expiry(lease_ms=self.ttl_ms)
        timeout = min(self.ttl * RENEWAL_TIMEOUT_SHARE, arguments.TIMEOUT_MAX)
        while True:
            await scope.wait(sent + every, self._gone, scope.core.closed)
            if self._gone.value or scope.core.closed.value:
                return
            sent = monotonic()
            # Time in which the cluster cannot be reached may not count there, so it goes on trying.
            try:
                if await writes.expire(scope, self.key, expiry, scope.core.deadline(timeout)):
                    self._until = sent + self.ttl
                elif not self._gone.value:
                    LOGGER.warning("%s has expired or was deleted", self.key.decode())
                    self._gone.set(True)
            except ClosedError:
                return
            except KvError as error:
                LOGGER.warning("cannot renew %s: %s", self.key.decode(), error)

    def lasts(self) -> bool:
        return not self._gone.value and not self._scope.core.closed.value and monotonic() < self._until

    async def wait_lost(self, timeout: Seconds | None) -> bool:
        until = monotonic() + arguments.patience(timeout, "timeout")
        while self.lasts():
            if monotonic() >= until:
                return False
            await self._scope.wait(min(until, self._until), self._gone, self._scope.core.closed)
        return True

    def abandon(self) -> Job[Deleted] | None:
        """Deletes the key in the background, where that goes on if the caller is cancelled."""
        core = self._scope.core
        if core.closed.value:
            return None
        self._gone.set(True)
        delete = writes.delete(self._scope.behind(), self.key, core.deadline())
        self._deleting = core.background.spawn(delete, is_errand=True)
        return self._deleting

    async def end(self) -> None:
        """Returns only once the key is deleted: after a failure it tries again."""
        deleting = self._deleting
        if deleting is None or deleting.has_failed():
            deleting = self.abandon()
        if deleting is None:
            raise self._scope.core.closed_error()
        await deleting.result(self._scope.wait, Outcome.UNKNOWN)

    async def leave(self) -> None:
        """At the end of a `with`.

        If the cluster cannot be told, the key ends by itself, and the work is done all the same.
        """
        if self._deleting is None:
            with suppress(KvError):
                await self.end()


def owner_or_process(owner: str | None) -> str:
    return f"process {os.getpid()}" if owner is None else arguments.text(owner, "owner")


async def grant(scope: Scope, ttl: Seconds, owner: str | None) -> tuple[int, Kept]:
    number = 1 + secrets.randbelow(arguments.UINT64_MAX)
    kept = Kept(scope, b"lease:%016x" % number, ttl)
    await kept.begin(f"{kept.ttl_ms} {owner_or_process(owner)}", [pb.Condition(key=kept.key, exists=False)], [])
    return number, kept
