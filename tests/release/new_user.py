"""A user who has only the files of a release, in the directory KV_PACKAGES, and follows the manual."""

import os
import re
import subprocess
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path

from nodes import ROOT

PACKAGES = Path(os.environ["KV_PACKAGES"]).resolve()
VERSION: str = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# The slowest command is `cargo install`, which compiles both programs.
COMMAND_TIMEOUT_SECONDS = 4 * 3600
MANUAL = ROOT / "docs/develop/clients.md"


def code_blocks(page: Path, language: str, heading: str = "") -> list[str]:
    """The page's code blocks in a language, from the first heading that starts with this text."""
    _, rest = re.split(rf"^#+ {heading}", page.read_text(), maxsplit=1, flags=re.MULTILINE)
    return re.findall(rf"^```{language}\b[^\n]*\n(.*?)^```", rest, re.MULTILINE | re.DOTALL)


def code_block(page: Path, language: str, heading: str = "") -> str:
    return code_blocks(page, language, heading)[0]


def package(pattern: str) -> Path:
    (file,) = PACKAGES.glob(pattern)
    return file


class NewUser(unittest.TestCase):
    """Each test has an empty working directory, and none of the caller's settings of kv."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
        self.env["RELEASE"] = str(PACKAGES)
        # The prefix of each command, with which it enters a sandbox.
        self.sandbox: list[str] = []

    def shell(self, commands: str, exit_code: int = 0) -> str:
        result = subprocess.run(
            [*self.sandbox, "env", f"--chdir={self.directory}", "bash", "-euo", "pipefail", "-c", commands],
            stdin=subprocess.DEVNULL,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        self.assertEqual(result.returncode, exit_code, f"{commands}\n{result.stdout}{result.stderr}")
        return result.stdout

    def follow(self, commands: str) -> None:
        """Runs commands of the manual, and keeps their working directory and the variables that they export."""
        variables = self.shell(f"{{ {commands} }} >&2; env -0").split("\0")[:-1]
        self.env = dict(variable.split("=", 1) for variable in variables)
        self.directory = Path(self.env["PWD"])

    def write(self, path: str, text: str) -> None:
        (self.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / path).write_text(text)

    def activate_virtual_environment(self) -> None:
        self.shell(f"'{sys.executable}' -m venv venv")
        self.env["PATH"] = f"{self.directory}/venv/bin:{self.env['PATH']}"
