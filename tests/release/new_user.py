"""A user who has only the files of a release, in the directory KV_PACKAGES, and follows the manual."""

import os
import re
import subprocess
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path

from containers import ROOT

PACKAGES = Path(os.environ["KV_PACKAGES"]).resolve()
VERSION: str = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# The slowest command compiles the Rust client with its dependencies.
COMMAND_TIMEOUT_SECONDS = 3600


def code_block(page: Path, language: str, heading: str = "") -> str:
    """The page's first code block in a language, after the first heading that contains this text."""
    found = re.search(rf"^#+ [^\n]*{heading}.*?^```{language}\b[^\n]*\n(.*?)^```", page.read_text(), re.M | re.S)
    assert found, f"{page} has no {language} block after a heading with {heading!r}"
    return found[1]


def package(pattern: str) -> Path:
    (file,) = PACKAGES.glob(pattern)
    return file


class NewUser(unittest.TestCase):
    """Each test has an empty working directory, and none of the caller's settings of kv."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
        self.env["RELEASE"] = str(PACKAGES)

    def shell(self, commands: str, exit_code: int = 0) -> str:
        ran = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", commands],
            cwd=self.directory,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        self.assertEqual(ran.returncode, exit_code, f"{commands}\n{ran.stdout}{ran.stderr}")
        return ran.stdout

    def install(self, heading: str) -> None:
        """Runs the manual's commands for a package, and keeps the variables that they export."""
        commands = code_block(ROOT / "docs/releases.md", "sh", heading)
        variables = self.shell(f"{{ {commands} }} >&2; env -0").split("\0")[:-1]
        self.env = dict(variable.split("=", 1) for variable in variables)
        self.directory = Path(self.env["PWD"])

    def write(self, path: str, text: str) -> None:
        (self.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / path).write_text(text)

    def activate_virtual_environment(self) -> None:
        self.shell(f"'{sys.executable}' -m venv venv")
        self.env["PATH"] = f"{self.directory}/venv/bin:{self.env['PATH']}"
