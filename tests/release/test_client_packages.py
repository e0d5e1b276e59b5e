"""Each client package is installed in a new project, and runs its README's first program against the released nodes."""

import re
import shutil
import unittest

from containers import ROOT, Node, cluster_of, kvctl, services
from new_user import VERSION, NewUser, code_block
from ports import GRPC_PORT

CLIENTS = ROOT / "kv-client"


class ClientPackages(NewUser):
    """All programs move 10 from ann to bob."""

    nodes: list[Node]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster_of(services))

    def write_program(self, path: str, readme: str, language: str) -> None:
        program = code_block(CLIENTS / readme, language)
        program, count = re.subn(r"127\.0\.0\.1:\d+", f"{self.nodes[0].host}:{GRPC_PORT}", program)
        self.assertGreater(count, 0, "the program names no node")
        self.write(path, program)

    def assert_transfers(self, command: str) -> None:
        kvctl(self.nodes, "put", "ann", "70")
        kvctl(self.nodes, "put", "bob", "5")
        self.assertIn("ann has 60\n", self.shell(command))
        self.assertEqual(kvctl(self.nodes, "get", "bob").strip(), "15")

    @unittest.skipUnless(shutil.which("cargo"), "needs cargo")
    def test_rust(self) -> None:
        # Later runs compile only the package's own crates.
        self.env |= {"CARGO_TARGET_DIR": str(ROOT / "target/new-user"), "CARGO_PROFILE_DEV_DEBUG": "false"}
        self.shell("cargo init --name transfer --vcs none")
        self.install("Rust")
        self.assertIn(f'version = "{VERSION}"', self.shell("grep kv-client Cargo.toml"))
        self.write_program("src/main.rs", "README.md", "rust")
        self.assert_transfers("nice cargo run")

    def test_python(self) -> None:
        self.activate_virtual_environment()
        self.install("Python")
        self.write_program("transfer.py", "python/README.md", "python")
        self.assert_transfers("python -I transfer.py")

    @unittest.skipUnless(shutil.which("npm"), "needs npm")
    def test_typescript(self) -> None:
        self.shell("npm init --yes")
        self.install("TypeScript")
        self.assertTrue((self.directory / "node_modules/kv-client/dist/index.d.ts").is_file())
        self.write_program("transfer.mjs", "typescript/README.md", "js")
        self.assert_transfers("node transfer.mjs")

    @unittest.skipUnless(shutil.which("go"), "needs Go")
    def test_go(self) -> None:
        self.shell("go mod init transfer")
        self.write_program("main.go", "go/README.md", "go")
        self.install("Go")
        self.assert_transfers("go run -trimpath .")

    @unittest.skipUnless(shutil.which("mvn"), "needs Maven")
    def test_java(self) -> None:
        options = f" -XX:TieredStopAtLevel=1 -Dmaven.repo.local={self.directory}/repository"
        self.env["MAVEN_OPTS"] = self.env.get("MAVEN_OPTS", "") + options
        self.install("Java")
        self.write("pom.xml", code_block(CLIENTS / "java/README.md", "xml"))
        self.write_program("src/main/java/Transfer.java", "java/README.md", "java")
        self.assert_transfers(code_block(CLIENTS / "java/README.md", "sh", "Quick start"))
