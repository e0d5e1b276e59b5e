"""Turns samples into the rows of the benchmark results, as JSON for kv-bench or as tables for the terminal. No I/O."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median

from bench import for_terminal
from bench_derived import with_derived_rows
from bench_goals import goal_table
from bench_results import BASELINE, FAILED, KV, REQUESTS, Row, Run
from bench_sections import section
from bench_tables import Table, render
from emulation.loads import FILES_DURATION_FACTOR
from emulation.machines import SYNC_MICROSECONDS
from emulation.rounds import Sample
from emulation.runner import Plan, Samples

SIGNIFICANT_DIGITS = 7
BUILDS = Table([REQUESTS, "CPU"], baseline=BASELINE, has_verdicts=True, titles={KV: "this", BASELINE: "other"})


def _rounded(figure: float) -> float:
    return float(f"{figure:.{SIGNIFICANT_DIGITS}g}")


def _rows(load: str, system: str, rounds: Sequence[Sample]) -> Iterator[Row]:
    for measure, unit, figures in [
        (REQUESTS, "/s", [one.rate for one in rounds]),
        ("CPU", "µs", [one.cpu_us for one in rounds]),
        ("entries", "", [one.entries for one in rounds]),
        ("sends", "", [one.sends for one in rounds]),
        ("repeated rounds", "", [one.repeated_rounds for one in rounds]),
        (FAILED, "", [float(one.failed) for one in rounds]),
    ]:
        yield Row(load, measure, unit, system, [_rounded(figure) for figure in figures])


def run_of(benchmark: str, plan: Plan, samples: Samples, binaries: Path) -> Run:
    """The results of one build."""
    own = {(load, layout.name): rounds for (load, layout), rounds in samples.items() if layout.binaries == binaries}
    parameters = {
        "callers": plan.callers_per_node,
        "slowdown": plan.slowdown,
        "sync_us": SYNC_MICROSECONDS,
        "files_factor": FILES_DURATION_FACTOR,
        "shards_per_node": _rounded(plan.layouts[0].shards / plan.layouts[0].nodes),
        "lost_percent": round(100 * max(median(one.lost_share for one in rounds) for rounds in own.values()), 1),
    }
    if elections := sum(one.elections for rounds in own.values() for one in rounds):
        parameters["elections"] = elections
    rows = [row for (load, system), rounds in own.items() for row in _rows(load, system, rounds)]
    return Run(benchmark, rows, round_count=plan.rounds, round_seconds=plan.seconds, parameters=parameters)


def as_json(run: Run) -> str:
    """The struct `Results` of tests/bench/src/results.rs."""
    names = ["parameters", "names", "failures", "baseline_failures", "remark", "rows"]
    return json.dumps({name: value for name, value in asdict(run).items() if name in names})


def as_text(run: Run) -> str:
    run = with_derived_rows(run)
    return for_terminal("\n\n".join(filter(None, [section(run, False), goal_table({run.benchmark: run}, True)])))


def comparison(this: Run, other: Run) -> str:
    """The two builds beside each other, for each load and layout."""
    sides = [(KV, this), (BASELINE, other)]
    rows = [replace(row, load=f"{row.load}, {row.system}", system=side) for side, run in sides for row in run.rows]
    return for_terminal(render(replace(this, rows=rows), BUILDS))
