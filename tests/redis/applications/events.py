"""Helpers of the Python applications. support/programs.py describes how they are run."""

import os
import re
import select
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

URL = os.environ["REDIS_URL"]
CONNECTIONS = os.environ["CONNECTIONS"]
IS_KEPT = CONNECTIONS == "kept"
# A client that times out closes its own connection, which a busy machine must not cause.
PATIENCE_SECONDS = 60
PAUSE_SECONDS = 0.05
JOBS_MAX = 10_000
# On a busy machine a producer would get ever further ahead of its workers.
AHEAD_MAX = 15


def tell(kind: str, text: object) -> None:
    """Prints an event with a single write, because several processes share the file."""
    os.write(1, f"{kind} {text}\n".encode())


def ahead() -> int:
    """The number of jobs that are sent but not done, without the backlog."""
    told = Path("/dev/stdout").read_text()
    return len(re.findall("(?m)^sent (?!backlog)", told)) - len(re.findall("(?m)^done ", told))


def numbers() -> Iterator[int]:
    """Yields a job number after each pause, unless the workers are behind, until the input is closed."""
    for number in range(JOBS_MAX):
        if select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            return
        if ahead() < AHEAD_MAX:
            yield number


@contextmanager
def surviving(*errors: type[Exception]) -> Iterator[None]:
    try:
        yield
    except errors as error:
        tell("error", repr(error))
        time.sleep(PAUSE_SECONDS)


def wait_for(condition: Callable[[], object]) -> None:
    last = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < last, "timed out waiting for a condition"
        time.sleep(PAUSE_SECONDS)
