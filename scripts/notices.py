"""Prints the licences and notices of the third-party components that scripts/sbom.py lists.

    python scripts/notices.py

The texts come from the crates' sources and from the Rust toolchain. Texts that differ only in white space are printed
once.
"""

import html
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from sbom import Json, Library, Workspace, output, rust_std

INTRODUCTION = """\
Third-party notices for kv-node and kvctl

The programs contain the components below. Each entry has a name, a version, an SPDX licence expression, and the numbers
of its texts, which follow the list. Where a component offers the GPL as an option, kv uses it under another option.
The file LICENSE covers kv's own code.
"""
RULE = "=" * 120
NOTICE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice|authors|patents", re.IGNORECASE)
# The licences that the standard library's copyright file names for Rust's own code, without quoting them.
STANDARD_LIBRARY_LICENSES = ("Apache-2.0", "MIT", "BSD-2-Clause", "Unicode-3.0")


@dataclass(frozen=True)
class Entry:
    """A component of the SBOM, and its texts with their labels."""

    component: Json
    texts: list[tuple[str, str]]
    remarks: tuple[str, ...] = ()


def read(file: Path) -> str:
    if not file.is_file():
        sys.exit(f"{file} is missing: use a Rust toolchain from rustup, or update BUNDLED in scripts/sbom.py")
    return file.read_text(encoding="utf-8-sig")


def license_of(component: Json) -> str:
    return str(component["licenses"][0]["expression"])


def copyright_comments(file: Path) -> str:
    """The comments of a C or C++ file that state its copyright."""
    comments = re.findall(r"/\*.*?\*/|(?:^//[^\n]*\n)+", read(file), re.DOTALL | re.MULTILINE)
    notices = [comment for comment in comments if re.search(r"copyright \(c\)|disclaims copy", comment, re.IGNORECASE)]
    if not notices:
        sys.exit(f"{file} has no copyright comment: update BUNDLED in scripts/sbom.py")
    return "\n".join(notices)


def library_entry(workspace: Workspace, component: Json, library: Library) -> Entry:
    texts = []
    for path in library.notices:
        file = workspace.source(path)
        texts.append((path, copyright_comments(file) if file.suffix in {".h", ".cc"} else read(file)))
    return Entry(component, texts, (library.remark,) if library.remark else ())


def crate_entry(component: Json, package: Json, toolchain: Path) -> Entry:
    root = Path(package["manifest_path"]).parent
    # Notices below src belong to copied Rust code. Other directories hold bundled libraries, which have own entries.
    candidates = sorted([*root.iterdir(), *root.glob("src/**/*"), *root.glob("LICENSES/*")])
    files = [
        file
        for file in candidates
        if file.is_file() and file.suffix != ".rs" and NOTICE_FILE.search(str(file.relative_to(root)))
    ]
    if files:
        return Entry(component, [(str(file.relative_to(root)), read(file)) for file in files])
    expression = license_of(component)
    standard = [toolchain / f"licenses/{option}.txt" for option in expression.split(" OR ")]
    texts = [(f"standard text of {file.stem}", read(file)) for file in standard if file.is_file()]
    if not texts or " AND " in expression:
        sys.exit(f"{root} has no licence file, and {toolchain} has no text for {expression}: extend scripts/notices.py")
    remarks = (
        "The crate's package has no licence file. The licence, authors and repository are from its manifest.",
        f"Authors: {', '.join(package['authors']) or 'not stated'}",
        f"Repository: {package['repository'] or 'not stated'}",
    )
    return Entry(component, texts, remarks)


def standard_library_entry(toolchain: Path) -> Entry:
    """The toolchain's copyright page also covers the library's dependencies, and quotes their licences in <pre>."""
    parts = re.split(r"<pre>(.*?)</pre>", read(toolchain / "COPYRIGHT-library.html"), flags=re.DOTALL)
    texts = [(f"standard text of {id_}", read(toolchain / f"licenses/{id_}.txt")) for id_ in STANDARD_LIBRARY_LICENSES]
    for markup, quoted in zip(parts[::2], [*parts[1::2], ""], strict=True):
        lines = [line.strip() for line in html.unescape(re.sub(r"<[^>]*>", "", markup)).splitlines() if line.strip()]
        texts.append(("\n    ".join(lines), html.unescape(quoted)))
    return Entry(rust_std(), texts)


def entries() -> Iterator[Entry]:
    workspace = Workspace()
    toolchain = Path(output("rustc", "--print=sysroot").strip(), "share/doc/rust")
    for crate in sorted(workspace.linked):
        package = workspace.packages[crate]
        # The workspace's own crates have no source.
        if package["source"]:
            yield crate_entry(workspace.crate(crate), package, toolchain)
        for library, component in workspace.bundled(crate).items():
            yield library_entry(workspace, component, library)
    yield standard_library_entry(toolchain)


def render(listed: list[Entry]) -> str:
    numbers: dict[str, int] = {}
    index, appendix = [INTRODUCTION], []
    for entry in listed:
        index.append(f"{entry.component['name']} {entry.component['version']}: {license_of(entry.component)}")
        index += [f"    {remark}" for remark in entry.remarks]
        for label, text in entry.texts:
            words = " ".join(text.split())
            if words and words not in numbers:
                numbers[words] = len(numbers) + 1
                appendix += [RULE, f"Text {numbers[words]}", RULE, text.strip("\n").rstrip(), ""]
            index.append(f"    {label}: text {numbers[words]}" if words else f"    {label}".rstrip())
        index.append("")
    return "\n".join(index + appendix)


if __name__ == "__main__":
    if len(sys.argv) != 1:
        sys.exit(__doc__)
    sys.stdout.buffer.write(render(list(entries())).encode())
