"""Runs a program of applications/ while nodes are killed, and checks the events that it reports.

A program gets a server's address in REDIS_URL. CONNECTIONS is `kept` if none of its connections will break, `cut` if
they will, and `cluster` if it must use a cluster client, whose connections break too. It submits jobs until its input
is closed, runs its library's own checks, and exits with 0. The producer and its worker print a line for each event:

    sent JOB      the server acknowledged the job to the producer
    done JOB      a worker ran the job
    error TEXT    the library reported an error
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

from nodes import WAIT_SECONDS, until
from support.redis_cluster import Outage

APPLICATIONS = Path(__file__).parents[1] / "applications"
Connections = Literal["kept", "cut", "cluster"]


@dataclass
class Application:
    """The commands of an application, which run in applications/."""

    producer: Sequence[str]
    worker: Sequence[str] = ()
    # How many jobs the library may lose by design, with any server, when its connections break: those that it has
    # popped from a list and stored nowhere else. `backlog` jobs are never lost, because no worker takes them meanwhile.
    lost_jobs_max: int = 0
    # How many finished jobs show that it is making progress.
    progress_jobs: int = 10


PYTHON = [sys.executable, "-B"]
CELERY = Application([*PYTHON, "with_celery.py"], [*PYTHON, "-m", "celery", "--quiet", "--app=with_celery", "worker"])
# The worker of Celery 5.7 exits with an AttributeError, with a real Redis too, if it cannot requeue its tasks after
# its connections break. This command restarts the worker, as a supervisor would.
SUPERVISED_CELERY = Application(
    CELERY.producer, ["sh", "-c", 'for _ in 1 2 3 4; do "$@"; done', "sh", *CELERY.worker], lost_jobs_max=2
)
DJANGO = Application([*PYTHON, "with_django.py"])
REDIS_PY = Application([*PYTHON, "with_redis_py.py"])
BULLMQ = Application(["node", "with_bullmq.js"])
IOREDIS = Application(["node", "with_ioredis.js"])
LARGE_BULLMQ = Application(["node", "large_bullmq.js"], progress_jobs=1)
LARGE_PYTHON = Application(
    [*PYTHON, "large_python.py"], [*PYTHON, "-m", "celery", "--quiet", "--app=large_python", "worker"], progress_jobs=4
)
# It may lose one job for each thread, and one for the scheduler.
SIDEKIQ = Application(["ruby", "with_sidekiq.rb"], ["sidekiq", "-c", "2", "-r", "./with_sidekiq.rb"], lost_jobs_max=3)


@dataclass
class Running:
    """An application's processes, the producer first."""

    processes: list[subprocess.Popen[bytes]]
    events: Path
    progress_jobs: int

    def reported(self, kind: str) -> list[str]:
        whole_lines = self.events.read_text().split("\n")[:-1]
        return [line.removeprefix(f"{kind} ") for line in whole_lines if line.startswith(f"{kind} ")]

    def await_work(self) -> None:
        """Waits until enough of the jobs that are sent after this call are done."""
        earlier = set(self.reported("sent"))

        def has_progressed() -> None:
            if ended := [process for process in self.processes if process.poll() is not None]:
                raise RuntimeError(f"a process exited too early: {ended}")
            sent = set(self.reported("sent")) - earlier
            done = sent.intersection(self.reported("done"))
            assert len(done) >= self.progress_jobs, (
                f"no progress: {len(sent)} more jobs were sent, and {len(done)} done"
            )

        until(has_progressed)

    def finish(self) -> None:
        self.processes[0].communicate(timeout=WAIT_SECONDS)
        assert self.processes[0].returncode == 0, "the application's own checks failed"

    def assert_done(self, lost_max: int) -> None:
        lost = sorted(set(self.reported("sent")).difference(self.reported("done")))
        assert len(lost) <= lost_max and not any(job.startswith("backlog") for job in lost), f"lost: {lost}"


def kill_group(process: subprocess.Popen[bytes]) -> None:
    """Kills the process and its children."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def started(application: Application, url: str, connections: Connections) -> Iterator[Running]:
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-")))
        events, log = (cleanup.enter_context((directory / name).open("ab")) for name in ("events", "log"))
        running = Running([], directory / "events", application.progress_jobs)
        env = {**os.environ, "REDIS_URL": url, "CONNECTIONS": connections}
        for command in filter(None, [application.producer, application.worker]):
            process = subprocess.Popen(
                command, cwd=APPLICATIONS, env=env, stdin=subprocess.PIPE, stdout=events, stderr=log, process_group=0
            )
            running.processes.append(cleanup.enter_context(process))
            cleanup.callback(kill_group, process)
        try:
            yield running
        except Exception as error:
            error.add_note(f"the application's errors: {Counter(running.reported('error')).most_common(5)}")
            error.add_note((directory / "log").read_text()[-4000:])
            raise


def assert_survives(application: Application, url: str, connections: Connections, outages: Sequence[Outage]) -> None:
    """Asserts that the application works during and after each outage, and keeps its library's delivery guarantee."""
    with started(application, url, connections) as running:
        running.await_work()
        for outage in outages:
            with outage:
                running.await_work()
        running.await_work()
        running.finish()
        until(lambda: running.assert_done(0 if connections == "kept" else application.lost_jobs_max * len(outages)))
        if connections == "kept":
            assert not running.reported("error"), "the application reported an error during an outage"
            duplicates = Counter(running.reported("done")) - Counter(running.reported("sent"))
            assert not duplicates, f"done more often than sent: {duplicates}"
