"""The blocking client. Each call runs in the caller's thread.

Not here: the asyncio client (aio), the common base classes (shared).
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from . import _arguments as arguments
from ._blocking_handles import Consumer, Delivery, Election, LeaderWatch, Lease, Lock, Transaction, Watch, call_function
from ._consumer import admin as groups
from ._consumer.consuming import Consuming, member_options
from ._execute import reach
from ._requests import keyspaces, reads, writes
from ._requests import lease as leases
from ._requests import lock as locks
from ._requests.delete_range import delete_range
from ._requests.scan import PAGE_LIMIT, PAGE_SIZE, Scan, count, read_page
from ._requests.transaction import transact
from ._requests.watch import Watching, start_of
from ._shared import ClientBase, KeyspaceBase
from ._waiting import run
from .data import (
    Claim,
    Condition,
    ConsumerListing,
    ConsumerState,
    Data,
    Deleted,
    Entry,
    HasId,
    Incremented,
    KeyspaceInfo,
    KeyspaceKind,
    LockMode,
    Operation,
    Page,
    RangeDeleted,
    Read,
    Seconds,
    Snapshot,
    Written,
)

__all__ = [
    "Client",
    "Consumer",
    "Delivery",
    "Election",
    "Keyspace",
    "LeaderWatch",
    "Lease",
    "Lock",
    "Transaction",
    "Watch",
]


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
        pattern: Data = b"",
        limit: int | None = None,
        page_size: int = PAGE_SIZE,
        keys_only: bool = False,
        reverse: bool = False,
        user_keys_only: bool = False,
        read: Read = "linearizable",
        timeout: Seconds | None = None,
    ) -> Iterator[Entry]:
        """Iterates over the keys with a prefix, or in `[start, end)`, fetching pages on demand.

        The timeout applies to each page. A range keyspace returns keys in order. A hash keyspace orders them by slot,
        and by key within a slot. `reverse` returns keys in descending order, and needs a range keyspace.

        `pattern` keeps only the keys that match a glob with `*`, `?`, `[a-z]`, `[^a]` and backslash escapes.
        `user_keys_only` omits the internal rows of leases, locks, consumer groups and replication.
        """
        self._begin(timeout)
        bounds = prefix, start, end
        scan = Scan(bounds, limit, page_size, keys_only, read, reverse, pattern=pattern, user_keys_only=user_keys_only)

        def entries() -> Iterator[Entry]:
            while not scan.is_over:
                yield from run(scan.page(*self._begin(timeout)))

        return entries()

    def scan_page(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        pattern: Data = b"",
        limit: int = PAGE_LIMIT,
        cursor: str | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        user_keys_only: bool = False,
        read: Read = "linearizable",
        timeout: Seconds | None = None,
    ) -> Page:
        """Reads the first `limit` entries of a scan, up to 10,000, or those after the `cursor` of an earlier page.

        A cursor is valid only with the same bounds and options. Only the last page is short, and it may be empty.
        """
        scope, deadline = self._begin(timeout)
        bounds = prefix, start, end
        scan = Scan(bounds, None, PAGE_SIZE, keys_only, read, reverse, pattern=pattern, user_keys_only=user_keys_only)
        return run(read_page(scope, scan, limit, cursor, deadline))

    def count(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        pattern: Data = b"",
        user_keys_only: bool = False,
        read: Read = "linearizable",
        timeout: Seconds | None = None,
    ) -> int:
        """Counts the keys that `scan` would return, without fetching them. The timeout applies to each page."""
        return run(count(self._scope(), (prefix, start, end), pattern, user_keys_only, read, timeout))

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

    def delete_range(
        self, start: Data, end: Data, *, dry_run: bool = False, timeout: Seconds | None = None
    ) -> RangeDeleted:
        """Deletes the keys in `[start, end)`, or counts them with `dry_run`. One bound may be empty, for none.

        A large range takes several transactions, and the timeout applies to each step. A failure after some keys were
        deleted raises PartialDeleteError. Leases, locks and consumer groups are kept.
        """
        return run(delete_range(self._scope(), (b"", start, end), dry_run, timeout))

    def delete_prefix(self, prefix: Data, *, dry_run: bool = False, timeout: Seconds | None = None) -> RangeDeleted:
        """Like `delete_range`, for the keys with a prefix, which must not be empty."""
        return run(delete_range(self._scope(), (prefix, b"", b""), dry_run, timeout))

    def delete_all(self, *, dry_run: bool = False, timeout: Seconds | None = None) -> RangeDeleted:
        """Like `delete_range`, for every key of the keyspace."""
        return run(delete_range(self._scope(), None, dry_run, timeout))

    def increment(
        self,
        key: Data,
        delta: int = 1,
        *,
        ttl: Seconds | None = None,
        lease: HasId | int | None = None,
        timeout: Seconds | None = None,
    ) -> Incremented:
        """Adds to a signed 64-bit counter, which is stored in decimal. Concurrent increments do not conflict.

        A missing key counts as 0, and only then does `ttl` or `lease` apply. Any other value or an overflow is REFUSED.
        """
        scope, deadline = self._begin(timeout)
        return run(writes.increment(scope, key, delta, arguments.expiry(ttl, lease), deadline))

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
        self, operations: Iterable[Operation], *, when: Iterable[Condition] = (), timeout: Seconds | None = None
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

    def release_snapshot(self, snapshot: Snapshot, *, timeout: Seconds | None = None) -> None:
        """Releases a snapshot of this keyspace, unless it has already ended. Needs feature level 22."""
        scope, deadline = self._begin(timeout)
        run(reads.release_snapshot(scope, snapshot, deadline))

    def transaction[T](self, function: Callable[[Transaction], T], *, timeout: Seconds | None = None) -> T:
        """Runs a function as a serializable transaction and returns its result.

        The function is retried on a conflict, so it should have no side effects. The timeout covers all retries. If the
        function raises, nothing is written.
        """
        scope, deadline = self._begin(timeout)
        return run(transact(scope, partial(call_function, function), deadline))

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
        after_version: int | Snapshot | None = None,
        timeout: Seconds | None = None,
    ) -> Watch:
        """Watches a key, a prefix, a range or all keys, starting now or `after` the position of an earlier watch.

        `after_version` delivers exactly the changes after a snapshot or version, to follow a listing without a gap.
        `previous` requires a keyspace with retention. The timeout applies only to starting the watch.
        """
        scope, deadline = self._begin(timeout)
        asked = start_of(key, (prefix, start, end), keys_only, previous, after_version)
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
        return Lock(self._handle, run(locks.acquire(self._scope(), locks.Queue.named(name), mode, owner, ttl, wait)))

    def claims(self, name: str, *, timeout: Seconds | None = None) -> list[Claim]:
        """Returns the holders and waiters of a lock in queue order."""
        scope, deadline = self._begin(timeout)
        return run(locks.claims(scope, locks.Queue.named(name), deadline))

    def election(self, name: str) -> Election:
        """Returns a leader election, which is stored as the exclusive lock of the same name."""
        return Election(self._handle, self._name, name)

    def consumer(
        self,
        name: str,
        *,
        prefix: Data | None = None,
        partitions: int = 8,
        after: bytes | None = None,
        owner: str | None = None,
        ttl: Seconds = 10.0,
        batch_size: int = 100,
    ) -> Consumer:
        """Joins a consumer group, and creates the group if it does not exist.

        Args:
            name: The group's name, without braces.
            prefix: The keys to consume. Must match an existing group's. By default, that prefix or all keys.
            partitions: For a new group, 1 to 256. Bounds the number of active members.
            after: Starts a new group at the position of a watch of the same keys, instead of now.
            owner: The member's display name.
            ttl: The time after which an unresponsive member loses its partitions.
            batch_size: The target number of changes per delivery. A commit is never divided.
        """
        options = member_options(owner, ttl, batch_size)
        return Consumer(self._handle, run(Consuming.join(self._scope(), name, prefix, partitions, after, options)))

    def consumers(self) -> list[ConsumerListing]:
        """Lists the consumer groups by name."""
        return run(groups.listing(self._scope()))

    def consumer_state(self, name: str) -> ConsumerState | None:
        """Returns a group's members and backlog, or None if it does not exist."""
        return run(groups.state(self._scope(), name))

    def reset_consumer(self, name: str, *, after: bytes | None = None) -> bool:
        """Moves a group to the current time, or to the position of a watch. Returns whether the group exists."""
        return run(groups.reset(self._scope(), name, after))

    def delete_consumer(self, name: str) -> bool:
        """Deletes a group, which must have no members. Returns whether it existed."""
        return run(groups.delete(self._scope(), name))


