"""What scripts/test and .ci/run start, and in which order, shown without a compiler."""

import re
import shutil

from script_sandbox import ROOT, ScriptSandbox


class Stages(ScriptSandbox):
    """Runs scripts/test with stages that do nothing."""

    def setUp(self) -> None:
        super().setUp()
        with (self.root / "scripts/lib/lints.sh").open("a") as last_library:
            last_library.write("before_stage() { exit 0; }\nsleep() { command sleep 0.01; }\n")
        self.commit()

    def started(self, arguments: str = "", **variables: str) -> list[str]:
        return re.findall(r"^== (\w+)$", self.bash(f"scripts/test {arguments}", 0, **variables), re.MULTILINE)

    def test_the_plain_command_installs_no_tools_of_other_languages(self) -> None:
        self.assertEqual(self.started(), ["install", "build", "unit", "cluster"])

    def test_ci_installs_the_tools_before_it_builds(self) -> None:
        self.assertEqual(self.started(CI="true"), ["install", "tools", "build", "unit", "cluster"])

    def test_ci_installs_the_packages_of_the_clients_before_it_builds(self) -> None:
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        with (self.root / "scripts/lib/lints.sh").open("a") as last_library:
            last_library.write('before_stage() { [[ "$1" == tools ]] || exit 0; }\n')
            for kind in ("gate", "lint", "client"):
                last_library.write(f"install_{kind}_tools() {{ note installed {kind}; }}\n")
        self.commit()
        self.assertRegex(self.bash(".ci/run"), r"(?s)installed lint.*installed client.*== build\n")

    def test_the_plain_command_and_the_rest_are_the_whole_gate(self) -> None:
        self.assertEqual({*self.started(), *self.started("rest")}, set(self.started("all")))

    def test_the_compatibility_parts_are_those_that_the_manual_gives_to_the_gate(self) -> None:
        manual = (ROOT / "docs/testing/compatibility.md").read_text()
        (parts,) = re.findall(r'compat/check" --binaries \S+ (.*)', (ROOT / "scripts/test").read_text())
        self.assertCountEqual(parts.split(), re.findall(r"^\| `([\w-]+)` \| gate \|", manual, re.MULTILINE))


class ContinuousIntegration(ScriptSandbox):
    """Runs .ci/run with a stub for scripts/test, which takes the lock and prints the base of the lints."""

    def setUp(self) -> None:
        super().setUp()
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        body = """set -e
            for name in common suites; do source "${0%/*}/lib/$name.sh"; done
            lock_tests
            base="$(lint_base)"
            say "base [$base]"
            [[ "$*" != "${FAILING-nothing}" ]]"""
        self.stub("test", body, self.root / "scripts")
        self.first = self.commit()
        self.bash("git update-ref refs/remotes/origin/main HEAD")

    def test_both_halves_run_with_all_lints_and_either_can_fail_the_run(self) -> None:
        for failing, exit_code in (("nothing", 0), ("", 1), ("rest", 1)):
            self.assertEqual(self.bash(".ci/run", exit_code, FAILING=failing), 2 * "base []\n")
            self.assertEqual(self.take_calls("test"), ["", "rest"])

    def test_a_failed_run_ends_with_the_errors_of_the_rust_tests(self) -> None:
        log = "  Summary [ 9s] 2 tests run\n  FAIL one\n  stderr\n    Error: the cause\n"
        self.write(".cache/kv/ci/target/logs/gate/cluster.log", log, self.home)
        self.assertTrue(self.bash(".ci/run", 1, FAILING="").endswith("base []\n    Error: the cause\n"))

    def test_the_base_may_be_a_branch_that_the_clean_checkout_lacks(self) -> None:
        self.assertIn("base []", self.bash(".ci/run", TEST_BASE="origin/main"))
        self.write("change", "")
        self.commit()
        self.assertIn(f"base [{self.first}]", self.bash(".ci/run", TEST_BASE="origin/main"))
        self.assertIn("TEST_BASE must name a branch", self.bash(".ci/run", 1, TEST_BASE="mian"))
