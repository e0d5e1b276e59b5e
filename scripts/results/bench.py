"""Writes the benchmark results into the README and the manual, or prints them. scripts/bench runs this program.

Only the text between a block's markers is replaced, and no file is written unless all of them can be.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterable, Mapping
from itertools import groupby
from pathlib import Path
from typing import Any

import bench_charts
import bench_models
from bench_derived import with_derived_rows
from bench_goals import goal_table
from bench_results import Runs, parse
from bench_sections import OPTIONAL, SECTIONS, section
from bench_summary import build, headline, limits, main_runs, scaling
from markdown import replace_block

# Relative to the docs directory.
RESULTS = "bench/results.json"
# These charts are part of their generated block, because a chart exists only once its benchmark has run.
CHART_TITLES = {"growth": "The CPU use of each node over time", "scale-out": "The gain of each load from more nodes"}


def load(saved: Iterable[Mapping[str, Any]]) -> Runs:
    return {name: with_derived_rows(run) for name, run in parse(saved).items()}


def blocks(runs: Runs) -> dict[str, dict[str, str | None]]:
    """Returns the generated blocks of each page by name. A block is None if its results are missing."""
    shared = {run.benchmark for run in main_runs(runs)}
    sections = {
        name: section(runs[name], name not in shared, for_page=True) if name in runs else None for name in SECTIONS
    }
    for name, title in CHART_TITLES.items():
        if sections[name]:
            sections[name] = f"![{title}](../images/{name}.svg)\n\n{sections[name]}"
    # `kvctl capacity` always needs node factors, so the page keeps them until a run replaces them.
    factors = bench_models.node_factors(runs)
    return {
        "sizing.md": {"node factors": factors} if factors else {},
        "../README.md": {"headline": headline(runs), "scaling": scaling(runs), "limits": limits(runs)},
        "internals/benchmarking.md": {"goals": goal_table(runs)},
        "results/benchmarks.md": {
            "build": build(runs),
            **sections,
            "throughput model": bench_models.throughput(runs),
            "storage model": bench_models.storage(runs),
            "memory model": bench_models.connections(runs),
        },
    }


def files(runs: Runs, read: Callable[[str], str]) -> dict[str, str]:
    """Returns the new content of every page and chart, by its path relative to the docs directory."""
    contents = {}
    for path, texts in blocks(runs).items():
        contents[path] = read(path)
        for name, text in texts.items():
            missing = "" if name in OPTIONAL else "Not measured."
            try:
                contents[path] = replace_block(contents[path], name, text or missing)
            except ValueError as error:
                raise ValueError(f"{path}: {error}") from error
    if "etcd" in runs:
        contents["images/performance.svg"] = bench_charts.throughput(runs["etcd"])
    if "overload" in runs:
        contents["images/overload.svg"] = bench_charts.overload(runs["overload"])
    if "growth" in runs:
        contents["images/growth.svg"] = bench_charts.growth(runs["growth"])
    if "scale-out" in runs:
        contents["images/scale-out.svg"] = bench_charts.scale_out(runs["scale-out"])
    return contents


def for_terminal(markdown: str) -> str:
    """Pads the cells of all tables to equal widths."""
    lines: list[str] = []
    for is_table, group in groupby(markdown.splitlines(), lambda line: line.startswith("|")):
        if not is_table:
            lines += group
            continue
        header, rule, *body = ([cell.strip() for cell in line[1:-1].split("|")] for line in group)
        widths = [max(map(len, column)) for column in zip(header, *body, strict=True)]
        for row in [header, *body]:
            cells = zip(row, rule, widths, strict=True)
            padded = (cell.rjust(width) if side == "--:" else cell.ljust(width) for cell, side, width in cells)
            lines.append("  ".join(padded).rstrip())
    return "\n".join(lines)


def publish(docs: Path) -> None:
    saved = docs / RESULTS
    runs = load(json.loads(saved.read_bytes()) if saved.exists() else [])
    for path, content in files(runs, lambda path: (docs / path).read_text(encoding="utf-8")).items():
        (docs / path).write_text(content, encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench", description=__doc__.splitlines()[0])
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--render", action="store_true", help="update the pages and charts from the saved results")
    action.add_argument("--tables", action="store_true", help="print the tables of the runs on standard input")
    action.add_argument("--goals", action="store_true", help="print the goals that those runs have measured")
    parser.add_argument("--publish", type=Path, default=Path("docs"), metavar="DIR", help="the docs directory")
    arguments = parser.parse_args()
    try:
        if arguments.render:
            publish(arguments.publish)
            return
        runs = load(json.load(sys.stdin.buffer))
        texts = [goal_table(runs, True)] if arguments.goals else [section(run, False) for run in runs.values()]
        if any(texts):
            print("\n" + for_terminal("\n\n".join(texts)))
    except (OSError, ValueError) as error:
        sys.exit(f"scripts/bench: cannot render the results: {error}")
    except (KeyError, TypeError) as error:
        sys.exit(f"scripts/bench: the results do not have the format of tests/bench/src/results.rs: {error!r}")


if __name__ == "__main__":
    main()
