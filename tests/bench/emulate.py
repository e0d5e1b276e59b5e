"""Runs a benchmark on emulated machines, and prints its results. scripts/bench and kv-bench run this program.

KV_BINARIES names the directory with kv-node and kvctl. docs/internals/benchmarking.md describes the method.
"""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tests/python"), str(ROOT / "scripts/results")]

if __name__ == "__main__":
    from emulation.cli import main

    main()
