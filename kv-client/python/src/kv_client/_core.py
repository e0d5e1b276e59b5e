"""The per-process state of a client: its connection pool, cluster id and retry budget.

Invariant: once the cluster id is known, a response from another cluster is an error.

Not here: per-keyspace state (scope), replacing this state after a fork (handle).
"""

import os
import threading
from time import monotonic
from typing import NamedTuple

from . import _arguments as arguments
from ._background import Background
from ._budget import Budget
from ._connection.credentials import Credentials
from ._connection.pipeline import TIMEOUT_MS_MAX
from ._connection.pool import Pool
from ._failure import CLOSED, Failure
from ._options import Options
from ._routes import Routes
from ._session import Lane
from ._waiting import Cell, Wait
from ._watch_memory import WatchMemory
from .data import Seconds
from .errors import ClosedError, DeadlineExceededError, Outcome

WAY_BACK = 0.05
"""Most time that is kept for an answer on its way."""


class Deadline(NamedTuple):
    """When a request ends, and how long that was from its beginning."""

    at: float
    timeout: float

    def remaining(self) -> float:
        return max(self.at - monotonic(), 0.0)

    def at_most(self, seconds: float) -> Deadline:
        return min(self, Deadline(monotonic() + seconds, seconds))

    def exceeded(self, why: str, outcome: Outcome = Outcome.NOT_APPLIED, obstacle: str = "") -> DeadlineExceededError:
        error = DeadlineExceededError(f"timed out after {self.timeout:g} s, {why}", outcome=outcome)
        error._deadline, error._obstacle = self.at, obstacle
        return error


def timeout_ms(until: float) -> int:
    """A node is told a little less than there is, so that it says what it waited for before the client gives up."""
    left = until - monotonic()
    return min(max(int((left - min(left / 10, WAY_BACK)) * 1000), 1), TIMEOUT_MS_MAX)


class Core:
    """See the module."""

    def __init__(self, options: Options, credentials: Credentials, cluster: str) -> None:
        self.pid = os.getpid()
        self.options = options
        self.background = Background()
        self.pool = Pool(options, credentials, self.background)
        self.budget = Budget()
        self.lane = Lane()
        """Of writes over several shards."""
        self.cluster = cluster
        self.seen = 0
        """The highest timestamp that a node told. What is written from then on gets a later one, in whatever shard."""
        self.watch_memory = WatchMemory()
        self.watch_searches = 0
        """The number of watches that are looking for a node. Only the background loop changes it."""
        self.closed: Cell[bool] = Cell()
        self._answered = 0
        self._lock = threading.Lock()

    def deadline(self, timeout: Seconds | None = None) -> Deadline:
        """That of a call with this timeout, or with the client's."""
        if timeout is None:
            return Deadline(monotonic() + self.options.timeout, self.options.timeout)
        seconds = arguments.seconds(timeout, "timeout", arguments.TIMEOUT_MAX)
        return Deadline(monotonic() + seconds, seconds)

    def attempt_until(self, deadline: Deadline) -> float:
        return min(deadline.at, monotonic() + self.options.attempt_timeout)

    async def await_token(self, wait: Wait, until: float) -> Failure | None:
        """Waits for the first token of a token file or provider. It must succeed before any node is asked."""
        source = self.pool.credentials.source
        failure = None if source is None else await source.await_first(wait, until, self.closed)
        return CLOSED if failure and self.closed.value else failure

    def addresses(self, routes: Routes | None) -> list[str]:
        """Whom to ask for what any node knows: live nodes first, beginning with the endpoint that answered last."""
        endpoints, first = self.options.endpoints, self._answered
        known = dict.fromkeys([*endpoints[first:], *endpoints[:first], *(routes.addresses if routes else ())])
        return sorted(known, key=lambda address: not self.pool.get(address).is_available())

    def answered(self, address: str) -> None:
        if address in self.options.endpoints:
            self._answered = self.options.endpoints.index(address)

    def note_seen(self, timestamp: int) -> None:
        if timestamp > self.seen:
            with self._lock:
                self.seen = max(self.seen, timestamp)

    def check_cluster(self, theirs: str) -> Failure | None:
        self.cluster = self.cluster or theirs
        if theirs in ("", self.cluster):
            return None
        why = f"this is cluster {theirs}, the request is for cluster {self.cluster}"
        return Failure(why, "CLUSTER_MISMATCH", metadata={"ours": theirs})

    def is_inherited(self) -> bool:
        return self.pid != os.getpid()

    def closed_error(self, outcome: Outcome = Outcome.NOT_APPLIED) -> ClosedError:
        why = "this object predates a fork and belongs to the parent" if self.is_inherited() else "the client is closed"
        return ClosedError(why, outcome=outcome)

    def close(self) -> None:
        if self.is_inherited():
            return
        try:
            self.background.finish_errands()
        finally:
            self.closed.set(True)
            self.pool.close()
            self.background.stop()
