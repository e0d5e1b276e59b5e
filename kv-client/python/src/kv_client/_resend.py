"""Limits how long a write that may have been applied is sent again under one sequence number.

A shard may forget a session two minutes after its last use, and would then apply the write again. The window takes one
of these minutes. The other is for the last attempt, on which a node works for at most a minute.

Not here: whether a failed attempt is retried (retry), dropping calls that expire in the queue (pipeline).
"""

from time import monotonic, time

from ._core import Deadline

RESEND_TIMEOUT = 60.0
NOT_RESENT = "the write may have been applied, and is not sent again because its shard may forget the session"


class ResendWindow:
    """Starts before an attempt is sent, and applies only if the outcome of that attempt is unknown."""

    __slots__ = ("_end", "_wall_end")

    def __init__(self) -> None:
        self._end = monotonic() + RESEND_TIMEOUT
        # The wall clock counts too, because the monotonic clock stops while the machine is suspended.
        self._wall_end = time() + RESEND_TIMEOUT

    def end(self) -> Deadline:
        """By the clock that has advanced more."""
        return Deadline(min(self._end, monotonic() + (self._wall_end - time())), RESEND_TIMEOUT)
