"""Watches, which stream changes as they are committed.

A background task keeps the watch on the stream of one node at a time. It resumes the watch after a failure, and when
the caller reads a watch that was cancelled because its buffer was full.

Invariants: the changes of a key arrive exactly once and in order, even across node and connection failures, or the
watch ends with an error; the changes that one request made in a shard arrive together; the position covers only the
changes that the caller has consumed.

Not here: assembling commits (watch_buffer), sharing a stream (connection/watch_stream).
"""

from math import inf
from time import monotonic

from .. import _arguments as arguments
from .._connection.link import Link
from .._connection.timeouts import next_timeout
from .._connection.watch_stream import Feed
from .._core import Deadline
from .._failure import Failure, Retry, Silence, Troubles, silent
from .._generated import messages as pb
from .._observation import LOGGER
from .._positions import Positions
from .._scope import Scope
from .._waiting import Cell
from ..data import Data, Event, Snapshot
from .watch_buffer import FULL, WatchBuffer
from .watch_search import Search, is_behind

PAUSE_MIN = 0.02
PAUSE_MAX = 1.0
"""Between two rounds to find a node that goes on."""
PAUSE_PER_SEARCH = 0.0005
"""Extends the pause of a resuming watch, so that thousands of searches leave the background loop time for leases."""
ALLOWANCE_PER_START = 0.02
ALLOWANCE_MAX = 10.0
"""Extends an attempt for each start ahead of it, so that thousands that resume together do not time each other out."""


def start_of(
    key: Data | None,
    bounds: tuple[Data, Data, Data],
    keys_only: bool,
    previous: bool,
    after_version: int | Snapshot | None,
) -> pb.StartWatch:
    """The bounds are prefix, start and end."""
    start, keys = pb.StartWatch(keys_only=bool(keys_only), previous=bool(previous)), arguments.bounds(*bounds)
    if after_version is not None:
        version = after_version.at if isinstance(after_version, Snapshot) else after_version
        start.after_timestamp = arguments.number(version, "after_version", 1)
    if key is not None:
        if any(bounds):
            raise arguments.invalid("key", "cannot be combined with prefix, start or end")
        start.key = arguments.key(key)
    elif bounds[0]:
        start.prefix = keys.start
    elif any(keys):
        start.range.start, start.range.end = keys
    return start


class Watching:
    """The caller's end."""

    def __init__(self, scope: Scope, buffer: WatchBuffer, deadline: Deadline) -> None:
        self.is_stopped = False
        self._scope = scope
        self._buffer = buffer
        self._started: Cell[bool] = Cell()
        self._job = scope.core.background.spawn(_Follower(scope.behind(), buffer).follow(self._started, deadline))

    @property
    def positions(self) -> Positions:
        return self._buffer.consumed

    @staticmethod
    async def begin(scope: Scope, start: pb.StartWatch, after: bytes | None, deadline: Deadline) -> Watching:
        if after is not None and start.after_timestamp:
            raise arguments.invalid("after_version", "cannot be combined with after")
        buffer = WatchBuffer(start, Positions() if after is None else Positions.stored(after), scope.core.watch_memory)
        watching = Watching(scope, buffer, deadline)
        try:
            await scope.wait(inf, watching._started, watching._job.ended)
            if not watching._started.value:
                await watching._job.result(scope.wait)
        except BaseException:
            watching.stop()
            raise
        return watching

    async def next(self, until: float) -> list[Event] | None:
        """None if the moment has come, or it was stopped."""
        while not self.is_stopped:
            self._scope.check_open()
            is_ended, changed = self._job.ended.value and not self.is_stopped, self._buffer.changed
            if (events := self._buffer.take()) is not None:
                return events
            if is_ended:
                await self._job.result(self._scope.wait)
            if monotonic() >= until:
                break
            await self._scope.wait(until, changed, self._job.ended)
        return None

    def stop(self) -> None:
        self.is_stopped = True
        if not self._scope.core.closed.value:
            self._job.cancel()


