"""Runs a program of applications/ while nodes die, and reads what it tells.

A program has a server's address in REDIS_URL. CONNECTIONS is `kept` if none of its connections will be cut, `cut` if
they will, and `cluster` if it is to be a cluster client, whose connections are cut too. It makes jobs until its input
ends, then checks what its own library can tell, and ends with 0. It and its worker print a line for each event:

    sent JOB      the server has acknowledged it to the producer
    done JOB      it was run
    error TEXT    the library has reported one
"""

import os
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from nodes import WITHIN_SECONDS, until
from support.redis_cluster import Death

FOLDER = Path(__file__).parents[1] / "applications"
Connections = Literal["kept", "cut", "cluster"]


@dataclass
class Application:
    """Its commands, run in applications/."""

    producer: Sequence[str]
    worker: Sequence[str] = ()
    # How many jobs it loses, by its own design and with any server, if its connections are cut: those that it has
    # taken from a list and holds nowhere else. Never one of the `backlog`, which nobody takes meanwhile.
    in_hand: int = 0
    # How many finished jobs show that it is making progress.
    some: int = 10


PYTHON = [sys.executable, "-B"]
CELERY = Application([*PYTHON, "with_celery.py"], [*PYTHON, "-m", "celery", "--quiet", "--app=with_celery", "worker"])
# The worker of Celery 5.7 ends with an AttributeError, with a real Redis too, if it cannot give its tasks back when its
# connections are cut. This one is started again then, as a supervisor would do.
SUPERVISED_CELERY = Application(
    CELERY.producer, ["sh", "-c", 'for _ in 1 2 3 4; do "$@"; done', "sh", *CELERY.worker], in_hand=2
)
DJANGO = Application([*PYTHON, "with_django.py"])
REDIS_PY = Application([*PYTHON, "with_redis_py.py"])
BULLMQ = Application(["node", "with_bullmq.js"])
IOREDIS = Application(["node", "with_ioredis.js"])
LARGE_BULLMQ = Application(["node", "large_bullmq.js"], some=1)
LARGE_PYTHON = Application(
    [*PYTHON, "large_python.py"], [*PYTHON, "-m", "celery", "--quiet", "--app=large_python", "worker"], some=4
)
# One for each thread, and one for the scheduler.
SIDEKIQ = Application(["ruby", "with_sidekiq.rb"], ["sidekiq", "-c", "2", "-r", "./with_sidekiq.rb"], in_hand=3)


@dataclass
class Running:
    """An application's processes, the producer first."""

    processes: list[subprocess.Popen[bytes]]
    events: Path
    some: int

    def reported(self, kind: str) -> list[str]:
        whole_lines = self.events.read_text().split("\n")[:-1]
        return [line.removeprefix(f"{kind} ") for line in whole_lines if line.startswith(f"{kind} ")]

    def await_work(self) -> None:
        """Until jobs that were sent from now on are done."""
        earlier = set(self.reported("sent"))

        def has_worked() -> None:
            if ended := [process for process in self.processes if process.poll() is not None]:
                raise RuntimeError(f"ended too early: {ended}")
            sent = set(self.reported("sent")) - earlier
            done = sent.intersection(self.reported("done"))
            assert len(done) >= self.some, f"it is stuck: {len(sent)} more jobs were sent, and {len(done)} done"

        until(has_worked)

    def finish(self) -> None:
        self.processes[0].communicate(timeout=WITHIN_SECONDS)
        assert self.processes[0].returncode == 0, "its own checks have failed"

    def assert_done(self, but_for: int) -> None:
        lost = sorted(set(self.reported("sent")).difference(self.reported("done")))
        assert len(lost) <= but_for and not any(job.startswith("backlog") for job in lost), f"lost: {lost}"


def end(process: subprocess.Popen[bytes]) -> None:
    """With its children."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def started(application: Application, url: str, connections: Connections) -> Iterator[Running]:
    with ExitStack() as ending:
        folder = Path(ending.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-")))
        events, log = (ending.enter_context((folder / name).open("ab")) for name in ("events", "log"))
        running = Running([], folder / "events", application.some)
        env = {**os.environ, "REDIS_URL": url, "CONNECTIONS": connections}
        for command in filter(None, [application.producer, application.worker]):
            process = subprocess.Popen(
                command, cwd=FOLDER, env=env, stdin=subprocess.PIPE, stdout=events, stderr=log, process_group=0
            )
            running.processes.append(ending.enter_context(process))
            ending.callback(end, process)
        try:
            yield running
        except Exception as error:
            error.add_note(f"its errors: {Counter(running.reported('error')).most_common(5)}")
            error.add_note((folder / "log").read_text()[-4000:])
            raise


def lives_through(application: Application, url: str, connections: Connections, deaths: Sequence[Death]) -> None:
    """Fails unless it works during each death and after it, and its jobs are done as often as it promises."""
    with started(application, url, connections) as running:
        running.await_work()
        for death in deaths:
            with death:
                running.await_work()
        running.await_work()
        running.finish()
        until(lambda: running.assert_done(0 if connections == "kept" else application.in_hand * len(deaths)))
        if connections == "kept":
            assert not running.reported("error"), "it has noticed a death"
            twice = Counter(running.reported("done")) - Counter(running.reported("sent"))
            assert not twice, f"done more often than sent: {twice}"
