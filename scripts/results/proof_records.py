"""The records of the long tier, one for each attempt of a stage, and all that follows from them. No I/O.

Resumption and the report both read a `Part`, so they cannot disagree. docs/testing/results.md describes the format.
"""

import json
import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from functools import cached_property

from proof_runs import Run, Runs

# The part that runs a sample of the others' fault tests. All its results stand for one state of the product's code.
CHECK = "check"
# All parts, in the order of the report, each with a title for readers who do not know its name.
PARTS = {
    CHECK: "the fault tests for a release",
    "cluster": "the unit and cluster tests",
    "storms": "the fault storms",
    "disks": "the disk tests",
    "pressure": "the tests of bulk operations under pressure",
    "failpoints": "the crashes at chosen points in the code",
    "simulation": "the simulation",
    "outside": "the client and deployment tests",
    "servers": "the tests against third-party servers",
    "mutants": "the mutation tests",
    "fuzz": "fuzzing",
    "coverage": "line coverage",
    "leaks": "the leak check",
    "soak": "the soak test",
}


class Result(StrEnum):
    """How an attempt of a stage ended."""

    PASSED = "passed"
    FAILED = "failed"
    # CI=true ended the stage at a check that the machine cannot run.
    UNAVAILABLE = "unavailable"
    INTERRUPTED = "interrupted"
    # The stage has not started, for example because the build failed.
    PLANNED = "planned"
    # The part no longer has this stage.
    REMOVED = "removed"


class Outcome(StrEnum):
    """The state of a whole part."""

    PASSED = "passed"
    FAILED = "failed"
    # Nothing failed, but a check could not run.
    INCOMPLETE = "incomplete"
    # Nothing failed, but a stage has not ended.
    UNFINISHED = "unfinished"


@dataclass(frozen=True)
class Cause:
    """Why one test of a stage failed, if the test did not record that itself. Added by hand."""

    # A clause in the past tense.
    text: str
    # The commit that removed the cause. Empty while the failure is open.
    fixed_in: str = ""


@dataclass(frozen=True)
class Record:
    """One attempt of one stage."""

    stage: str
    result: Result
    commit: str
    committed: str
    code: str = ""
    # Like `code`, but without the tests.
    product: str = ""
    seed: str = ""
    date: str = ""
    machine: str = ""
    seconds: int = 0
    failed_tests: int = 0
    skipped: list[str] = field(default_factory=list)
    shared_cpus: bool = False
    remark: str = ""
    causes: list[Cause] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)

    @staticmethod
    def parse(line: str) -> Record:
        fields = json.loads(line)
        try:
            runs = [Run(dict(run)) for run in fields.get("runs", [])]
            causes = [Cause(**cause) for cause in fields.get("causes", [])]
            return Record(**{**fields, "result": Result(fields["result"]), "causes": causes, "runs": runs})
        except (AttributeError, KeyError, TypeError) as error:
            raise ValueError(f"not a record of a stage: {error}") from error

    def line(self) -> str:
        fields = {**vars(self), "causes": list(map(asdict, self.causes)), "runs": [run.fields for run in self.runs]}
        return json.dumps({name: value for name, value in fields.items() if value}, separators=(",", ":")) + "\n"

    @property
    def is_failure(self) -> bool:
        """Also true if a test failed before its stage was interrupted."""
        return self.result == Result.FAILED or any(run.has_failed for run in self.runs)

    def clears(self, failure: Record) -> bool:
        """Whether this later attempt shows a fix. A pass with further skips may have skipped the failed check."""
        is_settled = self.result in (Result.PASSED, Result.REMOVED) and set(self.skipped) <= set(failure.skipped)
        return is_settled and self.stage == failure.stage and self.code != failure.code

    def without_caught_mutants(self, later: Sequence[Record]) -> Record:
        """The attempt without the misses of mutants that later attempts caught on changed code, however those ended."""
        runs = (
            run for record in later if record.stage == self.stage and record.code != self.code for run in record.runs
        )
        # A kept catch names the commit of the attempt that made it.
        caught = {run.text("name") for run in runs if run.number("caught") and run.text("commit") != self.commit}
        remaining = [run for run in self.runs if not (run.is_missed_mutant and run.text("name") in caught)]
        if len(remaining) == len(self.runs):
            return self
        result = self.result if any(run.has_failed for run in remaining) else Result.INTERRUPTED
        return replace(self, result=result, runs=remaining)


@dataclass(frozen=True)
class Plan:
    """The stages of a part at the start of an attempt."""

    # The part's own stages.
    stages: Sequence[str]
    # The same, with the stages that they need, such as a build.
    known: Sequence[str]
    # The known stages that this attempt runs.
    running: Sequence[str]


