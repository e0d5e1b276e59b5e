"""Single-key reads, multi-key reads and snapshots."""

import math
import secrets
from collections.abc import Iterable

from .. import _arguments as arguments
from .._core import Deadline
from .._execute import Kind, Request, known_routes
from .._fan_out import Demand
from .._generated import messages as pb
from .._routes import Routes
from .._scope import Scope
from ..data import Data, Entry, Read, Seconds, Snapshot
from ..errors import KvError

BATCH_KEYS_MAX = 4096
BATCH_BYTES_MAX = 4 << 20
SNAPSHOT_SECONDS_MAX = 3600


def reading(read: Read, options: pb.ReadOptions) -> Kind:
    return Kind.READ_ANYWHERE if arguments.read(read, options) else Kind.READ


async def row(scope: Scope, key: Data, read: Read, deadline: Deadline, reserve: int = 0) -> pb.KeyValue | None:
    encoded = arguments.key(key)
    request = Request(scope, deadline, (encoded,))
    call = request.call.get
    call.key = encoded
    if reserve:
        call.header.reserve = reserve
    answer = (await request.execute("get", reading(read, call.read))).get
    return answer.entry if answer.HasField("entry") else None


async def get(scope: Scope, key: Data, read: Read, deadline: Deadline) -> Entry | None:
    found = await row(scope, key, read, deadline)
    return None if found is None else arguments.entry(found)


async def time_to_live(scope: Scope, key: Data, read: Read, deadline: Deadline) -> float | None:
    found = await row(scope, key, read, deadline)
    if found is None:
        return None
    return found.ttl_ms / 1000 if found.HasField("ttl_ms") else math.inf


async def get_many(scope: Scope, keys: Iterable[Data], read: Read, deadline: Deadline) -> list[Entry | None]:
    wanted = [arguments.key(key) for key in arguments.several(keys, "keys")]
    found: dict[bytes, Entry] = {}

    async def read_part(scope: Scope, part: list[bytes]) -> list[list[bytes]]:
        """Gives what is to be asked again."""
        request = Request(scope, deadline, part)
        try:
            found.update(await read_at_once(request, part, read))
        except KvError as error:
            if error.reason == "CROSS_SHARD":
                return _by_shard(await known_routes(scope, deadline), part)
            # One answer does not hold their values.
            if len(part) > 1 and request.failure and set(request.failure.fields) == {"keys"}:
                return [part[: len(part) // 2], part[len(part) // 2 :]]
            raise
        return []

    def demand_of(part: list[bytes]) -> Demand:
        routes = scope.routes.known
        route = routes.of(part[0]) if routes else None
        return Demand(route.leader if route else 0, len(part))

    parts = _by_shard(await known_routes(scope, deadline), sorted(set(wanted))) if wanted else []
    while parts:
        parts = [part for again in await scope.each(parts, read_part, demand_of) for part in again]
    return [found.get(key) for key in wanted]


async def read_at_once(request: Request, keys: list[bytes], read: Read) -> dict[bytes, Entry]:
    """Keys of one shard at one moment; fails with CROSS_SHARD for others."""
    call = request.call.batch_get
    call.keys.extend(keys)
    answer = (await request.execute("batch_get", reading(read, call.read))).batch_get
    return {entry.key: entry for entry in map(arguments.entry, answer.entries)}


def _by_shard(routes: Routes, keys: list[bytes]) -> list[list[bytes]]:
    """Each part fits one request. What lies in no known shard is kept together, and its request finds out more."""
    parts: list[list[bytes]] = []
    last: dict[int, tuple[list[bytes], int]] = {}
    for key in keys:
        route = routes.of(key)
        shard = route.shard if route else 0
        part, size = last.get(shard) or ([], 0)
        if not part or len(part) == BATCH_KEYS_MAX or size + len(key) > BATCH_BYTES_MAX:
            part, size = [], 0
            parts.append(part)
        part.append(key)
        last[shard] = part, size + len(key)
    return parts


async def snapshot(scope: Scope, keep: Seconds, deadline: Deadline) -> Snapshot:
    # Any node can lead it.
    request = Request(scope, deadline, (b"",))
    request.call.take_snapshot.keep_ms = arguments.millis(keep, "keep", SNAPSHOT_SECONDS_MAX)
    pin_id = request.call.take_snapshot.pin.id = secrets.randbits(64) | 1
    reply = await request.execute("take_snapshot", Kind.WRITE)
    return Snapshot(reply.take_snapshot.snapshot_timestamp, pin_id=pin_id)


async def release_snapshot(scope: Scope, taken: object, deadline: Deadline) -> None:
    if not isinstance(taken, Snapshot) or not taken.pin_id:
        raise arguments.invalid("snapshot", "must be a result of snapshot()")
    request = Request(scope, deadline, (b"",))
    request.call.release_snapshot.pin_id = taken.pin_id
    await request.execute("release_snapshot", Kind.WRITE)
