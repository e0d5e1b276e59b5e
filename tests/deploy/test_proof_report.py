"""The report of the long tier: the README's summary and docs/results/tests.md."""

import re
import subprocess
import sys
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "scripts/results"))

from markdown import replace_block  # noqa: E402
from proof import pages  # noqa: E402
from proof_page import page  # noqa: E402
from proof_records import PARTS, Cause, Part, Record, Result  # noqa: E402
from proof_runs import Run  # noqa: E402
from proof_store import failed_tests, parse_run, read_parts  # noqa: E402
from proof_summary import readme_summary, summary  # noqa: E402
from proof_words import seconds  # noqa: E402

Fields = dict[str, Any]

CUTS = {"kind": "power-cut", "faults": {"power": 20}, "operations": 12, "acknowledged": 9, "violations": 0}
SLOW_PUT = {"kind": "bulk-load", "missed_times": [{"event": "a put", "took_ms": 623, "limit_ms": 500}]}
ALL_CLEAR = "no lost write and no consistency violation"
UNEXPLAINED = "is unexplained**, and may be a broken guarantee"


def record(*runs: Fields, result: Result = Result.PASSED, **fields: Any) -> Record:  # noqa: ANN401
    first = Record("a", result, "c1", "2026-01-01T10:00:00+00:00", "first", date="2026-01-02", machine="2 cores")
    return replace(first, runs=list(map(Run, runs)), **fields)


def failure(*runs: Fields, failed: int = 1) -> Record:
    return record(*runs, result=Result.FAILED, failed_tests=failed)


def passed(name: str, *runs: Fields) -> Part:
    return Part(name, [record(*runs)])


def unwrapped(text: str) -> str:
    return re.sub(r"(?<![|\n])\n(?![|\n])", " ", text)


def summary_of(*parts: Part) -> str:
    return unwrapped(summary(parts))


def page_of(*parts: Part) -> str:
    return unwrapped(page(parts, {}))


class CommittedFiles(unittest.TestCase):
    """The generator agrees with the rest of the repository."""

    def test_the_committed_pages_are_generated_from_the_committed_results(self) -> None:
        for file, text in pages(ROOT).items():
            self.assertEqual(file.read_text(), text, f"{file} is out of date: run `scripts/proof report`")

    def test_the_scripts_know_the_same_parts(self) -> None:
        script = 'source "$0/common.sh" && source "$0/last-results.sh" && echo "${PROOF_PARTS[@]}"'
        known = subprocess.run(["bash", "-c", script, ROOT / "scripts/lib"], capture_output=True, text=True, check=True)
        self.assertEqual(known.stdout.split(), list(PARTS))


class Files(unittest.TestCase):
    """Reading records and logs."""

    def read(self, name: str, text: str) -> list[Part]:
        with tempfile.TemporaryDirectory() as directory:
            (Path(directory) / name).write_text(text)
            return read_parts(Path(directory))

    def test_a_record_is_read_as_it_was_written(self) -> None:
        written = record(CUTS, skipped=['a "check"; another'], shared_cpus=True, remark="on a busy machine")
        written = replace(written, causes=[Cause("a test was wrong", "c2"), Cause("a port was taken")])
        self.assertEqual(self.read("disks.jsonl", written.line()), [Part("disks", [written])])
        self.assertEqual(self.read("README.md", "text"), [])

    def test_files_that_do_not_fit_a_part_are_refused(self) -> None:
        line = record().line()
        for name, text in [
            ("disk.jsonl", line),
            ("disks.json", line),
            ("disks.jsonl", line.replace("passed", "fine")),
            ("disks.jsonl", line.replace("machine", "predates")),
            ("disks.jsonl", '{"kind":"power-cut"}\n'),
            ("disks.jsonl", line.replace('"stage"', '"causes":[{"text":"t","fixed":"c2"}],"stage"')),
            ("disks.jsonl", "[]\n"),
            ("disks.jsonl", line[:20]),
        ]:
            with self.subTest(text), self.assertRaisesRegex(ValueError, name):
                self.read(name, text)

    def test_failed_tests_are_counted_from_the_log(self) -> None:
        start = "    Starting 5 tests across 1 binary (700 tests skipped)\n"
        for log, count in [
            (f"{start}     Summary [ 220.1s] 5 tests run: 3 passed (1 slow), 1 failed, 1 timed out, 700 skipped\n", 2),
            (f"{start}     Summary [   1.0s] 2/5 tests run: 1 passed, 1 failed\n", 4),
            (start, 0),
            ("Error: the storm failed\n", 1),
        ]:
            self.assertEqual(failed_tests(log), count, log)

    def test_the_readme_keeps_the_text_around_the_summary(self) -> None:
        once = replace_block("a\n<!-- proof -->\nold\n<!-- /proof -->\nb", "proof", "new")
        self.assertEqual(once, "a\n<!-- proof -->\nnew\n<!-- /proof -->\nb")
        self.assertEqual(replace_block(once, "proof", "new"), once)
        self.assertRaises(ValueError, replace_block, "no marks", "proof", "new")


