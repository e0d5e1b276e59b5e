"""The wording of each benchmark's results: the description of its run, and its tables.

Not here: rendering a table (bench_tables), the text around a block (docs/results/benchmarks.md).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from bench_derived import THREE_NODES, WHOLE_RUN
from bench_results import BASELINE, FAILED, KV, REQUESTS, Run
from bench_tables import Table, caption, exact, render
from markdown import paragraph

LOADS = {
    "put-1": "put, 1 client",
    "put-256": "put, 256 clients",
    "get-1": "linearizable get, 1 client",
    "get-256": "linearizable get, 256 clients",
    "put-separate": "put, 256 separate clients",
    "get-separate": "linearizable get, 256 separate clients",
    "stale-256": "get from any replica, 256 clients",
    "mixed-256": "90 % get, 10 % put, zipfian, 256 clients",
    "batch-1": "batches of 100 puts, 1 client",
    "put-1-awake": "put, 1 client, CPU sleep off",
}
SHORT_LOADS = {"put-256": "put", "get-256": "get", "mixed-256": "mixed", "batch-1": "batch"}
REDIS_LOADS = {
    "set-256": "SET, 256 clients",
    "get-256": "GET, 256 clients",
    "set-256-spread": "SET, 256 clients on all three nodes",
    "set-pipelined": "SET, 64 clients, pipelines of 16",
    "get-pipelined": "GET, 64 clients, pipelines of 16",
    "lpush-256": "LPUSH to one key, 256 clients",
    "hset-256": "HSET of 100,000 fields, 256 clients",
    "zadd-256": "ZADD of 100,000 members, 256 clients",
    "set-1": "SET, 1 client",
    "keys": "commands",
    "kv grpc": "kv through gRPC",
}
EMULATED_LOADS = {
    REQUESTS: "operations",
    "mixed": "90 % gets, zipfian",
    "batch": "keys in batches of 100 puts",
    "transaction": "transaction over two shards",
    "scan": "scan of 10 keys",
    "put-apps": "put, a client per node",
    "get-apps": "get, a client per node",
    "unary-put": "unary put",
    "unary-get": "unary get",
    "redis-set": "Redis SET",
    "redis-get": "Redis GET",
    "redis-set-leader": "Redis SET to the leader",
    "redis-set-pipeline": "Redis SET, pipelines of 16",
    "redis-get-pipeline": "Redis GET, pipelines of 16",
    "redis-mget": "Redis MGET of 10 keys",
    "files-12": "file creation, 12 clients",
    "files-48": "file creation, 48 clients",
}
EMULATION = [
    "**The machines are emulated,** {slowdown} times slower than real time, and a sync takes {sync_us} µs.",
    "Under the worst load, a node waited for a real core during {lost_percent} % of a round.",
    "**There were {elections} elections.**",
]
FAILOVER = {
    "killed": "`kill -9`",
    "killed with a lease": "`kill -9`, fast failover off",
    "container killed": "a killed container",
    "frozen": "a frozen leader",
    "kv redis": "Redis",
    "kv rest": "REST",
    "kv etcd": "etcd API",
}
SICK_NODE = {
    **FAILOVER,
    "hung disk": "its disk hangs",
    "inbound dropped": "connections to it are dropped",
    "outbound dropped": "connections from it are dropped",
    "slow disk": "its disk takes 500 ms per sync",
    "one lost": "one",
    "two lost": "two",
}
REJOIN = {
    "stale and silent": "stale, and the old addresses do not answer",
    "hanging": "lookups hang",
}
PAYMENTS = {
    REQUESTS: "commits",
    "blind puts": "batch of two blind puts",
    "add": "batch with bounded `add`",
}
LIMITS = {
    "fdatasync-append": "fdatasync after an append of 512 B, one file",
    "fdatasync-preallocated": "fdatasync after a write of 512 B into preallocated space",
    "rocksdb-64": "RocksDB, synced puts of 128 B from 64 threads of one process",
    "rocksdb-batch": "RocksDB, puts in synced batches of 64 from one thread",
    "echo-unary-1": "tonic, unary echo of 128 B, one at a time",
    "echo-unary-256": "tonic, unary echo of 128 B, 256 at a time over three connections",
    "echo-stream": "tonic, echo over one stream, 256 messages of 128 B in flight",
}
MANY_KEYS = {
    REQUESTS: "operations",
    "disk reads": "disk reads each",
    "queue": "a queue's poll after the finished jobs / at first",
    "expiry": "expiring a few keys after a split / without the split",
    "idle Redis": "a Redis database with one `SET` a second / without requests",
    "FLUSHDB": "`FLUSHDB ASYNC`",
}
YCSB_SYSTEMS = {**MANY_KEYS, KV: "kv through gRPC", "kv redis": "kv's Redis port"}
MANY_KEYS_INTRODUCTION = """## Many small keys

