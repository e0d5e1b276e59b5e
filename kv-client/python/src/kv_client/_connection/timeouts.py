"""How the timeouts of attempts grow, in seconds. Does no I/O.

These timeouts can be generous, because keepalive pings find a dead node sooner.

Not here: extending a call while bulk data moves on its connection (pipeline), when to retry (retry).
"""

GROWN_MAX = 30.0
GROWN_SETUP_MAX = 8.0
"""A long attempt to reach a dead host delays the discovery that the host is back."""
BYTES_PER_EXTRA_SECOND = 256 << 10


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