class Findings(unittest.TestCase):
    """The summary distinguishes broken guarantees, unexplained, open and fixed failures, and checks not run."""

    def assert_reported(self, records: list[Record], sentence: str, cell: str, *, is_clear: bool) -> None:
        parts = (Part("storms", records), passed("disks", CUTS))
        self.assertIn(sentence, summary_of(*parts))
        self.assertEqual(ALL_CLEAR in summary_of(*parts), is_clear, summary_of(*parts))
        self.assertIn(f"(`storms`) | {cell} |", page_of(*parts))

    def test_a_violation_is_a_broken_guarantee_even_if_its_stage_was_interrupted(self) -> None:
        for result in (Result.FAILED, Result.INTERRUPTED):
            records = [record({"kind": "cluster", "violations": 2, "aborted": 1}, result=result)]
            sentence = "**A guarantee was broken**: 2 violations in the fault storms."
            self.assert_reported(records, sentence, "**broken guarantee**: 2 violations", is_clear=False)

    def test_a_missed_time_is_shown_with_its_worst_figure_and_its_limit(self) -> None:
        less_slow = {"missed_times": [{"event": "a put", "took_ms": 510, "limit_ms": 500}]}
        sentence = "**One failure is open**: a put took 0.62 s instead of at most 0.5 s."
        self.assert_reported([failure(SLOW_PUT, less_slow, failed=2)], sentence, "**1 open failure**", is_clear=True)

    def test_rounding_does_not_hide_a_miss(self) -> None:
        self.assertEqual([seconds(took, 500) for took in (499, 500, 501)], ["0.499 s", "0.50 s", "0.501 s"])
        self.assertEqual(seconds(10_001, 10_000), "10.001 s")

    def test_a_failure_without_a_recorded_cause_is_not_harmless(self) -> None:
        damaged = parse_run('{"kind":{"k').fields
        for failed in (failure(), failure(CUTS), failure({"aborted": 1}), record(damaged, result=Result.INTERRUPTED)):
            self.assert_reported([failed], UNEXPLAINED, "**unexplained failure** of `a`", is_clear=False)

    def test_a_missed_time_explains_no_other_failure(self) -> None:
        for failed in (failure(SLOW_PUT, failed=2), failure(SLOW_PUT, failed=0), failure({**SLOW_PUT, "aborted": 1})):
            cell = "**unexplained failure** of `a`; **1 open failure**"
            self.assert_reported([failed], UNEXPLAINED, cell, is_clear=False)

    def test_a_mutant_that_was_not_caught_breaks_no_guarantee(self) -> None:
        records = [failure({"kind": "mutants", "name": "one", "caught": 0})]
        self.assert_reported(records, "no test caught the planted bug `one`.", "**1 open failure**", is_clear=True)

    def test_a_mutant_that_is_caught_on_changed_code_clears_only_its_own_miss(self) -> None:
        def mutant(name: str, caught: int, **fields: str) -> Fields:
            return {"kind": "mutants", "name": name, "caught": caught, **fields}

        one, two = mutant("one", 1), mutant("two", 1)
        for code, runs, missed in [
            ("second", [one], ["two"]),
            ("second", [one, two], []),
            ("first", [one, two], ["one", "two"]),
            ("second", [mutant("one", 1, commit="c1"), two], ["one"]),
        ]:
            later = record(*runs, code=code, result=Result.INTERRUPTED)
            part = Part("mutants", [failure(mutant("one", 0), mutant("two", 0)), later])
            self.assertEqual(re.findall(r"planted bug `(\w+)`", summary_of(part)), missed)
            self.assertEqual(part.outcome, "failed" if missed else "unfinished")
            self.assertEqual(page_of(Part("mutants", part.compacted())), page_of(part))

    def test_a_failure_with_a_known_cause_is_described_by_it_and_says_whether_it_is_fixed(self) -> None:
        for fixed_in, sentence, cell, state in [
            ("", "**One failure is open**: a test was wrong.", "**1 open failure**", "**open**"),
            ("c2", "Fixed, but not yet confirmed by a long run that passes: a test", "1 fixed failure", "fixed in c2"),
        ]:
            for failed in (failure(), failure({"aborted": 1})):
                records = [replace(failed, causes=[Cause("a test was wrong", fixed_in)])]
                self.assert_reported(records, sentence, cell, is_clear=True)
                self.assertIn(f"| `storms` | a test was wrong | {state} |", page_of(Part("storms", records)))

    def test_the_readme_names_open_failures_and_counts_fixed_ones(self) -> None:
        causes = [Cause("a node was slow", ""), Cause("a test was wrong", "c2")]
        text = unwrapped(readme_summary([Part("storms", [replace(failure(failed=2), causes=causes)])]))
        self.assertIn("open**: a node was slow. A long run has yet to confirm the fix of 1 failure.", text)
        self.assertNotIn("a test was wrong", text)

    def test_a_fixed_time_is_open_if_it_is_missed_again(self) -> None:
        fixed = failure({"missed_times": [{"event": "a put", "took_ms": 900, "limit_ms": 500, "fixed_in": "c2"}]})
        self.assert_reported([fixed], "passes: a put took 0.90 s", "1 fixed failure", is_clear=True)
        cell = "**1 open failure**; 1 fixed failure"
        self.assert_reported([fixed, failure(SLOW_PUT)], "open**: a put took 0.62 s", cell, is_clear=True)

    def test_a_cause_explains_one_test_and_hides_no_violation(self) -> None:
        causes = [Cause("a test was wrong", "c2")]
        for failed in (failure(failed=2), failure({"aborted": 1}, failed=2), failure({"aborted": 1}, {"aborted": 1})):
            cell = "**unexplained failure** of `a`; 1 fixed failure"
            self.assert_reported([replace(failed, causes=causes)], UNEXPLAINED, cell, is_clear=False)
        cell = "**broken guarantee**: 1 violation; 1 fixed failure"
        self.assert_reported([replace(failure({"violations": 1}), causes=causes)], "was broken", cell, is_clear=False)

    def test_a_check_that_did_not_run_is_no_failure(self) -> None:
        for result in (Result.PASSED, Result.UNAVAILABLE):
            records = [record(result=result, skipped=["growth: no space"])]
            self.assert_reported(records, "; growth: no space.", "no failure, but incomplete", is_clear=True)

    def test_an_unfinished_part_is_named(self) -> None:
        records = [record(), record(stage="b", result=Result.PLANNED)]
        self.assert_reported(records, "; some of the fault storms.", "unfinished", is_clear=True)
        self.assertIn("| not finished: `b` |", page_of(Part("storms", records)))

    def test_parts_without_a_result_are_named_and_the_readme_points_to_them(self) -> None:
        parts = [passed("disks", CUTS)]
        self.assertIn("**Not run**: the fault tests for a release; the unit and cluster tests; ", summary_of(*parts))
        self.assertIn("; fuzzing; line coverage; the leak check; the soak test.", summary_of(*parts))
        self.assertTrue(unwrapped(readme_summary(parts)).endswith("the dates, and the checks that did not run."))
        self.assertTrue(unwrapped(readme_summary([passed(name) for name in PARTS])).endswith("list the dates."))
        self.assertIn("| fuzzing (`fuzz`) | not run |", page_of(*parts))

    def test_a_repeated_stage_keeps_its_violations_and_counts_nothing_twice(self) -> None:
        lost = {"kind": "power-cut", "operations": 5, "acknowledged": 3, "faults": {"power": 3}, "violations": 1}
        part = Part("disks", [failure(lost), record(CUTS)])
        self.assertIn("include 20 power cuts. **A guarantee was broken**: 1 violation", summary_of(part))
        self.assertIn("| power cuts | 1 | 0.0 | 20 | 12 | |", page_of(part))
        self.assertIn("| **broken guarantee**: 1 violation; passed when repeated |", page_of(part))

    def test_only_a_full_pass_on_changed_code_clears_a_failure(self) -> None:
        for later, stands in [
            (record(code="second"), False),
            (record(code="second", result=Result.REMOVED), False),
            (record(), True),
            (record(result=Result.REMOVED), True),
            (record(code="second", stage="b"), True),
            (record(code="second", skipped=["the failed check"]), True),
            (record(code="second", result=Result.INTERRUPTED), True),
            (replace(failure(SLOW_PUT), code="second"), True),
        ]:
            part = Part("disks", [failure({"violations": 1}), later, record(stage="c")])
            compacted = Part("disks", part.compacted())
            self.assertEqual("A guarantee was broken" in summary_of(part), stands, later)
            self.assertEqual((page_of(compacted), compacted.outcome), (page_of(part), part.outcome))