Each server is a single process, and syncs each write. The disk is
[emulated](../internals/benchmarking.md#many-keys): a read takes a fixed time, and any number of reads may overlap. The
rates of the first table are for uniformly random keys. The costs of the second table have no delayed reads."""
HUNDRED_MILLION_INTRODUCTION = """## Many keys on three nodes

One cluster is loaded and backed up, and loses a node twice: to `kill -9`, and with its data. Then every key is
verified. [The phases](../internals/benchmarking.md#hundred-million) define the figures."""
TRAFFIC = ["appends", "scan responses", "replication", "snapshot"]
WRITE_COSTS = ["CPU per replica", "write amplification", "stored / values", "peak memory"]


@dataclass(frozen=True)
class Section:
    """The generated block of one benchmark."""

    tables: Sequence[Table]
    # Sentences with the run's parameters in braces. A sentence whose parameter the run lacks is left out.
    description: Sequence[str] = ()
    # Stands after the description if the run has no failure.
    passed: str = ""
    # Replaces `tables` on the page, which has only the comparisons and the figures that the manual cites.
    page: Sequence[Table] = ()
    # The heading and text above the results. A block that has one is empty until its benchmark has been published.
    introduction: str = ""


def abridged(
    page: Sequence[Table], details: Sequence[Table], description: Sequence[str] = (), passed: str = ""
) -> Section:
    """A section whose `details` are printed after its other tables, but are left out of the page."""
    return Section([*page, *details], description, passed, page)


def clusters(baseline: str, measure: str = "keys", column: str = "CPU") -> Table:
    return Table([measure], [column], systems=(), baseline=baseline, titles=SHORT_LOADS, system_header="cluster")


def emulated(baseline: str, size: str, ratio: str, *columns: str) -> Table:
    return Table(
        [REQUESTS],
        ["CPU", "entries", "sends", *columns],
        systems=(),
        baseline=baseline,
        titles=EMULATED_LOADS,
        system_header=size,
        ratio_header=ratio,
    )


def redis_peer(baseline: str) -> Table:
    return Table(["keys"], baseline=baseline, needs_baseline=True, titles=REDIS_LOADS)


def puts(*systems: str) -> Table:
    """The latency of puts without and with background work. The first system is the baseline."""
    return Table(["p50", "p99"], systems=systems, baseline=systems[0], system_header="while")


def beside(baseline: str, measures: Sequence[str], description: Sequence[str]) -> Section:
    """Compares all measures with a baseline. The page has only `measures`, and the failures."""
    return Section([Table(baseline=baseline)], description, page=[Table([*measures, FAILED], baseline=baseline)])


def large_data(measures: Sequence[str], loads: str = "", columns: Sequence[str] = ()) -> Table:
    return Table(measures, columns, baseline=BASELINE, loads=loads, load_header="phase")


BESIDE_BASELINE = [Table(baseline=BASELINE)]
TRANSACTIONS = Table(
    [REQUESTS],
    ["p50", "p99", "attempts per commit"],
    systems=(),
    baseline="put of one key",
    load_header="clients",
    system_header="load",
    titles={REQUESTS: "commits"},
)
SHARDS = clusters("3 nodes, 1 shard")
CONNECTIONS = Table(["memory per connection"], systems=(), load_header="clients", system_header="connections")
PHASES = Table(["time"], ["rate", "CPU", "peak memory", "stored", "shards"], load_header="phase")
MIXED_LOAD = Table(
    ["p99"],
    ["p50", "max", "worst p99 of 10 s", "count", "failed"],
    systems=["get", "put", "scan"],
    load_header="mixed load during",
    system_header="request",
)
PASSED = (
    "**Passed:** no request failed, every key had its expected value, all replicas were equal, and memory stayed "
    "within the budget."
)

SECTIONS = {
    "etcd": Section([Table(["keys"], ["p50", "p99", "CPU", "client CPU"], baseline="etcd", titles=LOADS)]),
    "separate-clients": Section([Table(["keys"], ["p50", "p99", "CPU"], baseline="etcd", titles=LOADS)]),
    "shards": Section([SHARDS], page=[replace(SHARDS, loads="get|put")]),
    "light": Section([clusters("3 nodes, 1 shard", "CPU", "p99")], ["The load is {rate} gets per second."]),
    "scale-out": Section(
        [emulated(THREE_NODES, "cluster", "gain")],
        [*EMULATION, "For each node, there are {shards_per_node} shards and {callers} callers."],
    ),
    "redis-shards": Section(
        [emulated("1 shard", "database", "ratio", "repeated rounds")],
        [*EMULATION, "The rounds of file creation are {files_factor} times as long as the others."],
    ),
    "security": Section([clusters("insecure")]),
    "redis": abridged(
        [
            Table(["keys"], ["p99", "CPU"], baseline="redis", titles=REDIS_LOADS),
            redis_peer("redis+2"),
            replace(redis_peer("kvrocks"), loads="^(set-256|get-256|set-1)$"),
        ],
        [replace(redis_peer("kvrocks"), loads="^(?!(set-256|get-256|set-1)$)"), redis_peer("kv grpc")],
    ),
    "transactions": Section([TRANSACTIONS], page=[replace(TRANSACTIONS, loads="^(1|64)$")]),
    "contention": Section(
        [
            Table(
                [REQUESTS],
                ["p50", "p99", "offered", "share of the peak", "unknown outcomes"],
                systems=(),
                load_header="clients",
                system_header="load",
                titles={REQUESTS: "commits"},
            )
        ]
    ),
    "payments": Section(
        [
            Table(
                [REQUESTS],
                ["p50", "p99"],
                systems=systems,
                baseline=systems[0],
                load_header="clients",
                system_header="load",
                titles=PAYMENTS,
            )
            for systems in [["blind puts", "add", "transaction"], ["postgres", "postgres pooled", "add"]]
        ]
    ),
    "failover": Section(
        [
            Table(["pause of writes"], baseline="etcd", load_header="failure", titles=FAILOVER),
            Table(
                ["pause of writes"],
                ["errors"],
                systems=["kv redis", "kv rest", "kv etcd"],
                load_header="failure",
                system_header="client at a surviving node",
                titles=FAILOVER,
            ),
        ],
        [
            "Each client waits {interval_ms} ms between its writes, which a pause includes.",
            "The etcd client sends an unanswered write again every {etcd_hedge_ms} ms, on both systems.",
            "In the first table, kv has its Rust client.",
        ],
    ),
    "sick-node": Section(
        [
            Table(
                ["pause of writes"],
                systems=["kv etcd"],
                baseline="etcd",
                load_header="the leader's fault",
                titles={**SICK_NODE, "kv etcd": KV},
                timeout="timeout_ms",
            ),
            Table(
                ["time until it leads nothing"],
                baseline="etcd",
                load_header="the leader's fault",
                titles=SICK_NODE,
                timeout="timeout_s",
            ),
            Table(
                ["time until repair starts"],
                load_header="nodes lost of seven, with five replicas",
                titles=SICK_NODE,
                timeout="timeout_s",
            ),
            Table(
                ["pause of writes"],
                ["errors"],
                systems=[KV, "kv redis", "kv rest"],
                load_header="the leader's fault",
                system_header="kv's other clients",
                titles={**SICK_NODE, KV: "Rust"},
                timeout="timeout_ms",
            ),
        ],
        [
            "In the first table, both systems have the same etcd client at a healthy node.",
            "It waits {interval_ms} ms between its writes, and sends an unanswered write again every "
            "{etcd_hedge_ms} ms.",
            "A round gives up after {timeout_s} s.",
            "The time until repair starts includes a `node_silence_max` of {silence_s} s.",
        ],
    ),
    "splits": abridged(
        [puts("before the split", "the key moves", "the key stays")],
        [Table()],
        ["16 paced clients write during {splits} splits."],
    ),
    "backups": abridged(
        [puts("alone", "backing up", "archiving")], [Table()], ["16 paced clients write to {keys} keys in one shard."]
    ),
    "expiry": abridged(
        [puts("alone", "keys expire")], [Table()], ["16 clients write while {keys} other keys expire within a minute."]
    ),
    "watches": beside(
        "etcd",
        ["p99", "memory growth of a node"],
        ["64 paced clients write to three shards while {watches} watches are open, of which {stalled} are never read."],
    ),
    "memory": Section([Table()]),
    "idle": Section([Table()], ["Each of three nodes has a replica of {shards} idle shards."]),
    "dev": Section([Table(baseline=BASELINE, titles={KV: "`--dev`", BASELINE: "one node on disk"})]),
    "connections": Section(
        [replace(CONNECTIONS, columns=["idle CPU per node", "get p50", "get p99"])], page=[CONNECTIONS]
    ),
    "overload": Section(
        [
            Table(
                ["completed"],
                ["worst 5 s", "best 5 s", "target", "offered", "failures", "p50", "p99"],
                loads="phase",
            )
        ],
        ["With {cores} cores per node, the capacity was {capacity} puts of {value_bytes} bytes per second."],
    ),
    "growth": Section(
        [
            Table(
                ["busiest node"],
                ["busiest / mean", "duration", "shards"],
                loads="before|grown|shrunk",
                load_header="cluster",
            ),
            Table(["successful requests"], ["failed requests", "p50", "p99"], loads="whole run"),
        ],
        [
            "Three nodes of weight {weight} with {shards} shards and {keys} keys get {rate} requests per second, and "
            "grow to {nodes} nodes."
        ],
        passed="No request failed.",
    ),
    "capacity": Section([Table(["CPU"], ["up to", "served"], systems=["expected"], baseline="measured")]),
    "compression": abridged(
        [
            Table(
                ["writes"],
                TRAFFIC,
                (),
                "off",
                load_header="values",
                system_header="mode",
                titles={"writes": "keys written"},
            )
        ],
        [
            Table(
                [f"{TRAFFIC[0]} CPU"],
                [f"{kind} CPU" for kind in TRAFFIC[1:]],
                systems=(),
                baseline="off",
                load_header="values",
                system_header="mode",
            )
        ],
    ),
    "on-disk": Section(
        [
            Table(
                [REQUESTS],
                ["keys", "p50", "p99", "CPU"],
                baseline="cached",
                loads="^(get|scan|put)$",
                titles={KV: "on disk"},
            ),
            Table(
                ["time", "rate", "CPU", "write amplification", "stored", "peak memory"], loads="^(?!(get|scan|put)$)"
            ),
        ],
        [
            "Three nodes with a memory budget of {budget_mib} MiB each hold {data_mib} MiB of values.",
            "The cached baseline holds {cached_mib} MiB.",
        ],
    ),
    "large-data": abridged(
        [
            large_data(["rate"], "load|overwrite|backup|restore|replacing", WRITE_COSTS),
            Table(["CPU per replica"], ["write amplification"], baseline="kvrocks", needs_baseline=True),
        ],
        [
            large_data(["CPU if cached", "CPU from disk", "stored / peers"]),
            large_data(["time"], "deleting|first key"),
        ],
        [
            "There are {small_keys} small values of 1 KiB of text, {small_mib} MiB in all.",
            "There are {large_keys} large values of 32 KiB of base64, {large_mib} MiB in all.",
            "The larger load has {larger_mib} MiB.",
        ],
    ),
    "large": Section(
        [PHASES, MIXED_LOAD, Table(["stopping a node", "starting a node and catching up"])],
        ["Three nodes with a memory budget of {budget_mib} MiB each hold {data_mib} MiB of values in {keys} keys."],
        PASSED,
        page=[PHASES, replace(MIXED_LOAD, columns=["max", "failed"])],
    ),
    "many-keys": Section(
        [
            Table(
                [REQUESTS],
                ["p50", "p99", "CPU", "disk reads"],
                systems=(),
                baseline="get",
                loads="slow disk",
                titles=MANY_KEYS,
                system_header="operation",
            ),
            Table(baseline=BASELINE, loads="queue|expiry|idle Redis|FLUSHDB", titles=MANY_KEYS, load_header="work"),
            Table(
                [REQUESTS],
                ["p99", "CPU", "disk reads"],
                systems=(),
                baseline="kvrocks",
                loads="YCSB",
                titles=YCSB_SYSTEMS,
            ),
            Table(["peak memory"], systems=(), loads=WHOLE_RUN, titles={**YCSB_SYSTEMS, WHOLE_RUN: "YCSB"}),
        ],
        [
            "Each server has {budget_mib} MiB of memory for {keys} keys with values of {value_bytes} B.",
            "There are {callers} callers, and a disk read takes {delay_us} µs.",
            "The queue has finished {jobs} jobs, and {expired_keys} keys expire.",
            "Figures without a range were measured once.",
        ],
        introduction=MANY_KEYS_INTRODUCTION,
    ),
    "hundred-million": Section(
        [
            replace(PHASES, columns=["keys", "CPU", "peak memory", "stored", "shards"]),
            replace(
                MIXED_LOAD,
                columns=["p50", "max", "rate", "failed"],
                systems=["get", "put", "put with a TTL", "put of a key that expires", "scan"],
            ),
        ],
        [
            "Three nodes with a memory budget of {budget_mib} MiB each hold {keys} keys with values of "
            "{value_bytes} B.",
            "The mixed load has {rate} requests per second, and {callers} callers at saturation.",
        ],
        PASSED,
        introduction=HUNDRED_MILLION_INTRODUCTION,
    ),
    "etcd-requests": beside(BASELINE, ["throughput", "p99"], ["{clients} clients use {objects} objects of 2 KiB."]),
    "etcd-list": beside(
        BASELINE,
        ["time", "p50"],
        [
            "{objects} objects of 4 KiB are listed in pages of 500, without and with {rate} puts per second to them.",
            "Single pages are measured among {lists} open lists. As many concurrent lists each read {list_percent} % "
            "of the objects.",
        ],
    ),
    "etcd-events": beside(
        BASELINE,
        ["p50", "p99"],
        [
            "There are {watches} watches, and values have 2 KiB.",
            "Either each watch has its own prefix, at {rate} puts per second in all, or all share one prefix, at "
            "{shared_rate} puts per second.",
        ],
    ),
    "etcd-bursts": beside(
        BASELINE,
        ["refused", "time", "longest put", "longest event delay"],
        [
            "{watches} watches of one key each resume after {missed} changes of other keys.",
            "Each deletion is one request, beside {rate} watched puts per second to other keys.",
            "The last deletion has one round.",
        ],
    ),
    "etcd-large": Section(
        BESIDE_BASELINE,
        [
            "The store has {gib} GiB in {objects} objects of 4 KiB, on three replicas with a `memory_budget` of "
            "{budget_mib} MiB each.",
            "Of each value, {random_percent} % is random and the rest is zeros.",
            "The rounds have {rate} puts per second.",
            "{lists} concurrent lists each read {list_percent} % of the objects.",
        ],
    ),
    "etcd-stores": Section(
        [Table(baseline=BASELINE, titles={KV: "during", BASELINE: "before"})],
        [
            "{stores} stores have {objects} objects of 2 KiB each, on three nodes with a `memory_budget` of "
            "{budget_mib} MiB.",
            "The quiet store gets {quiet_rate} puts per second.",
            "Each of {busy_stores} busy stores gets either {busy_rate} updates per second, or as many as "
            "{busy_clients} clients can send.",
        ],
    ),
}

# The benchmarks that the manual omits, with their goals, until they have been published.
OPTIONAL = {name for name, wording in SECTIONS.items() if wording.introduction}

# The benchmarks that have no block on the page. Their results are only printed, and judged by the goals.
UNPUBLISHED = {
    "rejoin": Section(
        [Table(load_header="DNS", titles=REJOIN)],
        ["Two of three nodes start together at new IP addresses. A REST client writes to the third."],
    ),
    "reconnects": Section(
        [
            Table(["time"], ["connections", "failed attempts", "elections"], load_header="clients"),
            Table(
                ["get p99"],
                ["get p50", "slowest get"],
                systems=["during"],
                baseline="before",
                load_header="clients",
            ),
        ]
    ),
    "etcd-hour": Section(
        BESIDE_BASELINE,
        [
            "For {minutes} minutes, {objects} objects of 2 KiB get {rate} updates per second, with a Compact every "
            "{period_minutes} minutes.",
            "kv's retention is two periods. The ranges are over the periods of this one run.",
        ],
    ),
    "limits": Section([Table(["operations"], ["p50", "p99"], systems=["machine"], titles=LIMITS)]),
    # The comparison of two clusters in alternating rounds.
    "--against": Section(
        [Table(["keys", "p99", "CPU"], baseline=BASELINE, has_verdicts=True, titles={KV: "this", BASELINE: "other"})]
    ),
}


def section(run: Run, names_build: bool, *, for_page: bool = False) -> str:
    """Returns the description, tables and caption of a run. A benchmark without a section shows all its rows."""
    wording = (SECTIONS | UNPUBLISHED).get(run.benchmark, Section([Table(systems=())]))
    sizes = {name: exact(value) for name, value in run.parameters.items()}
    sentences = []
    for sentence in wording.description:
        try:
            sentences.append(sentence.format_map(sizes))
        except KeyError:
            continue
    sentences += ["" if run.failures else wording.passed, run.remark]
    description = paragraph(" ".join(filter(None, sentences)))
    tables = wording.page if for_page and wording.page else wording.tables
    parts = [description, *(render(run, table) for table in tables), caption(run, names_build)]
    return "\n\n".join(filter(None, [wording.introduction if for_page else "", *parts]))
