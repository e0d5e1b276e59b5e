"""How scripts/proof records and resumes a part, shown with small stages in a repository of their own."""

import json
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

LIBRARY = Path(__file__).resolve().parents[2] / "scripts/lib"

# Each stage records a run. The stages that FAIL names fail, and the one that STOP names interrupts the script.
SCRIPT = """
set -euo pipefail
for library in common suites results; do source "scripts/lib/$library.sh"; done
stage_step() {
    local violations=0
    ! has_word "${FAIL:-}" "$1" || violations=1
    say "ran $1"
    printf '{"kind":"disk","violations":%d}\\n' "$violations" >"$KV_PROOF_RUNS/disk.jsonl"
    if [[ "$1" == "${STOP:-}" ]]; then kill $$ && sleep 60; fi
    ((violations == 0))
}
run_part disks 1 step:a step:b step:c
publish_results
"""

# Replaces the builds, tests and tools of scripts/coverage. The stage `cluster` skips the check that SKIP names.
COVERAGE_STAND_INS = """
for name in stage_{install,tools,build,unit,redis,etcd,web} \
    copy_dependencies install_cargo_tool llvm_tool cargo python3; do
    eval "$name() { :; }"
done
stage_cluster() { [[ -z "${SKIP:-}" ]] || skip "$SKIP"; }
"""
COVERAGE_PART = """
set -euo pipefail
for library in common suites results; do source "scripts/lib/$library.sh"; done
stage_coverage() { scripts/coverage; }
run_part coverage 1 coverage
publish_results
"""


