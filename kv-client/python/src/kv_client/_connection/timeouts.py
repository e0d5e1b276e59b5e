"""How the timeouts of attempts grow, in seconds. Does no I/O.

These timeouts can be generous, because keepalive pings find a dead node sooner.

Not here: extending a call while bulk data moves on its connection (pipeline), when to retry (retry).
"""

GROWN_MAX = 30.0
GROWN_SETUP_MAX = 8.0
"""A long attempt to reach a dead host delays the discovery that the host is back."""
BYTES_PER_EXTRA_SECOND = 256 << 10
SILENCE_TIMEOUT = 0.7
"""After this long without a response on a stream, its calls check whether their shards have other leaders."""
SILENCE_CHECK_INTERVAL = 0.025
"""The shortest interval between two such checks."""
ELECTION_TIME = 1.0
"""Shards replace a silent leader within this time. A node that still leads afterwards is probably just slow."""


def next_timeout(timeout: float, elapsed: float) -> float:
    """The timeout of the next attempt after one that failed after `elapsed`.

    The error does not matter: a node that is running out of time gives up early, with errors such as YIELDED or
    OVERLOADED.
    """
    return max(min(2 * timeout, GROWN_MAX), timeout) if elapsed >= timeout / 2 else timeout


def next_setup_timeout(timeout: float, elapsed: float) -> float:
    """Like `next_timeout`, for an attempt to connect or to list routes."""
    return max(min(next_timeout(timeout, elapsed), GROWN_SETUP_MAX), timeout)


def size_allowance(size: int) -> float:
    """The additional time for an attempt whose request has this many bytes."""
    return size // BYTES_PER_EXTRA_SECOND


def silence_check_delay(silence: float) -> float:
    """The time until the next check of a stream that has owed a response for `silence`."""
    return min(max(SILENCE_TIMEOUT - silence, (silence - ELECTION_TIME) / 2, SILENCE_CHECK_INTERVAL), SILENCE_TIMEOUT)
