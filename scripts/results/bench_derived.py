"""Adds the rows that follow from a run's saved rows, so that tables and goals treat them like any other."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import geometric_mean, mean, median

from bench_results import KV, REQUESTS, Row, Run
from bench_tables import unique

# Throughput is judged over this many seconds, because a single second depends on where a flush falls.
WINDOW_SECONDS = 5
# Latency is normal if no put fails and p99 is at most this multiple of the first phase's.
NORMAL_LATENCY_FACTOR = 2
WHOLE_RUN = "whole run"

# The loads of `scale-out` that its geometric mean covers.
MEAN_LOADS = [
    "put",
    "get",
    "mixed",
    "batch",
    "transaction",
    "scan",
    "put-apps",
    "unary-put",
    "redis-set",
    "redis-get",
    "redis-set-pipeline",
]
MEAN = "geometric mean"
THREE_NODES, TWELVE_NODES = "3 nodes", "12 nodes"


def with_derived_rows(run: Run) -> Run:
    derivations = {"overload": _overload, "large": _large, "hundred-million": _large, "scale-out": _scale_out}
    derive = derivations.get(run.benchmark)
    return replace(run, rows=[*run.rows, *derive(run)]) if derive else run


def phases(run: Run) -> list[str]:
    """The phases of the overload benchmark. The first and the last are below the capacity."""
    return unique(row.load for row in run.rows if row.measure == "target")


def each_second(run: Run, phase: str, measure: str) -> Sequence[float]:
    return run.rounds(phase, f"{measure} in each second")


def _windows(run: Run, phase: str) -> list[float]:
    completed = each_second(run, phase, "completed")
    return [mean(completed[start : start + WINDOW_SECONDS]) for start in range(0, len(completed), WINDOW_SECONDS)]


def _overload(run: Run) -> Iterator[Row]:
    offered_shares, peak, lowest_share = [], 1.0, 1.0
    for phase in phases(run):
        for measure in ["offered", "completed", "failures"]:
            yield Row(phase, measure, "/s", KV, [mean(each_second(run, phase, measure))])
        yield Row(phase, "worst 5 s", "puts/s", KV, [min(_windows(run, phase))])
        yield Row(phase, "best 5 s", "puts/s", KV, [max(_windows(run, phase))])
        factor = run.rounds(phase, "target")[0]
        offered_shares.append(mean(each_second(run, phase, "offered")) / (factor * run.parameters["capacity"]))
        for rate in _windows(run, phase) if factor >= 1 else []:
            peak = max(peak, rate)
            lowest_share = min(lowest_share, rate / peak)
    yield Row(WHOLE_RUN, "offered share", "", KV, [min(offered_shares)])
    yield Row(WHOLE_RUN, "share of the peak", "", KV, [lowest_share])
    yield Row(WHOLE_RUN, "recovery", "s", KV, [_recovery_seconds(run)])


def _recovery_seconds(run: Run) -> float:
    """The time from the drop until a whole window of normal latency begins. Infinite if none does."""
    first, *_, last = phases(run)
    limit_ms = run.rounds(first, "p99")[0] * NORMAL_LATENCY_FACTOR
    seconds = zip(*(each_second(run, last, measure) for measure in ["offered", "failures", "p99"]), strict=True)
    is_normal = [offered > 0 and failures == 0 and p99_ms <= limit_ms for offered, failures, p99_ms in seconds]
    starts = range(len(is_normal) - WINDOW_SECONDS + 1)
    return next((start for start in starts if all(is_normal[start : start + WINDOW_SECONDS])), float("inf"))


def _large(run: Run) -> Iterator[Row]:
    yield Row(WHOLE_RUN, "highest memory", "MiB", KV, [max(run.figures("peak memory"), default=0)])
    yield Row(WHOLE_RUN, "failed checks", "", KV, [len(run.failures)])
    for row in run.rows:
        if row.measure == "p99 in each interval":
            yield replace(row, measure="worst p99 of 10 s", rounds=[max(row.rounds)])


def _scale_out(run: Run) -> Iterator[Row]:
    """The ratio of two geometric means of rates is the geometric mean of the gains. A part of the loads has no mean."""
    for size in unique(row.system for row in run.rows):
        rates = [run.rounds(load, REQUESTS, size) for load in MEAN_LOADS]
        if all(rates):
            yield Row(MEAN, REQUESTS, "/s", size, [geometric_mean(map(median, rates))])
