"""Prints the time and peak memory of each large workload, at its usual size and at ten times that.

    export KV_BINARIES=target/release TEST_TIER=long PYTHONPATH=tests/python
    python tests/redis/measure_large.py SHARDS [NAME...]

Each workload gets a new cluster, and is sent through a follower. VALKEY_SERVER names a server to compare with.
"""

import os
import re
import sys
import time
from contextlib import closing
from pathlib import Path

from nodes import Node
from support.large_workloads import ALL, Operation
from support.redis_cluster import (
    connect,
    control,
    create_database,
    redis_cluster,
    reset_database,
    shards,
    transfer_leaders,
)
from support.wire import Connection, redis_server

SCALES = (1, 10)


def seconds(operation: Operation) -> str:
    started_at = time.monotonic()
    operation()
    return f"{time.monotonic() - started_at:.2f} s"


def process_file(node: Node, name: str) -> Path:
    assert node.process
    return Path(f"/proc/{node.process.pid}/{name}")


def peak_mib(node: Node) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", process_file(node, "status").read_text())[0]) >> 10


def measure(nodes: list[Node], operation: Operation) -> str:
    terms = [shard["term"] for shard in shards(nodes)]
    for node in nodes:
        # Resets the peak to the current size.
        process_file(node, "clear_refs").write_text("5")
    result = f"{seconds(operation)}, {max(map(peak_mib, nodes))} MiB"
    return result if terms == [shard["term"] for shard in shards(nodes)] else f"{result}, an election"


def main(shard_count: str, *names: str) -> None:
    for workload in (one for one in ALL if not names or one.__name__ in names):
        cells = [str(workload.__doc__).rstrip(".")]
        with redis_cluster(databases=()) as nodes, connect(nodes[0]) as server:
            control(nodes, "keyspace", "create", "redis0", "--shards", shard_count)
            create_database(server)
            transfer_leaders(nodes, nodes[1])
            for scale in SCALES:
                reset_database(server)
                cells.append(measure(nodes, workload(server, scale)))
        if program := os.environ.get("VALKEY_SERVER"):
            durable = ["--appendonly", "yes", "--appendfsync", "always"]
            with redis_server(*durable, program=program) as address, closing(Connection(address)) as server:
                cells.append(seconds(workload(server, SCALES[-1])))
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
