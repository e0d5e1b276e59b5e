"""The build under test, and the location of the records of released versions.

Not here: running nodes (cluster).
"""

import os
import subprocess
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

KIT = Path(__file__).resolve().parent.parent
ROOT = KIT.parent.parent

# One directory for each release, named by its short commit hash.
RELEASES = KIT / "releases"

# The subject of a check, and its faults. An empty list means that the check passed.
Finding = tuple[str, list[str]]

# Longer than any command takes on a busy machine.
COMMAND_SECONDS = 600

# How long a check waits for a condition before it reports a hang.
HANG_SECONDS = 60

IS_LONG_TIER = os.environ.get("TEST_TIER") == "long"


@dataclass(frozen=True)
class Version:
    """The binaries of a build of this source tree."""

    binaries: Path

    @classmethod
    def chosen(cls, options: Namespace) -> Self:
        """The build that the options of `parser` select."""
        version = cls(options.binaries.resolve())
        for name in ("kv-node", "kvctl"):
            if not (version.binaries / name).exists():
                sys.exit(f"{version.binaries / name} is missing: build it, or name another directory with --binaries")
        return version

    def program(self, name: str) -> Path:
        """A program of the package kv-compat."""
        if not (self.binaries / name).exists():
            raise RuntimeError(f"{self.binaries / name} is missing: build the binaries of the whole workspace")
        return self.binaries / name

    def run(
        self,
        line: str,
        variables: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        text: str | None = None,
        seconds: float = COMMAND_SECONDS,
    ) -> subprocess.CompletedProcess[str]:
        """Runs a shell command in `cwd`, by default the source tree, with `text` as its input."""
        command, environment = ["bash", "-c", line], self.environment(variables or {})
        return subprocess.run(
            command,
            env=environment,
            cwd=cwd or ROOT,
            input=text,
            capture_output=True,
            text=True,
            timeout=seconds,
        )

    def environment(self, variables: Mapping[str, str]) -> dict[str, str]:
        """The environment of a command, without the caller's KV_ variables."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
        path = f"{self.binaries}:{os.environ['PATH']}"
        return inherited | {"PATH": path, "RUST_BACKTRACE": "0"} | dict(variables)


def records(pattern: str) -> Iterator[tuple[str, Path]]:
    """The files that match the pattern in any release, each with its release's name. There must be at least one."""
    files = sorted(RELEASES.glob(f"*/{pattern}"))
    if not files:
        raise RuntimeError(f"no release in {RELEASES} has {pattern}")
    for file in files:
        yield file.relative_to(RELEASES).parts[0], file


def skip(check: str, missing: str) -> None:
    """Reports that a check cannot run on this machine, which is an error with CI=true."""
    line = f"compat {check}: {missing}"
    if os.environ.get("CI") == "true":
        raise RuntimeError(f"CI=true allows no skipped test: {line}")
    print(f"SKIPPED {line}", flush=True)
    if skips := os.environ.get("TEST_SKIPS"):
        with Path(skips).open("a") as file:
            file.write(f"{line}\n")


def parser(name: str, description: str | None) -> ArgumentParser:
    """The options that `Version.chosen` takes."""
    options = ArgumentParser(f"tests/compat/{name}", description=description)
    binaries = build_folder() / "debug"
    options.add_argument("--binaries", type=Path, default=binaries, help="directory of kv-node and kvctl (%(default)s)")
    return options


def build_folder() -> Path:
    """The target directory, which scripts/lib/common.sh chooses."""
    return Path(os.environ["CARGO_TARGET_DIR"])
