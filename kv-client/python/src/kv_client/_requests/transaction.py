"""Serializable transactions with optimistic concurrency control.

A transaction records its reads and buffers its writes. It commits by sending the writes as one batch, conditional on
the reads being unchanged. On a conflict, the function runs again until the deadline. Adds and required conditions
join that batch without a read.

Invariants: nothing is written unless all reads are valid at commit; an error from the caller's function is propagated
only if its reads were consistent, and so is a violated bound or a failed required condition.

Not here: the buffered writes (write_set).
"""

import random
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress

from .. import _arguments as arguments
from .._core import Deadline
from .._execute import Kind, Request, known_routes
from .._generated import messages as pb
from .._keys import KeyRange, Layout
from .._scope import Scope
from ..data import Add, Condition, Data, Delete, Entry, Put, Read
from ..errors import DeadlineExceededError, InvalidRequestError, KvError, Outcome, OutOfBoundsError
from . import reads, writes
from .scan import PAGE_SIZE, Scan
from .write_set import WriteSet

PAUSE_MAX = 0.1
"""Before a transaction runs again; it begins with a hundredth of that."""
ADVICE_SECONDS = 2.0
"""How long it waits at most for what only helps it."""
HELD_MAX = 32
"""Keys that are held for a transaction that runs again. One with more takes its chances."""
SCANNED_MAX = 4000
"""As many conditions as a request may hold, less some for other keys."""


