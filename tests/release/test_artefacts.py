"""The checksums, the SBOM and the packed Helm chart. The Debian package's files are checked in tests/deploy."""

import hashlib
import json
import re
import shutil
import unittest
from pathlib import Path

import yaml

from containers import containerized, node_of
from new_user import PACKAGES, VERSION, NewUser, package
from nodes import BINARIES, Node, cluster_of, kvctl, run

VALIDATOR = "cyclonedx-python-lib[json-validation]==11.14.0"
VALIDATE = """
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
sys.exit(JsonStrictValidator(SchemaVersion.V1_6).validate_str(sys.stdin.read()))
"""
# A symbol of each bundled library.
SYMBOLS = {
    "aws-lc": "aws_lc_",
    "jemalloc": "je_arena_",
    "lua": "luaV_execute",
    "lz4": "LZ4_compress",
    "rocksdb": "rocksdb_open",
    "sqlite": "sqlite3_step",
    "zstd": "ZSTD_compress",
}


class Artefacts(NewUser):
    """BINARIES holds the programs of the Debian package."""

    def test_every_file_has_its_checksum(self) -> None:
        verified = self.shell('cd "$RELEASE" && LC_ALL=C sha256sum --check --strict SHA256SUMS').splitlines()
        self.assertCountEqual(
            verified, [f"{file.name}: OK" for file in PACKAGES.iterdir() if file.name != "SHA256SUMS"]
        )

    def test_the_programs_have_the_version_of_the_source(self) -> None:
        self.assertRegex(VERSION, r"^0\.1\.", "applications require version 0.1 of the clients")
        for program in ("kv-node", "kvctl"):
            self.assertEqual(run(BINARIES / program, "--version").strip().split("+")[0], f"{program} {VERSION}")

    @unittest.skipUnless(shutil.which("cargo"), "needs cargo")
    def test_the_sbom_is_valid_cyclonedx(self) -> None:
        self.activate_virtual_environment()
        self.shell(f"pip install --no-compile '{VALIDATOR}'")
        run(self.directory / "venv/bin/python", "-c", VALIDATE, stdin=package("*.cdx.json").read_text())

    @unittest.skipUnless(shutil.which("cargo"), "needs cargo")
    def test_the_sbom_lists_the_code_that_is_found_in_the_programs(self) -> None:
        components = json.loads(package("*.cdx.json").read_text())["components"]
        by_name = {component["name"]: component for component in components}
        code = b""
        for program in ("kv-node", "kvctl"):
            content = (BINARIES / program).read_bytes()
            self.assertEqual(by_name[program]["hashes"][0]["content"], hashlib.sha256(content).hexdigest())
            code += content
        # Panic messages name their source files. The standard library's own dependencies have other paths.
        crates = {crate.decode() for crate in re.findall(rb"/registry/src/[^/\0]+/([\w.+-]+)/src/[\w/]+\.rs", code)}
        self.assertGreater(len(crates), 50)
        self.assertEqual(crates - {f"{component['name']}-{component['version']}" for component in components}, set())
        self.assertEqual(by_name.keys() & {"proptest", "fail", "protox", "serde_derive"}, set())
        for library, symbol in SYMBOLS.items():
            self.assertTrue(symbol.encode() in code, symbol)
            self.assertTrue(
                any(component["purl"].startswith(f"pkg:generic/{library}@") for component in components), library
            )

    @unittest.skipUnless(shutil.which("helm"), "needs helm")
    def test_the_pods_of_the_chart_form_a_cluster(self) -> None:
        chart = package(f"kv-{VERSION}.tgz")
        run("helm", "lint", "--strict", chart)
        objects = yaml.safe_load_all(run("helm", "template", "kv", chart, "--namespace=test"))
        (stateful_set,) = (one["spec"] for one in objects if one["kind"] == "StatefulSet")
        template = stateful_set["template"]
        self.assertEqual(template["spec"]["containers"][0]["image"].split(":")[-1], VERSION)

        def pods(directory: Path) -> list[Node]:
            run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
            names = [f"kv-{ordinal}" for ordinal in range(stateful_set["replicas"])]
            manifests = [template | {"metadata": {"name": name, "namespace": "test", "labels": {}}} for name in names]
            return [containerized(node_of(directory, manifest)) for manifest in manifests]

        with cluster_of(pods) as nodes:
            self.assertEqual([kvctl([node], "get", "greeting").strip() for node in nodes], 3 * ["hello"])
