"""The retry policy: decides whether, where and when to retry a failed attempt. Does no I/O.

Every request is safe to retry, because sessions deduplicate writes. Backoff has random jitter, so that clients that
failed together do not retry together.

Not here: carrying out the decision (execute).
"""

from enum import Enum
from typing import NamedTuple

from ._failure import Failure, Retry, Silence

WINDOW_MIN = 0.01
WINDOW_MAX = 0.2
"""A new leader is found this long after its election at worst."""
WINDOW_SPENT = 1.0
"""Once the budget is spent a request goes on, but slowly."""
REDIRECTS_FREE = 2
"""A request is sent from node to node this often without a wait; more is a circle."""
INTERNAL_TRIES = 4
"""A node whose disk fails says so and ends, and another takes over. What goes on failing is a fault of the product."""
REFRESH_EVERY = 4
"""Every so many failures all routes are fetched again, instead of asking the next replica."""


class Step(Enum):
    """Where the next attempt goes, or why there is none."""

    FOLLOW = "follow"
    SAME = "same"
    ELSEWHERE = "elsewhere"
    REFRESH = "refresh"
    FAIL = "fail"
    TOO_LATE = "too_late"


class Decision(NamedTuple):
    """The step is taken after `least` and a random part of `window`, in seconds."""

    step: Step
    least: float = 0.0
    window: float = 0.0


def decide(failure: Failure, attempt: int, remaining: float, budget: bool) -> Decision:
    """`attempt` counts the one that failed; `budget` is whether the client may still spend a retry."""
    window = min(WINDOW_MIN * (1 << min(attempt - 1, 8)), WINDOW_MAX) if budget else WINDOW_SPENT
    elsewhere = Step.ELSEWHERE if attempt % REFRESH_EVERY else Step.REFRESH
    is_free = attempt <= REDIRECTS_FREE
    if failure.silence is Silence.CLOSED:
        return Decision(Step.FAIL)
    if failure.silence is not None:
        # The first time another replica may know more at once.
        at_once = attempt == 1 and failure.silence is not Silence.TIMED_OUT
        decision = Decision(elsewhere, 0.0, 0.0 if at_once else window)
    elif _leads_on(failure):
        decision = Decision(Step.FOLLOW, 0.0, 0.0 if is_free else window)
    elif failure.retry is Retry.NEVER or (failure.reason == "INTERNAL" and attempt > INTERNAL_TRIES):
        return Decision(Step.FAIL)
    elif failure.reason == "STALE_ROUTE" and is_free:
        decision = Decision(Step.REFRESH)
    else:
        step = {Retry.ELSEWHERE: elsewhere, Retry.REFRESH: Step.REFRESH}.get(failure.retry, Step.SAME)
        decision = Decision(step, failure.retry_after or 0.0, window)
    return Decision(Step.TOO_LATE) if decision.least >= remaining else decision


def _leads_on(failure: Failure) -> bool:
    if failure.hint is None:
        return False
    if failure.reason == "NOT_LEADER":
        return failure.hint.shard.leader_node_id != 0
    return failure.reason == "STALE_ROUTE" and len(failure.hint.current) > 0
