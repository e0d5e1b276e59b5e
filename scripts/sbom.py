"""Prints the software bill of materials of kv-node and kvctl, as CycloneDX 1.6 JSON.

    python scripts/sbom.py VERSION DIRECTORY_OF_THE_PROGRAMS

It lists the crates that the programs link on this platform, the C and C++ libraries that those crates bundle, and
Rust's standard library. Tools that read Cargo.lock miss the bundled libraries, and include the crates of tests.
"""

import hashlib
import json
import re
import subprocess
import sys
import tomllib
import uuid
from collections import defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[1]
PROGRAMS = ("kv-node", "kvctl")

Json = dict[str, Any]


@dataclass(frozen=True)
class Library:
    """A C or C++ library whose source is part of a crate."""

    name: str
    # An SPDX expression; None if the crate's own covers the library.
    license: str | None
    # The files with its licence and notices, as CRATE/PATH. Of a source file, only copyright comments are used.
    notices: tuple[str, ...]
    # The file that states the version, as CRATE/PATH, and a pattern whose matches are the version's parts.
    version_file: str
    version_pattern: str = r"#define \w+_(?:MAJOR|MINOR|PATCH|RELEASE) +(\d+)"
    # A sentence for the third-party notices.
    remark: str = ""


# Every linked crate that compiles C or C++. An empty list means that it compiles only its own code.
BUNDLED = {
    "aws-lc-sys": [
        Library(
            "aws-lc",
            None,
            ("aws-lc-sys/aws-lc/LICENSE", "aws-lc-sys/aws-lc/third_party/fiat/LICENSE"),
            "aws-lc-sys/aws-lc/include/openssl/base.h",
            r'NUMBER_STRING "(.+)"',
        )
    ],
    "librocksdb-sys": [
        Library(
            "rocksdb",
            "(Apache-2.0 OR GPL-2.0-only) AND BSD-3-Clause",
            tuple(
                f"librocksdb-sys/rocksdb/{path}"
                for path in (
                    "db/db_impl/db_impl.cc",
                    "AUTHORS",
                    "LICENSE.Apache",
                    "LICENSE.leveldb",
                    "util/xxph3.h",
                    "utilities/transactions/lock/range/range_tree/lib/locktree/locktree.h",
                )
            ),
            "librocksdb-sys/rocksdb/include/rocksdb/version.h",
            remark="Where RocksDB offers a choice of licences, kv uses it under Apache-2.0.",
        ),
        Library(
            "xxhash", "BSD-2-Clause", ("librocksdb-sys/rocksdb/util/xxhash.h",), "librocksdb-sys/rocksdb/util/xxhash.h"
        ),
    ],
    "libsqlite3-sys": [
        Library(
            "sqlite",
            "blessing",
            ("libsqlite3-sys/sqlite3/sqlite3.h",),
            "libsqlite3-sys/sqlite3/sqlite3.h",
            r'SQLITE_VERSION +"(.+)"',
        )
    ],
    "lz4-sys": [Library("lz4", "BSD-2-Clause", ("lz4-sys/liblz4/lib/LICENSE",), "lz4-sys/liblz4/lib/lz4.h")],
    "mlua-sys": [
        Library("lua", "MIT", ("lua-src/lua-5.1.5/lua.h",), "lua-src/lua-5.1.5/lua.h", r'LUA_RELEASE\s+"Lua (.+)"')
    ],
    "tikv-jemalloc-sys": [
        Library(
            "jemalloc",
            "BSD-2-Clause",
            ("tikv-jemalloc-sys/jemalloc/COPYING",),
            "tikv-jemalloc-sys/Cargo.toml",
            r'version = ".+\+([\d.]+)',
        )
    ],
    "zstd-sys": [
        Library(
            "zstd",
            "BSD-3-Clause OR GPL-2.0-only",
            ("zstd-sys/zstd/LICENSE",),
            "zstd-sys/zstd/lib/zstd.h",
            remark="kv uses Zstandard under BSD-3-Clause.",
        )
    ],
    "cxx": [],
    "kv-env": [],
    "link-cplusplus": [],
    "uapi": [],
}
COMPILER_DRIVERS = {"cc", "cmake", "cxx-build"}


