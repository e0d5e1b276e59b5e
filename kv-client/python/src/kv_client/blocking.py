"""The blocking client. Each call runs in the caller's thread.

Not here: the asyncio client (aio), the common base classes (shared).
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
    """The handle through which a transaction's function reads and writes."""

    def get(self, key: Data) -> Entry | None:
        """Reads a key. Reads are repeatable and see the transaction's own writes, which have version 0."""
        return run(self._run.get(key))

    def scan(self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", limit: int | None = None) -> list[Entry]:
        """Reads up to 4,000 keys in order. A concurrent insert into the range is a conflict (no phantoms).

        In a hash keyspace, the range must be within one hash tag.
        """
        return run(self._run.scan((prefix, start, end), limit))


class Watch(WatchBase):
    """An iterator that yields the events of one commit at a time. Reconnects indefinitely if its node fails."""

    def poll(self, timeout: Seconds) -> list[Event] | None:
        """Returns the next commit, or None on timeout or if the watch is closed."""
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
    """A lease, which is renewed until it is revoked, its `with` block exits, or the client is closed."""

    def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lease has ended or may have expired. Returns False on timeout."""
        return run(self._kept.wait_lost(timeout))

    def revoke(self) -> None:
        """Revokes the lease, and its keys are deleted within about a second. On failure, retry or let it expire."""
        run(self._kept.end())

    def __enter__(self) -> "Lease":
        return self

    def __exit__(self, *_: object) -> None:
        run(self._kept.leave())


class Lock(LockBase):
    """A distributed lock, held until it is released, its `with` block exits, or it expires without renewal."""

    def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lock is lost or may have expired. Returns False on timeout."""
        return run(self._kept.wait_lost(timeout))

    def release(self) -> None:
        """Releases the lock. On failure, retry or let it expire."""
        run(self._kept.end())

    def __enter__(self) -> "Lock":
        return self

    def __exit__(self, *_: object) -> None:
        run(self._kept.leave())


class Keyspace(KeyspaceBase):
    """The operations on one keyspace. A call's `timeout` overrides the client's and includes all retries."""

    def get(self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None) -> Entry | None:
        """Reads a key. Returns None if it does not exist."""
        scope, deadline = self._begin(timeout)
        return run(reads.get(scope, key, read, deadline))

    def get_many(
        self, keys: Iterable[Data], *, read: Read = "linearizable", timeout: Seconds | None = None
    ) -> list[Entry | None]:
        """Reads keys from any shards, in request order. Read at a snapshot for a consistent view of all keys."""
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
        """Iterates over the keys with a prefix, or in `[start, end)`, fetching pages on demand.

        The timeout applies to each page. A range keyspace returns keys in order. A hash keyspace orders them by slot,
        and by key within a slot.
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
        """Writes a key, optionally with a TTL or attached to a lease, and returns its new version."""
        scope, deadline = self._begin(timeout)
        return run(writes.put(scope, key, value, arguments.expiry(ttl, lease), deadline))

    def delete(self, key: Data, *, timeout: Seconds | None = None) -> Deleted:
        """Deletes a key. A missing key is not an error."""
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
        """Writes the condition's key if the condition holds. A value of None deletes the key."""
        scope, deadline = self._begin(timeout)
        return run(writes.compare_and_set(scope, condition, value, arguments.expiry(ttl, lease), deadline))

    def batch(
        self, operations: Iterable[Put | Delete], *, when: Iterable[Condition] = (), timeout: Seconds | None = None
    ) -> Written:
        """Applies all operations atomically if all conditions hold, and none otherwise. The keys may span shards."""
        scope, deadline = self._begin(timeout)
        return run(writes.batch(scope, operations, when, deadline))

    def expire(self, key: Data, ttl: Seconds | None, *, timeout: Seconds | None = None) -> bool:
        """Sets a key's TTL, or removes it with None, creating a new version. Returns whether the key exists."""
        scope, deadline = self._begin(timeout)
        return run(writes.expire(scope, key, arguments.expiry(ttl), deadline))

    def time_to_live(self, key: Data, *, read: Read = "linearizable", timeout: Seconds | None = None) -> float | None:
        """Returns a key's remaining TTL in seconds, `math.inf` if it has none, or None if the key does not exist."""
        scope, deadline = self._begin(timeout)
        return run(reads.time_to_live(scope, key, read, deadline))

    def snapshot(self, keep: Seconds = 60.0, *, timeout: Seconds | None = None) -> Snapshot:
        """Takes a snapshot of the keyspace to pass as `read`. It stays readable for `keep`, at most one hour."""
        scope, deadline = self._begin(timeout)
        return run(reads.snapshot(scope, keep, deadline))

    def transaction(self, function: Callable[[Transaction], T], *, timeout: Seconds | None = None) -> T:
        """Runs a function as a serializable transaction and returns its result.

        The function is retried on a conflict, so it should have no side effects. The timeout covers all retries. If the
        function raises, nothing is written.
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
        """Watches a key, a prefix, a range or all keys, starting now or `after` the position of an earlier watch.

        `previous` requires a keyspace with retention. The timeout applies only to starting the watch.
        """
        scope, deadline = self._begin(timeout)
        asked = start_of(key, (prefix, start, end), keys_only, previous)
        return Watch(self._handle, run(Watching.begin(scope, asked, after, deadline)))

    def lease(self, ttl: Seconds = 10.0, *, owner: str | None = None) -> Lease:
        """Grants a lease that expires if it is not renewed within `ttl`, which is at least one second."""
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
        """Acquires a lock in FIFO order. Raises LockBusyError if it is not granted within `wait`.

        The holder loses the lock if no renewal succeeds within `ttl`. Locks are not reentrant.
        """
        return Lock(self._handle, run(locks.acquire(self._scope(), name, mode, owner, ttl, wait)))

    def claims(self, name: str, *, timeout: Seconds | None = None) -> list[Claim]:
        """Returns the holders and waiters of a lock in queue order."""
        scope, deadline = self._begin(timeout)
        return run(locks.claims(scope, name, deadline))


class Client(ClientBase, Keyspace):
    """A blocking client for a cluster. It is thread-safe and keeps working in a forked child."""

    _IS_BLOCKING = True

    def keyspace(self, name: str) -> Keyspace:
        """Returns another keyspace that shares this client's connections."""
        return Keyspace(self._handle, name)

    def connect(self) -> None:
        """Connects now, as `with` does. Raises UnreachableError if no node responds."""
        run(reach(self._scope()))

    def close(self) -> None:
        """Closes all connections and stops all threads.

        Pending calls fail. Leases and locks that are still held are left to expire.
        """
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