class Check(unittest.TestCase):
    """The README cites the check only if all its stages have ended on the same code of the product."""

    def setUp(self) -> None:
        storm = {"kind": "cluster", "operations": 7, "faults": {"kill": 2}, "leader_kill_ms": 900}
        soak = {"kind": "soak", "nodes": 5, "seconds": 360, "steps": {"upgrade": 1, "replica move": 30}}
        self.records = [
            record(stage="build", product="p", seconds=3000),
            record(storm, {"kind": "simulation"}, stage="check:a", product="p", seconds=3500),
            record(CUTS, soak, stage="check:b", product="p", seconds=401, commit="c2", code="second", seed="9"),
        ]
        self.storms = passed("storms", *[{"kind": "cluster", "operations": 100, "leader_kill_ms": 3333}] * 4)

    def readme(self, *others: Part) -> str:
        return unwrapped(readme_summary([Part("check", self.records), self.storms, *others]))

    def test_the_readme_has_its_commit_its_time_without_the_build_and_only_its_sizes(self) -> None:
        self.assertEqual(
            self.readme(),
            f"On commit c2 of 2026-01-01, 66 minutes of fault tests found **{ALL_CLEAR}** in 1 storm, 20 power cuts, "
            "1 simulated run and an upgrade under load. After a leader was killed under load, writes took up to 0.90 s "
            "to resume. The [results](docs/results/tests.md) list the longer tests, and the checks that did not run.",
        )

    def test_the_page_keeps_its_figures_apart_from_those_of_the_long_parts(self) -> None:
        text = page_of(Part("check", self.records), self.storms)
        self.assertIn("The longer tests, each on its own commit, include 4 storms.", text)
        own, _, longer = text.partition("## Checked operations")
        self.assertIn("took 66 minutes after its build, on `2 cores` with the seed 9.", own)
        self.assertIn("A soak of 6 minutes on 5 nodes completed 30 replica moves and 1 upgrade.", own)
        self.assertIn("| storms at full load | 1 | 0.0 | 2 | 7 | |", own)
        self.assertIn("| `check:b` | passed | 6.7 |", own)
        self.assertIn("| storms at full load | 4 | 0.0 | | 400 | |", longer)

    def test_an_unfinished_or_mixed_check_is_not_cited(self) -> None:
        for last in (
            record(stage="check:b", product="p", result=Result.PLANNED),
            record(stage="check:b", product="p", result=Result.INTERRUPTED),
            record(stage="check:b", product="other"),
        ):
            self.records[-1] = last
            self.assertEqual(self.readme(), unwrapped(readme_summary([self.storms])))
            self.assertIn("has no complete result", page_of(Part("check", self.records)))

    def test_a_passed_check_hides_no_failure_of_another_part(self) -> None:
        for failed, sentence, is_clear in [
            (failure({"violations": 1}), "**A guarantee was broken**: 1 violation in the disk tests.", False),
            (failure(), UNEXPLAINED, False),
            (failure(SLOW_PUT), "**One failure is open**: a put took", True),
        ]:
            text = self.readme(Part("disks", [failed]))
            self.assertIn(sentence, text)
            self.assertEqual(ALL_CLEAR in text, is_clear, text)

    def test_its_own_violation_is_reported_whether_or_not_it_finished(self) -> None:
        self.records.append(replace(failure({"violations": 1}), stage="check:c", product="p"))
        for later in ([], [record(stage="check:c", product="other", result=Result.PLANNED)]):
            self.records += later
            self.assertIn("**A guarantee was broken**: 1 violation in the fault tests for a release.", self.readme())
            self.assertNotIn(ALL_CLEAR, self.readme())


