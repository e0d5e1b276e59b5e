"""Creates, lists and deletes keyspaces.

A deleted keyspace keeps its name briefly. Listings omit it, and changes wait until the name is free.
"""

import math
from collections.abc import Iterable

from .. import _arguments as arguments
from .._admin import AdminCall, Effect
from .._core import Deadline
from .._generated import messages as pb
from .._scope import Scope
from ..data import Data, KeyspaceInfo, KeyspaceKind, Seconds
from ..errors import AlreadyExistsError, KeyspaceNotFoundError

CATALOG = "system"
"""The internal keyspace that holds the cluster's metadata."""
UINT32_MAX = (1 << 32) - 1


def creation(
    name: str,
    kind: KeyspaceKind,
    shards: int | None,
    split_keys: Iterable[Data],
    replicas: int | None,
    retention: Seconds,
    without_fast_failover: bool,
) -> pb.CreateKeyspaceRequest:
    if kind not in ("hash", "range"):
        raise arguments.invalid("kind", f'must be "hash" or "range", not {kind!r}')
    keys = arguments.several(split_keys, "split_keys")
    return pb.CreateKeyspaceRequest(
        name=arguments.text(name, "name"),
        kind=pb.KEYSPACE_KIND_RANGE if kind == "range" else pb.KEYSPACE_KIND_HASH,
        shards=0 if shards is None else arguments.number(shards, "shards", 1, UINT32_MAX),
        split_keys=[arguments.data(key, "split_keys", arguments.KEY_BYTES_MAX) for key in keys],
        replicas=0 if replicas is None else arguments.number(replicas, "replicas", 1, UINT32_MAX),
        retention_seconds=math.ceil(arguments.seconds(retention, "retention", may_be_zero=True)),
        fast_failover=False if arguments.typed(without_fast_failover, bool, "without_fast_failover") else None,
    )


async def create(
    scope: Scope, target: Scope, request: pb.CreateKeyspaceRequest, if_not_exists: bool, deadline: Deadline
) -> None:
    """Creates the keyspace of `target`, and waits until it is ready."""
    effect = Effect.IDEMPOTENT if arguments.typed(if_not_exists, bool, "if_not_exists") else Effect.CHANGE
    call, name, is_created = AdminCall(scope, deadline), request.name, False
    while True:
        found = await _find(call, name)
        if found is None:
            try:
                await call.send("CreateKeyspace", request, effect)
                is_created = True
            except AlreadyExistsError:
                await call.pause(f"keyspace {name!r} is not listed yet")
        elif not is_created and not (if_not_exists and found.kind == request.kind):
            why = f"keyspace {name!r} already exists, as a {_kind(found)} keyspace"
            raise AlreadyExistsError(why, outcome=call.outcome)
        elif found.state == pb.KEYSPACE_STATE_READY:
            break
        else:
            await call.pause(f"keyspace {name!r} is not ready yet")
    if target.routes.known is not None:
        # They may be the routes of a deleted keyspace with this name.
        await target.routes.refresh(target.wait, deadline.at)


async def listing(scope: Scope, deadline: Deadline) -> list[KeyspaceInfo]:
    return sorted(
        (
            KeyspaceInfo(keyspace.name, _kind(keyspace), one.shards, keyspace.replicas, keyspace.retention_seconds)
            for one in await _list(AdminCall(scope, deadline))
            if (keyspace := one.keyspace).state != pb.KEYSPACE_STATE_DELETING
        ),
        key=lambda info: info.name,
    )


async def delete(scope: Scope, name: str, deadline: Deadline) -> bool:
    call, request = AdminCall(scope, deadline), pb.DeleteKeyspaceRequest(name=arguments.text(name, "name"))
    await _find(call, name)
    try:
        # A second attempt could delete a new keyspace with the same name.
        await call.send("DeleteKeyspace", request, Effect.CHANGE)
    except KeyspaceNotFoundError:
        return False
    return True


def _kind(keyspace: pb.Keyspace) -> KeyspaceKind:
    return "range" if keyspace.kind == pb.KEYSPACE_KIND_RANGE else "hash"


async def _list(call: AdminCall) -> list[pb.KeyspaceListing]:
    answer = await call.send("ListKeyspaces", pb.ListKeyspacesRequest(), Effect.READ)
    return [one for one in pb.ListKeyspacesResponse.FromString(answer).keyspaces if one.keyspace.name != CATALOG]


async def _find(call: AdminCall, name: str) -> pb.Keyspace | None:
    """Looks a keyspace up, after waiting for a deletion in progress."""
    while True:
        found = next((one.keyspace for one in await _list(call) if one.keyspace.name == name), None)
        if found is None or found.state != pb.KEYSPACE_STATE_DELETING:
            return found
        await call.pause(f"keyspace {name!r} is still being deleted")
