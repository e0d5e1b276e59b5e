"""The sizing models: extrapolates the saved results to clusters that were not measured.

A model is generated only if all of its inputs were measured. docs/results/benchmarks.md states the formulas.
"""

import math
from dataclasses import dataclass
from statistics import median

from bench_derived import THREE_NODES, TWELVE_NODES
from bench_results import KV, Runs, Source
from bench_tables import exact, number, ratio, unique
from markdown import paragraph, significant, table

# The modelled clusters: nodes, cores per node, and terabytes of data before replication.
CLUSTERS = [(3, 4, 0.1), (3, 8, 1), (9, 8, 3), (30, 16, 15), (100, 16, 50)]
# The share of the cores that requests may use. The rest is for peaks, failures and repair.
UTILISATION = 0.5
REPLICAS = 3
# The replicas of a node at the default split size. Each can be repaired onto another node.
REPLICAS_PER_NODE = 30
# The default of `check_bytes_per_second`.
CHECK_MIB_PER_SECOND = 32
MIB_PER_TERABYTE = 1e12 / 2**20
# A node's share of a million connections, on nine nodes of which three are lost.
CONNECTIONS_PER_NODE = 167_000

# The loads of `scale-out` that stand for each kind of client, in the order of kv-view's `node_factor::MEASURED`.
CLIENTS = {
    "one shared client object": ["put", "get"],
    "a client object per node": ["put-apps", "get-apps"],
    "unary gRPC calls to any node": ["unary-put"],
    "Redis, to any node": ["redis-set", "redis-get"],
    "Redis, to the key's leader": ["redis-set-leader"],
}
# The size at which node factors are measured, and the size beyond which they are assumed not to grow.
MEASURED_NODES, EXTRAPOLATED_NODES_MAX = 12, 24

REPLACE = "replacing a node"
LARGEST_RUN = "[the largest run](#the-largest-run), under its mixed load"
ON_DISK = "[data larger than memory](#data-larger-than-memory), without other load"


@dataclass(frozen=True)
class BulkCosts:
    """The inputs that depend on the size of the data."""

    source: str
    # The CPU time of all nodes to load and compact.
    load_us_per_mib: float
    replace_mib_per_second: float


def size(mib: float) -> str:
    return f"{number(mib)} MiB" if mib < 1024 else f"{number(mib / 1024)} GiB"


def bulk_costs(runs: Runs) -> BulkCosts | None:
    """Takes them from `large` if it has completed those phases, and otherwise from `on-disk`."""
    for name, phases, title in [
        ("large", ["load", "remaining compactions"], LARGEST_RUN),
        ("on-disk", ["load"], ON_DISK),
    ]:
        cpu_seconds = [Source(name, phase, "CPU").rounds(runs) for phase in phases]
        rate = Source(name, REPLACE, "rate").rounds(runs)
        if all(cpu_seconds) and rate:
            mib = runs[name].parameters["data_mib"]
            return BulkCosts(f"the {size(mib)} of {title}", sum(map(median, cpu_seconds)) * 1e6 / mib, median(rate))
    return None


def measured_factor(runs: Runs, load: str) -> float | None:
    """The CPU time of an operation on twelve nodes, divided by that on three. It is at least 1."""
    factor = ratio(*(Source("scale-out", load, "CPU", size).rounds(runs) for size in [TWELVE_NODES, THREE_NODES]))
    return factor and max(factor, 1)


def node_factor(measured: float, nodes: int) -> float:
    """Each doubling of the nodes multiplies the cost by the same number."""
    return math.pow(measured, math.log(min(nodes, EXTRAPOLATED_NODES_MAX) / REPLICAS, MEASURED_NODES / REPLICAS))


def node_factors(runs: Runs) -> str | None:
    """The factor of each kind of client is that of its costliest load."""
    lines = []
    for client, loads in CLIENTS.items():
        factors = [measured_factor(runs, load) or 0 for load in loads]
        if not all(factors):
            return None
        lines.append([client, significant(max(factors), 2)])
    return table(["clients", "node factor on 12 nodes"], lines, right={1})


