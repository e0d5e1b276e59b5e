"""Base classes with the non-blocking methods that the blocking and asyncio clients share."""

import os
from collections.abc import Iterable
from typing import ClassVar

from . import _arguments as arguments
from ._connection.credentials import Credentials
from ._connection.token_source import TokenProvider
from ._consumer.consuming import Consuming
from ._consumer.delivery import PendingDelivery
from ._core import Deadline
from ._handle import Handle, make
from ._options import Tls
from ._requests.election import LeaderChanges
from ._requests.lease import Kept
from ._requests.lock import Queue
from ._requests.transaction import Run
from ._requests.watch import Watching
from ._scope import Scope
from ._waiting import ASYNCIO, BLOCKING
from .data import Add, Condition, Data, Delete, Event, HasId, Put, Seconds
from .hooks import Hook


class KeyspaceBase:
    """A handle for a named keyspace."""

    def __init__(self, handle: Handle, name: str) -> None:
        self._handle = handle
        self._name = arguments.text(name, "keyspace") or "default"

    def _scope(self) -> Scope:
        return self._handle.scope(self._name)

    def _begin(self, timeout: Seconds | None) -> tuple[Scope, Deadline]:
        scope = self._handle.scope(self._name)
        return scope, scope.core.deadline(timeout)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of keyspace {self._name!r} at {','.join(self._handle.core.options.endpoints)}>"


class ClientBase(KeyspaceBase):
    """The constructor and properties of both clients."""

    _IS_BLOCKING: ClassVar[bool]

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        keyspace: str = "default",
        timeout: Seconds = 5.0,
        attempt_timeout: Seconds = 2.0,
        connect_timeout: Seconds = 1.0,
        compression: bool = False,
        cluster_id: str | None = None,
        tls: Tls | None = None,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        token_provider: TokenProvider | None = None,
        user: str | None = None,
        password: str | None = None,
        hooks: Iterable[Hook] = (),
    ) -> None:
        """Creates a client, which connects on first use.

        Args:
            endpoints: `host:port` of nodes, as a list or comma-separated. One reachable node is enough.
            keyspace: The keyspace of calls made directly on the client.
            timeout: The default timeout of a call, including retries.
            attempt_timeout: The timeout of one attempt, after which another node is tried. It grows for slow or
                large requests.
            connect_timeout: The timeout for connecting to a node. It doubles after each timeout, up to 8 s.
            compression: Asks nodes to compress large responses with gzip. This trades CPU time for bandwidth.
            cluster_id: Rejects any other cluster. By default, the client adopts the id of the first response.
            tls: Enables TLS. Connections are plaintext by default.
            token: An API key from `kvctl api-key create`, or a login token.
            token_file: A file with a token or key. It is read again when the token is older than 10 s, and when a node
                refuses it. If that fails, the previous token stays in use.
            token_provider: Returns a token, and is called when `token_file` would be read. It has 10 s, on a thread of
                its own; with `AsyncClient`, a coroutine runs in the event loop that used the client last.
            user: The user name for password login. The client logs in again before its token expires.
            password: The user's password.
            hooks: Observe every request, for metrics and tracing.
        """
        times, wait = (timeout, attempt_timeout, connect_timeout), BLOCKING if self._IS_BLOCKING else ASYNCIO
        credentials = Credentials(token, user, password, token_file, token_provider)
        handle = make(endpoints, times, tls, credentials, cluster_id, hooks, wait, compression=compression)
        super().__init__(handle, keyspace)

    @property
    def cluster_id(self) -> str | None:
        """The cluster's id, or None if it is not known yet."""
        return self._handle.core.cluster or None


class TransactionBase:
    """The write methods of a transaction. Writes are buffered until the commit."""

    def __init__(self, run: Run) -> None:
        self._run = run

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Seconds | None = None,
        lease: HasId | int | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Writes a key, if the transaction commits. `keep_ttl` reads the key, and keeps its expiry time or lease."""
        write = self._run.put_keeping_ttl if keep_ttl else self._run.write
        write(Put(key, value, ttl=ttl, lease=lease))

    def delete(self, key: Data) -> None:
        """Deletes a key, if the transaction commits."""
        self._run.write(Delete(key))

    def add(
        self,
        key: Data,
        delta: int,
        *,
        min: int | None = None,  # noqa: A002 - as in `Add`
        max: int | None = None,  # noqa: A002
        ttl: Seconds | None = None,
        lease: HasId | int | None = None,
    ) -> None:
        """Adds to a counter at the commit, as `Add` does, without a read or a conflict. At most 64 times.

        A violated bound ends the transaction with OutOfBoundsError. The transaction cannot put or delete the same key,
        or read it afterwards.
        """
        self._run.write(Add(key, delta, min=min, max=max, ttl=ttl, lease=lease))

    def require(self, condition: Condition) -> None:
        """Commits only if a condition, such as a lock's `guard`, holds. Otherwise the transaction ends as REFUSED."""
        self._run.require(condition)

    @property
    def version(self) -> int | None:
        """After this attempt has committed: the version of the written keys, or 0 if nothing was written."""
        return self._run.version


