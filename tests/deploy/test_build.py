"""The gate's check for crates that are compiled twice, and the script that compiles RocksDB."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Sequence
from pathlib import Path

from nodes import ROOT

Unit = dict[str, object]
Result = subprocess.CompletedProcess[str]


def unit(
    package: str, features: Sequence[str] = (), level: str = "3", dependencies: Sequence[int] = (), kind: str = "lib"
) -> Unit:
    source = "path+file:///kv" if package.startswith("kv") else "registry+index"
    return {
        "pkg_id": f"{source}#{package}@1.0.0",
        "target": {"kind": [kind], "name": package},
        "mode": "build",
        "features": list(features),
        "profile": {"name": "dev", "opt_level": level},
        "dependencies": [{"index": index} for index in dependencies],
    }


class Variants(unittest.TestCase):
    """Runs scripts/variants.py on small plans, whose first unit is the root."""

    def check(self, **builds: list[Unit]) -> Result:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, units in builds.items():
            (directory / f"{name}.json").write_text(json.dumps({"units": units, "roots": [0]}))
        command: list[str | Path] = [
            sys.executable,
            "-B",
            ROOT / "scripts/variants.py",
            *(directory / f"{name}.json" for name in builds),
        ]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def test_our_own_crates_may_differ(self) -> None:
        builds = {
            name: [unit("kv-node", level=level, dependencies=[1]), unit("tokio")]
            for name, level in [("a", "3"), ("b", "0")]
        }
        result = self.check(**builds)
        self.assertEqual((result.returncode, result.stderr), (0, ""))
        self.assertIn("b: 1 new units, of which 0 are third-party", result.stdout)

    def test_a_feature_is_named_before_the_crates_that_it_affects(self) -> None:
        def build(*features: str) -> list[Unit]:
            return [unit("kv-node", dependencies=[1]), unit("hyper", dependencies=[2]), unit("tokio", features)]

        result = self.check(up=build("rt"), tests=build("rt", "test-util"))
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, "tokio@1.0.0: up and tests differ in the features test-util\n  hyper@1.0.0: ")

    def test_another_optimisation_level_fails(self) -> None:
        result = self.check(up=[unit("tokio")], sim=[unit("tokio", level="1")])
        self.assertEqual(result.returncode, 1)
        self.assertIn("differ in the profile", result.stderr)

    def test_a_macro_may_use_its_own_build_of_a_crate(self) -> None:
        macro = [unit("derive", dependencies=[1], kind="proc-macro"), unit("serde", level="0")]
        self.assertEqual(self.check(up=[unit("serde")], tests=macro).returncode, 0)


class RocksDb(unittest.TestCase):
    """Runs scripts/rocksdb on a library of two tiny files."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.files = {"rocksdb_lib_sources.txt": "db/a.cc\ndb/b.cc\ndb/c.cc\n", "rocksdb/db/c.cc": "int c;\n"}
        self.files |= {"build_version.cc": "", "lz4.h": "", "zstd.h": ""}

    def build(self, a: str, b: str, cache: str = "cache") -> Result:
        for name, text in (self.files | {"rocksdb/db/a.cc": a, "rocksdb/db/b.cc": b}).items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        env = os.environ | {"XDG_CACHE_HOME": str(self.directory / cache), "OUT_DIR": str(self.directory / "out")}
        command: list[str | Path] = [ROOT / "scripts/rocksdb", "--sources", *[self.directory] * 3]
        return subprocess.run(command, capture_output=True, text=True, env=env, check=False)

    def test_the_library_is_compiled_once(self) -> None:
        first, second = (self.build("int a;", "int b;") for _ in range(2))
        self.assertTrue(Path(first.stdout.strip()).is_file(), first)
        self.assertEqual((second.stdout, second.stderr), (first.stdout, ""))

    def test_files_that_conflict_in_one_unit_are_compiled_one_by_one(self) -> None:
        first, second = (self.build("static int twice;", "static int twice;") for _ in range(2))
        self.assertIn("file by file", first.stderr)
        self.assertTrue(Path(first.stdout.strip()).is_file(), first)
        self.assertEqual((second.stdout, second.stderr), (first.stdout, ""))

    def test_a_compiler_error_is_shown(self) -> None:
        result = self.build("#error broken", "int b;")
        self.assertEqual((result.returncode, result.stdout), (1, ""))
        self.assertIn("#error broken", result.stderr)

    def test_without_a_usable_cache_the_library_is_in_the_build_directory(self) -> None:
        result = self.build("int a;", "int b;", cache="lz4.h")
        self.assertTrue(Path(result.stdout.strip()).is_relative_to(self.directory / "out"), result)
