"""Decides when the search for a node that serves a watch is hopeless. Pure.

A watch outlasts any outage. It ends only on evidence that its cluster or keyspace is gone. A single such answer proves
nothing, since another cluster may have taken one address and a node may lag.
"""

from collections.abc import Sequence

from .._failure import UNIMPLEMENTED, Failure

GIVE_UP_AFTER = 10.0
"""Seconds that silent nodes may take to contradict the evidence."""


class Search:
    """The evidence of one search."""

    def __init__(self) -> None:
        self.evidence: Failure | None = None
        """While no node contradicts it, a caller receives it in place of a timeout."""
        self._since = 0.0

    def after_round(self, answers: Sequence[Failure | None], now: float) -> Failure | None:
        """Takes each node's answer, None for a silent node. Returns the failure that ends the watch, if any."""
        heard = [answer for answer in answers if answer is not None]
        if not heard:
            return None
        if len(heard) == len(answers) and all(_is_gone(answer) or is_behind(answer) for answer in heard):
            return heard[-1]
        if not all(map(_is_gone, heard)):
            self.evidence = None
            return None
        if self.evidence is None:
            self._since = now
        self.evidence = heard[-1]
        return self.evidence if now >= self._since + GIVE_UP_AFTER else None


def is_behind(failure: Failure) -> bool:
    """Whether others may know better.

    A node of an earlier build has no watches, and one that just started no keyspaces.
    """
    return failure.code == UNIMPLEMENTED or failure.reason == "KEYSPACE_NOT_FOUND"


def _is_gone(failure: Failure) -> bool:
    return failure.reason in ("CLUSTER_MISMATCH", "KEYSPACE_NOT_FOUND")
