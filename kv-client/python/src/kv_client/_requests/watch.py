"""Watches, which stream changes as they are committed.

A background task reads from one node at a time, reconnects on failure, and passes whole commits to the caller.

Invariants: the changes of a key arrive exactly once and in order, even across node and connection failures, or the
watch ends with an error; the changes that one request made in a shard arrive together; the position covers only the
changes that the caller has consumed.
"""

from itertools import groupby
from math import inf
from time import monotonic
from typing import NamedTuple

from .. import _arguments as arguments
from .._connection.link import Feed, Link
from .._connection.timeouts import next_timeout
from .._core import Deadline
from .._failure import Failure, Retry, Silence, Troubles, decode, silent, unsupported
from .._generated import messages as pb
from .._keys import KeyRange
from .._observation import LOGGER
from .._positions import Positions
from .._scope import Scope
from .._waiting import Cell, Mailbox
from ..data import Data, Event, Snapshot
from .watch_search import Search, is_behind

PAUSE_MIN = 0.02
PAUSE_MAX = 1.0
"""Between two rounds to find a node that goes on."""
COMMITS_AHEAD = 16
"""That wait for the caller. The rest stays with the node."""


class _Commit(NamedTuple):
    """Without events it only tells a position."""

    events: list[Event]
    keys: KeyRange | None
    place: int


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

    def __init__(self, scope: Scope, follower: _Follower, deadline: Deadline) -> None:
        self.positions = Positions()
        self.is_stopped = False
        self._scope = scope
        self._commits = follower.commits
        self._job = scope.core.background.spawn(follower.follow(deadline))
        self._job.future.add_done_callback(lambda _: follower.commits.closed.set(True))

    @staticmethod
    async def begin(scope: Scope, start: pb.StartWatch, after: bytes | None, deadline: Deadline) -> Watching:
        if after is not None and start.after_timestamp:
            raise arguments.invalid("after_version", "cannot be combined with after")
        follower = _Follower(scope.behind(), start, Positions() if after is None else Positions.stored(after))
        watching = Watching(scope, follower, deadline)
        try:
            await scope.wait(inf, follower.started, watching._job.ended)
            watching.positions = follower.started.value or await watching._job.result(scope.wait)
        except BaseException:
            watching.stop()
            raise
        return watching

    async def next(self, until: float) -> list[Event] | None:
        """None if the moment has come, or it was stopped."""
        while not self.is_stopped:
            self._scope.check_open()
            is_ended = self._commits.closed.value and not self.is_stopped
            commit = await self._commits.take(self._scope.wait, until)
            if commit is not None:
                if commit.keys is not None:
                    self.positions.reach(commit.keys, commit.place)
                if commit.events:
                    return commit.events
            elif is_ended:
                await self._job.result(self._scope.wait)
            elif monotonic() >= until:
                break
        return None

    async def next_received(self) -> list[Event] | None:
        """Returns a commit that has already arrived. On the background loop, lets the follower refill the mailbox."""
        if (events := await self.next(0)) is None:
            await self._scope.wait(0)
        return events or await self.next(0)

    def stop(self) -> None:
        self.is_stopped = True
        if not self._scope.core.closed.value:
            self._job.cancel()


class _Follower:
    def __init__(self, scope: Scope, start: pb.StartWatch, after: Positions) -> None:
        self.commits: Mailbox[_Commit] = Mailbox(COMMITS_AHEAD)
        self.started: Cell[Positions] = Cell()
        self._scope = scope
        self._start = start
        self._positions = after
        """Of what was handed over."""

    async def follow(self, deadline: Deadline) -> Positions:
        """Ends only by an error, or by being cancelled."""
        while True:
            link, feed = await self._open(deadline)
            self.started.set(Positions(self._positions.parts()))
            deadline = Deadline(inf, inf)
            try:
                failure = await link.refused(self._scope.wait, inf, await self._read(feed))
            finally:
                feed.close()
            # What proved who this client is may have expired: it is proved again.
            if not (_passes(failure) or is_behind(failure) or failure.reason == "UNAUTHENTICATED"):
                raise failure.error()
            LOGGER.debug("resuming a watch in %s: %s", self._scope.routes.keyspace, failure.message)
            await self._scope.pause(PAUSE_MIN)

    async def _read(self, feed: Feed) -> Failure:
        # Of a commit whose rest is still to come. If the stream breaks, the next node tells it from its beginning.
        begun: list[pb.KeyChange] = []
        while not isinstance(told := await self._take(feed, inf), Failure):
            changes = told.changes
            self._scope.core.note_seen(changes.timestamp)
            begun += changes.changes
            if changes.goes_on or not told.HasField("changes"):
                continue
            keys = KeyRange(changes.position.start, changes.position.end) if changes.HasField("position") else None
            for place, commit in groupby(begun, lambda change: change.place):
                await self._hand_over(_Commit([_event(change) for change in commit], keys, place))
            await self._hand_over(_Commit([], keys, changes.position.place))
            begun = []
        return told

    async def _hand_over(self, commit: _Commit) -> None:
        await self.commits.put(self._scope.wait, commit, self._scope.core.closed)
        if commit.keys is not None:
            self._positions.reach(commit.keys, commit.place)

    async def _take(self, feed: Feed, until: float) -> pb.WatchResponse | Failure:
        message = await feed.messages.take(self._scope.wait, until)
        if message is None:
            return feed.failure if feed.messages.closed.value else silent(Silence.TIMED_OUT, "no response in time")
        told = pb.WatchResponse.FromString(message)
        return decode(told.ended) if told.HasField("ended") else told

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
                opened = await self._ask(address, min(began + timeout, deadline.at))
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
            await scope.pause(min(pause, deadline.remaining()))
            pause = min(pause * 2, PAUSE_MAX)

    async def _ask(self, address: str, until: float) -> tuple[Link, Feed] | Failure:
        scope = self._scope
        link = await scope.core.pool.get(address).link(scope.wait, until)
        if isinstance(link, Failure):
            return link
        request = pb.WatchRequest(watch_id=1, start=self._start)
        request.start.header.cluster_id = scope.core.cluster
        request.start.header.keyspace = scope.wire_name
        request.start.after.extend(self._positions.parts())
        feed, is_started = link.watch(request), False
        try:
            first = await self._take(feed, until)
            if isinstance(first, Failure):
                return await link.refused(scope.wait, until, first)
            if not first.HasField("started"):
                return silent(Silence.LOST, "the node did not start the watch")
            link.accepted()
            if first.started.after_timestamp != self._start.after_timestamp:
                return unsupported("watches that start after a version")
            # From now on, the positions say where to resume.
            self._start.after_timestamp = 0
            self._positions, is_started = Positions(first.started.positions), True
            return link, feed
        finally:
            if not is_started:
                feed.close()


def _passes(failure: Failure) -> bool:
    return failure.retry not in (Retry.NEVER, Retry.NEW_SEQUENCE)


def _event(change: pb.KeyChange) -> Event:
    entry, previous = change.entry, arguments.entry(change.previous) if change.HasField("previous") else None
    return Event(entry.key, None if change.deleted else entry.value, entry.commit_timestamp, previous)
