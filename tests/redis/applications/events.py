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
TIMEOUT_SECONDS = 60
PAUSE_SECONDS = 0.05
JOBS_MAX = 10_000
# On a busy machine a producer would get ever further ahead of its workers.
AHEAD_MAX = 15


def report_event(kind: str, text: object) -> None:
    """Prints an event with a single write, because several processes share the file."""
    os.write(1, f"{kind} {text}\n".encode())


def ahead() -> int:
    """The number of jobs that are sent but not done, without the backlog."""
    output = Path("/dev/stdout").read_text()
    return len(re.findall("(?m)^sent (?!backlog)", output)) - len(re.findall("(?m)^done ", output))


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
        report_event("error", repr(error))
        time.sleep(PAUSE_SECONDS)


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for a condition"
        time.sleep(PAUSE_SECONDS)
