"""The stored form of a consumer group, which the clients of all languages share.

`consumer:{NAME}` holds the number of partitions, a space, and the watched prefix. Below it, `:part:N` holds the
acknowledged position of partition N, `:reader:N` is the lock of its reader, and all members share the lock `:members`.

Not here: consuming changes (member, partition), inspecting and deleting groups (admin).
"""

import re
from typing import NamedTuple

from .. import _arguments as arguments
from .._generated import messages as pb
from .._keys import SLOTS
from .._requests import reads, writes
from .._requests.lock import Queue
from .._requests.watch import Watching
from .._scope import Scope
from ..data import Condition, Data, Event, Put
from ..errors import KvError

STATE_PREFIX = b"consumer:{"
STATE_KEY = re.compile(rb"consumer:\{[^{}]+\}(:part:[0-9]+|:(members|reader:[0-9]+)(:[0-9a-fA-F]{16})?)?")
"""The keys that groups use. Other keys with their prefix are an application's."""
PARTITIONS_MAX = 256
"""Each partition costs a watch and a lock."""


class StaleGroupError(KvError):
    """The definition that a member joined is no longer stored."""


class Group(NamedTuple):
    """The definition of a group."""

    name: str
    prefix: bytes
    partitions: int
    value: bytes
    """As it is stored."""

    @staticmethod
    def parse(name: str, value: bytes) -> Group | None:
        parsed = re.fullmatch(rb"([0-9]{1,5}) (.*)", value, re.DOTALL)
        return Group(name, parsed[2], int(parsed[1]), value) if parsed and 0 < int(parsed[1]) <= SLOTS else None

    @property
    def key(self) -> bytes:
        return _definition_key(self.name)

    @property
    def unchanged(self) -> Condition:
        """Holds while the name has this definition, even if the group was restored or created again with it."""
        return Condition(self.key, value=self.value)

    @property
    def members(self) -> Queue:
        return Queue(f"consumer {self.name}", self.key + b":members")

    def reader(self, partition: int) -> Queue:
        return Queue(f"consumer {self.name}", b"%s:reader:%d" % (self.key, partition))

    def position_key(self, partition: int) -> bytes:
        return b"%s:part:%d" % (self.key, partition)

    async def verify(self, scope: Scope) -> None:
        """Raises StaleGroupError unless the name still has this definition."""
        entry = await reads.get(scope, self.key, "linearizable", scope.core.deadline())
        if entry is None:
            raise StaleGroupError(f"consumer {self.name!r} was deleted", reason="NOT_FOUND")
        if entry.value != self.value:
            why = "was deleted and created again with another prefix or number of partitions: leave it and join again"
            raise StaleGroupError(f'consumer "{self.name}" {why}', reason="REFUSED")

    async def watch(self, scope: Scope, partition: int, after: bytes | None, *, keys_only: bool) -> Watching:
        """Watches the hash slots of one partition."""
        start = pb.StartWatch(prefix=self.prefix, keys_only=keys_only)
        start.slots.first = SLOTS * partition // self.partitions
        start.slots.last = SLOTS * (partition + 1) // self.partitions - 1
        return await Watching.begin(scope, start, after, scope.core.deadline())

    async def start_positions(self, scope: Scope, after: bytes | None) -> list[Put]:
        """Returns the writes that move every partition to `after`, or to the current time."""

        async def position(scope: Scope, partition: int) -> Put:
            changes = await self.watch(scope, partition, after, keys_only=True)
            changes.stop()
            return Put(self.position_key(partition), bytes(changes.positions))

        return await scope.each(range(self.partitions), position)


def _definition_key(name: str) -> bytes:
    if not re.fullmatch("[^{}]+", arguments.text(name, "name")):
        raise arguments.invalid("name", "must not be empty or contain braces")
    return b"%s%s}" % (STATE_PREFIX, name.encode())


def deliverable(events: list[Event]) -> list[Event]:
    """Omits the state of consumer groups from one commit, or each acknowledgement would cause a delivery."""
    matching = {event.key for event in events if STATE_KEY.fullmatch(event.key)}
    # Unlike an application's key of the same form, a definition changes together with its first position.
    state = {key for key in matching if not key.endswith(b"}") or key + b":part:0" in matching}
    return [event for event in events if event.key not in state]


async def find(scope: Scope, name: str) -> Group | None:
    entry = await reads.get(scope, _definition_key(name), "linearizable", scope.core.deadline())
    if entry is None:
        return None
    if (group := Group.parse(name, entry.value)) is None:
        raise arguments.invalid("name", f"the key {entry.key.decode()} is not a valid consumer definition")
    return group


async def find_or_create(scope: Scope, name: str, prefix: Data | None, partitions: int, after: bytes | None) -> Group:
    wanted = b"" if prefix is None else arguments.data(prefix, "prefix", arguments.KEY_BYTES_MAX)
    count = arguments.number(partitions, "partitions", 1, PARTITIONS_MAX)
    new = Group(name, wanted, count, b"%d %s" % (count, wanted))
    while (group := await find(scope, name)) is None:
        puts = [Put(new.key, new.value), *await new.start_positions(scope, after)]
        if await writes.batch(scope, puts, [Condition(new.key, exists=False)], scope.core.deadline()):
            return new
    if prefix is not None and group.prefix != wanted:
        raise arguments.invalid("prefix", f"consumer {name!r} watches the prefix {group.prefix!r}, not {wanted!r}")
    return group
