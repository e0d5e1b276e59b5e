"""The Python client for kv: `Client` for threads, and `AsyncClient` for asyncio.

Both route requests to shard leaders, retry until the deadline, and never apply a write twice.
"""

from ._options import Tls
from .aio import AsyncClient, AsyncKeyspace, AsyncLease, AsyncLock, AsyncTransaction, AsyncWatch
from .blocking import Client, Keyspace, Lease, Lock, Transaction, Watch
from .data import (
    Among,
    Claim,
    Condition,
    Data,
    Delete,
    Deleted,
    Entry,
    Event,
    LockMode,
    Put,
    Read,
    Seconds,
    Snapshot,
    Stale,
    Written,
)
from .errors import (
    ClosedError,
    DeadlineExceededError,
    InvalidRequestError,
    KvError,
    LockBusyError,
    Outcome,
    PermissionDeniedError,
    PositionCollectedError,
    UnauthenticatedError,
    UnreachableError,
)

__all__ = [
    "Among",
    "AsyncClient",
    "AsyncKeyspace",
    "AsyncLease",
    "AsyncLock",
    "AsyncTransaction",
    "AsyncWatch",
    "Claim",
    "Client",
    "ClosedError",
    "Condition",
    "Data",
    "DeadlineExceededError",
    "Delete",
    "Deleted",
    "Entry",
    "Event",
    "InvalidRequestError",
    "Keyspace",
    "KvError",
    "Lease",
    "Lock",
    "LockBusyError",
    "LockMode",
    "Outcome",
    "PermissionDeniedError",
    "PositionCollectedError",
    "Put",
    "Read",
    "Seconds",
    "Snapshot",
    "Stale",
    "Tls",
    "Transaction",
    "UnauthenticatedError",
    "UnreachableError",
    "Watch",
    "Written",
]
