"""A repository with copies of the project's scripts, in which tests replace other programs by stubs."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from tiers import HANG_SECONDS

ROOT = Path(__file__).resolve().parents[2]
# The only real programs on the PATH, so that no script can reach a registry or start a compiler.
PROGRAMS = """awk basename bash cat chmod cmp cp cut date dirname env find flock git grep gzip head id install ln mkdir
    mktemp mv nproc readlink realpath rm sed seq sha256sum shuf sleep sort tail tar tee timeout touch tr uname wc
    xargs""".split()  # noqa: SIM905
GIT = "git -c user.name=test -c user.email=test@localhost"


class ScriptSandbox(unittest.TestCase):
    """Each test has its own checkout, cache and PATH."""

    def setUp(self) -> None:
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.programs = self.home / "bin"
        self.programs.mkdir()
        self.allow(*PROGRAMS)
        # common.sh adds the usual directory of Go to a PATH without it.
        self.stub("go", "exit 1")
        self.root = self.checkout("checkout")
        self.tools = self.home / ".cache/kv/tools"

    def checkout(self, name: str) -> Path:
        root = self.home / name
        shutil.copytree(ROOT / "scripts", root / "scripts")
        (root / ".gitignore").write_text("/target\n")
        return root

    def allow(self, *names: str) -> None:
        """Puts the machine's programs of these names on the PATH."""
        for name in names:
            if not (path := shutil.which(name)):
                self.skipTest(f"{name} is not installed")
            (self.programs / name).unlink(missing_ok=True)
            (self.programs / name).symlink_to(path)

    def stub(self, name: str, body: str, directory: Path | None = None) -> None:
        """Writes a program that records its arguments and then runs the body."""
        path = (directory or self.programs) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_text(f'#!{shutil.which("bash")}\necho "$*" >>"{self.home}/{name}.calls"\n{body}\n')
        path.chmod(0o755)

    def take_calls(self, name: str) -> list[str]:
        """Returns the arguments of each call of a stub since the last look."""
        log = self.home / f"{name}.calls"
        calls = log.read_text().splitlines() if log.exists() else []
        log.unlink(missing_ok=True)
        return calls

    def write(self, name: str, text: str, root: Path | None = None) -> None:
        path = (root or self.root) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def start(self, script: str, root: Path | None = None, **variables: str) -> subprocess.Popen[str]:
        """Starts bash with the libraries of the gate."""
        libraries = 'set -euo pipefail; for name in common suites lints; do source "scripts/lib/$name.sh"; done'
        process = subprocess.Popen(
            [self.programs / "bash", "-c", f"{libraries}\n{script}"],
            cwd=root or self.root,
            env={"PATH": os.fspath(self.programs), "HOME": os.fspath(self.home), **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.addCleanup(process.kill)
        return process

    def finish(self, process: subprocess.Popen[str], exit_code: int = 0) -> str:
        """Returns both outputs."""
        output, _ = process.communicate(timeout=HANG_SECONDS)
        self.assertEqual(process.returncode, exit_code, output)
        return output

    def bash(self, script: str, exit_code: int = 0, **variables: str) -> str:
        return self.finish(self.start(script, self.root, **variables), exit_code)

    def commit(self) -> str:
        """Commits all files, and returns the commit."""
        self.bash(f"git init --quiet --initial-branch=main && git add . && {GIT} commit --quiet --message change")
        return self.bash("git rev-parse HEAD").strip()
