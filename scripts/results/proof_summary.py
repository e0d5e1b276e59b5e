"""The summary of the long tier, for readers who do not know the tests.

It distinguishes a broken guarantee, a failure whose cause is not recorded, an open failure with a known cause, a
fixed failure, and a check that did not run. It claims that no guarantee was broken only if every failure that stands
has another recorded cause. The README states the sizes of a finished check, and otherwise those of the long parts.
Failures come from all parts either way.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter

from markdown import paragraph
from proof_records import PARTS, Cause, Part, Record, Result, finished_check, runs_of
from proof_runs import STORMS, TIMED_STORMS, Runs
from proof_words import counted, listed, seconds

RESULTS = "docs/results/tests.md"


@dataclass(frozen=True)
class Evidence:
    """The fault tests that a summary cites."""

    # The subject of a sentence, and its verb if the sentence only lists the tests.
    subject: str
    includes: str
    sizes: list[str]
    storms: Runs


def violations(part: Part) -> int:
    return sum(Runs(failure.runs).total("violations") for failure in part.failures)


def is_unexplained(failure: Record) -> bool:
    """Whether a test of the stage may have failed without recording why."""
    runs = Runs(failure.runs)
    if runs.total("violations"):
        return False
    if runs.total("aborted") > len(failure.causes):
        return True
    explained = len(failure.causes) + len(runs.only(lambda run: run.has_failed and not run.number("aborted")))
    return failure.result == Result.FAILED and not 0 < failure.failed_tests <= explained


def unexplained_stages(part: Part) -> list[str]:
    return list(dict.fromkeys(failure.stage for failure in part.failures if is_unexplained(failure)))


def missed_times(part: Part) -> list[Cause]:
    """Each event that was too slow, with its worst time."""
    misses = [miss for failure in part.failures for run in failure.runs for miss in run.missed_times]
    worst = {(miss["event"], miss.get("fixed_in", "")): miss for miss in sorted(misses, key=itemgetter("took_ms"))}
    causes = []
    for (event, fixed_in), miss in worst.items():
        took = seconds(miss["took_ms"], miss["limit_ms"])
        causes.append(Cause(f"{event} took {took} instead of at most {miss['limit_ms'] / 1000:g} s", fixed_in))
    return causes


def known_causes(part: Part) -> list[Cause]:
    """The causes of the failures that stand, other than broken guarantees."""
    runs = Runs(run for failure in part.failures for run in failure.runs)
    mutants = [Cause(f"no test caught the planted bug `{run.text('name')}`") for run in runs if run.is_missed_mutant]
    noted = [cause for failure in part.failures for cause in failure.causes]
    return list(dict.fromkeys([*missed_times(part), *mutants, *noted]))


def fault_tests(storms: Runs, disks: Runs, simulation: Runs) -> list[str]:
    """The sizes of the tests that injected faults."""
    sizes = [
        (len(storms.of_kind(*STORMS)), "storm"),
        (disks.of_kind("disk").faults, "disk fault"),
        (disks.of_kind("power-cut").faults, "power cut"),
        (len(simulation.of_kind("simulation")), "simulated run"),
    ]
    return [counted(count, noun) for count, noun in sizes if count]


def of_check(check: Part) -> Evidence:
    """All stages ran on the product's code of the last record's commit, though tests may have changed between them."""
    last, runs = check.records[-1], check.runs
    upgrade = ["an upgrade under load"] if runs.of_kind("soak").entry("steps", "upgrade") else []
    subject = f"On commit {last.commit} of {last.committed[:10]}, {counted(check.minutes, 'minute')} of fault tests"
    return Evidence(subject, "included", fault_tests(runs, runs, runs) + upgrade, runs)


def of_long_parts(parts: Sequence[Part]) -> Evidence:
    storms, soak = runs_of(parts, "storms"), runs_of(parts, "soak").of_kind("soak")
    tests = fault_tests(storms, runs_of(parts, "disks"), runs_of(parts, "simulation"))
    if soak.faults:
        conditions = " on shared CPUs" if any(part.name == "soak" and part.shared_cpus for part in parts) else ""
        tests.append(f"{counted(soak.total('seconds') // 60, 'minute')} of load with node kills{conditions}")
    return Evidence("Fault tests of earlier commits", "include", tests, storms)


def verdict(parts: Sequence[Part], evidence: Evidence) -> list[str]:
    """The sentences on what ran, and on guarantees."""
    tests = listed(evidence.sizes)
    sentences = []
    if broken := [f"{counted(violations(part), 'violation')} in {part.title}" for part in parts if violations(part)]:
        sentences.append(f"**A guarantee was broken**: {listed(broken)}.")
    if unexplained := [part.title for part in parts if unexplained_stages(part)]:
        sentences.append(f"**A failure in {listed(unexplained)} is unexplained**, and may be a broken guarantee.")
    if not tests:
        return ["No fault test has a result.", *sentences]
    if sentences:
        return [f"{evidence.subject} {evidence.includes} {tests}.", *sentences]
    return [f"{evidence.subject} found **no lost write and no consistency violation** in {tests}."]


def explained_failures(parts: Sequence[Part], *, names_fixed: bool) -> list[str]:
    """The sentences on the open failures, and on those that are fixed, which are either named or only counted."""
    causes = [cause for part in parts for cause in known_causes(part)]
    sentences = []
    if unfixed := list(dict.fromkeys(cause.text for cause in causes if not cause.fixed_in)):
        subject = "One failure is" if len(unfixed) == 1 else f"{len(unfixed)} failures are"
        sentences.append(f"**{subject} open**: {'; '.join(unfixed)}.")
    if fixed := dict.fromkeys(cause.text for cause in causes if cause.fixed_in):
        if names_fixed:
            sentences.append(f"Fixed, but not yet confirmed by a long run that passes: {'; '.join(fixed)}.")
        else:
            sentences.append(f"A long run has yet to confirm the fix of {counted(len(fixed), 'failure')}.")
    return sentences


def omissions(parts: Sequence[Part]) -> list[str]:
    """The parts and checks that did not run."""
    missing = [title for name, title in PARTS.items() if all(part.name != name for part in parts)]
    unfinished = [f"some of {part.title}" for part in parts if part.unfinished_stages]
    return missing + unfinished + sorted({check for part in parts for check in part.skipped})


def findings(parts: Sequence[Part], *, names_fixed: bool) -> list[str]:
    """The sentences that the README and the page share."""
    check = finished_check(parts)
    evidence = of_check(check) if check else of_long_parts(parts)
    sentences = verdict(parts, evidence)
    if pause := evidence.storms.of_kind(*TIMED_STORMS).most("leader_kill_ms"):
        sentences.append(f"After a leader was killed under load, writes took up to {seconds(pause)} to resume.")
    return sentences + explained_failures(parts, names_fixed=names_fixed)


def summary(parts: Sequence[Part]) -> str:
    """The page's first paragraph, which also has the sizes of the long parts, and names the checks that did not run."""
    sizes = of_long_parts(parts).sizes if finished_check(parts) else []
    longer = [f"The longer tests, each on its own commit, include {listed(sizes)}."] if sizes else []
    not_run = [f"**Not run**: {'; '.join(omitted)}."] if (omitted := omissions(parts)) else []
    return paragraph(" ".join(findings(parts, names_fixed=True) + longer + not_run))


def readme_summary(parts: Sequence[Part]) -> str:
    details = "the longer tests" if finished_check(parts) else "the dates"
    if omissions(parts):
        details += ", and the checks that did not run"
    return paragraph(" ".join([*findings(parts, names_fixed=False), f"The [results]({RESULTS}) list {details}."]))