@dataclass(frozen=True)
class Part:
    """A part's records, oldest first."""

    name: str
    records: Sequence[Record]

    @property
    def title(self) -> str:
        return PARTS[self.name]

    @cached_property
    def attempts(self) -> list[Record]:
        """The records without the misses of mutants that have been caught since."""
        return [record.without_caught_mutants(self.records[index + 1 :]) for index, record in enumerate(self.records)]

    @property
    def latest(self) -> dict[str, Record]:
        """The last record of each stage that the part had at its last attempt."""
        latest = {record.stage: record for record in self.records}
        return {stage: record for stage, record in latest.items() if record.result != Result.REMOVED}

    @property
    def runs(self) -> Runs:
        """The runs whose figures count."""
        return Runs(run for record in self.latest.values() for run in record.runs)

    @property
    def failures(self) -> list[Record]:
        """The failures that stand: their stage has not passed on changed code since."""
        return [
            record
            for index, record in enumerate(self.attempts)
            if record.is_failure and not any(later.clears(record) for later in self.records[index + 1 :])
        ]

    @property
    def failed_stages(self) -> list[str]:
        """The stages that failed, and have not passed since on any code."""
        ended = (Result.PASSED, Result.FAILED, Result.REMOVED)
        verdicts = {record.stage: record.result for record in self.attempts if record.result in ended}
        return [stage for stage, result in verdicts.items() if result == Result.FAILED]

    @property
    def unfinished_stages(self) -> list[str]:
        return [stage for stage, record in self.latest.items() if record.result in (Result.PLANNED, Result.INTERRUPTED)]

    @property
    def skipped(self) -> list[str]:
        return sorted({check for record in self.latest.values() for check in record.skipped})

    @property
    def shared_cpus(self) -> bool:
        return any(record.shared_cpus for record in self.latest.values())

    @property
    def outcome(self) -> Outcome:
        if self.failed_stages:
            return Outcome.FAILED
        if self.unfinished_stages:
            return Outcome.UNFINISHED
        return Outcome.INCOMPLETE if self.skipped else Outcome.PASSED

    @property
    def tested_commits(self) -> list[tuple[str, str]]:
        """The time and id of each commit that the part's results stand for, oldest first."""
        commits = {(record.committed, record.commit) for record in self.latest.values()}
        commits |= {(run.text("committed"), run.text("commit")) for run in self.runs if run.text("commit")}
        return sorted(commits)

    @property
    def timed_stages(self) -> dict[str, Record]:
        """The last record of each stage of the check that follows its build."""
        return {stage: record for stage, record in self.latest.items() if stage.startswith(f"{CHECK}:")}

    @property
    def minutes(self) -> int:
        """How long the check took after its build, rounded up. A repeated stage counts once."""
        return math.ceil(sum(record.seconds for record in self.timed_stages.values()) / 60)

    def outdated_stages(self, product: str) -> list[str]:
        """The stages of the check whose result does not count, because they ran on other code of the product."""
        return [stage for stage, record in self.timed_stages.items() if record.product != product]

    def passed_on(self, code: str) -> bool:
        """Whether the last attempt ran on this code, and left nothing to repeat."""
        return bool(self.records) and self.records[-1].code == code and self.outcome == Outcome.PASSED

    def resumes(self, *, restart: bool, only: Collection[str]) -> bool:
        """Whether the next attempt continues the last one. A part whose stages have all passed starts again."""
        return not restart and (bool(only) or any(record.result != Result.PASSED for record in self.latest.values()))

    def remaining(self, stages: Sequence[str], *, restart: bool, only: Collection[str], product: str) -> list[str]:
        """The stages that the next attempt runs, on this code of the product."""
        if only:
            return [stage for stage in stages if stage in only]
        if not self.resumes(restart=restart, only=only):
            return list(stages)
        passed = {stage for stage, record in self.latest.items() if record.result == Result.PASSED}
        current = passed.difference(self.outdated_stages(product))
        return [stage for stage in stages if stage not in current]

    def catches(self, stage: str, mutants: Collection[str]) -> list[Run]:
        """The runs in which the stage caught one of these mutants, each with the commit that it stands for."""
        if (record := self.latest.get(stage)) is None:
            return []
        caught = (run for run in record.runs if run.number("caught") and run.text("name") in mutants)
        return [Run({"commit": record.commit, "committed": record.committed, **run.fields}) for run in caught]

    def opening(self, attempt: Record, plan: Plan, kept: Collection[str]) -> list[Record]:
        """The records with which an attempt begins. `attempt` has its conditions, and `kept` names mutants to keep.

        A stage without a record, or with an outdated one, is planned even if this attempt leaves it out, so that one
        stage cannot pass a part.
        """
        unknown = dict.fromkeys(record.stage for record in self.records if record.stage not in plan.known)
        removed = [replace(attempt, stage=stage, result=Result.REMOVED) for stage in unknown]
        current = self.latest.keys() - self.outdated_stages(attempt.product)
        planned = dict.fromkeys([*plan.running, *(stage for stage in plan.stages if stage not in current)])
        return removed + [replace(attempt, stage=stage, runs=self.catches(stage, kept)) for stage in planned]

    def compacted(self) -> list[Record]:
        """The records that still matter: failures that stand, and the last attempts of each stage."""
        failures, latest = self.failures, self.latest
        with_failure = {failure.stage for failure in failures}

        def matters(record: Record) -> bool:
            if any(record is failure for failure in failures) or record is latest.get(record.stage):
                return True
            if record.result in (Result.INTERRUPTED, Result.UNAVAILABLE) and not record.is_failure:
                return record.stage in latest and record.code == latest[record.stage].code
            # These decide whether the stage still counts as failed.
            return record.stage in with_failure and record.result in (Result.PASSED, Result.REMOVED)

        return list(filter(matters, self.attempts))


def all_runs(parts: Iterable[Part]) -> Runs:
    return Runs(run for part in parts for run in part.runs)


def long_parts(parts: Iterable[Part]) -> list[Part]:
    """The parts that run their tests at full size."""
    return [part for part in parts if part.name != CHECK]


def finished_check(parts: Iterable[Part]) -> Part | None:
    """The check, if all its stages have ended on the same code of the product. Some may have failed."""
    for part in parts:
        if part.timed_stages and not part.unfinished_stages and not part.outdated_stages(part.records[-1].product):
            return part
    return None


def runs_of(parts: Iterable[Part], name: str) -> Runs:
    return all_runs(part for part in parts if part.name == name)
