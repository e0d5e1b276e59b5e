"""Counts three nodes' instructions per put by callgrind: an earlier build, and this one without and with traces.

KV_BINARIES=target/release PYTHONPATH=tests/python python3 tests/web/instructions.py EARLIER

Python needs the packages of tests/compat/requirements.txt.
"""

import json
import re
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from http_client import collector
from nodes import BINARIES, NET, kvctl, plain_node, run, until
from ports import grpc_port

ROUNDS = 3
# Nodes run fifty times slower under callgrind, which must cause no election and no slow-request record.
LONG_TIMEOUTS = {
    "KV_ELECTION_TIMEOUT_MIN": "8s",
    "KV_ELECTION_TIMEOUT_MAX": "9s",
    "KV_SLOW_REQUEST": "1m",
    "KV_LOG": "error",
}
LOAD = "--timeout 60s -k default -o json bench put --clients 256 --keys 1000 --warm-up 0s --overwrite --keep --duration"


def per_put(binaries: Path, env: dict[str, str]) -> list[float]:
    """One figure for each round."""
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-bench-")))
        hosts = [f"{NET}.4{number}" for number in range(3)]
        join = "--join=" + ",".join(f"{host}:{grpc_port()}" for host in hosts)
        nodes, pids = [plain_node(host, directory, ["--bootstrap", join], LONG_TIMEOUTS | env) for host in hosts], []
        for node in nodes:
            counts = ["valgrind", "-q", "--tool=callgrind", f"--callgrind-out-file={directory}/%p"]
            node.process = subprocess.Popen([*counts, str(binaries / "kv-node"), *node.arguments], env=node.env)
            pids.append(str(node.process.pid))
            cleanup.callback(node.kill)
        until(lambda: kvctl(nodes, *LOAD.split(), "5s"))
        figures = []
        for number in range(1, ROUNDS + 1):
            run("callgrind_control", "--zero", *pids)
            puts = json.loads(kvctl(nodes, *LOAD.split(), "15s"))["total"]["count"]
            run("callgrind_control", "--dump", *pids)
            dumps = "".join((directory / f"{pid}.{number}").read_text() for pid in pids)
            figures.append(sum(map(int, re.findall(r"^totals: (\d+)", dumps, re.MULTILINE))) / puts)
        return figures


def main() -> None:
    with collector(lambda _: None) as address:
        traced = {"KV_OTLP_ENDPOINT": address, "KV_TRACE_ONE_IN": "100"}
        builds = {"earlier": (Path(sys.argv[1]), {}), "records": (BINARIES, {}), "traces": (BINARIES, traced)}
        for name, build in builds.items():
            figures = per_put(*build)
            print(f"{name}: {statistics.median(figures):.0f} ({min(figures):.0f} to {max(figures):.0f})", flush=True)


if __name__ == "__main__":
    main()
