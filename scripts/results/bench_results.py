"""The saved results of the benchmarks, as tests/bench/src/results.rs writes them. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

KV = "kv"
BASELINE = "baseline"
# Measures with the same meaning in every benchmark.
FAILED = "failed"
FLUSHED = "flushed"
REQUESTS = "requests"


@dataclass(frozen=True)
class Row:
    """One measure of one system under one load, with a figure for each round."""

    load: str
    measure: str
    unit: str
    system: str
    rounds: Sequence[float]


@dataclass(frozen=True)
class Machine:
    """The build under test and the machine that it ran on."""

    build: str = ""
    binary_sha256: str = ""
    commit: str = ""
    cpu: str = ""
    cores: int = 0
    memory_gib: float = 0
    kernel: str = ""
    file_system: str = ""


@dataclass(frozen=True)
class Conditions:
    """The state of the machine during a run. Percentages are of all CPUs."""

    steal_percent: float
    others_percent: float
    calibration_us: float


@dataclass(frozen=True)
class Run:
    """The results of one benchmark, and their circumstances."""

    benchmark: str
    rows: Sequence[Row] = ()
    date: str = ""
    machine: Machine = field(default_factory=Machine)
    round_count: int = 1
    round_seconds: float = 0
    flush_seconds: int | None = None
    conditions: Conditions | None = None
    tolerance: float = 1
    parameters: Mapping[str, float] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    failures: Sequence[str] = ()
    baseline_failures: Sequence[str] = ()
    remark: str = ""
    options: str = ""

    def row(self, load: str, measure: str, system: str | None = KV) -> Row | None:
        """Finds a row. Without a system, it finds the last row of this load and measure."""
        matches = (row for row in reversed(self.rows) if (row.load, row.measure) == (load, measure))
        return next((row for row in matches if system in (None, row.system)), None)

    def rounds(self, load: str, measure: str, system: str | None = KV) -> Sequence[float]:
        """Empty if it was not measured."""
        row = self.row(load, measure, system)
        return row.rounds if row else ()

    def figures(self, measure: str) -> list[float]:
        """The rounds of this measure under all loads and on all systems."""
        return [figure for row in self.rows if row.measure == measure for figure in row.rounds]


Runs = Mapping[str, Run]


@dataclass(frozen=True)
class Source:
    """Names a row of any benchmark."""

    benchmark: str
    load: str
    measure: str
    system: str | None = KV

    def row(self, runs: Runs) -> Row | None:
        run = runs.get(self.benchmark)
        return run.row(self.load, self.measure, self.system) if run else None

    def rounds(self, runs: Runs) -> Sequence[float]:
        """Empty if it was not measured."""
        row = self.row(runs)
        return row.rounds if row else ()


def parse(saved: Iterable[Mapping[str, Any]]) -> dict[str, Run]:
    """Returns the runs of a decoded results file by benchmark. Raises TypeError or KeyError if it is malformed."""
    runs = {}
    for fields in saved:
        nested = {
            **fields["results"],
            "rows": [Row(**row) for row in fields["results"]["rows"]],
            "machine": Machine(**fields["machine"]),
            "conditions": fields["conditions"] and Conditions(**fields["conditions"]),
        }
        plain = {name: value for name, value in fields.items() if name != "results"}
        runs[fields["benchmark"]] = Run(**(plain | nested))
    return runs
