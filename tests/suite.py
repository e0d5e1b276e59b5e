"""Runs Python test suites, such as tests/web, against the programs in the directory KV_BINARIES.

    KV_BINARIES=target/debug python -B tests/suite.py [--list] [-k TEXT] DIRECTORY...

TEST_TIER=long   also runs the tests that are marked with `tiers.long_tier`
TEST_SEED        the seed of all random choices; a fresh one is drawn if it is unset
TEST_SKIPS       a file that takes one line for each test that could not run
CI=true          a test that could not run fails the run
"""

import argparse
import multiprocessing
import os
import sys
import time
import unittest
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

# The modules that all suites share.
sys.path.insert(0, str(Path(__file__).resolve().with_name("python")))

import tiers

# The suites whose modules a suite imports, besides its own.
BORROWED = {"restless": ["clients", "etcd", "redis", "transfers", "web"]}


class Report(unittest.TestResult):
    """Prints one line for each test when it ends, with its failures, so that an interrupted run shows them too."""

    def __init__(self, suite: str) -> None:
        """Starts the clock."""
        super().__init__()
        self.suite = suite
        self.counts = Counter[str]()
        self.reported_problems: list[tuple[unittest.TestCase, str]] = []
        self.reported_skips = 0
        self.last_report = time.monotonic()

    def problems(self) -> list[tuple[unittest.TestCase, str]]:
        unexpected = [(test, "passed, but is marked as an expected failure") for test in self.unexpectedSuccesses]
        return [*self.errors, *self.failures, *unexpected]

    def startTest(self, test: unittest.TestCase) -> None:  # noqa: N802
        self.report_fixtures()
        super().startTest(test)

    def stopTest(self, test: unittest.TestCase) -> None:  # noqa: N802
        super().stopTest(test)
        outcome = self.take_outcome() or "ok"
        self.counts["run"] += outcome != "SKIPPED"
        self.print_line(outcome, test.id())

    def report_fixtures(self) -> None:
        """Reports the time between two tests, in which modules and classes start and stop their clusters."""
        outcome = self.take_outcome()
        if outcome or time.monotonic() - self.last_report >= 1:
            self.print_line(outcome or "", "(setup and cleanup)")

    def take_outcome(self) -> str | None:
        """Prints the failures since the last call, and returns whether something failed or was skipped."""
        failures = [problem for problem in self.problems() if problem not in self.reported_problems]
        was_skipped = len(self.skipped) > self.reported_skips
        self.reported_problems, self.reported_skips = self.problems(), len(self.skipped)
        for test, traceback in failures:
            print(f"\n== FAILED {self.suite} {test.id()}\n{traceback}", flush=True)
        if failures:
            self.counts["failed"] += 1
            return "FAILED"
        return "SKIPPED" if was_skipped else None

    def print_line(self, outcome: str, name: str) -> None:
        now = time.monotonic()
        print(f"{outcome:<7} {now - self.last_report:6.1f} s  {self.suite} {name}", flush=True)
        self.last_report = now

    def finish(self) -> Counter[str]:
        """Lists the failed tests, and records the skipped ones."""
        self.report_fixtures()
        for test, _ in self.problems():
            print(f"failed: {self.suite} {test.id()}", flush=True)
        for test, missing in self.skipped:
            self.counts["skipped"] += 1
            record_skip(f"{self.suite} {test.id()}: {missing}".replace("\n", " "))
        return self.counts


def is_ci() -> bool:
    return os.environ.get("CI") == "true"


def record_skip(line: str) -> None:
    print(f"CI=true allows no skipped test: {line}" if is_ci() else f"SKIPPED {line}", flush=True)
    if not is_ci() and (path := os.environ.get("TEST_SKIPS")):
        with Path(path).open("a") as skips:
            skips.write(f"{line}\n")


def flatten(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for test in suite:
        if isinstance(test, unittest.TestSuite):
            yield from flatten(test)
        else:
            yield test


def run_suite(directory: Path, name_part: str, only_list: bool) -> Counter[str]:
    sys.path += [str(directory.resolve().with_name(name)) for name in BORROWED.get(directory.name, [])]
    loader = unittest.TestLoader()
    loader.testNamePatterns = [f"*{name_part}*"]
    found = list(flatten(loader.discover(str(directory))))
    # Filtering before the run keeps the clusters of left-out classes and modules from starting.
    chosen = [test for test in found if tiers.is_long() or not tiers.long_tier_reason(test)]
    counts = Counter(found=len(found), left=len(found) - len(chosen))
    if only_list:
        for test in found:
            reason = tiers.long_tier_reason(test)
            print(f"long {directory} {test.id()}: {reason}" if reason else f"gate {directory} {test.id()}")
        print(*loader.errors, sep="\n", end="", flush=True)
        return counts + Counter(failed=len(loader.errors))
    report = Report(str(directory))
    unittest.TestSuite(chosen).run(report)
    return counts + report.finish()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directories", metavar="DIRECTORY", type=Path, nargs="+")
    parser.add_argument("-k", dest="name_part", metavar="TEXT", default="", help="only tests with TEXT in their names")
    parser.add_argument("--list", action="store_true", help="print each test with its tier, and run none")
    arguments = parser.parse_args()
    if not os.environ.get("KV_BINARIES"):
        parser.error("KV_BINARIES is not set: set it to the directory of kv-node and kvctl")
    for directory in arguments.directories:
        if not any(directory.glob("test*.py")):
            parser.error(f"{directory} has no test*.py files")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    started_at, counts = time.monotonic(), Counter[str]()
    os.environ["TEST_SEED"] = str(tiers.seed())
    print(f"replay with TEST_SEED={tiers.seed()}", file=sys.stderr)
    for directory in arguments.directories:
        # A process for each suite, because suites have modules with the same names and keep clusters until they exit.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            counts += process.submit(run_suite, directory, arguments.name_part, arguments.list).result()
    if not counts["found"]:
        sys.exit(f"no test has {arguments.name_part!r} in its name")
    has_failed = counts["failed"] > 0 or (is_ci() and counts["skipped"] > 0)
    if not arguments.list:
        print(
            f"{'FAILED' if has_failed else 'passed'} in {time.monotonic() - started_at:.0f} s: {counts['run']} run, "
            f"{counts['failed']} failed, {counts['left']} left to the long tier, {counts['skipped']} skipped"
        )
    sys.exit(1 if has_failed else 0)


if __name__ == "__main__":
    main()