class _Follower:
    def __init__(self, scope: Scope, buffer: WatchBuffer) -> None:
        self._scope = scope
        self._buffer = buffer

    async def follow(self, started: Cell[bool], deadline: Deadline) -> None:
        """Ends only by an error, or by being cancelled."""
        try:
            await self._follow(started, deadline)
        finally:
            self._buffer.leave_account()

    async def _follow(self, started: Cell[bool], deadline: Deadline) -> None:
        scope = self._scope
        while True:
            scope.core.watch_searches += 1
            try:
                link, feed = await self._open(deadline)
            finally:
                scope.core.watch_searches -= 1
            started.set(True)
            deadline = Deadline(inf, inf)
            try:
                while (failure := feed.ended.value) is None:
                    await scope.wait(inf, feed.ended)
            finally:
                feed.close()
            failure = await link.refused(scope.wait, inf, failure)
            # What proved who this client is may have expired: it is proved again.
            if not (_passes(failure) or is_behind(failure) or failure.reason == "UNAUTHENTICATED"):
                raise failure.error()
            LOGGER.debug("resuming a watch in %s: %s", scope.routes.keyspace, failure.message)
            if failure is FULL:
                await scope.wait(inf, self._buffer.has_room)
            else:
                await scope.pause(PAUSE_MIN)

    def _receive(self, response: pb.WatchResponse) -> Failure | None:
        self._scope.core.note_seen(response.changes.timestamp)
        return self._buffer.receive(response)

    async def _open(self, deadline: Deadline) -> tuple[Link, Feed]:
        """Finds a node that goes on from the position."""
        scope, core, pause, troubles = self._scope, self._scope.core, PAUSE_MIN, Troubles()
        if missing := await core.await_token(scope.wait, deadline.at):
            raise deadline.exceeded(missing.message) if missing.silence is Silence.TIMED_OUT else missing.error()
        # The routes tell the cluster, and the other nodes.
        if scope.routes.known is None:
            found = await scope.routes.refresh(scope.wait, core.attempt_until(deadline))
            if isinstance(found, Failure) and found.reason in ("CLUSTER_MISMATCH", "INVALID_REQUEST"):
                raise found.error()
        search, timeout = Search(), core.options.attempt_timeout
        while True:
            answers: list[Failure | None] = []
            untrusted: Failure | None = None
            for address in core.addresses(scope.routes.known):
                scope.check_open()
                began = monotonic()
                opened = await self._ask(address, timeout, deadline)
                if not isinstance(opened, Failure):
                    core.answered(address)
                    return opened
                timeout = next_timeout(timeout, monotonic() - began)
                node = core.pool.get(address)
                failure = node.without_strangers(opened)
                if not (_passes(failure) or is_behind(failure)):
                    raise failure.error()
                answers.append(failure if failure.silence is None else node.mismatch())
                untrusted = untrusted or node.untrusted()
                troubles.note(address, failure)
                if not deadline.remaining():
                    late = deadline.exceeded(f"no node started the watch: {troubles}")
                    raise late if search.evidence is None else search.evidence.error()
            if (end := search.after_round(answers, untrusted, monotonic())) is not None:
                raise end.error()
            least = core.watch_searches * PAUSE_PER_SEARCH if deadline.at == inf else 0
            await scope.pause(min(max(pause, least), deadline.remaining()))
            pause = min(pause * 2, PAUSE_MAX)

    async def _ask(self, address: str, timeout: float, deadline: Deadline) -> tuple[Link, Feed] | Failure:
        scope, until = self._scope, min(monotonic() + timeout, deadline.at)
        link = await scope.core.pool.get(address).link(scope.wait, until)
        if isinstance(link, Failure):
            return link
        start = self._buffer.restart()
        start.header.cluster_id = scope.core.cluster
        start.header.keyspace = scope.wire_name
        feed = link.watch(start, self._receive)
        try:
            while True:
                ahead = feed.starts_ahead()
                until = min(until + min(ahead * ALLOWANCE_PER_START, ALLOWANCE_MAX), deadline.at)
                await scope.wait(until, feed.started, feed.ended)
                # The attempt goes on only while the node confirms the starts ahead of it.
                if feed.started.value or feed.ended.value or feed.starts_ahead() == ahead:
                    break
                until = monotonic() + timeout
        except BaseException:
            feed.close()
            raise
        if not (feed.started.value or feed.ended.value):
            feed.close(silent(Silence.TIMED_OUT, "no response in time"))
        if (failure := feed.ended.value) and not feed.started.value:
            return await link.refused(scope.wait, until, failure)
        link.accepted()
        return link, feed


def _passes(failure: Failure) -> bool:
    return failure.retry not in (Retry.NEVER, Retry.NEW_SEQUENCE)
