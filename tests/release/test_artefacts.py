"""The checksums, the SBOM, the notices and the Helm chart. tests/deploy checks the Debian package's other files."""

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
NOTICES = "THIRD-PARTY-NOTICES.txt"
# From licence files, a NOTICE file, comments in C and C++ sources, and the Rust toolchain.
COPYRIGHTS = (
    "Tokio Contributors",
    "The Apache Software Foundation",
    "Copyright (c) 2011-present, Facebook, Inc.",
    "Copyright (c) 2011 The LevelDB Authors",
    "Copyright (C) 1994-2012 Lua.org, PUC-Rio",
    "Jason Evans",
    "Yann Collet",
    "Unicode, Inc.",
    "Copyright: The Rust Project Developers",
)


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

    def archived_notices(self) -> str:
        return run("tar", "-xOf", package("kv-*-linux-*.tar.gz"), "--wildcards", f"*/{NOTICES}")

    def test_the_notices_have_a_text_for_every_third_party_component_of_the_sbom(self) -> None:
        notices = self.archived_notices()
        entries = dict(re.findall(r"^(\S+ \d\S*: .+)\n((?:    .+\n)+)", notices, re.MULTILINE))
        texts = set(re.findall(r"^Text (\d+)\n=+\n.*\S", notices, re.MULTILINE))
        components = json.loads(package("*.cdx.json").read_text())["components"]
        third_party = [component for component in components if not component["purl"].startswith("pkg:generic/kv/")]
        self.assertGreater(len(third_party), 50)
        for component in third_party:
            heading = f"{component['name']} {component['version']}: {component['licenses'][0]['expression']}"
            numbers = set(re.findall(r": text (\d+)$", entries[heading], re.MULTILINE))
            self.assertTrue(numbers and numbers <= texts, heading)

    def test_the_notices_have_known_copyright_lines(self) -> None:
        notices = self.archived_notices()
        self.assertEqual([line for line in COPYRIGHTS if line not in notices], [])

    def test_the_debian_package_has_the_notices_and_a_copyright_file(self) -> None:
        run("dpkg-deb", "--extract", package("*.deb"), self.directory)
        documents = self.directory / "usr/share/doc/kv"
        notices, copyright_file = self.archived_notices(), (documents / "copyright").read_text()
        self.assertTrue((documents / NOTICES).read_text() == notices, "the packages have different notices")
        self.assertTrue(copyright_file.endswith(notices), "the copyright file lacks the notices")
        self.assertIn("/usr/share/common-licenses/Apache-2.0", copyright_file.splitlines()[0])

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