class Run:
    """One run of the caller's function. It may find keys as they were at different moments: then it does not commit."""

    def __init__(self, scope: Scope, deadline: Deadline) -> None:
        self.deadline = deadline
        self.version: int | None = None
        self.is_over = False
        self.reserve = 0
        """If not 0, the keys that it is likely to need are held for it."""
        self._scope = scope
        self._read: Read = "linearizable"
        self._ahead: dict[bytes, pb.KeyValue | None] = {}
        self._reads: dict[bytes, pb.KeyValue | None] = {}
        """As they were found first."""
        self._ranges: list[KeyRange] = []
        """Of which all keys were read."""
        self._requests = 0
        """That read all this, each at one moment."""
        self._writes = WriteSet()

    def _check_running(self) -> None:
        if self.is_over:
            raise arguments.invalid("transaction", "has ended: use it only within its function")

    def write(self, given: Put | Delete | Add) -> None:
        self._check_running()
        self._writes.record(arguments.operation(given))

    def put_keeping_ttl(self, given: Put) -> None:
        """The key is read at the commit, unless the run has read it by then."""
        self._check_running()
        if given.ttl is not None or given.lease is not None:
            raise arguments.invalid("keep_ttl", "cannot be combined with a ttl or a lease")
        operation = arguments.operation(given)
        self._writes.record_keeping_ttl(operation, self._reads.get(operation.put.key))

    def require(self, given: Condition) -> None:
        self._check_running()
        self._writes.required.append(arguments.condition(given))

    def _was_read(self, key: bytes) -> bool:
        return key in self._reads or any(keys.holds(key) for keys in self._ranges)

    def _seen(self, key: bytes) -> Entry | None:
        if (written := self._writes.by_key.get(key)) is not None:
            return Entry(key, written.put.value, 0) if written.HasField("put") else None
        return self._found(key)

    def _found(self, key: bytes) -> Entry | None:
        row = self._reads.get(key)
        return None if row is None else arguments.entry(row)

    async def get(self, given: Data) -> Entry | None:
        self._check_running()
        key = arguments.key(given)
        self._writes.check_not_added(key)
        if key not in self._writes.by_key:
            await self._load(key)
        return self._seen(key)

    async def _load(self, key: bytes) -> None:
        if self._was_read(key):
            return
        if key in self._ahead:
            found = self._ahead.pop(key)
        else:
            found = await reads.row(self._scope, key, self._read, self.deadline)
        self._requests += 1
        # Another task of the function may have read it meanwhile.
        if not self._was_read(key):
            self._reads[key] = found

    async def scan(self, bounds: tuple[Data, Data, Data], limit: int | None, reverse: bool) -> list[Entry]:
        self._check_running()
        most = SCANNED_MAX + 1 if limit is None else min(arguments.number(limit, "limit"), SCANNED_MAX + 1)
        keys = arguments.bounds(*bounds)
        if most == 0:
            return []
        if keys.is_empty():
            raise arguments.invalid("end", "must come after start")
        self._writes.check_none_added(keys)
        await self._check_layout(keys, reverse)
        # Some of what is found may be deleted by the transaction itself.
        wanted = most + sum(keys.holds(key) and self._seen(key) is None for key in self._writes.by_key)
        scan = Scan(bounds, page_size=min(wanted, PAGE_SIZE), read=self._read, reverse=reverse)
        scan.asked.header.reserve = self.reserve
        found: list[pb.KeyValue] = []
        pages = 0
        while not scan.is_over and len(found) < wanted:
            found += await scan.rows(self._scope, self.deadline)
            pages += 1
            # A key that was found missing stays so for this run, which then does not commit.
            found = [entry for entry in found if self._reads.get(entry.key) or not self._was_read(entry.key)]
            if min(len(found), wanted) > SCANNED_MAX:
                why = f"a transaction reads at most {SCANNED_MAX} keys of a range; use a snapshot to read more"
                raise arguments.invalid("limit", why)
        # Only now: a scan that failed has read nothing that the run goes by.
        self._requests += pages
        if len(found) >= wanted:
            del found[wanted:]
            last = found[-1].key
            keys = KeyRange(last, keys.end) if reverse else KeyRange(keys.start, last + b"\0")
        for entry in found:
            self._reads.setdefault(entry.key, entry)
        self._went_by(keys)
        within = sorted(filter(keys.holds, {*self._reads, *self._writes.by_key}), reverse=bool(reverse))
        return [entry for entry in map(self._seen, within) if entry is not None][:limit]

    async def _check_layout(self, keys: KeyRange, reverse: bool) -> None:
        scope = self._scope
        refusal = _scan_refusal((await known_routes(scope, self.deadline)).layout, keys, reverse)
        if refusal is not None:
            # The cached routes may belong to a deleted keyspace of another kind.
            await scope.routes.refresh(scope.wait, scope.core.attempt_until(self.deadline))
            refusal = _scan_refusal((await known_routes(scope, self.deadline)).layout, keys, reverse)
        if refusal is not None:
            raise refusal

    def _went_by(self, read: KeyRange) -> None:
        """Makes one of ranges that touch each other."""
        apart = []
        for other in self._ranges:
            if (not read.end or other.start <= read.end) and (not other.end or read.start <= other.end):
                read = KeyRange(min(read.start, other.start), read.end and other.end and max(read.end, other.end))
            else:
                apart.append(other)
        self._ranges = sorted([*apart, read])

    def _conditions(self) -> list[pb.Condition]:
        conditions = [
            pb.Condition(key=key, commit_timestamp=found.commit_timestamp)
            if found
            else pb.Condition(key=key, exists=False)
            for key, found in sorted(self._reads.items())
        ]
        return conditions + [pb.Condition(key=start, no_others_before=end) for start, end in self._ranges]

    async def commit(self) -> bool:
        """False if something that was read has changed."""
        if self._writes.is_empty():
            self.version = 0 if await self.holds() else None
        else:
            self.version = await self._send_batch()
        return self.version is not None

    async def _send_batch(self) -> int | None:
        """Returns the version, or None after a conflict."""
        for key in self._writes.inheriting.copy():
            await self._load(key)
            self._writes.inherit_ttl(key, self._reads.get(key))
        required = self._writes.required
        # A range condition exempts the keys that other conditions name, so these need a read condition of their own.
        for condition in required:
            if self._was_read(condition.key):
                self._reads.setdefault(condition.key, None)
        unchanged, operations = self._conditions(), self._writes.operations()
        refusal: KvError
        try:
            written = await writes.write(self._scope, unchanged + required, operations, self.deadline, self.reserve)
        except OutOfBoundsError as error:
            error.operation -= len(self._writes.by_key)
            refusal = error
        else:
            if written.failed_condition is None:
                return written.version if operations else 0
            if written.failed_condition < len(unchanged):
                return None
            name = writes.quoted(required[written.failed_condition - len(unchanged)].key)
            refusal = KvError(f"a required condition on key {name} does not hold", reason="REFUSED")
        # Across shards, the node may report the refusal although a read has changed too.
        if unchanged and not await self._holds_by_logs():
            return None
        raise refusal

    async def holds(self) -> bool:
        """Whether all that was read was so at one moment. What one request read was, and so was a snapshot."""
        if self._requests < 2 or self._read != "linearizable":
            return True
        if self._ranges:
            return await self._holds_by_logs()
        keys, is_at_once = sorted(self._reads), True
        try:
            found = await reads.read_at_once(Request(self._scope, self.deadline, keys), keys, "linearizable")
            now = [found.get(key) for key in keys]
        except KvError as error:
            # They lie in several shards, or are too much for one answer.
            if error.reason not in ("CROSS_SHARD", "INVALID_REQUEST"):
                raise
            now, is_at_once = await reads.get_many(self._scope, keys, "linearizable", self.deadline), False
        if now != [self._found(key) for key in keys]:
            return False
        # A key that has the same version twice had it all the while. One that was missing twice may have come and gone.
        return is_at_once or None not in now or await self._holds_by_logs()

    async def _holds_by_logs(self) -> bool:
        try:
            return (await writes.write(self._scope, self._conditions(), [], self.deadline, self.reserve)).applied
        except KvError as error:
            # Of more than a request may ask it is not known: the next run reads a snapshot.
            if isinstance(error, InvalidRequestError) and self._writes.is_empty():
                return False
            error.outcome = Outcome.NOT_APPLIED
            raise

    async def follow(self, last: Run) -> None:
        """After a run that only read, this one gets a snapshot. After others it waits for its turn, and reads ahead."""
        scope, advice = self._scope, self.deadline.at_most(ADVICE_SECONDS)
        if last._writes.is_empty():
            # Where no snapshot can be had now, it tries as before.
            with suppress(KvError):
                # The run is not validated, and the timestamp means nothing in another keyspace of this name.
                bound = scope.bound_to((await known_routes(scope, advice)).identity)
                self._read = await reads.snapshot(bound, self.deadline.remaining(), advice)
                self._scope = bound
            return
        touched = {*last._reads, *last._writes.by_key}
        keys = sorted(key for key in touched if not any(read.holds(key) for read in last._ranges))
        # A range is named by its first key, whichever keys it holds by then.
        firsts = [read.start or b"\0" for read in last._ranges]
        if len(keys) + len(firsts) > HELD_MAX:
            return
        reserve = self.reserve = secrets.randbits(64) | 1
        await _turn(scope, reserve, sorted({*keys, *firsts}), advice)
        found = await scope.each(keys, lambda scope, key: reads.row(scope, key, "linearizable", self.deadline, reserve))
        self._ahead = dict(zip(keys, found, strict=True))

    def end_turn(self) -> None:
        core = self._scope.core
        if self.reserve:
            ending = _turn(self._scope.behind(), self.reserve, [], core.deadline(ADVICE_SECONDS))
            core.background.spawn(ending, is_errand=True)


