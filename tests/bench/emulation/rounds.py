"""Runs one round of a load, through callers or `kvctl bench`, and computes its costs per operation.

Not here: the requests of each load (loads).
"""

import select
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from emulation import BenchmarkError
from emulation.callers import Caller
from emulation.cluster import WAIT_SECONDS, Cluster, output_of
from emulation.machines import Reading

# Shares of a round's duration. kvctl's round begins a little after its start, so the readings leave out both ends.
WARM_UP_SHARE, KVCTL_START_SHARE, KVCTL_READING_SHARE = 0.3, 0.1, 0.85
POLL_SECONDS = 0.05
# The emulated time in which the nodes finish the work that follows their last reply.
SETTLE_SECONDS = 0.1


@dataclass(frozen=True)
class Round:
    """The outcome of a round. The counts of operations include the warm-up."""

    rate: float
    completed: float
    failed: int
    first: Reading
    last: Reading


@dataclass(frozen=True)
class Sample:
    """The figures of a round. The costs are those of all nodes, per operation."""

    rate: float
    cpu_us: float
    entries: float
    sends: float
    repeated_rounds: float
    failed: int
    elections: float
    # The largest share of the round in which a node's threads had no real core.
    lost_share: float


def sample_of(measured: Round, before: Mapping[str, float], after: Mapping[str, float]) -> Sample:
    """`before` and `after` are the nodes' Prometheus counters around the whole round."""
    if not measured.rate:
        raise BenchmarkError("no operation completed in a round: raise --seconds")

    def increase(counter: str) -> float:
        if counter not in after:
            raise BenchmarkError(f"the nodes have no metric {counter}_total")
        return after[counter] - before[counter]

    seconds = measured.last.seconds - measured.first.seconds
    nodes = list(zip(measured.first.nodes, measured.last.nodes, strict=True))
    operations = measured.rate * seconds
    return Sample(
        rate=measured.rate,
        cpu_us=sum(last.cpu_ns - first.cpu_ns for first, last in nodes) / 1e3 / operations,
        entries=increase("kv_proposals") / measured.completed,
        sends=sum(last.sends - first.sends for first, last in nodes) / operations,
        repeated_rounds=increase("kv_redis_rounds_repeated") / measured.completed,
        failed=measured.failed,
        elections=increase("kv_elections_won"),
        lost_share=max(last.lost_ns - first.lost_ns for first, last in nodes) / 1e9 / seconds,
    )


def run_callers(cluster: Cluster, callers: Sequence[Caller], seconds: float) -> Round:
    """Waits for the operations in flight at the end, and closes the callers."""
    machines, by_file = cluster.machines, {caller.socket.fileno(): caller for caller in callers}
    with select.epoll() as poll, ExitStack() as sockets:

        def receive() -> None:
            for file, _ in poll.poll(POLL_SECONDS):
                by_file[file].receive()

        def run_for(duration: float) -> tuple[int, Reading]:
            end = machines.now() + duration
            while machines.now() < end:
                receive()
            return sum(caller.completed for caller in callers), machines.read()

        for caller in callers:
            poll.register(sockets.enter_context(caller.socket), select.EPOLLIN)
            caller.start()
        completed_before, first = run_for(seconds * WARM_UP_SHARE)
        completed_after, last = run_for(seconds)
        for caller in callers:
            caller.is_stopped = True
        with machines.fast_forward():
            deadline = time.monotonic() + WAIT_SECONDS
            while any(caller.in_flight for caller in callers):
                if time.monotonic() > deadline:
                    raise BenchmarkError("timed out waiting for the last replies")
                receive()
            machines.sleep(SETTLE_SECONDS)
    rate = (completed_after - completed_before) / (last.seconds - first.seconds)
    return Round(rate, sum(one.completed for one in callers), sum(one.failed for one in callers), first, last)


def run_kvctl(cluster: Cluster, arguments: Sequence[str], seconds: float, rate_field: str) -> Round:
    machines, warm_up = cluster.machines, seconds * WARM_UP_SHARE
    times = [f"--warm-up={warm_up * 1000:.0f}ms", f"--duration={seconds * 1000:.0f}ms"]
    kvctl = cluster.start_kvctl(*arguments, f"--keys={cluster.key_count}", "--no-load", *times)
    machines.sleep(warm_up + seconds * KVCTL_START_SHARE)
    first = machines.read()
    machines.sleep(seconds * KVCTL_READING_SHARE)
    last = machines.read()
    total = output_of(kvctl)["total"]
    with machines.fast_forward():
        machines.sleep(SETTLE_SECONDS)
    # kvctl does not count the operations of its warm-up, so they are assumed to have the same rate.
    return Round(total[rate_field], total[rate_field] * (warm_up + seconds), total["failed"], first, last)
