"""Each client package is installed in a new project, and runs its README's first program and its cookbook.

The programs come from the release's archive, and the nodes from its Debian package.
"""

import re
import shutil
import tempfile
import unittest
from pathlib import Path

from containers import services
from new_user import MANUAL, VERSION, NewUser, code_block, code_blocks, package
from nodes import ROOT, Node, cluster_of, kvctl, run
from ports import grpc_port
from recipes import recipes


class ClientPackages(NewUser):
    """The first program of each README moves 10 from ann to bob."""

    archive: Path
    nodes: list[Node]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster_of(services))
        cls.archive = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        run("tar", "--extract", "--strip-components=1", "-f", package("kv-*-linux-*.tar.gz"), "-C", cls.archive)

    def install(self, client: str) -> None:
        self.follow(code_block(MANUAL, "sh", client))

    def from_readme(self, readme: str, language: str, heading: str = "") -> str:
        return code_block(self.archive / "kv-client" / readme, language, heading)

    def write_program(self, path: str, readme: str, language: str) -> None:
        program = self.from_readme(readme, language)
        program, count = re.subn(r"127\.0\.0\.1:\d+", f"{self.nodes[0].host}:{grpc_port()}", program)
        self.assertGreater(count, 0, "the program names no node")
        self.write(path, program)

    def assert_transfers(self, command: str) -> None:
        kvctl(self.nodes, "put", "ann", "70")
        kvctl(self.nodes, "put", "bob", "5")
        self.assertIn("ann has 60\n", self.shell(command))
        self.assertEqual(kvctl(self.nodes, "get", "bob").strip(), "15")

    def assert_cookbook_runs(self, client: str) -> None:
        """The manual's second block for a client prepares the cookbook, and its last line runs the recipe `queue`."""
        *preparation, command = code_blocks(MANUAL, "sh", client)[1].splitlines()
        self.assertIn("queue", command)
        self.env["ARCHIVE"] = str(self.archive)
        self.env["KV_ENDPOINTS"] = ",".join(f"{node.host}:{grpc_port()}" for node in self.nodes)
        self.shell("\n".join(preparation))
        for name, shown in recipes(self.archive):
            with self.subTest(recipe=name):
                self.assertEqual(self.shell(command.replace("queue", name)), shown)

    @unittest.skipUnless(shutil.which("cargo"), "needs cargo")
    def test_rust(self) -> None:
        # Later runs compile only the package's own crates.
        self.env |= {"CARGO_TARGET_DIR": str(ROOT / "target/new-user"), "CARGO_PROFILE_DEV_DEBUG": "false"}
        self.shell("cargo init --name transfer --vcs none")
        self.install("Rust")
        self.assertIn(f'version = "{VERSION}"', self.shell("grep kv-client Cargo.toml"))
        self.write_program("src/main.rs", "README.md", "rust")
        self.assert_transfers("cargo run")
        self.assert_cookbook_runs("Rust")

    def test_python(self) -> None:
        self.activate_virtual_environment()
        self.install("Python")
        self.write_program("transfer.py", "python/README.md", "python")
        self.assert_transfers("python -I transfer.py")
        self.assert_cookbook_runs("Python")

    @unittest.skipUnless(shutil.which("npm"), "needs npm")
    def test_typescript(self) -> None:
        self.shell("npm init --yes")
        self.install("TypeScript")
        self.assertTrue((self.directory / "node_modules/kv-client/dist/index.d.ts").is_file())
        self.write_program("transfer.mjs", "typescript/README.md", "js")
        self.assert_transfers("node transfer.mjs")
        self.assert_cookbook_runs("TypeScript")

    @unittest.skipUnless(shutil.which("go"), "needs Go")
    def test_go(self) -> None:
        # With this flag, the build cache serves a project in any directory.
        self.env["GOFLAGS"] = self.env.get("GOFLAGS", "") + " -trimpath"
        self.shell("go mod init transfer")
        self.write_program("main.go", "go/README.md", "go")
        self.install("Go")
        self.assert_transfers("go run .")
        self.assert_cookbook_runs("Go")

    @unittest.skipUnless(shutil.which("mvn"), "needs Maven")
    def test_java(self) -> None:
        # Short-lived JVMs need less CPU time without the optimising compiler.
        self.env["JAVA_TOOL_OPTIONS"] = self.env.get("JAVA_TOOL_OPTIONS", "") + " -XX:TieredStopAtLevel=1"
        self.env["MAVEN_OPTS"] = self.env.get("MAVEN_OPTS", "") + f" -Dmaven.repo.local={self.directory}/repository"
        self.install("Java")
        self.write("pom.xml", self.from_readme("java/README.md", "xml"))
        self.write_program("src/main/java/Transfer.java", "java/README.md", "java")
        self.assert_transfers(self.from_readme("java/README.md", "sh", "Quick start"))
        self.assert_cookbook_runs("Java")
