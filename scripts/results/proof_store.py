"""The files of the long tier's records: tests/proof, the pending copies of running parts, and the stages' logs.

Records stay in the pending directory until they are published together with the pages, because a test that may be
running compares the pages with tests/proof.
"""

import contextlib
import fcntl
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from proof_records import PARTS, Part, Record, Result
from proof_runs import Run

# The line with which cargo-nextest starts its tests, and the one in which it counts them.
NEXTEST_START = re.compile(r"^ *Starting \d+ tests? across ", re.MULTILINE)
NEXTEST_SUMMARY = re.compile(r"^ *Summary \[.*?\] (?:\d+/)?(\d+) tests? run: (\d+) passed", re.MULTILINE)
# The last words of `skip` in scripts/lib/tools.sh.
REFUSED_SKIP = re.compile(r"^\S+: CI=true allows no skipped check: (.*)\n*\Z", re.MULTILINE)
COLOUR = re.compile(r"\x1b\[[0-9;]*m")


def read_lines(file: Path) -> list[str]:
    """The complete lines of a file that may not exist, or may still be written."""
    return file.read_text(errors="replace").split("\n")[:-1] if file.exists() else []


def read_part(file: Path) -> Part:
    records = []
    for number, line in enumerate(file.read_text().splitlines() if file.exists() else [], start=1):
        try:
            records.append(Record.parse(line))
        except ValueError as error:
            raise ValueError(f"{file}, line {number}: {error}") from error
    return Part(file.stem, records)


def read_parts(directory: Path) -> list[Part]:
    """The parts that have records. A JSON file of no part is an error, so that no result drops out unnoticed."""
    for file in directory.glob("*.json*"):
        if file.suffix != ".jsonl" or file.stem not in PARTS:
            raise ValueError(f"{file} is not PART.jsonl for one of the parts {', '.join(PARTS)}")
    return [part for name in PARTS if (part := read_part(directory / f"{name}.jsonl")).latest]


def write_records(file: Path, records: Iterable[Record]) -> None:
    """Replaces the file atomically, so that a killed script leaves no partial record."""
    unfinished = file.with_suffix(".new")
    unfinished.write_text("".join(record.line() for record in records))
    unfinished.replace(file)


def parse_run(line: str) -> Run:
    """A damaged line could have held a violation, so it counts as a test that failed."""
    try:
        return Run(dict(json.loads(line)))
    except TypeError, ValueError:
        return Run({"kind": "unreadable", "aborted": 1, "line": line})


def failed_tests(log: str) -> int:
    """How many tests a failed stage did not pass: 1 for a stage without cargo-nextest, and 0 if that is unknown."""
    summaries = NEXTEST_SUMMARY.findall(log)
    if not summaries:
        return 0 if NEXTEST_START.search(log) else 1
    return sum(int(total) - int(passed) for total, passed in summaries)


def stage_directory(logs: Path, stage: str) -> Path:
    """Where a stage leaves its runs. It exists once the stage has started."""
    return logs / "runs" / stage.replace(":", "-")


def ended(planned: Record, result: Result, logs: Path) -> Record:
    """The record of a stage that has started, from the files that it left."""
    directory, log_file = stage_directory(logs, planned.stage), logs / f"{planned.stage}.log"
    runs = [parse_run(line) for file in sorted(directory.glob("*.jsonl")) for line in read_lines(file)]
    times = [file.stat().st_mtime for file in (log_file, *logs.glob(f"{planned.stage}.status"), *directory.iterdir())]
    skipped = sorted(set(read_lines(directory / "skipped")))
    seconds = round(max(times) - min(times))
    record = replace(planned, result=result, seconds=seconds, skipped=skipped, runs=[*planned.runs, *runs])
    if result != Result.FAILED:
        return record
    log = COLOUR.sub("", log_file.read_text(errors="replace"))
    # A stage may run several suites and carry on after a failed one, so any other sign of a failure wins.
    if (refusal := REFUSED_SKIP.search(log)) and not re.search(r"\bFAIL", log):
        return replace(record, result=Result.UNAVAILABLE, skipped=[*skipped, refusal[1]])
    return replace(record, failed_tests=failed_tests(log))


@dataclass(frozen=True)
class Store:
    """The published and the pending records. A part's records change only under its lock, PART.lock."""

    published: Path
    pending: Path

    def read(self, name: str) -> Part:
        """The part's records, including those that are not published yet."""
        file = self.pending / f"{name}.jsonl"
        return read_part(file if file.exists() else self.published / file.name)

    def append(self, name: str, records: Iterable[Record]) -> None:
        write_records(self.pending / f"{name}.jsonl", [*self.read(name).records, *records])

    def logs(self, name: str) -> Path:
        """A link to the logs of the part's open attempt."""
        return self.pending / f"{name}.logs"

    def end_stage(self, name: str, stage: str, result: Result) -> None:
        self.append(name, [ended(self.read(name).latest[stage], result, self.logs(name))])

    def close(self, name: str) -> None:
        """Ends the part's open attempt, also one whose script was killed. Stages that had started were interrupted."""
        for stage, record in self.read(name).latest.items():
            if record.result == Result.PLANNED and stage_directory(self.logs(name), stage).exists():
                self.end_stage(name, stage, Result.INTERRUPTED)
        self.logs(name).unlink(missing_ok=True)

    def publish(self) -> None:
        """Moves the records of the parts that are not running to tests/proof."""
        for file in self.pending.glob("*.jsonl"):
            with file.with_suffix(".lock").open("a") as lock, contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.close(file.stem)
                write_records(self.published / file.name, self.read(file.stem).compacted())
                file.unlink()