class WatchBase:
    """The non-blocking methods of a watch."""

    def __init__(self, handle: Handle, watching: Watching) -> None:
        self._handle = handle
        self._watching = watching

    @property
    def position(self) -> bytes:
        """The position after the delivered commits. Pass it as `after` to resume, with a client in any language."""
        return bytes(self._watching.positions)

    def close(self) -> None:
        """Closes the watch and ends its iteration. Safe to call from any thread or task."""
        self._watching.stop()

    def __del__(self) -> None:
        self._watching.stop()


class LeaseBase:
    """The properties of a lease."""

    def __init__(self, handle: Handle, number: int, kept: Kept) -> None:
        self._handle = handle
        self._id = number
        self._kept = kept

    @property
    def id(self) -> int:
        """The lease id, with which other processes can attach keys."""
        return self._id

    @property
    def guard(self) -> Condition:
        """A condition that holds only while the lease is alive.

        The cluster evaluates it, so it is safe even if this process was paused.
        """
        return Condition(self._kept.key, exists=True)

    @property
    def is_alive(self) -> bool:
        """Whether the lease is alive as far as this process knows. The result may be outdated immediately."""
        return self._kept.lasts()


class LockBase:
    """The properties of an acquired lock."""

    def __init__(self, handle: Handle, kept: Kept) -> None:
        self._handle = handle
        self._kept = kept

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each later holder.

        External systems should remember the highest token they have seen and reject lower ones.
        """
        return self._kept.version

    @property
    def guard(self) -> Condition:
        """A condition that holds only while the lock is held.

        The cluster evaluates it, so it is safe even if this process was paused.
        """
        return Condition(self._kept.key, version=self._kept.version)

    @property
    def is_held(self) -> bool:
        """Whether the lock is held as far as this process knows. The result may be outdated immediately."""
        return self._kept.lasts()


class ElectionBase:
    """The state of an election's handle."""

    def __init__(self, handle: Handle, keyspace: str, name: str) -> None:
        self._handle = handle
        self._keyspace = keyspace
        self._queue = Queue.named(name)

    def _scope(self) -> Scope:
        return self._handle.scope(self._keyspace)


class LeaderWatchBase:
    """The non-blocking methods of an election's observer."""

    def __init__(self, handle: Handle, changes: LeaderChanges) -> None:
        self._handle = handle
        self._changes = changes

    def close(self) -> None:
        """Ends the iteration. Safe to call from any thread or task."""
        self._changes.stop()

    def __del__(self) -> None:
        self._changes.stop()


class ConsumerBase:
    """The state of a member of a consumer group, which leaves the group when it is garbage collected."""

    def __init__(self, handle: Handle, consuming: Consuming) -> None:
        self._handle = handle
        self._consuming = consuming

    def __del__(self) -> None:
        self._consuming.stop()


class DeliveryBase:
    """The non-blocking methods of a delivery."""

    def __init__(self, consumer: ConsumerBase, pending: PendingDelivery) -> None:
        self._consumer = consumer
        self._scope = consumer._consuming.scope
        self._pending = pending

    @property
    def events(self) -> list[Event]:
        """The changes. Those of one key are in order."""
        return self._pending.events

    @property
    def partition(self) -> int:
        """The zero-based number of the partition."""
        return self._pending.partition

    @property
    def attempt(self) -> int:
        """Counts this member's deliveries from the partition's current position, from 1."""
        return self._pending.attempt

    @property
    def is_held(self) -> bool:
        """Whether this member still holds the partition, as far as this process knows."""
        return self._pending.lock.lasts()

    def release(self) -> None:
        """Has the changes redelivered after a pause, unless they were acknowledged. Garbage collection does too."""
        if not self._scope.core.closed.value:
            self._pending.release()

    def __del__(self) -> None:
        self.release()
