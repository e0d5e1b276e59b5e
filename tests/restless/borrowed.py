"""Runs the tests of another suite again and again, without their own cluster."""

import random
import unittest
from collections.abc import Callable, Mapping, Sequence

from restless_cluster import CATALOG, RestlessCluster
from tiers import is_long, long_tier_reason

# Reasons to exclude a test.
KILLS_NODES = "it kills nodes itself"
CHANGES_CATALOG = "it changes the catalog, which has an unknown outcome if the catalog's leader changes meanwhile"


def tests_of(classes: Sequence[type[unittest.TestCase]], excluded: Mapping[str, str]) -> list[unittest.TestCase]:
    """The tests of this tier, except those that `excluded` names with a reason. A new test is thus included."""
    names = {kind: unittest.TestLoader().getTestCaseNames(kind) for kind in classes}
    unknown = set(excluded).difference(*names.values())
    assert not unknown, f"these excluded tests do not exist: {unknown}"
    tests = [kind(name) for kind in classes for name in names[kind] if name not in excluded]
    return [test for test in tests if is_long() or not long_tier_reason(test)]


def round_of(cluster: RestlessCluster, tests: Sequence[unittest.TestCase], count: int) -> Callable[[], None]:
    """A function that draws and runs `count` tests, and then deletes their keyspaces and snapshots."""
    kept, rng = set(cluster.keyspaces()), random.Random(cluster.rng.random())

    def run_round() -> None:
        for test in rng.sample(tests, count):
            try:
                test.debug()
            except Exception as error:
                error.add_note(f"in {test.id()}")
                raise
        with cluster.paused():
            for name in cluster.keyspaces().keys() - kept:
                cluster.control("keyspace", "delete", name, "--yes")
        for name in kept - {CATALOG}:
            cluster.control("-k", name, "pin", "release", "--all", "--yes")

    return run_round
