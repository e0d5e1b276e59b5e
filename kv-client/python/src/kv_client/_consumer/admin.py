"""Lists, inspects, resets and deletes consumer groups without joining them."""

import re
from time import monotonic

from .._requests import reads, writes
from .._requests.lock import claims
from .._requests.scan import read_prefix
from .._scope import Scope
from ..data import ConsumerListing, ConsumerPartition, ConsumerState, Delete
from ..errors import InvalidRequestError, KvError, PositionCollectedError
from .group import STATE_KEY, STATE_PREFIX, Group, deliverable, find

BACKLOG_TIMEOUT = 1.0
"""How long to wait for a partition's first unacknowledged change. A node sends an existing change at once."""
BACKLOG_POLL_INTERVAL = 0.01


async def listing(scope: Scope) -> list[ConsumerListing]:
    groups = []
    for entry in await read_prefix(scope, STATE_PREFIX, scope.core.deadline()):
        name = re.fullmatch(rb"([^}]+)}", entry.key.removeprefix(STATE_PREFIX))
        if name and (group := Group.parse(name[1].decode(errors="replace"), entry.value)):
            groups.append(group)
    return [ConsumerListing(group.name, group.prefix, group.partitions) for group in sorted(groups)]


async def state(scope: Scope, name: str) -> ConsumerState | None:
    if (group := await find(scope, name)) is None:
        return None

    async def partition(scope: Scope, number: int) -> ConsumerPartition:
        reader = next(iter(await claims(scope, group.reader(number), scope.core.deadline())), None)
        try:
            return ConsumerPartition(reader, await _first_waiting(scope, group, number), is_lost=False)
        except PositionCollectedError, InvalidRequestError:
            return ConsumerPartition(reader, None, is_lost=True)

    members = await claims(scope, group.members, scope.core.deadline())
    return ConsumerState(group.prefix, members, await scope.each(range(group.partitions), partition))


async def _first_waiting(scope: Scope, group: Group, partition: int) -> int | None:
    stored = await reads.get(scope, group.position_key(partition), "linearizable", scope.core.deadline())
    if stored is None or not stored.value:
        return None
    now = await group.watch(scope, partition, None, keys_only=True)
    now.stop()
    changes = await group.watch(scope, partition, stored.value, keys_only=True)
    until = monotonic() + BACKLOG_TIMEOUT
    try:
        while changes.positions.is_behind(now.positions) and monotonic() < until:
            if events := deliverable(await changes.next(monotonic() + BACKLOG_POLL_INTERVAL) or []):
                return events[0].version
        return None
    finally:
        changes.stop()


async def reset(scope: Scope, name: str, after: bytes | None) -> bool:
    if (group := await find(scope, name)) is None:
        return False
    puts = await group.start_positions(scope, after)
    return (await writes.batch(scope, puts, [group.unchanged], scope.core.deadline())).applied


async def delete(scope: Scope, name: str) -> bool:
    if (group := await find(scope, name)) is None:
        return False
    deadline = scope.core.deadline()
    entries = await read_prefix(scope, group.key, deadline)
    deletes = [Delete(entry.key) for entry in entries if STATE_KEY.fullmatch(entry.key)]
    if members := await claims(scope, group.members, deadline):
        raise KvError(f"consumer {name!r} has members, such as {members[0].owner!r}: stop them first", reason="REFUSED")
    return (await writes.batch(scope, deletes, [group.unchanged], deadline)).applied
