"""Differences between the gate and the long tier, for the Python suites. The Rust counterpart is tests/tier.

The gate may run unoptimised nodes, on a machine that may be busy, so it asserts no upper bound on real time.
"""

import os
import secrets
import unittest
from collections.abc import Callable
from functools import cache

# How long a test waits for a condition before it reports a hang.
HANG_SECONDS = 60
REASON_ATTRIBUTE = "long_tier_reason"


def is_long() -> bool:
    return os.environ.get("TEST_TIER") == "long"


def choose[Value](gate: Value, long: Value) -> Value:
    """Chooses a size, a count or a duration by tier."""
    return long if is_long() else gate


def limit(guaranteed_seconds: float) -> float:
    """The limit for a guaranteed time: that time in the long tier, and at least HANG_SECONDS in the gate."""
    return choose(max(guaranteed_seconds, HANG_SECONDS), guaranteed_seconds)


@cache
def seed() -> int:
    """The seed of all random choices: TEST_SEED, or a fresh one. tests/suite.py prints it."""
    return int(os.environ["TEST_SEED"]) if "TEST_SEED" in os.environ else secrets.randbits(32)


def long_tier[Value](reason: str) -> Callable[[Value], Value]:
    """Marks a test, or a class with its subclasses, that tests/suite.py runs only in the long tier.

    It must be the outermost decorator.
    """

    def mark(test: Value) -> Value:
        setattr(test, REASON_ATTRIBUTE, reason)
        return test

    return mark


def long_tier_reason(test: unittest.TestCase) -> str | None:
    """Why the gate leaves this test out; None if the gate runs it."""
    method = getattr(test, test.id().rpartition(".")[2], None)
    return getattr(method, REASON_ATTRIBUTE, None) or getattr(test, REASON_ATTRIBUTE, None)