class ProofResults(unittest.TestCase):
    """Several attempts at one part of three stages."""

    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(LIBRARY, self.root / "scripts/lib")
        (self.root / "tests/proof").mkdir(parents=True)
        (self.root / ".gitignore").write_text("/target\n")
        self.bash("git init")
        self.first = self.commit("first.rs")

    def commit(self, file: str) -> str:
        """Commits a new file, and returns the commit."""
        (self.root / file).touch()
        self.bash("git add . && git -c user.name=test -c user.email=test@localhost commit -m change")
        return self.bash("git rev-parse --short=10 HEAD").strip()

    def bash(self, script: str, **variables: str) -> str:
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.root), **variables}
        ended = subprocess.run(
            ["bash", "-c", script], cwd=self.root, env=environment, capture_output=True, text=True, check=False
        )
        self.assertEqual(ended.returncode, 130 if "STOP" in variables else 0, ended.stderr)
        return ended.stdout

    def attempt(self, **variables: str) -> list[str]:
        """Runs the part, and returns the stages that ran."""
        return self.bash(SCRIPT, **variables).split()[1::2]

    def field(self, name: str, part: str = "disks") -> str:
        return str(json.loads((self.root / f"tests/proof/{part}.json").read_text())[name])

    def runs(self) -> list[tuple[str, int, bool]]:
        runs = map(json.loads, (self.root / "tests/proof/disks.jsonl").read_text().splitlines())
        return sorted((run["stage"].removeprefix("step:"), run["violations"], "superseded" in run) for run in runs)

    def test_a_failure_stays_on_record_until_the_code_changes(self) -> None:
        self.assertEqual(self.attempt(FAIL="b"), ["a", "b", "c"])
        self.assertEqual(self.field("result"), "failed")
        seed = self.field("seed")
        (self.root / "README.md").write_text("Only documentation has changed.\n")
        self.assertEqual(self.attempt(), ["b"])
        self.assertEqual((self.field("result"), self.field("seed")), ("passed", seed))
        self.assertEqual(self.attempt(), ["a", "b", "c"])
        self.assertRegex(self.field("earlier"), r"^failed on \S+ \(step:b\)$")
        self.assertEqual(self.runs(), [("a", 0, False), ("b", 0, False), ("b", 1, True), ("c", 0, False)])

    def test_a_restart_repeats_all_stages(self) -> None:
        self.attempt(FAIL="b")
        self.assertEqual(self.attempt(FAIL="b", RESTART="true"), ["a", "b", "c"])
        self.commit("fix.rs")
        self.assertEqual(self.attempt(RESTART="true"), ["a", "b", "c"])
        self.assertEqual((self.field("earlier"), self.field("older_steps"), len(self.runs())), ("", "", 3))

    def test_after_a_fix_only_the_failed_stage_runs_and_the_others_stand_for_their_commit(self) -> None:
        self.attempt(FAIL="b")
        self.attempt(FAIL="b")
        fix = self.commit("fix.rs")
        self.assertEqual(self.attempt(), ["b"])
        self.assertEqual((self.field("result"), self.field("commit"), self.field("earlier")), ("passed", fix, ""))
        self.assertEqual(self.field("older_steps"), f"step:a@{self.first} step:c@{self.first}")
        self.assertEqual(self.runs(), [("a", 0, False), ("b", 0, False), ("c", 0, False)])

        self.commit("README.md")
        last = self.commit("other.rs")
        self.assertEqual(self.attempt(ONLY_STAGES="step:c"), ["c"])
        self.assertEqual(self.field("older_steps"), f"step:a@{self.first} step:b@{fix}")
        (now, _), *ages = map(str.split, (self.root / "tests/proof/ages.txt").read_text().splitlines())
        self.assertEqual(now, last)
        self.assertEqual({commit: changes for commit, _, changes in ages}, {self.first: "2", fix: "1", last: "0"})

    def test_repeating_one_stage_hides_no_failure_of_another(self) -> None:
        self.attempt(FAIL="a")
        self.attempt(FAIL="b", RESTART="true")
        self.commit("fix.rs")
        self.assertEqual(self.attempt(ONLY_STAGES="step:c"), ["c"])
        self.assertEqual((self.field("result"), self.field("failed_steps")), ("failed", "step:b"))
        self.assertRegex(self.field("earlier"), r"^failed on \S+ \(step:a\)$")
        self.assertEqual(self.runs(), [("a", 0, False), ("a", 1, True), ("b", 1, False), ("c", 0, False)])

    def test_a_failure_outlasts_an_attempt_on_other_code_that_is_interrupted(self) -> None:
        self.attempt(FAIL="b")
        self.commit("fix.rs")
        self.attempt(STOP="b")
        self.bash('for library in common suites results; do source "scripts/lib/$library.sh"; done; publish_results')
        self.assertEqual((self.field("result"), self.field("failed_steps")), ("failed", "step:b"))
        self.assertIn(("b", 1, True), self.runs())
        self.assertEqual(self.attempt(), ["b"])
        self.assertEqual((self.field("result"), self.field("earlier"), len(self.runs())), ("passed", "", 3))

    def test_one_fix_clears_two_failures_in_separate_attempts(self) -> None:
        self.attempt(FAIL="a b")
        self.commit("fix.rs")
        self.attempt(ONLY_STAGES="step:a")
        self.attempt(ONLY_STAGES="step:b")
        self.assertEqual((self.field("result"), self.field("earlier")), ("passed", ""))
        self.assertEqual(self.field("older_steps"), f"step:c@{self.first}")
        self.assertEqual(self.runs(), [("a", 0, False), ("b", 0, False), ("c", 0, False)])

    def test_one_stage_does_not_pass_a_part(self) -> None:
        self.assertEqual(self.attempt(ONLY_STAGES="step:b"), ["b"])
        self.assertEqual(self.field("result"), "unfinished")
        self.assertEqual(self.attempt(), ["a", "c"])
        self.assertEqual(self.field("result"), "passed")

    def test_an_interrupted_part_resumes_and_counts_no_run_twice(self) -> None:
        self.attempt(STOP="b")
        self.assertEqual(self.attempt(), ["b", "c"])
        self.assertRegex(self.field("earlier"), "^unfinished")
        self.assertEqual(self.runs(), [("a", 0, False), ("b", 0, False), ("c", 0, False)])

    def test_a_check_that_the_coverage_run_skips_makes_the_part_incomplete(self) -> None:
        shutil.copy(LIBRARY.parent / "coverage", self.root / "scripts")
        # The last library that the script reads.
        (self.root / "scripts/lib/llvm.sh").write_text(COVERAGE_STAND_INS)
        for skipped, result in (("", "passed"), ("a power cut", "incomplete")):
            self.bash(COVERAGE_PART, SKIP=skipped)
            self.assertEqual((self.field("result", "coverage"), self.field("not_run", "coverage")), (result, skipped))
