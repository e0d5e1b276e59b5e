"""The project's performance goals, and the one place that judges results by them."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from statistics import median

from bench_derived import MEAN, MEAN_LOADS, THREE_NODES, TWELVE_NODES, WHOLE_RUN
from bench_results import BASELINE, FAILED, REQUESTS, Runs, Source
from bench_sections import EMULATED_LOADS, OPTIONAL
from bench_tables import exact, number, quantity, ratio, span, unit_suffix
from markdown import significant, table

# The relative error of a ratio of two figures that were saved with three significant digits.
ROUNDING_ERROR = 0.01


@dataclass(frozen=True)
class Goal:
    """A bound on a figure, or on its ratio to a baseline.

    An upper bound on a figure must hold in every round. All others are judged by medians.
    """

    title: str
    source: Source
    at_least: float | None = None
    # The name of a parameter stands for its value in the run.
    at_most: float | str | None = None
    baseline: Source | None = None
    judges_median: bool = False
    # A parameter and its minimum, below which the run is too small to count.
    needs: tuple[str, float] | None = None


@dataclass(frozen=True)
class Verdict:
    """The cells of a goal's line. `is_met` is None if the goal was not measured."""

    goal: str
    measured: str = ""
    range: str = ""
    figures: str = ""
    is_met: bool | None = None


def versus(
    title: str, source: Source, system: str, at_least: float | None = None, at_most: float | None = None
) -> Goal:
    """Compares with another system under the same load."""
    return Goal(title, source, at_least, at_most, baseline=replace(source, system=system))


def _native_api() -> Iterator[Goal]:
    puts = Source("etcd", "put-256", REQUESTS)
    yield versus("puts, 256 clients: throughput / etcd's", puts, "etcd", at_least=8)
    yield versus("puts, 256 clients: p99 / etcd's", replace(puts, measure="p99"), "etcd", at_most=1 / 3)
    yield versus("puts, 1 client: median / etcd's", Source("etcd", "put-1", "p50"), "etcd", at_most=0.6)
    yield versus("puts, 256 clients: CPU / etcd's", replace(puts, measure="CPU"), "etcd", at_most=1 / 6)
    rocksdb = Source("limits", "rocksdb-64", "operations", "machine")
    yield Goal("puts, 256 clients: throughput / RocksDB's with 64 threads", puts, at_least=1 / 3, baseline=rocksdb)
    for load, title in [("get-256", "linearizable gets"), ("mixed-256", "mixed load")]:
        yield versus(f"{title}, 256 clients: throughput / etcd's", replace(puts, load=load), "etcd", at_least=6)
    for operation, share in [("put", 0.27), ("get", 0.42)]:
        source = Source("separate-clients", f"{operation}-separate", "CPU")
        yield versus(f"{operation}s, 256 separate clients: CPU / etcd's", source, "etcd", at_most=share)
    yield Goal("batches of 100 puts, 1 client: keys", Source("etcd", "batch-1", "keys"), at_least=150_000)
    for title, benchmark, load, shards, bound in [
        ("put", "shards", "put-256", 8, 1.5),
        ("put", "shards", "put-256", 64, 3.5),
        ("operation of the mixed load", "shards", "mixed-256", 8, 1.8),
        ("get at a light load", "light", "get-256", 300, 2),
    ]:
        source = Source(benchmark, load, "CPU", f"3 nodes, {shards} shards")
        yield versus(f"CPU per {title}: {shards} shards / one", source, "3 nodes, 1 shard", at_most=bound)
    source = Source("transactions", "1", "p50", "two keys in two shards")
    yield versus("transaction over two shards, 1 client: median / a put's", source, "put of one key", at_most=2.2)
    source = Source("transactions", "64", REQUESTS, "payment between two of ten accounts")
    yield Goal("payments among ten accounts, 64 clients", source, at_least=1000)
    source = Source("contention", "overload", "share of the peak", "the same two keys in two shards")
    yield Goal("contended commits at ten times the capacity / their peak", source, at_least=0.8)
    source = Source("payments", "64", REQUESTS, "add")
    yield versus("payments with `add` on one shard / batches of two blind puts", source, "blind puts", at_least=0.7)
    yield versus("payments with `add` on one shard / PostgreSQL's with 64 connections", source, "postgres", at_least=5)


