"""Distributed locks: a queue of claims, each a lease whose version is its queue position and fencing token.

Invariants: claims are granted in FIFO order; an exclusive holder excludes all others.
"""

import re
import secrets
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from time import monotonic
from typing import NamedTuple

from .. import _arguments as arguments
from .._core import Deadline
from .._generated import messages as pb
from .._scope import Scope
from ..data import Among, Claim, Entry, LockMode, Put, Seconds
from ..errors import DeadlineExceededError, KvError, LockBusyError, PositionCollectedError
from .lease import Kept, owner_or_process
from .scan import read_prefix
from .watch import Watching

PAUSE = 0.1
"""Before another look, if one failed."""
AMONG_MAX = (1 << 32) - 1


class Queue(NamedTuple):
    """Where the claims of one lock are stored."""

    name: str
    key: bytes
    """The key that all claims write. Its hash tag puts all keys of a lock into one shard of a hash keyspace."""

    @staticmethod
    def named(name: str) -> Queue:
        if not arguments.text(name, "name"):
            raise arguments.invalid("name", "is empty")
        return Queue(name, f"lock:{{{name}}}".encode())

    async def watch(self, scope: Scope, deadline: Deadline) -> Watching:
        return await Watching.begin(scope, pb.StartWatch(prefix=self.key + b":", keys_only=True), None, deadline)


class ClaimExpiredError(KvError):
    """A claim expired while it waited for the lock."""

    reason = "NOT_FOUND"


def _describe(mode: object) -> str:
    if isinstance(mode, Among):
        return f"among:{arguments.number(mode.most, 'among', 1, AMONG_MAX)}"
    if mode not in ("exclusive", "shared"):
        raise arguments.invalid("mode", f'must be "exclusive", "shared" or Among(...), not {mode!r}')
    return str(mode)


def _mode(word: str) -> LockMode:
    """What another build wrote and this one does not know is taken for exclusive."""
    if (among := re.fullmatch(r"among:\+?0*([0-9]{1,10})", word)) and int(among[1]) <= AMONG_MAX:
        return Among(int(among[1]))
    return "shared" if word == "shared" else "exclusive"


def read_claims(entries: Iterable[Entry]) -> list[Claim]:
    """The first first."""
    claims, is_taken = [], False
    for before, entry in enumerate(sorted(entries, key=lambda entry: entry.version)):
        word, _, owner = entry.value.decode(errors="replace").partition(" ")
        mode = _mode(word)
        has_room = before < mode.most if isinstance(mode, Among) else mode == "shared" or before == 0
        claims.append(Claim(owner, mode, entry.version, has_room and not is_taken))
        # Whoever comes after one that waits for all others to end waits as well, or that one would wait for ever.
        is_taken |= mode == "exclusive"
    return claims


async def claims(scope: Scope, queue: Queue, deadline: Deadline) -> list[Claim]:
    return read_claims(await read_prefix(scope, queue.key + b":", deadline))


async def acquire(
    scope: Scope, queue: Queue, mode: LockMode, owner: str | None, ttl: Seconds, wait: Seconds | None
) -> Kept:
    patience = arguments.patience(wait, "wait")
    limit = Deadline(monotonic() + patience, patience)
    kept = Kept(scope, b"%s:%016x" % (queue.key, secrets.randbits(64)), ttl)
    # All write the common key, so that whoever comes later has a higher version, also if claims lie in several shards.
    first = arguments.operation(Put(queue.key, b"", ttl=kept.ttl))
    await kept.begin(f"{_describe(mode)} {owner_or_process(owner)}", [], [first])
    try:
        # A lock that is free needs no watch, and is had however short the wait.
        if await _holds_at_once(scope, queue, kept, limit) or await _await_turn(scope, queue, kept, limit):
            return kept
    except BaseException:
        kept.abandon()
        raise
    await kept.leave()
    raise LockBusyError(f"the lock {queue.name!r} was not acquired within {patience:g} s")


async def _holds(scope: Scope, queue: Queue, kept: Kept, deadline: Deadline) -> bool:
    for claim in await claims(scope, queue, deadline):
        if claim.token == kept.version:
            return claim.holds
    raise ClaimExpiredError(f"the claim of lock {queue.name!r} expired while it waited")


async def _holds_at_once(scope: Scope, queue: Queue, kept: Kept, limit: Deadline) -> bool:
    try:
        return await _holds(scope, queue, kept, scope.core.deadline())
    except DeadlineExceededError:
        if not limit.remaining():
            raise
        return False


async def _await_turn(scope: Scope, queue: Queue, kept: Kept, limit: Deadline) -> bool:
    """The claim keeps its place while the cluster cannot be asked."""
    timeout = scope.core.options.timeout
    while limit.remaining():
        with suppress(DeadlineExceededError, PositionCollectedError):
            # From before the look, so that nothing is missed in between.
            changes = await queue.watch(scope, limit.at_most(timeout))
            try:
                while not await _holds(scope, queue, kept, limit.at_most(timeout)):
                    if not await _await_end(changes, limit):
                        return False
                return True
            finally:
                changes.stop()
        await scope.pause(min(PAUSE, limit.remaining()))
    return False


async def _await_end(changes: Watching, limit: Deadline) -> bool:
    """Nothing but the end of another claim brings the turn."""
    while events := await changes.next(limit.at):
        if any(event.value is None for event in events):
            return True
    return False


class ClaimChanges:
    """Follows the claims of a lock, through outages and compactions."""

    def __init__(self, scope: Scope, queue: Queue) -> None:
        self._scope = scope
        self._queue = queue
        self._changes: Watching | None = None
        self._is_stopped = False

    async def next(self) -> list[Claim] | None:
        """Returns the current claims at first, and later waits for a change. Returns None once stopped."""
        scope = self._scope
        while not self._is_stopped:
            try:
                if (changes := self._changes) is None:
                    # Watch before reading, so that no change is missed.
                    self._changes = await self._queue.watch(scope, scope.core.deadline())
                else:
                    await changes.next(inf)
                if not self._is_stopped:
                    return await claims(scope, self._queue, scope.core.deadline())
            except BaseException as error:
                self.restart()
                if not isinstance(error, DeadlineExceededError | PositionCollectedError):
                    raise
                await scope.pause(PAUSE)
        # `stop` may have been called while the watch was starting.
        self.stop()
        return None

    def restart(self) -> None:
        """Makes the next call return the current claims without waiting for a change."""
        changes, self._changes = self._changes, None
        if changes is not None:
            changes.stop()

    def stop(self) -> None:
        self._is_stopped = True
        self.restart()
