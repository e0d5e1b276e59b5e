"""The runs that long tests record, and the totals of their figures. docs/testing/results.md describes the format."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

# The storms on real clusters, each with the words that follow "storms" in the report.
STORMS = {
    "cluster": "at full load",
    "secure": "with TLS, encryption and limited roles",
    "standby": "with a standby cluster",
    "small-caches": "with caches that are too small",
    "scheduled": "by fixed schedules",
    "encryption": "with encryption at rest",
    "languages": "with clients of all languages",
    "redis": "on the Redis port",
    "redis-cluster": "on the Redis Cluster port",
    "redis-large": "with large Redis values",
    "data-calls": "with counters and range deletions",
    "etcd": "on the etcd API",
}
# The storms that measure recovery with only one cluster on the machine.
TIMED_STORMS = ("cluster", "secure", "scheduled")
# Tests the checkers against a deliberately faulty server, so its operations prove nothing about the product.
NEGATIVE_CONTROL = "negative-control"


@dataclass(frozen=True)
class Run:
    """The figures that one test recorded. A figure that it lacks is 0."""

    fields: dict[str, Any]

    @property
    def kind(self) -> str:
        return self.text("kind")

    def number(self, name: str) -> int:
        return int(self.fields.get(name, 0))

    def text(self, name: str) -> str:
        return str(self.fields.get(name, ""))

    @property
    def missed_times(self) -> list[dict[str, Any]]:
        return list(self.fields.get("missed_times", []))

    @property
    def is_missed_mutant(self) -> bool:
        return self.fields.get("caught") == 0

    @property
    def has_failed(self) -> bool:
        return bool(self.number("violations") or self.number("aborted") or self.missed_times or self.is_missed_mutant)


class Runs:
    """Several runs."""

    def __init__(self, runs: Iterable[Run]) -> None:
        """Keeps the order of the runs."""
        self.runs = list(runs)

    def __iter__(self) -> Iterator[Run]:
        """The runs, in their order."""
        return iter(self.runs)

    def __len__(self) -> int:
        """The number of runs."""
        return len(self.runs)

    def only(self, is_wanted: Callable[[Run], object]) -> Runs:
        return Runs(filter(is_wanted, self))

    def of_kind(self, *kinds: str) -> Runs:
        return self.only(lambda run: run.kind in kinds)

    def grouped(self, field: str) -> dict[str, Runs]:
        """The runs by the value of a field, sorted by that value."""
        values = sorted({run.text(field) for run in self})
        return {value: Runs(run for run in self if run.text(field) == value) for value in values}

    def values(self, name: str) -> list[int]:
        return [run.number(name) for run in self if name in run.fields]

    def total(self, name: str) -> int:
        return sum(self.values(name))

    def least(self, name: str) -> int:
        return min(self.values(name), default=0)

    def most(self, name: str) -> int:
        return max(self.values(name), default=0)

    def entry(self, field: str, name: str) -> int:
        """The total for one name, of a field that maps names to counts."""
        return sum(int(run.fields.get(field, {}).get(name, 0)) for run in self)

    def counts(self, field: str) -> dict[str, int]:
        """The totals of a field that maps names to counts, sorted by name and without those that are 0."""
        names = sorted({name for run in self for name in run.fields.get(field, {})})
        return {name: total for name in names if (total := self.entry(field, name))}

    @property
    def checked(self) -> int:
        """The operations of the product whose result a checker judged."""
        return self.only(lambda run: run.kind != NEGATIVE_CONTROL).total("operations")

    @property
    def faults(self) -> int:
        """The injected faults. The simulation also lists how many of them completed, as NAME_done."""
        return sum(count for name, count in self.counts("faults").items() if not name.endswith("_done"))
