"""How scripts/proof records and resumes a part, shown with small stages in a repository of their own."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
sys.path.insert(0, str(SCRIPTS / "results"))

from proof_records import Part, finished_check  # noqa: E402
from proof_store import read_part  # noqa: E402

LIBRARIES = """
set -euo pipefail
for library in common suites results; do source "scripts/lib/$library.sh"; done
"""

# Each stage records a run. The variables FAIL and SKIP name stages that fail and that skip a check. The stage that STOP
# names sends SIGNAL to the script. The stage `prepare`, which all need, fails if FAIL names it.
SCRIPT = """
NEEDS[step]=prepare
stage_prepare() { ! has_word "${FAIL:-}" prepare; }
stage_step() {
    local violations=0
    ! has_word "${FAIL:-}" "$1" || violations=1
    say "ran $1"
    printf '{"kind":"disk","violations":%d}\\n' "$violations" >"$KV_PROOF_RUNS/disk.jsonl"
    ! has_word "${SKIP:-}" "$1" || skip "a check of $1"
    if [[ "$1" == "${STOP:-}" ]]; then
        kill "-${SIGNAL:-TERM}" $$
        [[ -n "${SIGNAL:-}" ]] || sleep 60
    fi
    ((violations == 0))
}
run_part disks "${JOBS:-1}" ${STEPS:-step:a step:b step:c}
proof_results publish
"""

# The same stages as the part `check`.
CHECK_PART = SCRIPT.replace("step", "check").replace("disks", "check")

# Like the stage of scripts/proof. The mutants that MISS names are not caught.
MUTANTS_PART = """
stage_mutants() {
    local name caught
    for name in one two; do
        ! grep -qxF "$name" "$LOGS/caught" || continue
        say "ran $name"
        caught=1
        ! has_word "${MISS:-}" "$name" || caught=0
        printf '{"kind":"mutants","name":"%s","caught":%d}\\n' "$name" "$caught" >>"$KV_PROOF_RUNS/mutants.jsonl"
    done
    [[ -z "${MISS:-}" ]]
}
run_part mutants 1 mutants
proof_results publish
"""

# Replaces the builds, tests and tools of scripts/coverage. The stage `cluster` skips the check that SKIP names.
COVERAGE_STAND_INS = """
for name in stage_{install,tools,build,programs,unit,redis,etcd,web} \
    copy_dependencies install_cargo_tool llvm_tool cargo python3; do
    eval "$name() { :; }"
