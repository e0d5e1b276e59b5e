"""The client-wide retry budget: a token bucket that successful requests refill.

The budget covers the retries of a leader election. Under sustained failures it runs out and retries slow down, so that
clients do not amplify an overload.
"""

import threading

RETRY = 1000
EARNED = 200
CAPACITY = 4_000_000
"""Some hundred requests that wait for an election of a second or two."""


class Budget:
    """In thousandths of a retry."""

    def __init__(self) -> None:
        self._tokens = CAPACITY
        self._lock = threading.Lock()

    def earn(self) -> None:
        if self._tokens < CAPACITY:
            with self._lock:
                self._tokens = min(self._tokens + EARNED, CAPACITY)

    def spend(self) -> bool:
        with self._lock:
            if self._tokens < RETRY:
                return False
            self._tokens -= RETRY
            return True