class Client(ClientBase, Keyspace):
    """A blocking client for a cluster. It is thread-safe and keeps working in a forked child."""

    _IS_BLOCKING = True

    def keyspace(self, name: str) -> Keyspace:
        """Returns another keyspace that shares this client's connections."""
        return Keyspace(self._handle, name)

    def create_keyspace(
        self,
        name: str,
        *,
        kind: KeyspaceKind = "hash",
        shards: int | None = None,
        split_keys: Iterable[Data] = (),
        replicas: int | None = None,
        retention: Seconds = 0,
        without_fast_failover: bool = False,
        if_not_exists: bool = False,
        timeout: Seconds | None = None,
    ) -> Keyspace:
        """Creates a keyspace, and returns it once it is ready. Raises AlreadyExistsError if the name is taken.

        Args:
            name: Consists of a-z, 0-9, `-` and `_`.
            kind: A "hash" keyspace spreads keys evenly, and a "range" keyspace keeps them in order.
            shards: The initial number of shards of a hash keyspace. By default, the cluster's.
            split_keys: The first keys of the second and later shards of a range keyspace.
            replicas: The copies of each shard: 1, 3, 5 or 7. By default 3, or fewer in a smaller cluster.
            retention: How long overwritten versions are kept.
            without_fast_failover: Serves lease reads without a quorum round, and replaces a crashed leader later.
            if_not_exists: Accepts an existing keyspace of the same kind, and leaves its settings unchanged. The call
                is then safe to repeat.
            timeout: Overrides the client's timeout.
        """
        scope, deadline = self._begin(timeout)
        request = keyspaces.creation(name, kind, shards, split_keys, replicas, retention, without_fast_failover)
        run(keyspaces.create(scope, self._handle.scope(name), request, if_not_exists, deadline))
        return self.keyspace(name)

    def keyspaces(self, *, timeout: Seconds | None = None) -> list[KeyspaceInfo]:
        """Lists the keyspaces by name."""
        return run(keyspaces.listing(*self._begin(timeout)))

    def delete_keyspace(self, name: str, *, timeout: Seconds | None = None) -> bool:
        """Deletes a keyspace with all its data, irreversibly. Returns whether it existed."""
        scope, deadline = self._begin(timeout)
        return run(keyspaces.delete(scope, name, deadline))

    def connect(self) -> None:
        """Connects now, as `with` does. Raises UnreachableError if no node responds."""
        run(reach(self._scope()))

    def close(self) -> None:
        """Closes all connections and stops all threads.

        Pending calls fail. Leases and locks that are still held are left to expire.
        """
        self._handle.close()

    def __enter__(self) -> Client:
        try:
            self.connect()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
