"""A fake cluster for each test that asks for one."""

import os
import subprocess
from collections.abc import Iterator

import pytest

from fakes import Fake
from kv_client import Client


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
