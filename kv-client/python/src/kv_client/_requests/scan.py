"""Paginated range scans and counts across shards.

Invariants: a key that exists throughout the scan is returned exactly once, even if shards split or merge; a scan never
continues in another keyspace of the same name.
"""

import base64
import re
from collections.abc import Iterable

from .. import _arguments as arguments
from .._core import Deadline
from .._execute import KeyspaceReplacedError, Request, known_routes
from .._failure import INTERNAL_ROWS_UNSUPPORTED, unsupported
from .._generated import messages as pb
from .._glob import Glob
from .._keys import Layout
from .._routes import Identity
from .._scope import Scope
from ..data import Data, Entry, Page, Read, Seconds
from .reads import reading

PAGE_SIZE = 1000
"""Small enough to answer soon, and large enough to hide the round trip."""
PAGE_LIMIT = 100
"""The default of `scan_page`."""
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
        user_keys_only: bool = False,
    ) -> None:
        """The bounds are prefix, start and end."""
        self.keys = arguments.bounds(*bounds)
        self.left = arguments.UINT64_MAX if limit is None else arguments.number(limit, "limit")
        self.is_over = self.left == 0 or self.keys.is_empty()
        self.asked = pb.ScanRequest(
            keys_only=bool(keys_only), reverse=bool(reverse), user_keys_only=bool(user_keys_only)
        )
        if bounds[0]:
            self.asked.prefix = self.keys.start
        else:
            self.asked.start, self.asked.end = self.keys
        self.asked.page_size = min(arguments.number(page_size, "page_size", 1, PAGE_SIZE_MAX), self.left)
        self.asked.pattern = arguments.data(pattern, "pattern", PATTERN_BYTES_MAX)
        self._glob = Glob(self.asked.pattern) if self.asked.pattern else None
        self._kind = reading(read, self.asked.read)
        self._position = b""
        self._layout: Layout | None = None
        """That of the keyspace of the first page."""

    async def page(self, scope: Scope, deadline: Deadline) -> list[Entry]:
        """It may be empty before the end."""
        return list(map(arguments.entry, await self.rows(scope, deadline)))

    async def rows(self, scope: Scope, deadline: Deadline) -> list[pb.KeyValue]:
        """Like `page`, with all that the node reports of each key."""
        if self.asked.reverse:
            entries = self.matching((await self.follow_cursor(scope, deadline)).entries)
        elif self._layout is None:
            entries = await self._first_page(scope, deadline)
        else:
            entries = await self._page_of_shard(scope, self._layout, deadline)
        del entries[min(self.left, len(entries)) :]
        self.left -= len(entries)
        self.is_over |= self.left == 0
        return entries

    def matching(self, found: Iterable[pb.KeyValue]) -> list[pb.KeyValue]:
        """Applies the pattern, which older nodes ignore."""
        return [entry for entry in found if self._glob is None or self._glob.matches(entry.key)]

    async def follow_cursor(self, scope: Scope, deadline: Deadline) -> pb.ScanResponse:
        """Reads a page whose shard the node finds from the cursor."""
        request = Request(scope, deadline, (self.keys.start,))
        request.is_routed_by_node = True
        request.call.scan.CopyFrom(self.asked)
        answer = await self._send(request)
        self.asked.cursor = answer.cursor
        self.is_over = not answer.cursor
        return answer

    async def _send(self, request: Request) -> pb.ScanResponse:
        """Fails if the node has ignored an option that the client cannot apply itself."""
        answer = (await request.execute("scan", self._kind)).scan
        if self.asked.reverse and not answer.reverse:
            raise unsupported("reverse scans").error()
        if self.asked.user_keys_only and not answer.user_keys_only:
            raise INTERNAL_ROWS_UNSUPPORTED.error()
        return answer

    async def _first_page(self, scope: Scope, deadline: Deadline) -> list[pb.KeyValue]:
        """Plans again if the cached routes belong to a deleted keyspace."""
        while True:
            layout = (await known_routes(scope, deadline)).layout
            try:
                entries = await self._page_of_shard(scope, layout, deadline)
            except KeyspaceReplacedError:
                # At a snapshot's timestamp, the new keyspace could look empty.
                if scope.identity or self.asked.read.consistency == pb.CONSISTENCY_SNAPSHOT:
                    raise
            else:
                self._layout = layout
                return entries

    async def _page_of_shard(self, scope: Scope, layout: Layout, deadline: Deadline) -> list[pb.KeyValue]:
        whole = layout.encode_range(self.keys) or layout.whole
        position = self._position or whole.start
        request = Request(scope.bound_to(scope.identity or Identity(layout.keyspace_id)), deadline, ())
        request.position = position
        request.call.scan.CopyFrom(self.asked)
        request.call.scan.route_key = position
        answer = await self._send(request)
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


async def read_page(scope: Scope, scan: Scan, limit: int, cursor: str | None, deadline: Deadline) -> Page:
    """Never cuts a response, so that the node's last cursor continues right after the last entry."""
    limit = arguments.number(limit, "limit", 1, PAGE_SIZE_MAX)
    scan.asked.cursor = b"" if cursor is None else decode_cursor(cursor)
    entries: list[Entry] = []
    while not scan.is_over and len(entries) < limit:
        scan.asked.page_size = limit - len(entries)
        entries += map(arguments.entry, scan.matching((await scan.follow_cursor(scope, deadline)).entries))
    return Page(entries, None if scan.is_over else encode_cursor(scan.asked.cursor))


def encode_cursor(cursor: bytes) -> str:
    return base64.urlsafe_b64encode(cursor, padded=False).decode()


def decode_cursor(text: str) -> bytes:
    if re.fullmatch("[A-Za-z0-9_-]*", arguments.typed(text, str, "cursor")) and len(text) % 4 != 1:
        cursor = base64.urlsafe_b64decode(text, padded=False)
        if encode_cursor(cursor) == text:
            return cursor
    raise arguments.invalid("cursor", "is not the cursor of a page")


async def count(
    scope: Scope,
    bounds: tuple[Data, Data, Data],
    pattern: Data,
    user_keys_only: bool,
    read: Read,
    timeout: Seconds | None,
) -> int:
    scan = Scan(bounds, keys_only=True, read=read, pattern=pattern, user_keys_only=user_keys_only)
    scan.asked.count_only = True
    total = 0
    while not scan.is_over:
        answer = await scan.follow_cursor(scope, scope.core.deadline(timeout))
        # An older node returns the keys instead of their number.
        total += answer.count if answer.HasField("count") else len(scan.matching(answer.entries))
    return total