def _background_work() -> Iterator[Goal]:
    pause = Source("failover", "killed", "pause of writes")
    for title, source, bound in [
        ("`kill -9`", pause, 100),
        ("`kill -9` with fast failover off", replace(pause, load="killed with a lease"), 500),
        ("a killed container, Redis client", replace(pause, load="container killed", system="kv redis"), 200),
        ("a frozen leader", replace(pause, load="frozen"), 1000),
        ("`kill -9`, the last of 300 shards", replace(pause, load="many shards"), 1000),
    ]:
        yield Goal(f"failover, {title}: median pause of writes", source, at_most=bound, judges_median=True)
    yield Goal("failover, `kill -9`: worst pause of writes", pause, at_most=2000)
    for title, load, bound in [
        ("its disk hangs", "hung disk", 5000),
        ("connections to it are dropped", "inbound dropped", 3000),
        ("connections from it are dropped", "outbound dropped", 3000),
    ]:
        source = Source("sick-node", load, "pause of writes", "kv etcd")
        yield Goal(f"sick leader, {title}: worst pause of writes", source, at_most=bound)
    source = Source("sick-node", "slow disk", "time until it leads nothing")
    yield Goal("sick leader, 500 ms per sync: time until it leads nothing", source, at_most=45)
    source = Source("sick-node", "two lost", "time until repair starts")
    title = "five replicas: time until repair starts with two nodes lost / with one"
    yield Goal(title, source, at_most=1.2, baseline=replace(source, load="one lost"))
    source = Source("rejoin", "stale", "time to the first write")
    yield Goal("two nodes return while DNS is stale: time to the first write", source, at_most=3000)
    yield Goal("expiry: seconds from the last expiry to its removal", Source("expiry", "removal", "time"), at_most=15)
    source = Source("expiry", "put", "p99", "keys expire")
    yield versus("expiry: p99 of other puts / without expiry", source, "alone", at_most=2)
    # The p99 of 100 splits is the worst split.
    for system in ["the key moves", "the key stays"]:
        yield Goal(f"splits: worst pause if {system}", Source("splits", "slowest put", "p99", system), at_most=50)
    watched = Source("watches", "put with watches", "p99")
    alone = replace(watched, load="put without watches")
    title = "10,000 watches: p99 of puts / without watches"
    yield Goal(title, watched, at_most=1.1, baseline=alone, needs=("watches", 10_000))
    # A phase proves nothing unless the generator offered its load.
    offered = Source("overload", WHOLE_RUN, "offered share")
    yield Goal("overload: share of each phase's load that the generator offered", offered, at_least=0.95)
    share = replace(offered, measure="share of the peak")
    yield Goal("overload: completed puts in 5 s / their earlier peak", share, at_least=0.8)
    title = "overload: time after the drop until no put fails and p99 is within twice the first phase's"
    yield Goal(title, replace(offered, measure="recovery"), at_most=5)


def _large_data() -> Iterator[Goal]:
    for measure, at_least, at_most in [("rate", 1.5, None), ("CPU per replica", None, 0.6)]:
        restore = Source("large-data", "small values: restore", measure)
        title = f"a restore of small values: {measure} / their load's"
        yield Goal(title, restore, at_least, at_most, baseline=replace(restore, load="small values: load"))


def _many_keys() -> Iterator[Goal]:
    for operation in ["delete", "put with a TTL", "put during a backup", "Redis GET"]:
        source = Source("many-keys", "slow disk", REQUESTS, operation)
        yield versus(f"slow disk: {operation} / get", source, "get", at_least=0.5)
    for load, title in [
        ("queue", "a queue's poll: CPU after 40,000 jobs / at first"),
        ("expiry", "expiry beside many keys: CPU after a split / without the split"),
    ]:
        yield versus(title, Source("many-keys", load, "CPU"), BASELINE, at_most=2)
    yield Goal("`FLUSHDB ASYNC` of many keys", Source("many-keys", "FLUSHDB", "time"), at_most=1000)
    yield Goal("a Redis database with one `SET` a second: CPU", Source("many-keys", "idle Redis", "CPU"), at_most=1)
    memory = Source("hundred-million", WHOLE_RUN, "highest memory")
    yield Goal("many keys on three nodes: peak memory", memory, at_most="budget_mib")
    yield Goal("many keys on three nodes: failed checks", replace(memory, measure="failed checks"), at_most=0)