class Figures(unittest.TestCase):
    """The totals in the summary and on the page."""

    def test_runs_are_added_up_by_kind(self) -> None:
        storms = passed(
            "storms",
            {"kind": "cluster", "seconds": 1800, "operations": 1000, "faults": {"kill": 2}},
            {"kind": "cluster", "seconds": 1800, "operations": 20, "faults": {"kill": 1, "pause": 1}},
        )
        simulation = passed(
            "simulation",
            {"kind": "simulation", "operations": 5, "workloads": {"stale_reads": 5}, "faults": {"split": 4}},
            {"kind": "simulation", "workloads": {"stale_reads": 0}, "faults": {"splits_done": 7}},
        )
        text = page_of(storms, simulation)
        self.assertIn("| storms at full load | 2 | 60.0 | 4 | 1,020 | |", text)
        self.assertIn("| simulation | 2 | 0.0 | 4 | 5 | |", text)
        self.assertIn("| stale reads | 1 | 5 |", text)

    def test_only_operations_of_the_product_that_a_checker_judged_count(self) -> None:
        storms = passed(
            "storms",
            {"kind": "cluster", "operations": 30, "faults": {"kill": 2}},
            {"kind": "saturation", "operations": 0, "acknowledged": 900, "read_back": 8, "faults": {"pause": 5}},
            {"kind": "negative-control", "operations": 70, "found": 1},
        )
        self.assertIn(" in 1 storm.", summary_of(storms))
        self.assertIn("| saturation | 1 | 0.0 | 5 | | 8 |", page_of(storms))
        self.assertNotIn("| 70 |", page_of(storms))
        self.assertIn("| storms at full load | 1 | 0.0 | 2 | 30 | |", page_of(storms))

    def test_the_summary_gives_sizes_and_the_longest_pause_after_a_leader_kill(self) -> None:
        soak = {"kind": "soak", "seconds": 120, "faults": {"kill": 1}}
        text = summary_of(
            passed("storms", {"kind": "cluster", "leader_kill_ms": 3333}, {"kind": "cluster", "leader_kill_ms": 900}),
            passed("disks", CUTS, {"kind": "disk", "faults": {"eio": 6}}),
            passed("simulation", {"kind": "simulation"}),
            Part("soak", [record(soak, date="2026-01-01", shared_cpus=True)]),
        )
        self.assertEqual(
            text.partition(" **Not run**")[0],
            f"Fault tests of earlier commits found **{ALL_CLEAR}** in 2 storms, "
            "6 disk faults, 20 power cuts, 1 simulated run and 2 minutes of load with node kills on shared CPUs. "
            "After a leader was killed under load, writes took up to 3.3 s to resume.",
        )
        self.assertNotIn("missed", text)

    def test_the_summary_claims_nothing_without_fault_tests(self) -> None:
        self.assertIn("No fault test has a result. **Not run**", summary_of(passed("cluster")))

    def test_a_part_is_shown_with_its_oldest_commit(self) -> None:
        part = Part("fuzz", [record(), record(stage="b", commit="c2", committed="2025-12-01T10:00:00+00:00")])
        self.assertIn("(`fuzz`) | passed | 2026-01-02 | c2, of 2025-12-01 | |", page_of(part))

    def test_a_new_stage_is_named_and_changes_no_result(self) -> None:
        parts, stages = [passed("disks", CUTS)], {"disks": ["a", "lints", "etcd:x", "etcd:y"]}
        added = "added since: `lints` and 2 `etcd` stages"
        self.assertIn(f"(`disks`) | passed | 2026-01-02 | c1, of 2026-01-01 | {added} |", page(parts, stages))
        self.assertEqual(page(parts, stages).replace(f" {added}", ""), page(parts, {}))

    def test_fuzz_targets_mutants_and_coverage_are_listed(self) -> None:
        parts = [
            passed(
                "fuzz",
                {"kind": "fuzz", "name": "a", "seconds": 900, "inputs": 5},
                {"kind": "fuzz", "name": "b", "seconds": 299, "inputs": 2, "violations": 1},
            ),
            passed(
                "mutants",
                {"kind": "mutants", "name": "one", "crate": "kv-raft", "caught": 1},
                {"kind": "mutants", "name": "two", "crate": "kv-raft", "caught": 0},
            ),
            passed("coverage", {"kind": "coverage", "name": "kv-raft", "lines": 3000, "lines_covered": 2000}),
        ]
        text = page_of(*parts)
        self.assertIn("7 inputs to 2 targets, each for at least 299 s", text)
        self.assertIn("`b`, got 2. **Failed**: `b`.", text)
        self.assertIn("caught 1 of the 2 that ran. **Missed**: `two`.", text)
        self.assertIn("**Not run**: 1 of all 3.", unwrapped(page(parts, {}, ["one", "two", "new"])))
        self.assertIn("The least covered crate is kv-raft, with 66.6%.", text)

    def test_the_advisories_state_the_date_and_origin_of_their_database(self) -> None:
        for is_local in (0, 1):
            text = page_of(passed("outside", {"kind": "advisories", "newest": "2026-08-21", "local_copy": is_local}))
            self.assertIn("as of 2026-08-21", text)
            self.assertEqual("a local copy" in text, is_local)

    def test_the_soak_shows_unserved_seconds_and_growing_resources(self) -> None:
        requests = {"requests": 1_000_000, "requests_served": 999_899, "seconds": 1000, "seconds_served": 999}
        disk = {"kind": "soak-resource", "name": "disk", "node": 2, "flat": 0}
        text = page_of(passed("soak", {"kind": "soak-protocol", "name": "Redis", **requests}, disk))
        self.assertIn("| Redis | 1,000,000 | 101 | 1,000 | 1 |", text)
        self.assertIn("| disk, node 2 | **growing** |", text)

    def test_each_soak_has_its_own_nodes_steps_and_table(self) -> None:
        def soak(stage: str, requests: int, **fields: object) -> Record:
            protocol = {"kind": "soak-protocol", "name": "Redis", "requests": requests}
            return record({"kind": "soak", **fields}, protocol, stage=stage)

        calm = soak("soak", 10, seconds=7206, steps={"kill": 12})
        moving = soak("moving-soak", 20, seconds=1800, nodes=5, steps={"merge": 4, "replica move": 9})
        _, first, second = page_of(Part("soak", [calm, moving])).split("A soak of ")
        self.assertRegex(first, r"(?s)^120 minutes on 3 nodes completed 12 kills\..*\| Redis \| 10 \|")
        self.assertRegex(second, r"(?s)^30 minutes on 5 nodes completed 4 merges and 9 replica moves\..*Redis \| 20 ")

    def test_the_sizes_of_the_operations_under_one_condition_are_added_up(self) -> None:
        sizes = {"acknowledged_bytes": 10, "log_bytes": 11, "peak_bytes": 96, "budget_bytes": 128}
        operation: Fields = {"kind": "pressure-operation", "condition": "slow", "name": "import"}
        operation |= {"duration_ms": 1500, **{name: mib << 20 for name, mib in sizes.items()}}
        rows = "| import | 1.5 s |\n| acknowledged, MiB | 200 |\n| log, MiB | 220 |\n| peak memory, MiB | 96 of 128 |"
        self.assertIn(rows, page_of(passed("pressure", *[operation] * 20)))
