"""The summary of the long tier, for readers who do not know the tests.

It tells four things apart: a broken guarantee, a failure whose cause is not recorded, a missed time, and a check that
did not run. It claims that no guarantee was broken only if every failure that stands has another recorded cause.
"""

from collections.abc import Sequence

from markdown import paragraph
from proof_records import PARTS, Part, Record, Result, runs_of
from proof_runs import STORMS, TIMED_STORMS, Runs
from proof_words import counted, listed, seconds

# The README counts any further checks that did not run, and the page names them.
README_OMISSIONS_MAX = 3


def violations(part: Part) -> int:
    return sum(Runs(failure.runs).total("violations") for failure in part.failures)


def is_unexplained(failure: Record) -> bool:
    """Whether a test of the stage may have failed without recording why."""
    runs = Runs(failure.runs)
    if runs.total("violations"):
        return False
    if runs.total("aborted"):
        return True
    explained = len(runs.only(lambda run: run.has_failed))
    return failure.result == Result.FAILED and not 0 < failure.failed_tests <= explained


def unexplained_stages(part: Part) -> list[str]:
    return list(dict.fromkeys(failure.stage for failure in part.failures if is_unexplained(failure)))


def missed_times(part: Part) -> list[str]:
    """A clause for each event that was too slow, with its worst time."""
    misses = [miss for failure in part.failures for run in failure.runs for miss in run.missed_times]
    worst = {miss["event"]: miss for miss in sorted(misses, key=lambda miss: int(miss["took_ms"]))}
    return [
        f"{event} took {seconds(miss['took_ms'], miss['limit_ms'])} instead of at most {miss['limit_ms'] / 1000:g} s"
        for event, miss in worst.items()
    ]


def missed_mutants(part: Part) -> list[str]:
    return sorted({run.text("name") for failure in part.failures for run in failure.runs if run.is_missed_mutant})


def fault_tests(parts: Sequence[Part]) -> list[str]:
    """The sizes of the tests that injected faults."""
    disks, soak = runs_of(parts, "disks"), runs_of(parts, "soak").of_kind("soak")
    sizes = [
        (len(runs_of(parts, "storms").of_kind(*STORMS)), "storm"),
        (disks.of_kind("disk").faults, "disk fault"),
        (disks.of_kind("power-cut").faults, "power cut"),
        (len(runs_of(parts, "simulation")), "simulated run"),
    ]
    tests = [counted(count, noun) for count, noun in sizes if count]
    if soak.faults:
        conditions = " on shared CPUs" if any(part.name == "soak" and part.shared_cpus for part in parts) else ""
        tests.append(f"{counted(soak.total('seconds') // 60, 'minute')} of load with node kills{conditions}")
    return tests


def verdict(parts: Sequence[Part]) -> list[str]:
    """The sentences on what ran, and on guarantees."""
    dates = sorted({record.date for part in parts for record in part.latest.values() if record.date})
    period = " to ".join(dict.fromkeys(dates[:1] + dates[-1:]))
    subject = f"The latest long tests ({period}, on earlier commits)"
    tests = listed(fault_tests(parts))
    sentences = []
    if broken := [f"{counted(violations(part), 'violation')} in {part.title}" for part in parts if violations(part)]:
        sentences.append(f"**A guarantee was broken**: {listed(broken)}.")
    if unexplained := [part.title for part in parts if unexplained_stages(part)]:
        sentences.append(f"**A failure in {listed(unexplained)} is unexplained**, and may be a broken guarantee.")
    if not tests:
        return [f"{subject} include no fault test.", *sentences]
    if sentences:
        return [f"{subject} include {tests}.", *sentences]
    return [f"{subject} found **no lost write and no consistency violation** in {tests}."]


def omissions(parts: Sequence[Part]) -> list[str]:
    """The parts and checks that did not run."""
    missing = [title for name, title in PARTS.items() if all(part.name != name for part in parts)]
    unfinished = [f"some of {part.title}" for part in parts if part.unfinished_stages]
    return missing + unfinished + sorted({check for part in parts for check in part.skipped})


def summary(parts: Sequence[Part], omissions_max: int | None = None) -> str:
    if not parts:
        return "The long tests have no results."
    sentences = verdict(parts)
    if pause := runs_of(parts, "storms").of_kind(*TIMED_STORMS).most("leader_kill_ms"):
        sentences.append(f"After a leader was killed under load, writes took up to {seconds(pause)} to resume.")
    if missed := [clause for part in parts for clause in missed_times(part)]:
        subject = "One time limit was" if len(missed) == 1 else f"{len(missed)} time limits were"
        sentences.append(f"**{subject} missed**: {'; '.join(missed)}.")
    if mutants := sum(len(missed_mutants(part)) for part in parts):
        sentences.append(f"The tests **missed {counted(mutants, 'planted bug')}**.")
    if omitted := omissions(parts):
        shown = omitted[:omissions_max]
        more = [f"and {len(omitted) - len(shown)} more"] if shown != omitted else []
        sentences.append(f"**Not run**: {'; '.join(shown + more)}.")
    return paragraph(" ".join(sentences))
