"""Which lints of other languages the gate runs for a change."""

from script_sandbox import ROOT, ScriptSandbox

CLIENTS = {"python", "typescript", "go", "java"}
ALL = {"Python", "JavaScript", "Go", "Java", "C++", *CLIENTS}

# Runs the stages with lints that only print their names.
LINTS = """
for name in python:Python javascript:JavaScript go:Go java:Java cpp:C++ ruby:Ruby; do
    eval "lint_${name%:*}() { say 'linted ${name#*:}'; }"
done
for name in install_{python,javascript_lint,application_modules,application_jars}; do eval "$name() { :; }"; done
begin_run "$PWD/target/logs"
stage_lints
stage_drivers
[[ ! -s "$TEST_SKIPS" ]]
"""

# Files of the project, with the lints that depend on them.
DEPENDENTS = {
    "kv-node/src/main.rs": set(),
    "kv-node/web/src/lib.rs": set(),
    "tests/suite.py": {"Python"},
    "tests/redis/ruff.toml": {"Python"},
    "tests/compat/requirements.txt": {"Python"},
    "kv-node/web/assets/console.css": {"JavaScript"},
    "tests/etcd/clients/package-lock.json": {"JavaScript"},
    "tests/etcd/clients/go/recipes.go": {"Go"},
    "tests/redis/applications/sentinel_go/go.sum": {"Go"},
    "tests/etcd/clients/java/WithJetcd.java": {"Java"},
    "tests/redis/applications/sentinel_java/pom.xml": {"Java"},
    "kv-raft/env/.clang-tidy": {"C++"},
    "Cargo.lock": {"C++"},
    "kv-client/python/tools/generate.py": {"python"},
    "kv-client/go/tools/go.mod": {"go"},
    "tests/bench/etcd-load/main.go": {"go"},
    "kv-proto/proto/kv/v1/kv.proto": CLIENTS,
    ".github/workflows/script.yaml": ALL,
}


class LintSelection(ScriptSandbox):
    """The branch `change` has one more commit than origin's default branch, and no lint depends on that commit."""

    def setUp(self) -> None:
        super().setUp()
        for name in ("python3", "npm", "go", "mvn", "shellcheck", "ruby", "cargo", "clang-tidy-22"):
            self.stub(name, "")
        for name in CLIENTS:
            self.stub(name, f'[[ "$1" != lint ]] || echo linted {name}', self.root / "scripts/clients")
        for name in DEPENDENTS:
            self.write(name, "first")
        self.base = self.commit()
        self.bash("git remote add origin . && git fetch --quiet origin && git remote set-head origin main")
        self.bash("git switch --quiet --create change")
        self.write("README.md", "changed")
        self.commit()

    def linted(self, **variables: str) -> set[str]:
        """Returns the selected lints that ran, and checks that the others are listed."""
        self.output = self.bash(LINTS, 0, **variables)
        linted = {line.split()[1] for line in self.output.splitlines() if line.startswith("linted ")}
        self.assertIn("Ruby", linted)
        self.assertEqual(self.output.count("left to the long tier"), len(ALL - linted), self.output)
        return linted & ALL

    def test_each_file_selects_the_lints_that_depend_on_it(self) -> None:
        for name, lints in DEPENDENTS.items():
            with self.subTest(name):
                self.assertTrue((ROOT / name).exists())
                self.write(name, "second")
                linted = self.linted()
                self.write(name, "first")
                self.assertEqual(linted, lints)

    def test_lints_that_are_left_out_are_listed_and_are_no_skips_with_ci(self) -> None:
        self.assertEqual(self.linted(CI="true"), set())
        self.assertIn(f"the lint of C++, whose inputs are the same as in {self.base[:10]}", self.output)
        self.assertEqual(len(self.take_calls("shellcheck")), 1)
        self.assertEqual(self.take_calls("java"), ["build"])

    def test_committed_untracked_and_deleted_files_count(self) -> None:
        self.write("tests/suite.py", "second")
        self.commit()
        self.write("kv-client/java/src/New.java", "")
        (self.root / "kv-raft/env/.clang-tidy").unlink()
        self.assertEqual(self.linted(), {"Python", "java", "C++"})

    def test_later_changes_of_the_target_branch_do_not_count(self) -> None:
        self.bash("git switch --quiet main")
        self.write("tests/suite.py", "second")
        self.commit()
        self.bash("git switch --quiet change")
        self.assertEqual(self.linted(TEST_BASE="main"), set())

    def test_the_upstream_branch_is_the_base_without_a_default_branch(self) -> None:
        self.bash("git remote remove origin && git branch --quiet --set-upstream-to main")
        self.assertEqual(self.linted(), set())

    def test_all_lints_run_without_a_base(self) -> None:
        self.assertEqual(self.linted(TEST_BASE="none"), ALL)
        self.bash("git remote remove origin")
        self.assertEqual(self.linted(), ALL)

    def test_all_lints_run_in_a_clean_checkout_of_the_base(self) -> None:
        self.bash("git switch --quiet main")
        self.assertEqual(self.linted(), ALL)
        self.write("tests/suite.py", "second")
        self.assertEqual(self.linted(), {"Python"})

    def test_the_long_tier_runs_all_lints(self) -> None:
        self.assertEqual(self.linted(TEST_TIER="long", TEST_BASE="main"), ALL)

    def test_an_unknown_base_is_refused(self) -> None:
        self.assertIn("TEST_BASE must name a branch or commit", self.bash(LINTS, 1, TEST_BASE="mian"))

    def test_a_finding_fails_its_stage(self) -> None:
        self.stub("java", '[[ "$1" != lint ]]', self.root / "scripts/clients")
        self.assertNotIn("SKIPPED", self.bash(LINTS, 1))
        self.write("tests/suite.py", "second")
        self.bash("install_python() { :; }; lint_ruby() { :; }; lint_python() { false; true; }; stage_scripts", 1)
