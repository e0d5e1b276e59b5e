"""The command line: the two benchmarks, and the clusters and loads that each has by default."""

import argparse
import math
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from bench_derived import MEAN_LOADS
from emulation import BenchmarkError, report, runner
from emulation.cluster import REPLICAS, Layout
from emulation.loads import LOADS

SCALE_OUT, REDIS_SHARDS = "scale-out", "redis-shards"
DEFAULT_LOADS = {
    SCALE_OUT: [*MEAN_LOADS, "get-apps", "redis-set-leader"],
    REDIS_SHARDS: ["files-12", "files-48", "redis-set-pipeline", "redis-get-pipeline", "redis-mget"],
}
NODES_MAX = 30
# A busy node uses a little more than one emulated core. The slowdown makes all nodes fit into one real core, and leaves
# the other to the callers. Below the minimum, the wake-up latency of the real machine would count.
SLOWDOWN_PER_NODE, SLOWDOWN_MIN = 4 / 3, 12


def _bounded[Number: (int, float)](kind: Callable[[str], Number], low: Number, high: Number) -> Callable[[str], Number]:
    def number(text: str) -> Number:
        if not low <= kind(text) <= high:
            raise argparse.ArgumentTypeError(f"{text} is not from {low} to {high}")
        return kind(text)

    return number


def _sizes(baseline: int, high: int) -> Callable[[str], list[int]]:
    def sizes(text: str) -> list[int]:
        return sorted({baseline, *map(_bounded(int, baseline, high), text.split(","))})

    return sizes


def _loads(text: str) -> list[str]:
    names = list(dict.fromkeys(text.split(",")))
    if unknown := [name for name in names if name not in LOADS]:
        raise argparse.ArgumentTypeError(f"unknown load {unknown[0]!r}: choose from {', '.join(LOADS)}")
    return names


def parser() -> argparse.ArgumentParser:
    root = argparse.ArgumentParser(prog="scripts/bench --emulate", description="Benchmarks on emulated machines.")
    benchmarks = root.add_subparsers(dest="benchmark", required=True)

    scale_out = benchmarks.add_parser(SCALE_OUT, help="more nodes, with equal clients per node (nine minutes)")
    add = scale_out.add_argument
    add("--nodes", type=_sizes(REPLICAS, NODES_MAX), default="6,12", help="sizes beside 3 nodes [%(default)s]")
    add("--shards-per-node", type=_bounded(int, 1, 32), default=4, help="in each keyspace [%(default)s]")

    redis_shards = benchmarks.add_parser(REDIS_SHARDS, help="Redis on more shards of three nodes (two minutes)")
    add = redis_shards.add_argument
    add("--shards", type=_sizes(1, 256), default="3", help="sizes beside 1 shard [%(default)s]")

    for name, benchmark in [(SCALE_OUT, scale_out), (REDIS_SHARDS, redis_shards)]:
        add = benchmark.add_argument
        add("--loads", type=_loads, default=DEFAULT_LOADS[name], help=f"comma-separated, from: {', '.join(LOADS)}")
        add("--rounds", type=_bounded(int, 1, 100), default=3, help="for each load [%(default)s]")
        add("--seconds", type=_bounded(float, 0.01, 10.0), default=0.25, help="of a round, emulated [%(default)s]")
        add("--callers", type=_bounded(int, 1, 1024), default=128, help="per node [%(default)s]")
        add("--slowdown", type=_bounded(int, 2, 200), help="raise it if the nodes lose time [4/3 of all nodes]")
        add("--set", action="append", default=[], metavar="LINE", help="add a line to every node's configuration")
        output = benchmark.add_mutually_exclusive_group()
        output.add_argument("--against", type=Path, metavar="DIR", help="also run the kv-node and kvctl in DIR")
        output.add_argument("--json", action="store_true", help="print the results for kv-bench")
    return root


def plan_of(arguments: argparse.Namespace, builds: Sequence[Path]) -> runner.Plan:
    if arguments.benchmark == SCALE_OUT:
        sizes = [
            Layout(f"{nodes} nodes", nodes, nodes * arguments.shards_per_node, Path()) for nodes in arguments.nodes
        ]
    else:
        sizes = [Layout(f"{count} shard{'s' * (count > 1)}", REPLICAS, count, Path()) for count in arguments.shards]
    for name in arguments.loads:
        if sizes[0].shards < LOADS[name].shards_min:
            raise BenchmarkError(f"the load {name} needs at least {LOADS[name].shards_min} shards")
    if len(set(builds)) < len(builds):
        raise BenchmarkError("--against names the directory of this build: pass another one")
    layouts = [replace(size, binaries=build) for build in builds for size in sizes]
    slowdown = arguments.slowdown or max(SLOWDOWN_MIN, math.ceil(SLOWDOWN_PER_NODE * sum(one.nodes for one in layouts)))
    return runner.Plan(
        layouts, arguments.loads, arguments.rounds, arguments.seconds, arguments.callers, slowdown, arguments.set
    )


def _builds(against: Path | None) -> list[Path]:
    if not os.environ.get("KV_BINARIES"):
        raise BenchmarkError("KV_BINARIES must name the directory with kv-node and kvctl")
    builds = [directory.resolve() for directory in (Path(os.environ["KV_BINARIES"]), against) if directory]
    for program in (build / name for build in builds for name in ("kv-node", "kvctl")):
        if not os.access(program, os.X_OK):
            raise BenchmarkError(f"{program} is missing or not executable")
    return builds


def main() -> None:
    arguments = parser().parse_args()
    runner.exit_on_signals()
    try:
        builds = _builds(arguments.against)
        plan = plan_of(arguments, builds)
        samples = runner.run(plan, lambda line: print(line, file=sys.stderr))
    except BenchmarkError as error:
        sys.exit(f"scripts/bench: {error}")
    runs = [report.run_of(arguments.benchmark, plan, samples, build) for build in builds]
    if arguments.json:
        print(report.as_json(runs[0]))
        return
    for build, run in zip(builds, runs, strict=True):
        print(f"\n{build}\n\n{report.as_text(run)}")
    if arguments.against:
        print(f"\n{report.comparison(*runs)}")