done
stage_cluster() { [[ -z "${SKIP:-}" ]] || skip "$SKIP"; }
"""
COVERAGE_PART = """
stage_coverage() { scripts/coverage; }
run_part coverage 1 coverage
proof_results publish
"""


class ProofResults(unittest.TestCase):
    """Several attempts at one part of three stages."""

    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for directory in ("lib", "results"):
            shutil.copytree(SCRIPTS / directory, self.root / "scripts" / directory)
        (self.root / "tests/proof").mkdir(parents=True)
        (self.root / ".gitignore").write_text("/target\n")
        self.bash("git init")
        self.first = self.commit("first.rs")

    def commit(self, file: str) -> str:
        """Commits a new file, and returns the commit."""
        (self.root / file).touch()
        # A second after the last commit, so that their times order them.
        self.bash(
            'git add . && GIT_COMMITTER_DATE="$(($(git log -1 --format=%ct || date +%s) + 1)) +0000"'
            " git -c user.name=test -c user.email=test@localhost commit -m change"
        )
        return self.bash("git rev-parse --short=10 HEAD").strip()

    def bash(self, script: str, **variables: str) -> str:
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.root), **variables}
        ended = subprocess.run(
            ["bash", "-c", script], cwd=self.root, env=environment, capture_output=True, text=True, check=False
        )
        interrupted = -signal.SIGKILL if "SIGNAL" in variables else 130
        self.assertEqual(ended.returncode, interrupted if "STOP" in variables else 0, ended.stderr)
        return ended.stdout

    def attempt(self, script: str = SCRIPT, /, **variables: str) -> list[str]:
        """Runs the part, and returns the stages that ran."""
        return self.bash(LIBRARIES + script, **variables).split()[1::2]

    def results(self, command: str) -> str:
        return self.bash(f"{LIBRARIES}proof_results {command}")

    def part(self, name: str = "disks") -> Part:
        return read_part(self.root / f"tests/proof/{name}.jsonl")

    def state(self) -> tuple[str, list[str], int]:
        """The part's outcome, the stages of the failures that stand, and the number of runs that count."""
        part = self.part()
        return part.outcome, [failure.stage for failure in part.failures], len(part.runs)

    def commits(self) -> list[str]:
        """The commits that the three stages stand for."""
        return [self.part().latest[f"step:{name}"].commit for name in "abc"]

    def test_a_failure_stays_on_record_until_the_code_changes(self) -> None:
        self.assertEqual(self.attempt(FAIL="b"), ["a", "b", "c"])
        self.assertEqual(self.state(), ("failed", ["step:b"], 3))
        seed = self.part().records[-1].seed
        (self.root / "README.md").write_text("Only documentation has changed.\n")
        self.assertEqual(self.attempt(), ["b"])
        self.assertEqual((self.part().outcome, self.part().records[-1].seed), ("passed", seed))
        self.assertEqual(self.attempt(), ["a", "b", "c"])
        self.assertEqual(self.state(), ("passed", ["step:b"], 3))
        self.assertEqual([run.number("violations") for run in self.part().failures[0].runs], [1])
        self.assertEqual(self.part().runs.total("violations"), 0)

    def test_a_restart_repeats_all_stages(self) -> None:
        self.attempt(FAIL="b")
        self.assertEqual(self.attempt(FAIL="b", RESTART="true"), ["a", "b", "c"])
        fix = self.commit("fix.rs")
        self.assertEqual(self.attempt(RESTART="true"), ["a", "b", "c"])
        self.assertEqual((self.state(), self.commits()), (("passed", [], 3), [fix] * 3))
        self.assertEqual([record.stage for record in self.part().records], ["prepare", "step:a", "step:b", "step:c"])

    def test_after_a_fix_only_the_failed_stage_runs_and_the_others_stand_for_their_commit(self) -> None:
        self.attempt(FAIL="b")
        self.attempt(FAIL="b")
        fix = self.commit("fix.rs")
        self.assertEqual(self.attempt(), ["b"])
        self.assertEqual((self.state(), self.commits()), (("passed", [], 3), [self.first, fix, self.first]))

        self.commit("README.md")
        last = self.commit("other.rs")
        self.assertEqual(self.attempt(ONLY_STAGES="step:c"), ["c"])
        self.assertEqual(self.commits(), [self.first, fix, last])
        status = self.bash(f"{LIBRARIES}report_long_tier 2>&1")
        self.assertRegex(status, r"disks +passed +on \S+ at \w+; age in days: .*; newer commits with results: 2\n")
        self.assertIn(f"at {self.first}; ", status)
        self.assertIn(", in commits: 2;", status)
        self.assertRegex(status, r"soak +no result\n")

    def test_repeating_one_stage_hides_no_failure_of_another(self) -> None:
        self.attempt(FAIL="a")
        self.attempt(FAIL="b", RESTART="true")
        self.commit("fix.rs")
        self.assertEqual(self.attempt(ONLY_STAGES="step:c"), ["c"])
        self.assertEqual((self.state(), self.part().failed_stages), (("failed", ["step:a", "step:b"], 3), ["step:b"]))

    def test_a_failure_outlasts_an_attempt_on_other_code_that_is_interrupted(self) -> None:
        self.attempt(FAIL="b")
        self.commit("fix.rs")
        self.attempt(STOP="b")
        self.results("publish")
        self.assertEqual(self.state(), ("failed", ["step:b"], 3))
        self.assertEqual(self.attempt(), ["b"])
        self.assertEqual(self.state(), ("passed", [], 3))

    def test_one_fix_clears_two_failures_in_separate_attempts(self) -> None:
        self.attempt(FAIL="a b")
        fix = self.commit("fix.rs")
        self.attempt(ONLY_STAGES="step:a")
        self.attempt(ONLY_STAGES="step:b")
        self.assertEqual((self.state(), self.commits()), (("passed", [], 3), [fix, fix, self.first]))

    def test_one_stage_does_not_pass_a_part(self) -> None:
        self.assertEqual(self.attempt(ONLY_STAGES="step:b"), ["b"])
        self.assertEqual(self.part().outcome, "unfinished")
        self.assertEqual(self.attempt(), ["a", "c"])
        self.assertEqual(self.part().outcome, "passed")

    def test_a_part_is_due_until_it_has_passed_on_the_present_code(self) -> None:
        def is_due() -> bool:
            return "disks" in self.results('due "$(code_hash)"').split()

        self.assertTrue(is_due())
        self.attempt(FAIL="b")
        self.assertTrue(is_due())
        self.attempt()
        self.assertFalse(is_due())
        self.commit("other.rs")
        self.assertTrue(is_due())

    def test_the_check_resumes_after_a_change_of_the_tests_and_starts_again_after_one_of_the_product(self) -> None:
        self.attempt(CHECK_PART, FAIL="b")
        seed = self.part("check").records[-1].seed
        self.commit("tests/fix.rs")
        self.assertEqual(self.attempt(CHECK_PART, FAIL="b"), ["b"])
        fix = self.commit("kv-fix.rs")
        self.assertEqual(self.attempt(CHECK_PART), ["a", "b", "c"])
        part = self.part("check")
        self.assertEqual((part.outcome, part.failures, finished_check([part])), ("passed", [], part))
        self.assertEqual({(record.commit, record.seed) for record in part.records}, {(fix, seed)})
        self.assertIn("; minutes after the build: ", self.bash(f"{LIBRARIES}report_long_tier 2>&1"))

    def test_one_stage_on_a_changed_product_leaves_the_check_unfinished(self) -> None:
        self.attempt(CHECK_PART)
        self.commit("kv-fix.rs")
        self.assertEqual(self.attempt(CHECK_PART, ONLY_STAGES="check:b"), ["b"])
        self.assertEqual(self.part("check").unfinished_stages, ["check:a", "check:c"])
        self.assertEqual(self.attempt(CHECK_PART), ["a", "c"])
        self.assertEqual(self.part("check").outcome, "passed")

    def test_the_check_is_never_due_because_the_long_parts_include_its_tests(self) -> None:
        self.assertEqual(self.results('due "$(code_hash)"'), self.bash(LIBRARIES + 'say "${LONG_PARTS[*]}"'))

    def test_an_interrupted_or_killed_part_resumes_and_counts_no_run_twice(self) -> None:
        for variables in ({}, {"SIGNAL": "KILL"}):
            with self.subTest(variables):
                self.commit(f"other{len(variables)}.rs")
                self.attempt(STOP="b", **variables)
                self.assertEqual(self.attempt(), ["b", "c"])
                attempts = [record.result for record in self.part().records if record.stage == "step:b"]
                self.assertEqual((self.state(), attempts), (("passed", [], 3), ["interrupted", "passed"]))

    def test_a_violation_outlasts_a_killed_script(self) -> None:
        self.attempt(FAIL="b", STOP="b", SIGNAL="KILL")
        self.results("publish")
        self.assertEqual(self.state(), ("unfinished", ["step:b"], 2))

    def test_a_running_part_is_not_published(self) -> None:
        self.attempt(STOP="b")
        self.bash(f"{LIBRARIES}exec 4>target/proof/disks.lock; flock 4; proof_results publish")
        self.assertEqual(self.part().records, [])

    def test_a_failed_build_is_recorded_and_leaves_no_older_pass_in_place(self) -> None:
        self.attempt()
        self.assertEqual(self.attempt(FAIL="prepare"), [])
        self.assertEqual(self.state(), ("failed", ["prepare"], 0))
        self.commit("fix.rs")
        self.assertEqual(self.attempt(), ["a", "b", "c"])
        self.assertEqual(self.state(), ("passed", [], 3))

    def test_removing_a_stage_hides_its_failure_only_with_changed_code(self) -> None:
        self.attempt(FAIL="c")
        self.attempt(STEPS="step:a step:b")
        self.assertEqual(self.state(), ("passed", ["step:c"], 2))
        self.commit("fix.rs")
        self.attempt(STEPS="step:a step:b")
        self.assertEqual(self.state(), ("passed", [], 2))

    def test_a_skipped_check_belongs_to_its_stage_even_among_parallel_stages(self) -> None:
        self.attempt(SKIP="a c", JOBS="3")
        self.assertEqual((self.part().outcome, self.part().skipped), ("incomplete", ["a check of a", "a check of c"]))
        self.attempt(ONLY_STAGES="step:a")
        self.assertEqual(self.part().skipped, ["a check of c"])

    def test_a_check_that_ci_may_not_skip_is_no_failure_of_the_product(self) -> None:
        self.attempt(SKIP="b", CI="true")
        self.assertEqual((self.state(), self.part().skipped), (("incomplete", [], 3), ["a check of b"]))
        self.assertEqual(self.attempt(), ["b"])

    def test_the_mutants_resume_at_those_that_were_not_caught(self) -> None:
        (self.root / "tests/mutants").mkdir()
        self.commit("tests/mutants/one.patch")
        before = self.commit("tests/mutants/two.patch")
        self.assertEqual(self.attempt(MUTANTS_PART, MISS="two"), ["one", "two"])
        self.assertEqual(self.attempt(MUTANTS_PART, MISS="two", ONLY_STAGES="mutants"), ["one", "two"])
        fix = self.commit("fix.rs")
        self.assertEqual(self.attempt(MUTANTS_PART), ["two"])
        part = self.part("mutants")
        self.assertEqual((part.outcome, part.failures, part.runs.values("caught")), ("passed", [], [1, 1]))
        self.assertCountEqual([commit for _, commit in part.tested_commits], [before, fix])
        self.assertEqual(self.attempt(MUTANTS_PART), ["one", "two"])

    def test_changed_runs_only_the_mutants_whose_patch_differs(self) -> None:
        (self.root / "tests/mutants").mkdir()
        self.commit("tests/mutants/one.patch")
        self.commit("tests/mutants/two.patch")
        self.attempt(MUTANTS_PART)
        (self.root / "tests/mutants/two.patch").write_text("rebased")
        self.commit("fix.rs")
        self.assertEqual(self.attempt(MUTANTS_PART, ONLY_CHANGED="true"), ["two"])
        self.assertEqual(self.attempt(MUTANTS_PART, ONLY_CHANGED="true"), [])
        self.assertEqual(self.part("mutants").runs.values("caught"), [1, 1])

    def test_a_check_that_the_coverage_run_skips_makes_the_part_incomplete(self) -> None:
        shutil.copy(SCRIPTS / "coverage", self.root / "scripts")
        # The last library that the script reads.
        (self.root / "scripts/lib/llvm.sh").write_text(COVERAGE_STAND_INS)
        for skipped, result in (([], "passed"), (["a power cut"], "incomplete")):
            self.attempt(COVERAGE_PART, SKIP="".join(skipped))
            self.assertEqual((self.part("coverage").outcome, self.part("coverage").skipped), (result, skipped))
