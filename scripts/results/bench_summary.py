"""The texts that span several benchmarks: the README's tables and limits, and the build that most results share."""

from collections import Counter
from dataclasses import replace
from statistics import mean, median

from bench_derived import MEAN, MEAN_LOADS, THREE_NODES, TWELVE_NODES
from bench_models import size
from bench_results import BASELINE, FAILED, REQUESTS, Machine, Run, Runs, Source
from bench_tables import describe_machine, exact, number, quantity, ratio, span, unique
from markdown import paragraph, significant, table

RESULTS = "docs/results/benchmarks.md"

# Each row's title and figure, and its baseline's system. Like is compared with like first. The rows in which only kv's
# clients pipeline their requests come last.
HEADLINE = [
    ("Durable puts, separate clients", Source("separate-clients", "put-separate", REQUESTS), "etcd"),
    ("Linearizable gets, separate clients", Source("separate-clients", "get-separate", REQUESTS), "etcd"),
    ("Kubernetes updates, etcd API, {clients} clients", Source("etcd-requests", "update", "throughput"), BASELINE),
    ("Median latency of a put, 1 client", Source("etcd", "put-1", "p50"), "etcd"),
    ("Pause after `kill -9` of the leader, 1 client", Source("failover", "killed", "pause of writes"), "etcd"),
    (
        "Pause when the leader's disk hangs, 1 client",
        Source("sick-node", "hung disk", "pause of writes", "kv etcd"),
        "etcd",
    ),
    (
        "Pause when a firewall drops connections to the leader, 1 client",
        Source("sick-node", "inbound dropped", "pause of writes", "kv etcd"),
        "etcd",
    ),
    ("Redis SET", Source("redis", "set-256", REQUESTS), "redis+2"),
    ("Redis SET", Source("redis", "set-256", REQUESTS), "redis"),
    ("Redis ZADD", Source("redis", "zadd-256", REQUESTS), "redis+2"),
    ("Redis ZADD", Source("redis", "zadd-256", REQUESTS), "redis"),
    ("Durable puts, shared client", Source("etcd", "put-256", REQUESTS), "etcd"),
    ("Linearizable gets, shared client", Source("etcd", "get-256", REQUESTS), "etcd"),
    (
        "Contended payments with `add`, 64 callers of a shared client",
        Source("payments", "64", REQUESTS, "add"),
        "postgres pooled",
    ),
]

# kv compared with itself: each row's title and figure, and its baseline's system and name.
SCALING = [
    (
        f"Twelve nodes, geometric mean of {len(MEAN_LOADS)} loads",
        Source("scale-out", MEAN, REQUESTS, TWELVE_NODES),
        THREE_NODES,
        "three nodes",
    ),
    (
        "Pipelined Redis GET, three shards",
        Source("redis-shards", "redis-get-pipeline", REQUESTS, "3 shards"),
        "1 shard",
        "one shard",
    ),
    (
        "Pipelined Redis SET, three shards",
        Source("redis-shards", "redis-set-pipeline", REQUESTS, "3 shards"),
        "1 shard",
        "one shard",
    ),
    ("Gets of 4 KiB, ten times more data than memory", Source("on-disk", "get", REQUESTS), "cached", "data in memory"),
    ("Puts of 4 KiB, ten times more data than memory", Source("on-disk", "put", REQUESTS), "cached", "data in memory"),
]

# The limits that quote figures: a sentence for two figures, the first figure, and the system of the second.
LIMITS = [
    (
        "Contended transactions are slow: 64 clients on 8 shards commit {}, against {} for plain puts.",
        Source("transactions", "64", REQUESTS, "payment between two of ten accounts"),
        "put of one key",
    ),
    (
        "More shards cost more CPU per request: puts reach {} on 256 shards, and {} on one.",
        Source("shards", "put-256", REQUESTS, "3 nodes, 256 shards"),
        "3 nodes, 1 shard",
    ),
]


def _identity(machine: Machine) -> tuple[str, str, int, str]:
    return machine.binary_sha256, machine.cpu, machine.cores, machine.file_system


def main_runs(runs: Runs) -> list[Run]:
    """The runs of the binary and kind of machine that most runs share."""
    counts = Counter(_identity(run.machine) for run in runs.values() if run.machine.binary_sha256)
    return [run for identity, _ in counts.most_common(1) for run in runs.values() if _identity(run.machine) == identity]


def build(runs: Runs) -> str | None:
    """Describes the main build, its machine and the machine's conditions."""
    shared = main_runs(runs)
    if not shared:
        return None
    machine = shared[0].machine
    conditions = [run.conditions for run in shared if run.conditions]
    steal = max((one.steal_percent for one in conditions), default=0)
    others = max((one.others_percent for one in conditions), default=0)
    text = (
        f"Unless a caption names another build, the figures come from one {describe_machine(machine)}, with "
        f"{exact(machine.memory_gib)} GiB of memory, Linux {machine.kernel} and {machine.file_system} "
        f"({', '.join(sorted({run.date[:10] for run in shared}))}). The SHA-256 of kv-node begins with "
        f"`{machine.binary_sha256[:16]}`. In the worst benchmark, steal time took {number(steal, 2)} % of the CPUs and "
        f"other processes {number(others, 2)} %."
    )
    series = [row.rounds for run in shared for row in run.rows if row.measure == REQUESTS and median(row.rounds)]
    if deviations := [mean(abs(one / median(rounds) - 1) for one in rounds) for rounds in series]:
        text += f" A round typically deviated from its median by {100 * median(deviations):.0f} %."
    if (tolerance := max(run.tolerance for run in shared)) > 1:
        limits = "[limits for disturbances](../internals/benchmarking.md#disturbed-runs)"
        text += f" The {limits} were multiplied by {exact(tolerance)}."
    return paragraph(text)


