"""A fake cluster or a real node for each test that asks for one, and the rule that no test is skipped silently."""

import os
import subprocess
import tempfile
import uuid
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from fakes import ADDRESS, HOST, LIMITS, Fake, eventually, relax_pings
from kv_client import Client, Keyspace, KvError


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


@pytest.fixture(scope="session")
def real() -> Iterator[Client]:
    """A client of the real node at ADDRESS, which all tests share."""
    made = Client(ADDRESS, **LIMITS)

    def is_ready() -> bool:
        with suppress(KvError):
            return made.put("ready", "", timeout=1) > 0
        return False

    program = Path(os.environ["KV_SPEC"]).with_name("kv-node")
    flags = ["--bootstrap", f"--listen={ADDRESS}", f"--http-listen={HOST}:17101", "--memory-budget=512MiB"]
    with (
        tempfile.TemporaryDirectory() as data,
        subprocess.Popen([program, f"--data-dir={data}", *flags], env={}) as node,
    ):
        try:
            eventually(is_ready)
            yield made
        finally:
            made.close()
            node.kill()


@pytest.fixture(scope="session")
def ordered(real: Client) -> Keyspace:
    """A range keyspace of two shards, split at `m`."""
    return real.create_keyspace("ordered", kind="range", split_keys=["m"], retention=3600)


@pytest.fixture
def shop(ordered: Keyspace) -> Keyspace:
    """The same keyspace, without the keys of earlier tests."""
    ordered.delete_all()
    return ordered


@pytest.fixture
def name(real: Client) -> Iterator[str]:
    """An unused name, whose keyspace is deleted after the test."""
    yield (unused := uuid.uuid4().hex)
    real.delete_keyspace(unused)