def throughput(runs: Runs) -> str | None:
    """The throughput that each cluster's CPUs allow."""
    sources = [
        Source("shards", "put-256", "CPU", "3 nodes, 8 shards"),
        Source("shards", "put-256", "CPU", "3 nodes, 256 shards"),
        Source("shards", "get-256", "CPU", "3 nodes, 256 shards"),
        Source("on-disk", "get", "CPU"),
    ]
    costs = [median(source.rounds(runs) or [0]) for source in sources]
    bulk, put, get = bulk_costs(runs), measured_factor(runs, "put"), measured_factor(runs, "get")
    if not (bulk and put and get and all(costs)):
        return None
    costs.append(bulk.load_us_per_mib)
    factors = [put, put, get, get, put]
    lines = [
        ["cost, CPU µs", "measured", *map(number, costs)],
        ["node factor on 12 nodes", "emulated", *map(number, factors)],
    ]
    for nodes, cores, _ in CLUSTERS:
        scaled = (cost * node_factor(factor, nodes) for cost, factor in zip(costs, factors, strict=True))
        rates = (number(nodes * cores * UTILISATION * 1e6 / cost, 2) for cost in scaled)
        lines.append([f"{nodes} nodes of {cores} cores", "computed", *rates])
    header = ["", "source", "puts/s, dense", "puts/s, sparse", "cached gets/s", "gets/s from disk", "bulk load, MiB/s"]
    note = paragraph(f"The cost of the bulk load was measured on {bulk.source}.")
    return f"{table(header, lines, right=range(2, 7))}\n\n{note}"


def storage(runs: Runs) -> str | None:
    """Each cluster's data per node, and the hours that copying or checking this data takes."""
    bulk = bulk_costs(runs)
    if not bulk:
        return None
    copy_rate, lines = bulk.replace_mib_per_second, []
    for nodes, _, terabytes in CLUSTERS:
        node_terabytes = terabytes * REPLICAS / nodes
        copies_per_receiver = math.ceil(REPLICAS_PER_NODE / max(nodes - REPLICAS, 1))
        rates = [copy_rate, copy_rate * REPLICAS_PER_NODE / copies_per_receiver, CHECK_MIB_PER_SECOND]
        hours = (number(node_terabytes * MIB_PER_TERABYTE / rate / 3600, 2) for rate in rates)
        lines.append([f"{terabytes} TB on {nodes} nodes", "computed", number(node_terabytes, 2), *hours])
    header = ["", "source", "TB per node", "hours to fill a new node", "hours to repair", "hours to check all replicas"]
    note = f"The replacement rate of {number(copy_rate, 2)} MiB/s was measured on {bulk.source}."
    rows = (row for run in runs.values() for row in run.rows if (row.measure, row.system) == ("rate", KV))
    rates = [median(row.rounds) for row in rows if row.load.endswith(REPLACE)]
    if len(rates) > 1:
        note += (
            f" The rate depends on the values and the memory budget: the {len(rates)} replacements on this page "
            f"reached {number(min(rates), 2)} to {number(max(rates), 2)} MiB/s."
        )
    return f"{table(header, lines, right=range(2, 6))}\n\n{paragraph(note)}"


def connections(runs: Runs) -> str | None:
    """Extrapolates the memory of each kind of client from its largest measurement on one node."""
    if "connections" not in runs:
        return None
    run, lines = runs["connections"], []
    for clients in unique(row.load for row in run.rows if not row.load.endswith(" nodes")):
        gib = median(run.rounds(clients, "memory per connection", None)) * CONNECTIONS_PER_NODE / 2**20
        lines.append([clients, number(gib, 2), f"{exact(math.ceil(8 * gib))} GiB"])
    return table(["clients", "process, GiB per node", "`memory_budget` with an eighth for connections"], lines, {1, 2})
