"""A circuit breaker for one node.

A failure opens the circuit, and requests to the node then fail fast. After a backoff, one probe is allowed: its success
closes the circuit, and its failure doubles the backoff.

Not here: which errors count as failures (pool).
"""

from enum import Enum

WAIT_MIN = 0.02
"""A node that restarts listens again within tens of milliseconds."""
WAIT_MAX = 1.0
"""A node that came back is noticed within a second."""


class Admission(Enum):
    """What the circuit says to a caller. Whoever is to probe must report how it went."""

    GO = "go"
    PROBE = "probe"
    REFUSED = "refused"


class Circuit:
    """That of one node, under the node's lock."""

    def __init__(self) -> None:
        self.is_open = False
        self._wait = 0.0
        self._until = 0.0

    def admit(self, now: float) -> Admission:
        if not self.is_open:
            return Admission.GO
        if now < self._until:
            return Admission.REFUSED
        self._until = float("inf")
        return Admission.PROBE

    def succeeded(self) -> None:
        self.is_open = False

    def failed(self, now: float, jitter: float) -> None:
        """`jitter`, from 0 to 1, spreads the probes of many clients over half of the wait."""
        self._wait = min(self._wait * 2, WAIT_MAX) if self.is_open else WAIT_MIN
        self._until = now + self._wait * (0.5 + jitter / 2)
        self.is_open = True
