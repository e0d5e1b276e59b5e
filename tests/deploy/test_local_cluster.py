"""A package's scripts/cluster chooses the right programs, and suggests commands that work.

tests/tests/operations/local_cluster.rs tests the script's commands in a clone.
"""

import os
import shutil
import tempfile
import unittest
from pathlib import Path

from nodes import BINARIES, GATE_SETTINGS, ROOT, run, until
from ports import base_port_variables, spare_port

SCRIPTS = ("scripts/cluster", "scripts/lib/common.sh", "scripts/lib/nodes.sh")
SPECIAL_NAME = "a b 'c' \"d\" $e `f` !g \\"


class LocalCluster(unittest.TestCase):
    """Each test has its own cluster, and packages with links to the programs under test."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-"))).resolve()
        self.env = base_port_variables()
        self.env |= GATE_SETTINGS | {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        self.env |= {"KV_HOME": str(self.directory / "home"), "KV_DEFAULT_SHARDS": "1"}
        self.addCleanup(self.cluster, ROOT, "wipe")

    def package(self, name: str) -> Path:
        """Lays out the scripts and the programs as the archive does."""
        package = self.directory / name
        (package / "scripts/lib").mkdir(parents=True)
        for script in SCRIPTS:
            shutil.copy(ROOT / script, package / script)
        (package / "bin").mkdir()
        for program in ("kv-node", "kvctl"):
            (package / "bin" / program).symlink_to(BINARIES / program)
        return package

    def cluster(self, package: Path, *arguments: str, **variables: str) -> str:
        return run(package / "scripts/cluster", *arguments, env=self.env | variables)

    def restart(self, package: Path, **variables: str) -> Path:
        """Restarts node 1, and returns the package whose program it then runs."""
        self.cluster(package, "kill", "1")
        self.cluster(package, "start", "1", **variables)
        pid = Path(self.env["KV_HOME"], "node1/pid").read_text().strip()
        return Path(Path(f"/proc/{pid}/cmdline").read_text().split("\0")[0]).parents[1]

    def test_suggested_commands_work_with_special_characters_in_paths(self) -> None:
        package = self.package(SPECIAL_NAME)
        self.env["KV_HOME"] = str(package / "home")
        suggested = self.cluster(package, "up", "--nodes=1", "--secure").split("Next:\n")[1].splitlines()
        lines = [line for line in suggested if line.startswith(("  export ", "  kvctl cluster-secret ", "  kvctl put"))]
        # An interactive shell also expands history.
        script = "\n".join(["set -e -o history -H", 'cd "$HOME"', *lines, "echo", "command -v kvctl"])
        output = run("bash", env=self.env, stdin=script)
        self.assertEqual(output.splitlines()[-2:], ["hello", f"{package}/bin/kvctl"])
        self.assertIn("BEGIN CERTIFICATE", (self.directory / "ca.pem").read_text())

    def test_up_shows_the_etcd_port_only_if_it_is_open(self) -> None:
        package, port = self.package("kv"), spare_port()
        shown = self.cluster(package, "up", "--nodes=1", KV_BASE_ETCD_PORT=str(port - 1))
        self.assertIn(f"  etcd 127.0.0.1:{port}", shown)
        self.assertIn("etcdserver", run("curl", "-sS", f"http://127.0.0.1:{port}/version"))
        self.cluster(package, "kill", "1")
        self.assertNotIn("  etcd ", self.cluster(package, "up", "--nodes=1", KV_BASE_ETCD_PORT=""))

    def test_a_moved_or_newer_package_starts_its_own_programs(self) -> None:
        package = self.package("old")
        self.assertIn(f'  export PATH="{package}/bin:$PATH"\n', self.cluster(package, "up", "--nodes=1"))
        moved = package.rename(self.directory / "moved")
        self.assertEqual(self.restart(moved), moved)
        until(lambda: self.cluster(moved, "status"))
        newer = self.package("newer")
        self.assertEqual(self.restart(newer), newer)

    def test_kv_binaries_of_up_overrides_the_package_while_the_directory_exists(self) -> None:
        package, chosen, other = map(self.package, ("package", "chosen", "other"))
        self.cluster(package, "up", "--nodes=1", KV_BINARIES=str(chosen / "bin"))
        self.assertEqual(self.restart(package, KV_BINARIES=str(other / "bin")), other)
        self.assertEqual(self.restart(package), chosen)
        shutil.rmtree(chosen)
        with self.assertRaisesRegex(AssertionError, "missing from .*/chosen/bin, which the last up used"):
            self.cluster(ROOT, "status")
        self.assertEqual(self.restart(package), package)

    def test_help_says_that_only_a_clone_builds(self) -> None:
        lines = self.cluster(self.package("package"), "help").splitlines()
        (about_building,) = (line for line in lines if "build" in line)
        self.assertIn("In a clone, up installs dependencies and builds", about_building)

    def test_killing_a_node_is_suggested_only_if_a_quorum_would_remain(self) -> None:
        package = self.package("package")
        for nodes in ("1", "2"):
            self.assertNotIn("scripts/cluster kill", self.cluster(package, "up", "--nodes", nodes))
            # The default keyspace gets no replicas on the new nodes.
            self.assertNotIn("scripts/cluster kill", self.cluster(package, "up", "--nodes=3"))
            self.cluster(package, "wipe")
        self.assertIn("  scripts/cluster kill 1        # writes continue\n", self.cluster(package, "up"))
        self.cluster(package, "pause", "3")
        self.assertNotIn("scripts/cluster kill", self.cluster(package, "up"))
