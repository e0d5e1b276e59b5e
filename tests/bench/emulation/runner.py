"""Runs the clusters of a benchmark side by side, so that all of them meet the same state of the real machine.

Each cluster has a worker process for its callers. A worker stops its nodes and exits when its pipe closes.
"""

import multiprocessing
import resource
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from emulation import BenchmarkError
from emulation.cluster import Cluster, Layout
from emulation.loads import LOADS, Setting
from emulation.machines import Machines, compile_library
from emulation.rounds import Sample, sample_of

type Samples = Mapping[tuple[str, Layout], Sequence[Sample]]


@dataclass(frozen=True)
class Plan:
    """Everything that a run measures. `seconds` is the emulated duration of a round."""

    layouts: Sequence[Layout]
    loads: Sequence[str]
    rounds: int
    seconds: float
    callers_per_node: int
    slowdown: int
    settings: Sequence[str]


def exit_on_signals() -> None:
    """Makes SIGINT and SIGTERM unwind the stack once, so that a second signal cannot interrupt the cleanup."""

    def stop(number: int, _frame: object) -> None:
        for each in (signal.SIGINT, signal.SIGTERM):
            signal.signal(each, signal.SIG_IGN)
        sys.exit(128 + number)

    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, stop)


def _measure(cluster: Cluster, plan: Plan, pipe: Connection) -> None:
    """Sends None when it is ready for a round, waits for the start, and sends the sample."""
    keyspaces = sorted({LOADS[name].keyspace for name in plan.loads})
    for keyspace in keyspaces:
        cluster.create_keyspace(keyspace)
    cluster.machines.slow_down(plan.slowdown)
    for load in [LOADS[name] for name in plan.loads] * plan.rounds:
        if load.prepare:
            load.prepare(cluster)
        before = cluster.counters()
        pipe.send(None)
        pipe.recv()
        measured = load.run(Setting(cluster, plan.callers_per_node, plan.seconds))
        pipe.send(sample_of(measured, before, cluster.counters()))
    for keyspace in keyspaces:
        if (shards := len(cluster.shards(keyspace))) != cluster.layout.shards:
            raise BenchmarkError(f"the keyspace {keyspace} ended with {shards} shards: use fewer or shorter rounds")
    pipe.send(None)


def _work(plan: Plan, layout: Layout, library: Path, pipe: Connection) -> None:
    exit_on_signals()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with suppress(EOFError, BrokenPipeError), ExitStack() as cleanup:
        try:
            cluster = Cluster(Machines(library, cleanup), layout, plan.settings)
            try:
                _measure(cluster, plan, pipe)
            finally:
                # A crash explains the errors that follow from it.
                cluster.check_alive()
        except (BenchmarkError, OSError, subprocess.TimeoutExpired) as error:
            pipe.send(BenchmarkError(f"{layout.name} of {layout.binaries}: {error}"))


@contextmanager
def _worker(plan: Plan, layout: Layout, library: Path) -> Iterator[Connection]:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_work, args=(plan, layout, library, theirs))
    process.start()
    theirs.close()
    try:
        yield ours
    except BaseException:
        process.terminate()
        raise
    finally:
        ours.close()
        process.join()


def _receive(pipe: Connection) -> Any:  # noqa: ANN401
    try:
        message = pipe.recv()
    except EOFError:
        raise BenchmarkError("a worker ended: its error is printed above") from None
    if isinstance(message, BenchmarkError):
        raise message
    return message


def run(plan: Plan, log: Callable[[str], None]) -> Samples:
    """Returns the samples of each load and layout, in the order of the plan."""
    samples = defaultdict[tuple[str, Layout], list[Sample]](list)
    with ExitStack() as cleanup:
        library = compile_library(Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-bench-"))))
        pipes = {layout: cleanup.enter_context(_worker(plan, layout, library)) for layout in plan.layouts}
        for number in range(1, plan.rounds + 1):
            for load in plan.loads:
                for pipe in pipes.values():
                    _receive(pipe)
                for pipe in pipes.values():
                    pipe.send(None)
                for layout, pipe in pipes.items():
                    samples[load, layout].append(_receive(pipe))
                rates = "; ".join(f"{samples[load, layout][-1].rate:,.0f}" for layout in pipes)
                log(f"round {number} of {plan.rounds}, {load}: {rates} per second")
        for pipe in pipes.values():
            _receive(pipe)
    return samples
