"""Programs that read and assign the public types of a release's clients compile against today's clients.

A release has programs only for the types that it added or changed, because those of earlier releases stay.

Not here: programs that run (cookbook).
"""

import re
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from cookbook import COMPILERS, BuildError, add_rust_target, build, build_client
from version import Finding, Version, records

# In the directory of a release: a directory for each language.
TYPES = "types"


@dataclass(frozen=True)
class Exports:
    """Where a client declares its public types."""

    # Pathspecs of git.
    files: list[str]
    # A pattern whose group has the names of one or more types.
    declaration: str


EXPORTS = {
    "rust": Exports(["kv-client/src/lib.rs"], r"^pub use ([^;]*);"),
    "python": Exports(["kv-client/python/src/kv_client/__init__.py"], r"^__all__ = \[([^]]*)\]"),
    "typescript": Exports(
        ["kv-client/typescript/src/index.ts", "kv-client/typescript/src/data.ts"],
        r"^export (?:type |interface )?(\{[^}]*\}|\w+)",
    ),
    "go": Exports([":(glob)kv-client/go/*.go", ":!*_test.go"], r"^type (\w+)"),
    "java": Exports(["kv-client/java/src/main/java"], r"^public [a-z ]*(?:class|interface|record|enum) (\w+)"),
}

TYPE_NAME = re.compile(r"\b[A-Z][a-z]\w*")


def check(language: str, version: Version) -> Iterator[Finding]:
    if not build_client(language, version, f"{TYPES}-{language}"):
        return
    for release, sources in records(f"{TYPES}/{language}"):
        faults = []
        with tempfile.TemporaryDirectory(prefix="kv-compat-") as scratch:
            try:
                COMPILERS[language](version, Path(shutil.copytree(sources, Path(scratch) / f"{TYPES}-{release}")))
            except BuildError as error:
                faults = str(error).splitlines()
        yield f"{release}: compiles", faults


def record(version: Version, release: Path) -> None:
    """Fails unless the programs of this release and the others name every type that its clients export."""
    lacking = []
    for language, exports in EXPORTS.items():
        source = build(version, ["git", "grep", "-h", "", release.name, "--", *exports.files])
        exported = set(TYPE_NAME.findall(" ".join(re.findall(exports.declaration, source, re.M))))
        if not exported:
            raise RuntimeError(f"found no public type of the {language} client: correct EXPORTS in {__file__}")
        programs = "\n".join(file.read_text() for _, file in records(f"{TYPES}/{language}/*"))
        if names := sorted(exported - set(TYPE_NAME.findall(programs))):
            lacking.append(f"{language}: {', '.join(names)}")
    if lacking:
        raise RuntimeError(f"add programs to {release / TYPES} that read and assign these types: {'; '.join(lacking)}")
    add_rust_target(release, TYPES)
