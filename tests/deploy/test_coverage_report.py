"""The report of scripts/coverage, for a small source tree."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

REPORT = Path(__file__).resolve().parents[1] / "coverage_report.py"


def report(crates: dict[str, list[int]]) -> str:
    """Reports on crates of one file each, in which covered lines separate uncovered stretches of these lengths."""
    with tempfile.TemporaryDirectory(prefix="kv-test-") as directory:
        records = []
        for name, lengths in crates.items():
            counts = "1" + "".join("0" * length + "1" for length in lengths)
            source = Path(directory, name, "src/lib.rs")
            source.parent.mkdir(parents=True)
            source.write_text("code();\n" * len(counts))
            Path(directory, name, "Cargo.toml").write_text(f'[package]\nname = "{name}"\n')
            records += [f"SF:{source}", *(f"DA:{number},{count}" for number, count in enumerate(counts, 1))]
        Path(directory, "lcov.info").write_text("\n".join(records))
        return subprocess.check_output([sys.executable, "-B", REPORT, "lcov.info"], cwd=directory, text=True)


class CoverageReport(unittest.TestCase):
    """The table of crates, and their uncovered stretches."""

    def test_each_crate_lists_its_ten_longest_uncovered_stretches(self) -> None:
        crates = {"kv-console": list(range(3, 51)), "kv-covered": [], "kv-raft": [2]}
        table, console, raft = (section.splitlines()[1:] for section in report(crates).split("\n\n"))
        self.assertEqual([row.split() for row in table[1:]], [["kv-covered", "1", "100.0%"], ["kv-raft", "4", "50.0%"]])
        self.assertEqual([int(row.split()[0]) for row in console], list(range(50, 40, -1)))
        self.assertEqual(raft, ["   2  kv-raft/src/lib.rs:2-3"])