def output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def crate_graph(edges: str) -> dict[str, set[str]]:
    """The dependencies of each crate, as NAME@VERSION. `cargo metadata` would add the features that tests enable."""
    packages = [f"--package={program}" for program in PROGRAMS]
    tree = output("cargo", "tree", "--locked", "--prefix=depth", f"--edges={edges}", *packages)
    graph: dict[str, set[str]] = {}
    ancestors: list[str] = []
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.MULTILINE):
        crate = f"{name}@{version}"
        ancestors[int(depth) :] = [crate]
        graph.setdefault(crate, set())
        if len(ancestors) > 1:
            graph[ancestors[-2]].add(crate)
    return graph


def by_name_and_version(packages: list[Json]) -> dict[str, Json]:
    return {f"{package['name']}@{package['version']}": package for package in packages}


def component(ecosystem: str, name: str, version: str, license_expression: str) -> Json:
    purl = f"pkg:{ecosystem}/{name}@{quote(version)}"
    # Old crates write MIT/Apache-2.0.
    licenses = [{"expression": re.sub(r" ?/ ?", " OR ", license_expression)}]
    return {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl, "licenses": licenses}


def rust_std() -> Json:
    return component("generic", "rust-std", output("rustc", "--version").split()[1], "MIT OR Apache-2.0")


def sha256(digest: str) -> Json:
    return {"hashes": [{"alg": "SHA-256", "content": digest}]}


class Workspace:
    """What cargo knows about the crates of the programs."""

    def __init__(self) -> None:
        """Asks cargo, which downloads missing sources."""
        self.linked = crate_graph("normal,no-proc-macro")
        self.built = crate_graph("normal,build")
        metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1"))
        self.packages = by_name_and_version(metadata["packages"])
        self.locked = by_name_and_version(tomllib.loads((ROOT / "Cargo.lock").read_text())["package"])

    def crate(self, crate: str) -> Json:
        package = self.packages[crate]
        fields = package["name"], package["version"], package["license"]
        if checksum := self.locked[crate].get("checksum"):
            return component("cargo", *fields) | sha256(checksum)
        # pkg:cargo would identify an unrelated crate of the same name on crates.io.
        return component("generic/kv", *fields)

    def bundled(self, crate: str) -> dict[Library, Json]:
        package = self.packages[crate]
        compiles = any(self.packages[needed]["name"] in COMPILER_DRIVERS for needed in self.built[crate])
        if compiles and package["name"] not in BUNDLED:
            sys.exit(f"{crate} compiles C or C++: add the libraries that it bundles to BUNDLED in scripts/sbom.py")
        return {
            library: component("generic", library.name, self.version_of(library), library.license or package["license"])
            for library in BUNDLED.get(package["name"], [])
        }

    def source(self, crate_and_path: str) -> Path:
        name, path = crate_and_path.split("/", 1)
        (crate,) = (crate for crate in self.built if crate.startswith(f"{name}@"))
        return Path(self.packages[crate]["manifest_path"]).parent / path

    def version_of(self, library: Library) -> str:
        file = self.source(library.version_file)
        version = ".".join(re.findall(library.version_pattern, file.read_text()))
        if not re.fullmatch(r"\d+\.\d+\.\d+", version):
            sys.exit(f"found {version!r} as the version of {library.name} in {file}: update BUNDLED in scripts/sbom.py")
        return version


def bill_of_materials(version: str, binaries: Path) -> Json:
    workspace = Workspace()
    product = component("generic", "kv", version, "Apache-2.0") | {"type": "application"}
    standard_library = rust_std()
    components = [standard_library]
    dependencies = defaultdict[str, list[Json]](list)
    for crate, needed in workspace.linked.items():
        described = workspace.crate(crate)
        libraries = workspace.bundled(crate).values()
        dependencies[described["bom-ref"]] = [*map(workspace.crate, needed), *libraries]
        if described["name"] in PROGRAMS:
            digest = hashlib.sha256((binaries / described["name"]).read_bytes()).hexdigest()
            described |= {"type": "application"} | sha256(digest)
            dependencies[product["bom-ref"]].append(described)
            dependencies[described["bom-ref"]].append(standard_library)
        components += [described, *libraries]
    components.sort(key=lambda described: described["bom-ref"])
    references = [described["bom-ref"] for described in (product, *components)]
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid4().urn,
        "version": 1,
        "metadata": {"timestamp": datetime.now(UTC).isoformat(timespec="seconds"), "component": product},
        "components": components,
        "dependencies": [
            {"ref": reference, "dependsOn": sorted(needed["bom-ref"] for needed in dependencies[reference])}
            for reference in references
        ],
    }


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    print(json.dumps(bill_of_materials(sys.argv[1], Path(sys.argv[2])), indent=2))
