"""The blocking client. Each call runs the mechanism in the caller's own thread.

Not here: the same for asyncio (aio), what both have in common (shared).
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from math import inf
from time import monotonic
from typing import TypeVar

from . import _arguments as arguments
from ._execute import reach
from ._requests import lease as leases
from ._requests import lock as locks
from ._requests import reads, writes
from ._requests.scan import PAGE_SIZE, Scan
from ._requests.transaction import Run, transact
from ._requests.watch import Watching, start_of
from ._shared import ClientBase, KeyspaceBase, LeaseBase, LockBase, TransactionBase, WatchBase
from ._waiting import run
from .data import (
    Claim,
    Condition,
    Data,
    Delete,
    Deleted,
    Entry,
    Event,
    HasId,
    LockMode,
    Put,
    Read,
    Seconds,
    Snapshot,
    Written,
)

T = TypeVar("T")


class Transaction(TransactionBase):
    """What a transaction's function reads and writes by."""

    def get(self, key: Data) -> Entry | None:
        """Reads a key as it was when it was first read, or as this transaction wrote it, which has version 0."""
        return run(self._run.get(key))

    def scan(self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", limit: int | None = None) -> list[Entry]:
        """Reads up to 4,000 keys in order, and goes by those that are missing too.

        In a hash keyspace they need one tag.
        """
        return run(self._run.scan((prefix, start, end), limit))


class Watch(WatchBase):
    """Iterating gives the events of one commit at a time. It goes on at another node for as long as that takes."""

    def poll(self, timeout: Seconds) -> list[Event] | None:
        """The next commit; None if none came in this time, or the watch is closed."""
        return run(self._watching.next(monotonic() + arguments.patience(timeout, "timeout")))

    def __iter__(self) -> "Watch":
        return self

    def __next__(self) -> list[Event]:
        if (events := run(self._watching.next(inf))) is None:
            raise StopIteration
        return events

    def __enter__(self) -> "Watch":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lease(LeaseBase):
    """It is renewed until it is revoked, its `with` is left, or the client is closed."""

    def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until it is over, or nobody can tell any more that it is not; false if the time was up before."""
        return run(self._kept.wait_lost(timeout))

    def revoke(self) -> None:
        """Ends it; its keys are deleted within about a second. If this fails, call it again or let it expire."""
        run(self._kept.end())

    def __enter__(self) -> "Lease":
        return self

    def __exit__(self, *_: object) -> None:
        run(self._kept.leave())


class Lock(LockBase):
    """It is held until it is released, its `with` is left, or the cluster did not hear of this process in time."""

    def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until it is lost, or nobody can tell any more that it is not; false if the time was up before."""
        return run(self._kept.wait_lost(timeout))

    def release(self) -> None:
        """Gives it to the next. If this fails, call it again, or the next has it once it has expired."""
        run(self._kept.end())

    def __enter__(self) -> "Lock":
        return self

    def __exit__(self, *_: object) -> None:
        run(self._kept.leave())


class Keyspace(KeyspaceBase):
    """The keys of one keyspace. A call's `timeout` covers all its retries, in place of the client's."""

    def get(self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None) -> Entry | None:
        """Reads a key; None if it does not exist."""
        scope, deadline = self._begin(timeout)
        return run(reads.get(scope, key, read, deadline))

    def get_many(
        self, keys: Iterable[Data], *, read: Read = "linearizable", timeout: Seconds | None = None
    ) -> list[Entry | None]:
        """Reads keys of any shards, in the order given. Only at a snapshot are all read at one moment."""
        scope, deadline = self._begin(timeout)
        return run(reads.get_many(scope, keys, read, deadline))

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        page_size: int = PAGE_SIZE,
        keys_only: bool = False,
        read: Read = "linearizable",
        timeout: Seconds | None = None,
    ) -> Iterator[Entry]:
        """Reads the keys with a prefix, or from `start` on and before `end`, as they are taken.

        The timeout is for each page.

        A range keyspace gives them in order; a hash keyspace by slot, and in order within a slot.
        """
        self._begin(timeout)
        scan = Scan((prefix, start, end), limit, page_size, keys_only, read)

        def entries() -> Iterator[Entry]:
            while not scan.is_over:
                yield from run(scan.page(*self._begin(timeout)))

        return entries()

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Seconds | None = None,
        lease: HasId | int | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Writes a key, which ceases to exist after `ttl` or with a lease, and gives its version."""
        scope, deadline = self._begin(timeout)
        return run(writes.put(scope, key, value, arguments.expiry(ttl, lease), deadline))

    def delete(self, key: Data, *, timeout: Seconds | None = None) -> Deleted:
        """Deletes a key, if there is one."""
        scope, deadline = self._begin(timeout)
        return run(writes.delete(scope, key, deadline))

    def compare_and_set(
        self,
        condition: Condition,
        value: Data | None,
        *,
        ttl: Seconds | None = None,
        lease: HasId | int | None = None,
        timeout: Seconds | None = None,
    ) -> Written:
        """Writes the key of the condition if that holds. None deletes it."""
        scope, deadline = self._begin(timeout)
        return run(writes.compare_and_set(scope, condition, value, arguments.expiry(ttl, lease), deadline))

    def batch(
        self, operations: Iterable[Put | Delete], *, when: Iterable[Condition] = (), timeout: Seconds | None = None
    ) -> Written:
        """Applies all operations at one moment if all conditions hold, and else none.

        Their keys may lie in any shards.
        """
        scope, deadline = self._begin(timeout)
        return run(writes.batch(scope, operations, when, deadline))

    def expire(self, key: Data, ttl: Seconds | None, *, timeout: Seconds | None = None) -> bool:
        """Has a key cease to exist after this time, or never; false if there is none. It gets a new version."""
        scope, deadline = self._begin(timeout)
        return run(writes.expire(scope, key, arguments.expiry(ttl), deadline))

    def time_to_live(self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None) -> float | None:
        """The seconds that a key has left; `math.inf` if it has no time of its own, and None if it does not exist."""
        scope, deadline = self._begin(timeout)
        return run(reads.time_to_live(scope, key, read, deadline))

    def snapshot(self, keep: Seconds = 60.0, *, timeout: Seconds | None = None) -> Snapshot:
        """One moment of all shards, to be given as `read` for as long as it is kept: an hour at most."""
        scope, deadline = self._begin(timeout)
        return run(reads.snapshot(scope, keep, deadline))

    def transaction(self, function: Callable[[Transaction], T], *, timeout: Seconds | None = None) -> T:
        """Runs a function whose reads and writes take effect together, and gives what it returned.

        It runs again if others changed what it read, so it should do nothing but read, compute and write. If it raises,
        nothing is written. The timeout is for all runs together.
        """

        async def call(one: Run) -> T:
            result = function(Transaction(one))
            if inspect.iscoroutine(result):
                result.close()
                raise arguments.invalid("function", "is a coroutine function, which needs an AsyncClient")
            return result

        scope, deadline = self._begin(timeout)
        return run(transact(scope, call, deadline))

    def watch(
        self,
        *,
        key: Data | None = None,
        prefix: Data = b"",
        start: Data = b"",
        end: Data = b"",
        keys_only: bool = False,
        previous: bool = False,
        after: bytes | None = None,
        timeout: Seconds | None = None,
    ) -> Watch:
        """Watches a key, a prefix, a range or all keys: from now on, or `after` the position of an earlier watch.

        `previous` needs a keyspace that keeps old versions. The timeout is for its start.
        """
        scope, deadline = self._begin(timeout)
        asked = start_of(key, (prefix, start, end), keys_only, previous)
        return Watch(self._handle, run(Watching.begin(scope, asked, after, deadline)))

    def lease(self, ttl: Seconds = 10.0, *, owner: str | None = None) -> Lease:
        """Begins a lease, which ends once the cluster has not heard of this process for `ttl`, a second at least."""
        return Lease(self._handle, *run(leases.grant(self._scope(), ttl, owner)))

    def lock(
        self,
        name: str,
        *,
        mode: LockMode = "exclusive",
        wait: Seconds | None = None,
        ttl: Seconds = 10.0,
        owner: str | None = None,
    ) -> Lock:
        """Waits for a lock, in the order of coming; raises LockBusyError if others hold it for all of `wait`.

        A holder of which the cluster has not heard for `ttl` loses it. It is not reentrant.
        """
        return Lock(self._handle, run(locks.acquire(self._scope(), name, mode, owner, ttl, wait)))

    def claims(self, name: str, *, timeout: Seconds | None = None) -> list[Claim]:
        """Who holds a lock and who waits for it, the first first."""
        scope, deadline = self._begin(timeout)
        return run(locks.claims(scope, name, deadline))


class Client(ClientBase, Keyspace):
    """A connection to a cluster.

    All threads of a process can share one, and it goes on working in the child of a fork.
    """

    _IS_BLOCKING = True

    def keyspace(self, name: str) -> Keyspace:
        """Another keyspace, over the same connections."""
        return Keyspace(self._handle, name)

    def connect(self) -> None:
        """Reaches the cluster now, as `with` does, or raises UnreachableError."""
        run(reach(self._scope()))

    def close(self) -> None:
        """Fails what is in flight, and ends all connections and threads. Leases and locks that are left expire."""
        self._handle.close()

    def __enter__(self) -> "Client":
        try:
            self.connect()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
