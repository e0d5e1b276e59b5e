"""Distributed locks: a queue of claims, each a lease whose version is its queue position and fencing token.

Invariants: claims are granted in FIFO order; an exclusive holder excludes all others.
"""

import re
import secrets
from collections.abc import Iterable
from contextlib import suppress
from time import monotonic

from .. import _arguments as arguments
from .._core import Deadline
from .._generated import messages as pb
from .._scope import Scope
from ..data import Among, Claim, Entry, LockMode, Put, Seconds
from ..errors import DeadlineExceededError, KvError, LockBusyError, PositionCollectedError
from .lease import Kept, owner_or_process
from .scan import Scan
from .watch import Watching

PAUSE = 0.1
"""Before another look, if one failed."""
AMONG_MAX = (1 << 32) - 1


def _common(name: str) -> bytes:
    """The key that all claims write. The braces put all keys of a lock into one shard of a hash keyspace."""
    if not arguments.text(name, "name"):
        raise arguments.invalid("name", "is empty")
    return f"lock:{{{name}}}".encode()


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


async def claims(scope: Scope, name: str, deadline: Deadline) -> list[Claim]:
    scan, entries = Scan((_common(name) + b":", b"", b"")), []
    while not scan.is_over:
        entries += await scan.page(scope, deadline)
    return read_claims(entries)


async def acquire(
    scope: Scope, name: str, mode: LockMode, owner: str | None, ttl: Seconds, wait: Seconds | None
) -> Kept:
    common, patience = _common(name), arguments.patience(wait, "wait")
    limit = Deadline(monotonic() + patience, patience)
    kept = Kept(scope, b"%s:%016x" % (common, secrets.randbits(64)), ttl)
    # All write the common key, so that whoever comes later has a higher version, also if claims lie in several shards.
    first = arguments.operation(Put(common, b"", ttl=kept.ttl))
    await kept.begin(f"{_describe(mode)} {owner_or_process(owner)}", [], [first])
    try:
        # A lock that is free needs no watch, and is had however short the wait.
        if await _holds_at_once(scope, name, kept, limit) or await _await_turn(scope, name, kept, limit):
            return kept
    except BaseException:
        kept.abandon()
        raise
    await kept.leave()
    raise LockBusyError(f"the lock {name!r} was not acquired within {patience:g} s")


async def _holds(scope: Scope, name: str, kept: Kept, deadline: Deadline) -> bool:
    for claim in await claims(scope, name, deadline):
        if claim.token == kept.version:
            return claim.holds
    raise KvError(f"the claim of lock {name!r} expired while it waited", reason="NOT_FOUND")


async def _holds_at_once(scope: Scope, name: str, kept: Kept, limit: Deadline) -> bool:
    try:
        return await _holds(scope, name, kept, scope.core.deadline())
    except DeadlineExceededError:
        if not limit.remaining():
            raise
        return False


async def _await_turn(scope: Scope, name: str, kept: Kept, limit: Deadline) -> bool:
    """The claim keeps its place while the cluster cannot be asked."""
    start, timeout = pb.StartWatch(prefix=_common(name) + b":", keys_only=True), scope.core.options.timeout
    while limit.remaining():
        with suppress(DeadlineExceededError, PositionCollectedError):
            # From before the look, so that nothing is missed in between.
            changes = await Watching.begin(scope, start, None, limit.at_most(timeout))
            try:
                while not await _holds(scope, name, kept, limit.at_most(timeout)):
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
