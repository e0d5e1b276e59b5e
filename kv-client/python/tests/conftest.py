"""A fake cluster for each test that asks for one, and the rule that no test is skipped silently."""

import os
import subprocess
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from fakes import Fake, relax_pings
from kv_client import Client


def pytest_configure() -> None:
    relax_pings()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """A skipped test fails with CI=true. Elsewhere it is appended to the file TEST_SKIPS."""
    report = yield
    if report.skipped:
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longreprtext
        line = f"kv-client/python/{report.nodeid}: {reason.removeprefix('Skipped: ')}".replace("\n", " ")
        if os.environ.get("CI") == "true":
            report.outcome = "failed"
            report.longrepr = f"CI=true allows no skipped test: {line}"
        elif path := os.environ.get("TEST_SKIPS"):
            with Path(path).open("a") as skips:
                skips.write(f"{line}\n")
    return report


@pytest.fixture
def fake() -> Iterator[Fake]:
    command = [os.environ["KV_SPEC"], "fake"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Fake(process)
        finally:
            process.kill()


@pytest.fixture
def client(fake: Fake) -> Iterator[Client]:
    with fake.client() as made:
        yield made
