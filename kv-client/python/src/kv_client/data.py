"""What goes in and comes out: entries, conditions, operations, and what reads promise.

Not here: how they are checked and become messages (arguments).
"""

from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import Literal, NamedTuple, Protocol, TypeAlias

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key or a value. Text is stored as UTF-8."""

Seconds: TypeAlias = float | timedelta


class Entry(NamedTuple):
    """A key with its value. The version is the commit timestamp of the write that left it."""

    key: bytes
    value: bytes
    version: int

    @property
    def text(self) -> str:
        """The value as UTF-8."""
        return self.value.decode()


@dataclass(frozen=True)
class Stale:
    """A read from any replica. It sees all that was acknowledged `max_age` before it began; without one, any state."""

    max_age: Seconds | None = None


@dataclass(frozen=True)
class Snapshot:
    """A read of the state at a commit timestamp."""

    at: int


Read: TypeAlias = Literal["linearizable", "lease"] | Stale | Snapshot
"""What a read promises.

Both words see every write that was acknowledged before; "lease" trusts clocks for it, and is faster.
"""


class HasId(Protocol):
    """A lease of either client."""

    @property
    def id(self) -> int: ...


@dataclass(frozen=True)
class Condition:
    """What a key must be for a write to apply: say one of `value`, `version` and `exists`."""

    key: Data
    _: KW_ONLY
    value: Data | None = None
    version: int | None = None
    exists: bool | None = None


@dataclass(frozen=True)
class Put:
    """Writes a key in a batch. It ceases to exist after `ttl`, or with a lease."""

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
class Written:
    """What a write with conditions did; true if it was applied. A refusal is an answer, not an error."""

    applied: bool
    version: int = 0
    """Of all that it wrote."""
    failed_condition: int | None = None
    """The position of the first that did not hold."""
    current: Entry | None = None
    """The key of that condition as it is; None if it does not exist."""

    def __bool__(self) -> bool:
        return self.applied


@dataclass(frozen=True)
class Deleted:
    """What a delete did; true if there was a key."""

    existed: bool
    version: int

    def __bool__(self) -> bool:
        return self.existed


@dataclass(frozen=True)
class Event:
    """What became of a key. Its value is None if it was deleted or has expired."""

    key: bytes
    value: bytes | None
    version: int
    previous: Entry | None = None
    """What it held before, if the watch asked for that."""


@dataclass(frozen=True)
class Among:
    """The mode of a lock that so many hold at once: a semaphore."""

    most: int


LockMode: TypeAlias = Literal["exclusive", "shared"] | Among


@dataclass(frozen=True)
class Claim:
    """Somebody who holds a lock or waits for it."""

    owner: str
    mode: LockMode
    token: int
    holds: bool
