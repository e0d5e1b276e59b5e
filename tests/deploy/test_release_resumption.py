"""How scripts/release resumes, shown with small stages."""

import os
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

LIBRARY = Path(__file__).resolve().parents[2] / "scripts/lib"

# The stage b needs a. The variables FAIL, SKIP and STOP name a stage that fails, that skips a check, and that sends
# SIGNAL to the script. The last one first claims a minute of CPU time, in place of the script's sample.
SCRIPT = """
set -euo pipefail
for library in common suites resume; do source "$0/$library.sh"; done
NEEDS[step:b]=step:a
stage_step() {
    [[ -z "$(ls "$WORK")" ]]
    touch "$WORK/half-written"
    say "$1" >>ran
    [[ "$1" != "${SKIP:-}" ]] || skip "a check"
    if [[ "$1" == "${STOP:-}" ]]; then
        until grep -qs ' 40 20$' "state/times/step:$1".*; do sleep 0.05; done
        trap 'say cleaning && touch "cleaned-$SIGNAL"' EXIT
        exec 7>running && flock 7
        sh -c "kill -$SIGNAL $$ && sleep 600"
    fi
    [[ "$1" != "${FAIL:-}" ]]
}
if [[ -n "${STOP:-}" ]]; then
    SAMPLE_INTERVAL_SECONDS=0
    cpu_seconds() { say 40 20; }
fi
begin_run "$PWD/logs"
plan step:a step:b step:c
resume "$PWD/state" "${INPUTS:-first}"
run_stages 1
report_attempts
"""
HANG_SECONDS = 120


class Resumption(unittest.TestCase):
    """Several attempts at three stages."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def attempt(self, exit_code: int = 0, **variables: str) -> list[str]:
        """Runs the script, and returns the stages that ran."""
        (self.directory / "ran").write_text("")
        ended = subprocess.run(
            ["bash", "-c", SCRIPT, LIBRARY],
            cwd=self.directory,
            env={"PATH": os.environ["PATH"], "HOME": str(self.directory), **variables},
            capture_output=True,
            text=True,
            timeout=HANG_SECONDS,
            check=False,
        )
        self.assertEqual(ended.returncode, exit_code, ended.stderr)
        self.report = ended.stderr
        return (self.directory / "ran").read_text().split()

    def test_only_a_failed_stage_and_those_that_it_blocked_are_run_again(self) -> None:
        self.assertEqual(self.attempt(FAIL="a"), ["a", "c"])
        self.assertEqual(self.attempt(), ["a", "b"])
        self.assertEqual(self.attempt(), [])
        self.assertEqual(self.attempt(INPUTS="second"), ["a", "b", "c"])

    def test_a_stage_that_skipped_something_is_repeated_with_those_that_need_it(self) -> None:
        self.assertEqual(self.attempt(SKIP="a"), ["a", "b", "c"])
        self.assertEqual(self.attempt(), ["a", "b"])

    def test_an_interrupted_stage_is_stopped_and_repeated_and_its_time_counts(self) -> None:
        for name, exit_code in (("TERM", 130), ("KILL", -signal.SIGKILL)):
            with self.subTest(name):
                self.assertEqual(self.attempt(exit_code, STOP="b", SIGNAL=name, INPUTS=name), ["a", "b"])
                subprocess.run(["flock", self.directory / "running", "true"], timeout=HANG_SECONDS, check=True)
                self.assertTrue((self.directory / f"cleaned-{name}").exists())
                self.assertEqual(self.attempt(INPUTS=name), ["b", "c"])
                self.assertRegex(self.report, r"step:b +passed +\S+ +1\.0\n")
                self.assertRegex(self.report, r"total of all attempts +\S+ +1\.0\n")
