"""The GitHub workflows, the SBOM and the check for failpoints in packages keep up with the project."""

import json
import shutil
import sys
import unittest

import yaml

from nodes import BINARIES, ROOT, run
from tiers import long_tier

WORKFLOWS = ROOT / ".github/workflows"


class Automation(unittest.TestCase):
    """The packages of a release are checked in tests/release."""

    def test_the_workflow_runs_every_part_of_the_long_tier(self) -> None:
        script = 'source "$0/common.sh" && source "$0/suites.sh" && echo "${PROOF_PARTS[@]}"'
        parts = run("bash", "-c", script, ROOT / "scripts/lib").split()
        job = yaml.safe_load((WORKFLOWS / "ci.yaml").read_text())["jobs"]["long-tier"]
        self.assertCountEqual(job["strategy"]["matrix"]["part"], parts)

    @long_tier("needs actionlint")
    @unittest.skipUnless(shutil.which("actionlint"), "needs actionlint")
    def test_the_workflows_pass_actionlint(self) -> None:
        run("actionlint", *WORKFLOWS.iterdir())

    def test_the_sbom_knows_every_crate_that_compiles_c(self) -> None:
        sbom = json.loads(run(sys.executable, ROOT / "scripts/sbom.py", "0.1.0", BINARIES))
        versions = {component["name"]: component["version"] for component in sbom["components"]}
        self.assertEqual(versions["rocksdb"], versions["librocksdb-sys"].split("+")[1])

    def test_every_linked_component_has_a_licence_text_for_the_notices(self) -> None:
        self.assertRegex(run(sys.executable, "-B", ROOT / "scripts/notices.py"), r"\nrocksdb [\d.]+: ")

    def test_a_local_build_is_not_packed_because_it_contains_failpoints(self) -> None:
        version = run(BINARIES / "kv-node", "--version").split()[1]
        script = 'for name in common suites server-packages; do source "$0/$name.sh"; done'
        script += '; gather() { exit; }; VERSION="$1" pack_server'
        with self.assertRaisesRegex(AssertionError, "kv-node is a local build, which contains failpoints"):
            run("bash", "-c", script, ROOT / "scripts/lib", version)
