"""Decides when a watch stops trying to reconnect. Does no I/O.

A watch survives any outage, and ends only on evidence that its cluster or keyspace is gone. One such response is not
enough, because another cluster may have taken over an address, or a node may lag. A certificate from an unknown CA is
weaker evidence, because its server is not authenticated: it counts only while no node responds, and never ends the
search immediately.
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

    def after_round(self, answers: Sequence[Failure | None], untrusted: Failure | None, now: float) -> Failure | None:
        """Takes each node's answer, None for a silent node. Returns the failure that ends the watch, if any.

        `untrusted` is the failure of a silent node whose certificate is from an unknown CA.
        """
        heard = [answer for answer in answers if answer is not None]
        if not heard:
            if untrusted is not None:
                return self._record(untrusted, now)
            # A certificate counts only while its verification keeps failing.
            if self.evidence is not None and self.evidence.silence is not None:
                self.evidence = None
            return None
        if len(heard) == len(answers) and all(_is_gone(answer) or is_behind(answer) for answer in heard):
            return heard[-1]
        if not all(map(_is_gone, heard)):
            self.evidence = None
            return None
        return self._record(heard[-1], now)

    def _record(self, evidence: Failure, now: float) -> Failure | None:
        """Returns the evidence once it has lasted long enough. Answers and certificates do not add up their times."""
        if self.evidence is None or self.evidence.silence is not evidence.silence:
            self._since = now
        self.evidence = evidence
        return evidence if now >= self._since + GIVE_UP_AFTER else None


def is_behind(failure: Failure) -> bool:
    """Whether others may know better.

    A node of an earlier build has no watches, and one that just started no keyspaces.
    """
    return failure.code == UNIMPLEMENTED or failure.reason == "KEYSPACE_NOT_FOUND"


def _is_gone(failure: Failure) -> bool:
    return failure.reason in ("CLUSTER_MISMATCH", "KEYSPACE_NOT_FOUND")
