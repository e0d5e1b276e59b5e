"""The loads. Their callers grow with the nodes, except for those that create files.

Not here: their titles (scripts/results/bench_sections.py).
"""

import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from emulation import BenchmarkError
from emulation.callers import Exchange, PipelineCaller, RedisCaller, UnaryCaller, command, field, redis_call
from emulation.cluster import HASHED, ORDERED, REDIS, VALUE, Cluster, Routes, key_of
from emulation.rounds import Round, run_callers, run_kvctl

PIPELINE_COMMANDS, MGET_KEYS, SCAN_KEYS = 16, 10, 10
# The header of a native request: the keyspace, and a `timeout_ms` of 10,000.
HEADER = field(1, field(2, HASHED.encode()) + b"\x28\x90\x4e")
FILE_ATTRIBUTES = b"a" * 70
# A file takes four round trips, so a round of the usual duration would count too few.
FILES_DURATION_FACTOR = 3
# A node limits the scan threads of a keyspace that was quiet for this long after it begins to work.
QUIET_KEYSPACE_SECONDS = 1

# Never repeated within a cluster, so that each creation adds an entry to its directory.
_inodes = itertools.count(1000)


@dataclass(frozen=True)
class Setting:
    """The circumstances of one round."""

    cluster: Cluster
    callers_per_node: int
    seconds: float


@dataclass(frozen=True)
class Load:
    """`prepare` runs before the clusters begin the round together."""

    keyspace: str
    run: Callable[[Setting], Round]
    prepare: Callable[[Cluster], None] | None = None
    shards_min: int = 1


def _stored_key(cluster: Cluster) -> bytes:
    return key_of(random.randrange(cluster.key_count))


def _new_key() -> bytes:
    """One of so many keys that transactions do not conflict."""
    return key_of(random.getrandbits(40))


def _library(*arguments: str, keyspace: str = HASHED, has_client_per_node: bool = False) -> Load:
    """A load of `kvctl bench`, whose callers share one client object by default."""

    def run(setting: Setting) -> Round:
        nodes = len(setting.cluster.nodes)
        options = [
            f"--clients={setting.callers_per_node * nodes}",
            f"--connections={nodes if has_client_per_node else 1}",
        ]
        words = [f"--keyspace={keyspace}", "bench", *arguments, *options]
        return run_kvctl(setting.cluster, words, setting.seconds, "per_second")

    return Load(keyspace, run, _wake_ordered_keyspace if keyspace == ORDERED else None)


def _wake_ordered_keyspace(cluster: Cluster) -> None:
    options = [
        f"--keys={cluster.key_count}",
        f"--clients={64 * len(cluster.nodes)}",
        "--warm-up=0s",
        "--duration=200ms",
    ]
    with cluster.machines.fast_forward():
        cluster.kvctl(f"--keyspace={ORDERED}", "bench", "get", "--no-load", *options)
        cluster.machines.sleep(QUIET_KEYSPACE_SECONDS)