def headline(runs: Runs) -> str | None:
    """The README's comparison with other systems, and its conditions."""
    lines, quoted = [], []
    for title, source, system in HEADLINE:
        if (run := runs.get(source.benchmark)) is None:
            continue
        against = ("one " if system == "redis" else "") + run.names.get(system, system)
        if cells := _comparison(runs, source, system, against):
            quoted.append(run)
            lines.append([title.format_map({name: exact(value) for name, value in run.parameters.items()}), *cells])
    if not lines:
        return None
    counts = sorted({run.round_count for run in quoted})
    rounds = " or ".join(map(str, counts)) if len(counts) <= 2 else span(counts)
    cores = " or ".join(unique(str(run.machine.cores) for run in quoted))
    builds = " They come from several builds." if len({run.machine for run in quoted}) > 1 else ""
    conditions = (
        f"Three nodes and the load generator share {cores} cores. Every system syncs each write, and Valkey waits for "
        "both replicas. Unless a row says otherwise, there are 256 clients, one shard, no TLS, and data that fits in "
        f"memory. The [figures]({RESULTS}) are medians of {rounds} rounds and can vary twofold, so compare them only "
        f"within a row.{builds}"
    )
    if any(sum(run.figures(FAILED)) for run in quoted):
        conditions += " **Some operations failed.**"
    pipelining = (
        "Separate clients have a connection each, as in most applications. **A shared client's larger lead comes from "
        "pipelining:** kv's library packs the requests of many callers into one message."
    )
    return "\n\n".join([_comparisons(lines), paragraph(conditions), paragraph(pipelining)])


def scaling(runs: Runs) -> str:
    """The README's table of more nodes, shards and data, and the largest sizes."""
    compared = ((title, _comparison(runs, source, system, name)) for title, source, system, name in SCALING)
    lines = [[title, *cells] for title, cells in compared if cells]
    conditions = (
        f"The rows for [nodes]({RESULTS}#more-nodes) and [shards]({RESULTS}#one-shard-and-three) come from "
        "**emulated machines**, without network latency. Twelve nodes get four times the clients of three."
    )
    parts = [_comparisons(lines), paragraph(conditions)] if lines else []
    if sizes := " ".join(filter(None, [_largest_size(runs), _most_keys(runs)])):
        parts.append(paragraph(sizes))
    return "\n\n".join(parts)


def _comparison(runs: Runs, source: Source, system: str, name: str) -> list[str]:
    """The cells that compare a figure with that of the baseline `system`. Empty unless both were measured."""
    row, baseline = source.row(runs), replace(source, system=system).rounds(runs)
    if row is None or not (value := ratio(row.rounds, baseline)):
        return []
    figure, baseline_figure = (quantity(row, median(rounds), 2) for rounds in (row.rounds, baseline))
    return [figure, name, baseline_figure, _speedup(value if row.unit.endswith("/s") else 1 / value)]


def _comparisons(lines: list[list[str]]) -> str:
    return table(["", "kv", "baseline", "its figure", "kv is"], lines, right={1, 3, 4})


def _speedup(factor: float) -> str:
    return f"{significant(max(factor, 1 / factor), 2)} \N{MULTIPLICATION SIGN} {'faster' if factor >= 1 else 'slower'}"


def limits(runs: Runs) -> str:
    """The items of the README's list of limits that quote figures."""
    items = []
    for sentence, source, system in LIMITS:
        row, baseline = source.row(runs), replace(source, system=system).rounds(runs)
        if row and baseline:
            items.append("- " + sentence.format(*(quantity(row, median(each), 2) for each in (row.rounds, baseline))))
    return "\n".join(items)


def _most_keys(runs: Runs) -> str:
    if "hundred-million" not in runs:
        return ""
    run, link = runs["hundred-million"], f"{RESULTS}#many-keys-on-three-nodes"
    keys, budget = exact(run.parameters["keys"]), size(run.parameters["budget_mib"])
    if run.failures:
        return f"A run with [{keys} keys]({link}) **failed** its checks."
    return f"Three nodes with a memory budget of {budget} each have served and verified [{keys} keys]({link})."


def _largest_size(runs: Runs) -> str:
    if "large" not in runs:
        return ""
    run, link = runs["large"], f"{RESULTS}#the-largest-run"
    data, budget = (size(run.parameters[name]) for name in ["data_mib", "budget_mib"])
    if run.failures:
        return f"The [largest run]({link}), with {data}, **failed** its checks."
    text = f"The [largest run]({link}) backed up, repaired and verified {data} at a memory budget of {budget}."
    if (store := runs.get("etcd-large")) and not store.failures:
        text += f" One [etcd store]({RESULTS}#a-large-store) has held {exact(store.parameters['gib'])} GiB."
    return text