def _footprint() -> Iterator[Goal]:
    for load in ["unwatched", "watched"]:
        yield Goal(f"1,000 idle shards, {load}: CPU of a node", Source("idle", load, "CPU"), at_most=1)
        source = Source("idle", load, "memory per replica")
        yield Goal(f"1,000 idle shards, {load}: memory per replica", source, at_most=150)
    yield Goal("memory without data", Source("memory", "no data", "memory"), at_most=100)
    yield Goal("peak memory with a million keys", Source("memory", "a million keys", "peak memory"), at_most=512)
    memory, size = Source("large", WHOLE_RUN, "highest memory"), ("data_mib", 10_240)
    yield Goal("10 GiB: peak memory", memory, at_most="budget_mib", needs=size)
    yield Goal("10 GiB: failed checks", replace(memory, measure="failed checks"), at_most=0, needs=size)
    for clients, kib in [("Redis", 2), ("gRPC", 8)]:
        source = Source("connections", clients, "memory per connection", system=None)
        yield Goal(f"memory per idle {clients} connection", source, at_most=kib)


def _redis() -> Iterator[Goal]:
    for title, load, system, bound in [
        ("SET / one Valkey", "set-256", "redis", 1),
        ("GET / one Valkey", "get-256", "redis", 1),
        ("pipelined SET / one Valkey", "set-pipelined", "redis", 0.75),
        ("pipelined SET / Valkey with `WAIT 2`", "set-pipelined", "redis+2", 1),
        ("pipelined GET / one Valkey", "get-pipelined", "redis", 0.6),
        ("pipelined GET / Kvrocks", "get-pipelined", "kvrocks", 1),
        ("LPUSH / one Valkey", "lpush-256", "redis", 0.9),
        ("HSET / one Valkey", "hset-256", "redis", 0.6),
        ("ZADD / one Valkey", "zadd-256", "redis", 0.5),
        ("SET / puts through gRPC", "set-256", "kv grpc", 0.95),
        ("GET / gets through gRPC", "get-256", "kv grpc", 0.95),
    ]:
        yield versus(f"Redis: {title}", Source("redis", load, REQUESTS), system, at_least=bound)
    spread = Source("redis", "set-256-spread", REQUESTS)
    yield Goal("Redis: SET on all nodes / on the leader", spread, 0.8, baseline=replace(spread, load="set-256"))


def _emulated() -> Iterator[Goal]:
    for load, bound in ({MEAN: 3} | dict.fromkeys(MEAN_LOADS, 2.2) | {"batch": 2.8}).items():
        source = Source("scale-out", load, REQUESTS, TWELVE_NODES)
        yield versus(f"{EMULATED_LOADS.get(load, load)}: 12 nodes / 3", source, THREE_NODES, at_least=bound)
    for load, bound in {
        "files-12": 0.5,
        "redis-set-pipeline": 0.4,
        "redis-get-pipeline": 0.4,
        "redis-mget": 0.5,
    }.items():
        source = Source("redis-shards", load, REQUESTS, "3 shards")
        yield versus(f"{EMULATED_LOADS[load]}: 3 shards / one", source, "1 shard", at_least=bound)
    for size in ["1 shard", "3 shards"]:
        source = Source("redis-shards", "files-48", REQUESTS, size)
        yield Goal(f"file creation on {size}: 48 clients / 12", source, 1, baseline=replace(source, load="files-12"))


def _etcd_api() -> Iterator[Goal]:
    for load in ["get", "update"]:
        source = Source("etcd-requests", load, "throughput")
        yield versus(f"etcd API, {load}: throughput / etcd's", source, BASELINE, at_least=2)
    deletion = "deleting 50000 objects of 1024 bytes"
    for benchmark, load, measure, baseline, bound in [
        *(("etcd-requests", load, one, "etcd's", 0.5) for load in ["get", "update"] for one in ["server CPU", "p99"]),
        *(("etcd-list", load, "time", "etcd's", 1.5) for load in ["list of an idle store", "list during puts"]),
        *(("etcd-list", load, "server CPU", "etcd's", 0.5) for load in ["first page", "later page"]),
        ("etcd-bursts", "watches resume", "server CPU", "etcd's", 1),
        *(("etcd-bursts", deletion, one, "etcd's", 1) for one in ["longest put", "longest event delay"]),
        *(("etcd-events", load, "p99", "etcd's", 1) for load in ["event, own prefix", "event, shared prefix"]),
        ("etcd-large", "put", "p99", "an empty store's", 2),
        *(("etcd-stores", load, "quiet store's p99", "before", 2) for load in ["fixed rate", "saturated"]),
    ]:
        source = Source(benchmark, load, measure)
        yield versus(f"etcd API, {load}: {measure} / {baseline}", source, BASELINE, at_most=bound)
    for benchmark, load, title in [
        ("etcd-large", WHOLE_RUN, "a large store"),
        ("etcd-stores", "fixed rate", "many stores at a fixed rate"),
        ("etcd-stores", "saturated", "many stores, saturated"),
    ]:
        yield Goal(f"etcd API, {title}: peak memory", Source(benchmark, load, "peak memory"), at_most="budget_mib")
    page = Source("etcd-large", "first page during puts", "server CPU")
    title = "etcd API, first page during puts: server CPU with 12 GiB / with 200,000 objects"
    yield Goal(title, page, at_most=2, baseline=replace(page, benchmark="etcd-list"))
    growth = Source("etcd-hour", "disk", "peak of the last third / of the middle third")
    yield Goal("etcd API, an hour of updates: growth of disk use", growth, at_most=1.1)
    yield Goal("etcd API, an hour of updates: longest update", Source("etcd-hour", "update", "max"), at_most=500)
    for benchmark in ["etcd-requests", "etcd-list", "etcd-events", "etcd-large", "etcd-hour", "etcd-stores"]:
        yield Goal(f"`{benchmark}`: failed requests", Source(benchmark, WHOLE_RUN, FAILED), at_most=0)