def _scan_refusal(layout: Layout, keys: KeyRange, reverse: bool) -> InvalidRequestError | None:
    if reverse and layout.hashed:
        return arguments.invalid("reverse", "needs a range keyspace")
    if layout.encode_range(keys) is None:
        why = "in a hash keyspace, a transaction can scan only one hash tag, such as the prefix `{user1}:`"
        return arguments.invalid("prefix", f"{why}; otherwise use a snapshot or a range keyspace")
    return None


async def _turn(scope: Scope, reserve: int, keys: list[bytes], deadline: Deadline) -> None:
    """Waits for its turn; without keys, ends it.

    Without a turn it takes its chances, and one that is not ended runs out.
    """
    # All ask the same node.
    request = Request(scope, deadline, (b"",))
    request.call.take_turn.header.reserve = reserve
    request.call.take_turn.keys.extend(keys)
    with suppress(KvError):
        await request.execute("take_turn", Kind.READ)


async def transact[T](scope: Scope, function: Callable[[Run], Awaitable[T]], deadline: Deadline) -> T:
    last, conflicts = None, 0
    while True:
        run = Run(scope, deadline)
        try:
            if last is not None:
                await run.follow(last)
            if ended := await _once(run, function):
                return ended[0]
        except DeadlineExceededError as error:
            if conflicts and error._deadline == deadline.at and error.outcome is Outcome.NOT_APPLIED:
                raise _contended(conflicts, deadline, error._obstacle) from error
            raise
        finally:
            run.end_turn()
        conflicts += 1
        pause = min(PAUSE_MAX / 100 * (1 << min(conflicts, 8)), PAUSE_MAX) * random.random()
        if deadline.remaining() <= pause:
            raise _contended(conflicts, deadline)
        if not run.reserve:
            await scope.pause(pause)
        last = run


async def _once[T](run: Run, function: Callable[[Run], Awaitable[T]]) -> tuple[T] | None:
    """None if it has to run again."""
    try:
        try:
            result = await function(run)
        finally:
            run.is_over = True
    except Exception as own:
        # What it went by may never have been so.
        try:
            if not await run.holds():
                return None
        except KvError:
            # A request of its own that failed says more of the cause.
            if not isinstance(own, KvError):
                raise
        raise
    if not run.deadline.remaining():
        raise too_slow(run)
    return (result,) if await run.commit() else None


def _contended(conflicts: int, deadline: Deadline, obstacle: str = "") -> DeadlineExceededError:
    runs = "1 run" if conflicts == 1 else f"{conflicts} runs"
    what = (
        f"the transaction conflicted with concurrent writes in {runs} and did not commit within {deadline.timeout:g} s"
    )
    cause = f"; its last request failed: {obstacle}" if obstacle else ""
    return DeadlineExceededError(f"{what}: reduce contention on its keys, or use add for counters{cause}")


def too_slow(run: Run) -> KvError:
    return run.deadline.exceeded("because the transaction's function took too long")
