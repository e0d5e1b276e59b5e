"""Public data types: entries, conditions, operations, results and consistency levels.

Not here: validation and conversion to protobuf (arguments).
"""

from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime, timedelta
from typing import Literal, NamedTuple, Protocol, TypeAlias

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key or a value. Text is stored as UTF-8."""

Seconds: TypeAlias = float | timedelta

KeyPart: TypeAlias = str | int | datetime
"""A part of an ordered key."""


class Entry(NamedTuple):
    """A key with its value. The version is the commit timestamp of the key's last write."""

    key: bytes
    value: bytes
    version: int

    @property
    def text(self) -> str:
        """The value as UTF-8."""
        return self.value.decode()


@dataclass(frozen=True)
class Page:
    """The result of `scan_page`."""

    entries: list[Entry]
    cursor: str | None
    """Continues the same scan in any process and language, and is safe in a URL. None after the last page."""


@dataclass(frozen=True)
class Stale:
    """A read from any replica that is at most `max_age` out of date. None allows any staleness."""

    max_age: Seconds | None = None


@dataclass(frozen=True)
class Snapshot:
    """A read of the state at a commit timestamp."""

    at: int
    pin_id: int = field(default=0, compare=False, repr=False, kw_only=True)
    """Identifies a result of `snapshot()` for `release_snapshot()`."""


Read: TypeAlias = Literal["linearizable", "lease"] | Stale | Snapshot
"""The consistency level of a read.

"linearizable" and "lease" both see every acknowledged write. In a keyspace without fast failover, "lease" is faster,
but relies on bounded clock drift.
"""


class HasId(Protocol):
    """A lease of either client."""

    @property
    def id(self) -> int: ...


@dataclass(frozen=True)
class Condition:
    """A precondition of a write. Set exactly one of `value`, `version` and `exists`."""

    key: Data
    _: KW_ONLY
    value: Data | None = None
    version: int | None = None
    exists: bool | None = None


@dataclass(frozen=True)
class Put:
    """Writes a key in a batch, optionally with a TTL or attached to a lease."""

    key: Data
    value: Data
    _: KW_ONLY
    ttl: Seconds | None = None
    lease: HasId | int | None = None


@dataclass(frozen=True)
class Delete:
    """Deletes a key in a batch."""

    key: Data


@dataclass(frozen=True)
class Add:
    """Adds to a counter in a batch, without conflicting with other adds. Needs feature level 24.

    If the conditions hold but the sum is below `min` or above `max`, the whole batch raises `OutOfBoundsError`.
    A missing key counts as 0, and only a new key gets the TTL or the lease.
    """

    key: Data
    delta: int
    _: KW_ONLY
    min: int | None = None
    max: int | None = None
    ttl: Seconds | None = None
    lease: HasId | int | None = None


Operation: TypeAlias = Put | Delete | Add
"""One write of a batch."""


@dataclass(frozen=True)
class Written:
    """The result of a conditional write; truthy if it was applied. A failed condition does not raise."""

    applied: bool
    version: int = 0
    """The new version of all written keys."""
    failed_condition: int | None = None
    """The index of the first failed condition."""
    current: Entry | None = None
    """The current entry of the failed condition's key, or None if the key does not exist."""
    values: tuple[int, ...] = ()
    """The counter's value after each `Add` of an applied batch, in order."""

    def __bool__(self) -> bool:
        return self.applied


@dataclass(frozen=True)
class Deleted:
    """The result of a delete; truthy if the key existed."""

    existed: bool
    version: int

    def __bool__(self) -> bool:
        return self.existed

    @property
    def deleted(self) -> bool:
        """The same as `existed`, under the name that all clients share."""
        return self.existed


@dataclass(frozen=True)
class RangeDeleted:
    """The result of a range deletion."""

    deleted: int
    """The number of keys that were deleted, or counted in a dry run."""
    atomic: bool
    """Whether the deletion was one transaction."""
    version: int
    """The version of the last commit, or 0 if nothing was committed."""


@dataclass(frozen=True)
class Incremented:
    """A counter after an increment."""

    value: int
    version: int


@dataclass(frozen=True)
class Event:
    """A change to one key. The value is None if the key was deleted or has expired."""

    key: bytes
    value: bytes | None
    version: int
    previous: Entry | None = None
    """The previous entry, if the watch requested it and the key existed."""


@dataclass(frozen=True)
class Among:
    """The lock mode of a semaphore with up to `most` holders."""

    most: int


LockMode: TypeAlias = Literal["exclusive", "shared"] | Among


@dataclass(frozen=True)
class Claim:
    """A holder of a lock, or a client that is waiting for it."""

    owner: str
    mode: LockMode
    token: int
    holds: bool


@dataclass(frozen=True)
class Leader:
    """The leader of an election: the value that it campaigned with, and its fencing token."""

    value: str
    token: int


@dataclass(frozen=True)
class ConsumerListing:
    """The definition of a consumer group. An empty prefix stands for all keys."""

    name: str
    prefix: bytes
    partitions: int


@dataclass(frozen=True)
class ConsumerPartition:
    """The state of one partition of a consumer group."""

    reader: Claim | None
    waiting: int | None
    """The version of the first unacknowledged change."""
    is_lost: bool
    """Whether the position was compacted, so that the group must be reset."""


@dataclass(frozen=True)
class ConsumerState:
    """The state of a consumer group, with its members in join order."""

    prefix: bytes
    members: list[Claim]
    partitions: list[ConsumerPartition]


KeyspaceKind: TypeAlias = Literal["hash", "range"]
"""A hash keyspace spreads keys evenly over its shards. A range keyspace keeps them in order."""


@dataclass(frozen=True)
class KeyspaceInfo:
    """A keyspace with its current number of shards and its settings."""

    name: str
    kind: KeyspaceKind
    shards: int
    replicas: int
    retention: int
    """The seconds for which overwritten versions are kept."""