GOALS = [
    *_native_api(),
    *_background_work(),
    *_large_data(),
    *_many_keys(),
    *_footprint(),
    *_redis(),
    *_emulated(),
    *_etcd_api(),
]


def judge(goal: Goal, runs: Runs) -> Verdict:
    """A failed operation on either side misses the goal."""
    row, run = goal.source.row(runs), runs.get(goal.source.benchmark)
    parameters = run.parameters if run else {}
    at_most = parameters.get(goal.at_most) if isinstance(goal.at_most, str) else goal.at_most
    bound = goal.at_least if goal.at_least is not None else at_most
    if bound is None:
        return Verdict("within the budget")
    text = f"at {'most' if goal.at_least is None else 'least'} {exact(bound)}"
    if row is None or (goal.needs and parameters.get(goal.needs[0], 0) < goal.needs[1]):
        return Verdict(text)
    if goal.baseline:
        baseline = goal.baseline.rounds(runs)
        value = ratio(row.rounds, baseline)
        if value is None:
            return Verdict(text)
        is_paired = goal.baseline.benchmark == goal.source.benchmark
        ratios = [one / other for one, other in zip(row.rounds, baseline, strict=False) if other and is_paired]
        # Figures that were saved rounded are sorted, so their rounds do not pair up.
        spread = "" if parameters.get("rounded") else span(ratios)
        figures = f"{number(median(row.rounds))} / {quantity(row, median(baseline))}"
        verdict = Verdict(text, significant(value), spread, figures)
    else:
        value = median(row.rounds) if goal.at_least is not None or goal.judges_median else max(row.rounds)
        measured = quantity(row, value) if math.isfinite(value) else "never"
        verdict = Verdict(text + unit_suffix(row), measured, span(row.rounds))
    sides = [source for source in (goal.source, goal.baseline) if source]
    if failed := sum(sum(replace(source, measure=FAILED).rounds(runs)) for source in sides):
        return replace(verdict, measured=f"{verdict.measured}, with {exact(failed)} failed", is_met=False)
    if parameters.get("rounded") and abs(value - bound) < ROUNDING_ERROR * bound:
        return replace(verdict, measured=f"{verdict.measured}, too close to tell from rounded figures", is_met=False)
    return replace(verdict, is_met=value <= bound if goal.at_least is None else value >= bound)


def goal_table(runs: Runs, only_measured: bool = False) -> str:
    """Returns the tally and the table, or an empty string if no goal counts.

    The terminal gets all measured goals. The page counts all goals, and lists those that are not met.
    """
    omitted = OPTIONAL - runs.keys()
    verdicts = [(goal, judge(goal, runs)) for goal in GOALS if goal.source.benchmark not in omitted]
    verdicts = [(goal, verdict) for goal, verdict in verdicts if verdict.is_met is not None or not only_measured]
    if not verdicts:
        return ""
    words = {True: "met", False: "**missed**", None: "not measured"}
    met, missed, unmeasured = (sum(verdict.is_met is result for _, verdict in verdicts) for result in words)
    shown = [(goal, one) for goal, one in verdicts if only_measured or not one.is_met]
    lines = [[goal.title, one.goal, one.measured, one.range, one.figures, words[one.is_met]] for goal, one in shown]
    header = ["measure", "goal", "measured", "range", "figure / baseline", "result"]
    tally = f"Of {len(verdicts)} goals, {met} are met, {missed} are missed, and {unmeasured} are not measured."
    return f"{tally}\n\n{table(header, lines, right={2, 3, 4})}"
