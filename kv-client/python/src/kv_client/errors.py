"""What a caller sees of a failure.

Invariant: the outcome is NOT_APPLIED only if no attempt of the write can have been applied.

Not here: why one attempt failed (failure).
"""

from enum import Enum


class Outcome(Enum):
    """What became of a write that failed. That of a read is always NOT_APPLIED."""

    NOT_APPLIED = "NOT_APPLIED"
    """It was not applied, and never will be."""
    UNKNOWN = "UNKNOWN"
    """It may be applied, now or later, but not twice."""


class KvError(Exception):
    """A request failed for good.

    `reason` is that of the node or of the client; empty if something in between answered.
    """

    reason = ""

    def __init__(self, message: str, *, reason: str = "", outcome: Outcome = Outcome.NOT_APPLIED) -> None:
        super().__init__(message)
        self.reason = reason or self.reason
        self.outcome = outcome

    def __str__(self) -> str:
        return super().__str__() + (" (the write may have been applied)" if self.outcome is Outcome.UNKNOWN else "")


class InvalidRequestError(KvError, ValueError):
    """An argument is at fault; the message says which."""

    reason = "INVALID_REQUEST"


class DeadlineExceededError(KvError):
    """The time was up, or too short for another attempt."""

    reason = "DEADLINE_EXCEEDED"


class UnreachableError(KvError):
    """`connect` found no node, or a watch found only servers of an unknown CA."""

    reason = "UNREACHABLE"


class ClosedError(KvError):
    """The client was closed, or what was used belongs to the parent of this process."""

    reason = "CLOSED"


class UnauthenticatedError(KvError):
    """The cluster wants to know who calls, or does not believe it."""

    reason = "UNAUTHENTICATED"


class PermissionDeniedError(KvError):
    """No role of the caller allows this."""

    reason = "PERMISSION_DENIED"


class PositionCollectedError(KvError):
    """Nobody knows any more what changed after a watch's position. Begin a new watch, then read the keys."""

    reason = "POSITION_COLLECTED"


class LockBusyError(KvError):
    """Others held the lock for all of the time that was to be waited."""

    reason = "LOCK_BUSY"
