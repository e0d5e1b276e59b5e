"""The one renderer of benchmark results: a table of medians, ranges, baselines and ratios, and the run's description.

Not here: the tables that each benchmark has (bench_sections).
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from bench_results import FAILED, FLUSHED, KV, Machine, Row, Run
from markdown import paragraph, significant, table


@dataclass(frozen=True)
class Table:
    """Selects rows of a run. A line of the table is one load, measure and system.

    One system stands beside its baseline. Several systems stand below each other, and their baseline among them.
    """

    # The measures that get lines, with a range and a ratio. Empty selects all.
    measures: Sequence[str] = ()
    # Further measures, whose medians are appended to each line.
    columns: Sequence[str] = ()
    # Empty selects all.
    systems: Sequence[str] = (KV,)
    baseline: str | None = None
    # A regular expression that a part of the load must match.
    loads: str = ""
    # Whether to leave out the lines that have no baseline.
    needs_baseline: bool = False
    # Whether to judge each difference from the baseline, whose rounds must alternate with those of the system.
    has_verdicts: bool = False
    # Replaces the names of loads, measures and systems.
    titles: Mapping[str, str] = field(default_factory=dict)
    load_header: str = "load"
    system_header: str = "system"
    ratio_header: str = "ratio"
    # The parameter with the figure that a round records if it gave up waiting. Such a figure has no ratio.
    timeout: str | None = None


def number(value: float, digits: int = 3) -> str:
    """Rounds a figure. Zeros after the decimal point are dropped, because the saved figure may have fewer digits."""
    text = significant(value, digits)
    return text.rstrip("0").rstrip(".") if "." in text else text


def exact(value: float) -> str:
    """Formats a size or count, which is rounded only if it has a fraction."""
    return f"{value:,.0f}" if value == int(value) else number(value)


def span(rounds: Sequence[float], show: Callable[[float], str] = number) -> str:
    """The range of the rounds. Empty if there is only one."""
    if len(rounds) < 2:
        return ""
    return " to ".join(unique([show(min(rounds)), show(max(rounds))]))


def ratio(rounds: Sequence[float], baseline: Sequence[float]) -> float | None:
    """Divides the medians, if both were measured."""
    return median(rounds) / median(baseline) if rounds and baseline and median(baseline) else None


def verdict(row: Row | None, baseline: Sequence[float]) -> str:
    """A difference counts only if every round shows it. More is better for a rate, and worse for any other measure."""
    if row is None or len(row.rounds) < 2 or len(row.rounds) != len(baseline):
        return ""
    sign = 1 if row.unit.endswith("/s") else -1
    gains = [sign * (one - other) for one, other in zip(row.rounds, baseline, strict=True)]
    if min(gains) > 0:
        return "better in every round"
    return "WORSE in every round" if max(gains) < 0 else "the same within the noise"


def unique(names: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(names))


def render(run: Run, spec: Table) -> str:
    """Returns the table without its empty columns, or an empty string if the run has none of its rows."""
    systems = list(spec.systems) or unique(row.system for row in run.rows)
    rows = [row for row in run.rows if row.system in [*systems, spec.baseline] and re.search(spec.loads, row.load)]
    lines = [
        (load, measure, system)
        for load in unique(row.load for row in rows)
        for measure in spec.measures or unique(row.measure for row in rows if row.load == load)
        for system in unique(row.system for row in rows if row.load == load and row.system in systems)
        if any(run.row(load, name, system) for name in [measure, *spec.columns])
        and (not spec.needs_baseline or run.row(load, measure, spec.baseline))
    ]
    if not lines:
        return ""
    columns = _Columns(run, spec, lines)
    labels, figures = columns.labels(), [column for column in columns.figures() if any(column[1:])]
    header, *body = zip(*labels, *figures, strict=True)
    return table(header, body, right=range(len(labels), len(header)))


@dataclass(frozen=True)
class _Columns:
    """Builds the columns of one table. A column is its title, followed by a cell for each line."""

    run: Run
    spec: Table
    lines: Sequence[tuple[str, str, str]]

    @property
    def is_side_by_side(self) -> bool:
        return len(self.spec.systems) == 1

    @property
    def timeout(self) -> float:
        return self.run.parameters.get(self.spec.timeout or "", math.inf)

    def show(self, value: float) -> str:
        return number(value) if value < self.timeout else f"over {number(value)}"

    def title(self, name: str) -> str:
        return self.spec.titles.get(name) or self.run.names.get(name) or (exact(int(name)) if name.isdigit() else name)

    def measure_title(self, measure: str, load: str | None = None) -> str:
        rows = (row for row in self.run.rows if row.measure == measure and re.search(self.spec.loads, row.load))
        shown = (row for row in rows if row.system in (self.spec.systems or [row.system]) and load in (None, row.load))
        unit = next((row.unit for row in shown), "")
        return self.title(measure) + (unit if unit in ("", "/s") else f", {unit}")

    def labels(self) -> list[list[str]]:
        columns = [[self.spec.load_header, *(self.title(load) for load, _, _ in self.lines)]]
        if len(self.spec.measures) != 1:
            columns.append(["measure", *(self.measure_title(measure, load) for load, measure, _ in self.lines)])
        if not self.is_side_by_side:
            columns.append([self.spec.system_header, *(self.title(system) for _, _, system in self.lines)])
        return columns

    def figures(self) -> list[list[str]]:
        run, baseline = self.run, self.spec.baseline
        own = [run.rounds(*line) for line in self.lines]
        others = [run.rounds(load, measure, baseline) if baseline else () for load, measure, _ in self.lines]
        measure = self.measure_title(self.spec.measures[0]) if len(self.spec.measures) == 1 else ""
        sides = [(measure or "median", own)]
        if self.is_side_by_side and baseline and any(others):
            title = self.title(self.spec.systems[0])
            sides = [(f"{title}: {measure}" if measure else title, own), (self.title(baseline), others)]
        columns = []
        for title, side in sides:
            columns.append([title, *(self.show(median(one)) if one else "" for one in side)])
            columns.append(["range", *(span(one, self.show) for one in side)])
        pairs = zip(own, others, strict=True)
        ratios = (None if self.timeout in [*one, *other] else ratio(one, other) for one, other in pairs)
        digits = 3 if self.spec.has_verdicts else 2
        columns.append([self.spec.ratio_header, *("" if one is None else significant(one, digits) for one in ratios)])
        if self.spec.has_verdicts:
            columns.append(["verdict", *map(verdict, (run.row(*line) for line in self.lines), others, strict=True)])
        return columns + [self.further(name) for name in self.spec.columns]

    def further(self, measure: str) -> list[str]:
        def cell(load: str, system: str) -> str:
            systems = [system, self.spec.baseline] if self.is_side_by_side and self.spec.baseline else [system]
            found = (self.run.rounds(load, measure, one) for one in systems)
            return " / ".join(number(median(rounds)) for rounds in found if rounds)

        return [self.measure_title(measure), *(cell(load, system) for load, _, system in self.lines)]


def unit_suffix(row: Row) -> str:
    return row.unit if row.unit in ("", "/s") else f" {row.unit}"


def quantity(row: Row, value: float, digits: int = 3) -> str:
    """Formats a figure with the unit of its row."""
    return number(value, digits) + unit_suffix(row)


def describe_machine(machine: Machine) -> str:
    commit = f" of commit `{machine.commit}`" if machine.commit else ""
    cpu = re.sub(r"\(R\)| Processor", "", machine.cpu)
    return f"{machine.build} build{commit} on {machine.cores} cores of {cpu}"


def describe_rounds(run: Run) -> str:
    if run.round_count == 1:
        return "one run"
    return f"{run.round_count} rounds" + (f" of {number(run.round_seconds)} s" if run.round_seconds else "")


def caption(run: Run, names_build: bool) -> str:
    """States how a run was made, and lists everything that failed in it."""
    facts = [describe_rounds(run)]
    if run.flush_seconds:
        facts.append(f"a `flush_interval` of {run.flush_seconds} s")
    if flushed := run.figures(FLUSHED):
        facts.append(f"flushes or compactions in {sum(map(bool, flushed))} of kv's {len(flushed)} write rounds")
    text = f"Measured by `{run.benchmark}`: {', '.join(facts)}."
    if names_build:
        text += f" It used a {describe_machine(run.machine)} ({run.date[:10]})."
        if run.conditions and run.tolerance > 1:
            steal, others = (number(one, 2) for one in (run.conditions.steal_percent, run.conditions.others_percent))
            text += f" Steal time took {steal} % of the CPUs, and other processes {others} %."
    if failed := sum(run.figures(FAILED)):
        text += f" **{exact(failed)} operations failed.**"
    reasons = (" ".join(reason.replace("`", "'").split()) for reason in [*run.failures, *run.baseline_failures])
    return "\n\n".join([paragraph(text), *(f"**Failed:** `{reason}`" for reason in reasons)])
