"""The exceptions that the client raises.

Invariant: the outcome is NOT_APPLIED only if no attempt of the write can have been applied.

Not here: why one attempt failed (failure).
"""

from enum import Enum


class Outcome(Enum):
    """Whether a failed write may have been applied. Always NOT_APPLIED for a read."""

    NOT_APPLIED = "NOT_APPLIED"
    """The write was not applied and never will be."""
    UNKNOWN = "UNKNOWN"
    """The write may have been applied or may be applied later, but at most once."""


class KvError(Exception):
    """The final error of a request, after any retries.

    `reason` is a stable error code from the node or the client. It is empty if the error came from a proxy.
    """

    reason = ""

    def __init__(self, message: str, *, reason: str = "", outcome: Outcome = Outcome.NOT_APPLIED) -> None:
        super().__init__(message)
        self.reason = reason or self.reason
        self.outcome = outcome

    def __str__(self) -> str:
        return super().__str__() + (" (the write may have been applied)" if self.outcome is Outcome.UNKNOWN else "")


class InvalidRequestError(KvError, ValueError):
    """An argument is invalid. The message names it."""

    reason = "INVALID_REQUEST"


class DeadlineExceededError(KvError, TimeoutError):
    """The deadline passed, or left too little time for another attempt."""

    reason = "DEADLINE_EXCEEDED"

    _deadline: float | None = None
    """Tells a transaction its own deadline from that of another call in its function."""
    _obstacle = ""
    """What failed besides time, such as an unreachable node."""


class UnreachableError(KvError):
    """`connect` found no node, or a watch found only servers of an unknown CA."""

    reason = "UNREACHABLE"


class ClosedError(KvError):
    """The client is closed, or the object was created before a fork and belongs to the parent process."""

    reason = "CLOSED"


class UnauthenticatedError(KvError):
    """The credentials are missing or invalid."""

    reason = "UNAUTHENTICATED"


class PermissionDeniedError(KvError):
    """None of the caller's roles grants the required permission."""

    reason = "PERMISSION_DENIED"


class PositionCollectedError(KvError):
    """The changes after a watch's position have been compacted. Start a new watch, then read the keys."""

    reason = "POSITION_COLLECTED"


class KeyspaceNotFoundError(KvError):
    """The keyspace does not exist. Create it with `create_keyspace` or `kvctl keyspace create`."""

    reason = "KEYSPACE_NOT_FOUND"


class AlreadyExistsError(KvError):
    """A keyspace with this name exists already."""

    reason = "ALREADY_EXISTS"


class PartialDeleteError(KvError):
    """A range deletion failed after it had deleted keys. `reason` and `__cause__` are those of the failed step."""

    deleted = 0
    """The number of keys that are known to be deleted. The failed step may have deleted more."""


class OutOfBoundsError(KvError):
    """The sum of an `Add` would have been outside its bounds, so the batch or transaction wrote nothing."""

    reason = "OUT_OF_BOUNDS"

    key = b""
    """The key of the first such add."""
    operation = 0
    """The add's index among the operations of the batch, or among the adds of the transaction."""
    current = 0
    """The counter's value before this add."""


class LockBusyError(KvError):
    """The lock was not acquired within the `wait` time."""

    reason = "LOCK_BUSY"