def _batches(setting: Setting) -> Round:
    """Batches of 100 puts, from a sixteenth of the callers."""
    clients = max(setting.callers_per_node * len(setting.cluster.nodes) // 16, 1)
    words = [f"--keyspace={HASHED}", "bench", "batch", f"--clients={clients}"]
    return run_kvctl(setting.cluster, words, setting.seconds, "keys_per_second")


def _transaction(routes: Routes, node: int) -> bytes:
    """A batch of two puts in two shards. As in kv's clients, the leader of the first key receives it."""
    first = next(key for key in iter(_new_key, None) if routes.leader(key) == node)
    second = next(key for key in iter(_new_key, None) if routes.shard(key) != routes.shard(first))
    return field(7, HEADER + b"".join(field(3, field(1, field(1, key) + field(2, VALUE))) for key in (first, second)))


def _transactions(setting: Setting) -> Round:
    cluster, routes = setting.cluster, setting.cluster.routes(HASHED)
    per_shard = setting.callers_per_node * len(cluster.nodes) / len(routes.leaders)
    callers = [
        PipelineCaller(cluster.grpc_address(node), partial(_transaction, routes, node), max(int(per_shard * led), 1))
        for node, led in Counter(routes.leaders).items()
    ]
    return run_callers(cluster, callers, setting.seconds)


def _unary(method: str, further_fields: bytes = b"") -> Load:
    def run(setting: Setting) -> Round:
        cluster = setting.cluster

        def request() -> bytes:
            return HEADER + field(2, _stored_key(cluster)) + further_fields

        nodes = list(cluster.nodes) * setting.callers_per_node
        callers = [UnaryCaller(cluster.grpc_address(node), method, request) for node in nodes]
        return run_callers(cluster, callers, setting.seconds)

    return Load(HASHED, run)


def _redis(exchange: Callable[[Cluster], Exchange], callers_divisor: int = 1) -> Load:
    """A load whose clients each use one node, whichever node leads their keys."""

    def run(setting: Setting) -> Round:
        cluster = setting.cluster
        nodes = list(cluster.nodes) * max(setting.callers_per_node // callers_divisor, 1)
        exchanges = map(exchange, itertools.repeat(cluster))
        callers = [RedisCaller(cluster.redis_address(node), exchanges) for node in nodes]
        return run_callers(cluster, callers, setting.seconds)

    return Load(REDIS, run)


def _set(cluster: Cluster) -> Exchange:
    return Exchange(command(b"SET", _stored_key(cluster), VALUE), 1)


def _get(cluster: Cluster) -> Exchange:
    return Exchange(command(b"GET", _stored_key(cluster)), 2)


def _set_pipeline(_cluster: Cluster) -> Exchange:
    request = b"".join(command(b"SET", _new_key(), VALUE) for _ in range(PIPELINE_COMMANDS))
    return Exchange(request, PIPELINE_COMMANDS, PIPELINE_COMMANDS)


def _get_pipeline(cluster: Cluster) -> Exchange:
    request = b"".join(command(b"GET", _stored_key(cluster)) for _ in range(PIPELINE_COMMANDS))
    return Exchange(request, 2 * PIPELINE_COMMANDS, PIPELINE_COMMANDS)


def _mget(cluster: Cluster) -> Exchange:
    return Exchange(command(b"MGET", *(_stored_key(cluster) for _ in range(MGET_KEYS))), 1 + 2 * MGET_KEYS)


def _sets_of(keys: Sequence[bytes]) -> Iterator[Exchange]:
    while True:
        yield Exchange(command(b"SET", random.choice(keys), VALUE), 1)


def _sets_at_leaders(setting: Setting) -> Round:
    """No command is forwarded, so the cost of a command should not depend on the size of the cluster."""
    cluster, routes = setting.cluster, setting.cluster.routes(REDIS)
    keys = sorted(map(key_of, range(cluster.key_count)), key=routes.leader)
    led = {node: list(group) for node, group in itertools.groupby(keys, routes.leader)}
    nodes = itertools.islice(itertools.cycle(routes.leaders), setting.callers_per_node * len(cluster.nodes))
    callers = [RedisCaller(cluster.redis_address(node), _sets_of(led[node])) for node in nodes]
    return run_callers(cluster, callers, setting.seconds)


def file_creations(directory: int) -> Iterator[Exchange]:
    """The commands with which JuiceFS creates files. All directories share the two counters of the file system."""
    attributes, entries = b"i%d" % directory, b"d%d" % directory
    yield Exchange(command(b"SET", attributes, FILE_ATTRIBUTES), 1, 0)
    for inode in _inodes:
        name = b"file%d" % inode
        yield Exchange(command(b"WATCH", attributes, entries), 1, 0)
        yield Exchange(command(b"GET", attributes), 2, 0)
        yield Exchange(command(b"HGET", entries, name), 1, 0, expects_null=True)
        changes = [
            command(b"SET", b"i%d" % inode, FILE_ATTRIBUTES),
            command(b"HSET", entries, name, b"%d" % inode),
            command(b"INCRBY", b"usedSpace", b"4096"),
            command(b"INCR", b"totalInodes"),
        ]
        yield Exchange(b"".join([command(b"MULTI"), *changes, command(b"EXEC")]), 2 + 2 * len(changes))


def _files(clients: int) -> Load:
    def run(setting: Setting) -> Round:
        cluster = setting.cluster

        def inodes() -> int:
            return int(redis_call(cluster.redis_address(0), b"INCRBY", b"totalInodes", b"0"))

        before = inodes()
        addresses = (cluster.redis_address(client % len(cluster.nodes)) for client in range(clients))
        callers = [RedisCaller(address, file_creations(client)) for client, address in enumerate(addresses)]
        measured = run_callers(cluster, callers, setting.seconds * FILES_DURATION_FACTOR)
        if (counted := inodes() - before) != measured.completed:
            raise BenchmarkError(f"{measured.completed} files were created, but their counter rose by {counted}")
        return measured

    return Load(REDIS, run)


LOADS = {
    "put": _library("put"),
    "get": _library("get"),
    "mixed": _library("mixed", "--distribution=zipfian"),
    "batch": Load(HASHED, _batches),
    "transaction": Load(HASHED, _transactions, shards_min=2),
    "scan": _library("scan", f"--page={SCAN_KEYS}", keyspace=ORDERED),
    "put-apps": _library("put", has_client_per_node=True),
    "get-apps": _library("get", has_client_per_node=True),
    "unary-put": _unary("Put", field(3, VALUE)),
    "unary-get": _unary("Get"),
    "redis-set": _redis(_set),
    "redis-get": _redis(_get),
    "redis-set-leader": Load(REDIS, _sets_at_leaders),
    "redis-set-pipeline": _redis(_set_pipeline, callers_divisor=8),
    "redis-get-pipeline": _redis(_get_pipeline, callers_divisor=8),
    "redis-mget": _redis(_mget, callers_divisor=4),
    "files-12": _files(12),
    "files-48": _files(48),
}
