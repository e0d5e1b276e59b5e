"""Paginated range scans and counts across shards.

Invariant: a key that exists throughout the scan is returned exactly once, even if shards split or merge.
"""

from collections.abc import Iterable

from .. import _arguments as arguments
from .._core import Deadline
from .._execute import Request, known_routes
from .._failure import unsupported
from .._generated import messages as pb
from .._glob import Glob
from .._scope import Scope
from ..data import Data, Entry, Read, Seconds
from .reads import reading

PAGE_SIZE = 1000
"""Small enough to answer soon, and large enough to hide the round trip."""
PAGE_SIZE_MAX = 10_000
PATTERN_BYTES_MAX = 256


class Scan:
    """Where a scan is: at an encoded key, and at the last cursor that a node gave.

    A node begins at the later of the cursor and its shard's start, so both stay right when shards split in between.
    """

    def __init__(
        self,
        bounds: tuple[Data, Data, Data],
        limit: int | None = None,
        page_size: int = PAGE_SIZE,
        keys_only: bool = False,
        read: Read = "linearizable",
        reverse: bool = False,
        *,
        pattern: Data = b"",
    ) -> None:
        """The bounds are prefix, start and end."""
        self.keys = arguments.bounds(*bounds)
        self.left = arguments.UINT64_MAX if limit is None else arguments.number(limit, "limit")
        self.is_over = self.left == 0 or self.keys.is_empty()
        self.asked = pb.ScanRequest(keys_only=bool(keys_only), reverse=bool(reverse))
        if bounds[0]:
            self.asked.prefix = self.keys.start
        else:
            self.asked.start, self.asked.end = self.keys
        self.asked.page_size = min(arguments.number(page_size, "page_size", 1, PAGE_SIZE_MAX), self.left)
        self.asked.pattern = arguments.data(pattern, "pattern", PATTERN_BYTES_MAX)
        self._glob = Glob(self.asked.pattern) if self.asked.pattern else None
        self._kind = reading(read, self.asked.read)
        self._position = b""

    async def page(self, scope: Scope, deadline: Deadline) -> list[Entry]:
        """It may be empty before the end."""
        if self.asked.reverse:
            answer = await self.follow_cursor(scope, deadline)
            if not answer.reverse:
                raise unsupported("reverse scans").error()
            entries = self.matching(answer.entries)
        else:
            entries = await self._page_of_shard(scope, deadline)
        del entries[min(self.left, len(entries)) :]
        self.left -= len(entries)
        self.is_over |= self.left == 0
        return entries

    def matching(self, found: Iterable[pb.KeyValue]) -> list[Entry]:
        """Applies the pattern, which older nodes ignore."""
        return [arguments.entry(entry) for entry in found if self._glob is None or self._glob.matches(entry.key)]

    async def follow_cursor(self, scope: Scope, deadline: Deadline) -> pb.ScanResponse:
        """Reads a page whose shard the node finds from the cursor."""
        request = Request(scope, deadline, (self.keys.start,))
        request.is_routed_by_node = True
        request.call.scan.CopyFrom(self.asked)
        answer = (await request.execute("scan", self._kind)).scan
        self.asked.cursor = answer.cursor
        self.is_over = not answer.cursor
        return answer

    async def _page_of_shard(self, scope: Scope, deadline: Deadline) -> list[Entry]:
        layout = (await known_routes(scope, deadline)).layout
        whole = layout.encode_range(self.keys) or layout.whole
        position = self._position or whole.start
        request = Request(scope, deadline, ())
        request.position = position
        request.call.scan.CopyFrom(self.asked)
        request.call.scan.route_key = position
        answer = (await request.execute("scan", self._kind)).scan
        entries = self.matching(answer.entries)
        # A shard that was merged with those before it answers for them as well.
        if entries and layout.encode(entries[0].key) < position:
            entries = [entry for entry in entries if layout.encode(entry.key) >= position]
        if answer.cursor:
            self.asked.cursor = answer.cursor
        else:
            # Older nodes do not state the covered range.
            route_end = request.route.range.end if request.route else b""
            self._position = answer.covered.end if answer.HasField("covered") else route_end
            self.is_over = not self._position or not whole.holds(self._position)
        return entries


async def read_prefix(scope: Scope, prefix: bytes, deadline: Deadline) -> list[Entry]:
    scan = Scan((prefix, b"", b""))
    entries = []
    while not scan.is_over:
        entries += await scan.page(scope, deadline)
    return entries


async def count(
    scope: Scope, bounds: tuple[Data, Data, Data], pattern: Data, read: Read, timeout: Seconds | None
) -> int:
    scan = Scan(bounds, keys_only=True, read=read, pattern=pattern)
    scan.asked.count_only = True
    total = 0
    while not scan.is_over:
        answer = await scan.follow_cursor(scope, scope.core.deadline(timeout))
        # An older node returns the keys instead of their number.
        total += answer.count if answer.HasField("count") else len(scan.matching(answer.entries))
    return total
