"""Prints the instructions, allocations, system calls and log bytes per Redis command and unary call, of kv and Valkey.

`scripts/bench --counts` runs this program. docs/internals/profiling.md describes the method.
"""

import argparse
import fileinput
import random
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodes import BINARIES, NET, plain_node, until
from ports import grpc_port, redis_port, spare_port
from support import callgrind
from support.redis_cluster import connect, control, create_database, info, logged_bytes, transfer_leaders
from support.unary import UnaryConnection
from support.wire import Address, Connection, Word

# The sizes of the Redis benchmark in tests/bench.
KEYS = 100_000
VALUE_BYTES = 128
FILL_KEYS = 500
WARM_UP_ROUNDS = 2
REPLY_SECONDS = 300
# Nodes run fifty times slower under callgrind. That must cause no election, and leave heartbeats a small share.
# The data fits the caches, so that the loads do not affect each other.
SETTINGS = {
    "KV_MEMORY_BUDGET": "2GiB",
    "KV_FLUSH_INTERVAL": "1h",
    "KV_HEARTBEAT_INTERVAL": "1s",
    "KV_ELECTION_TIMEOUT_MIN": "8s",
    "KV_ELECTION_TIMEOUT_MAX": "9s",
    "KV_HIBERNATE_AFTER": "10m",
    "KV_SLOW_REQUEST": "1m",
    "KV_LOG": "error",
}
# Work that comes in rare, large bursts, which a run would include by chance: writing to RocksDB, its flushes and
# compactions, and the scans of periodic searches. A scan calls `drain` through `snapshot`, so that toggles too.
BURSTS = ["*LocalReplicaState>::drain", "rocksdb::DBImpl::BGWork*", "*ReadView>::scan_some", "*ReadView::snapshot"]
VALKEY_SETTINGS = ["--save", "", "--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]

Command = list[Word]
Client = Connection | UnaryConnection


def key(number: int) -> str:
    return f"k{number:015}"


def value(source: random.Random) -> str:
    return source.randbytes(VALUE_BYTES // 2).hex()


@dataclass(frozen=True)
class Data:
    """A command with one item for each key number."""

    name: Command
    item: Callable[[int, random.Random], Command]


STRINGS = Data(["MSET"], lambda number, source: [key(number), value(source)])
HASH = Data(["HSET", "hash"], lambda number, source: [key(number), value(source)])
SORTED_SET = Data(["ZADD", "sorted"], lambda number, source: [source.randrange(1 << 20), key(number)])
SET = Data(["SET"], STRINGS.item)
GET = Data(["GET"], lambda number, _: [key(number)])
MGET = Data(["MGET"], GET.item)
LIST = Data(["LPUSH", "list"], lambda _, source: [value(source)])


@dataclass(frozen=True)
class Load:
    """In each round, every client sends one pipeline. `setup` is sent once for all keys, before any load."""

    command: Data
    setup: tuple[Data, ...] = ()
    clients: int = 256
    pipeline: int = 1
    rounds: int = 24
    # Whether the commands are sent as unary gRPC calls, which only kv has.
    is_unary: bool = False


# Reads come first, while the setup has left the caches warm.
LOADS = {
    "get-256": Load(GET, (STRINGS, MGET)),
    "get-pipelined": Load(GET, (STRINGS, MGET), clients=64, pipeline=16, rounds=12),
    "get-separate": Load(GET, (STRINGS, MGET), rounds=12, is_unary=True),
    "put-separate": Load(SET, (STRINGS,), rounds=12, is_unary=True),
    "set-256": Load(SET, (STRINGS,)),
    "set-pipelined": Load(SET, (STRINGS,), clients=64, pipeline=16, rounds=12),
    "lpush-256": Load(LIST),
    "hset-256": Load(HASH, (HASH,), rounds=12),
    "zadd-256": Load(SORTED_SET, (SORTED_SET,), rounds=12),
}


@dataclass(frozen=True)
class Server:
    """Processes under callgrind. `logged_bytes` is the total of one copy of their log."""

    address: Address
    pids: list[int]
    logged_bytes: Callable[[], float]


@contextmanager
def kv_cluster(binaries: Path, directory: Path) -> Iterator[Server]:
    hosts = [f"{NET}.4{number}" for number in range(3)]
    flags = ["--bootstrap", "--default-shards=1", "--join=" + ",".join(f"{host}:{grpc_port()}" for host in hosts)]
    nodes = [plain_node(host, directory, [*flags, f"--redis-listen={host}:{redis_port()}"], SETTINGS) for host in hosts]
    with ExitStack() as cleanup:
        pids = []
        for node in nodes:
            words = [*callgrind.command(directory, BURSTS), str(binaries / "kv-node"), *node.arguments]
            node.process = subprocess.Popen(words, env=node.env | callgrind.VARIABLES)
            cleanup.callback(node.kill)
            pids.append(node.process.pid)
        until(lambda: control(nodes, "put", "greeting", "hello"))
        until(lambda: control(nodes, "balance", "pause"))
        with connect(nodes[0]) as connection:
            create_database(connection)
        transfer_leaders(nodes, nodes[0])
        yield Server((hosts[0], redis_port()), pids, lambda: logged_bytes(nodes[0]))


@contextmanager
def valkey(program: str, directory: Path) -> Iterator[Server]:
    address = ("127.0.0.1", spare_port())
    words = [program, "--bind", address[0], "--port", str(address[1]), "--dir", str(directory), *VALKEY_SETTINGS]
    with ExitStack() as cleanup:
        process = subprocess.Popen(
            [*callgrind.command(directory), *words], env=callgrind.VARIABLES, stdout=subprocess.DEVNULL
        )
        cleanup.enter_context(process)
        cleanup.callback(process.kill)
        until(lambda: Connection(address).close())
        connection = cleanup.enter_context(closing(Connection(address)))
        yield Server(address, [process.pid], lambda: float(info(connection, "persistence")["aof_current_size"]))


def check_reply(connection: Client) -> None:
    reply = connection.read()
    assert reply.kind in {"+", ":", "$", "*"}, f"a command was answered with {reply}"


def set_up(server: Server, data: Data) -> None:
    source = random.Random(0)
    with closing(Connection(server.address, REPLY_SECONDS)) as connection:
        for first in range(0, KEYS, FILL_KEYS):
            items = [word for number in range(first, first + FILL_KEYS) for word in data.item(number, source)]
            connection.send([*data.name, *items])
            check_reply(connection)


def run_rounds(load: Load, connections: Sequence[Client], rounds: int, source: random.Random) -> None:
    data = load.command
    for _ in range(rounds):
        pipelines = [
            [[*data.name, *data.item(source.randrange(KEYS), source)] for _ in range(load.pipeline)]
            for _ in connections
        ]
        for connection, pipeline in zip(connections, pipelines, strict=True):
            connection.send(*pipeline)
        for connection in connections:
            for _ in range(load.pipeline):
                check_reply(connection)


def open_client(server: Server, load: Load) -> Client:
    if load.is_unary:
        return UnaryConnection((server.address[0], grpc_port()), REPLY_SECONDS)
    return Connection(server.address, REPLY_SECONDS)


def measure(server: Server, name: str, directory: Path) -> tuple[str, list[Path]]:
    """Returns the cells of a load's row, and the dumps that they come from."""
    load, source = LOADS[name], random.Random(name)
    with ExitStack() as cleanup:
        connections = [cleanup.enter_context(closing(open_client(server, load))) for _ in range(load.clients)]
        run_rounds(load, connections, WARM_UP_ROUNDS, source)
        logged_before = server.logged_bytes()
        callgrind.reset(server.pids)
        run_rounds(load, connections, load.rounds, source)
        dumps = callgrind.dump(server.pids, directory)
        logged = server.logged_bytes() - logged_before
    with fileinput.input(dumps) as lines:
        counts = callgrind.parse(lines)
    commands = load.rounds * load.clients * load.pipeline
    # A server with its own allocator and without symbols shows no calls of it.
    allocations = f"{counts.allocations / commands:.1f}" if counts.allocations else "unknown"
    instructions, system_calls = counts.instructions / commands, counts.system_calls / commands
    return f"{instructions:,.0f} | {allocations} | {system_calls:.2f} | {logged / commands:,.0f}", dumps


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench --counts", description=__doc__.splitlines()[0])
    parser.add_argument("--only", type=lambda names: names.split(","), default=list(LOADS), help=",".join(LOADS))
    parser.add_argument("--against", type=Path, metavar="DIR", help="also count the kv-node in this directory")
    parser.add_argument("--redis", default="none", metavar="BINARY", help="Valkey or Redis, or `none`")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep the dumps there, for callgrind_annotate")
    options = parser.parse_args()
    if unknown := [name for name in options.only if name not in LOADS]:
        parser.error(f"unknown load {unknown[0]!r}: choose from {', '.join(LOADS)}")
    if not shutil.which("valgrind"):
        parser.error("valgrind is not installed")
    if options.against and not (options.against / "kv-node").is_file():
        parser.error(f"--against: there is no kv-node in {options.against}")
    if options.redis != "none" and not shutil.which(options.redis):
        parser.error(f"--redis: {options.redis} is not a program")
    return options


def main() -> None:
    options = parse_options()
    if options.profiles:
        options.profiles.mkdir(parents=True, exist_ok=True)
    names = [name for name in LOADS if name in options.only]
    systems: dict[str, Callable[[Path], AbstractContextManager[Server]]] = {}
    systems["kv"] = lambda directory: kv_cluster(BINARIES, directory)
    if options.against:
        systems["earlier"] = lambda directory: kv_cluster(options.against, directory)
    if options.redis != "none":
        systems["peer"] = lambda directory: valkey(options.redis, directory)
    print("| load | server | instructions | allocations | system calls | log bytes |\n|---|---|--:|--:|--:|--:|")
    for system, start in systems.items():
        with tempfile.TemporaryDirectory(prefix="kv-bench-") as scratch, start(Path(scratch)) as server:
            needed = {data.name[0]: data for name in names for data in LOADS[name].setup}
            # The caches are filled last.
            for data in sorted(needed.values(), key=lambda data: data is MGET):
                set_up(server, data)
            callgrind.start_counting(server.pids)
            for name in names:
                if system == "peer" and LOADS[name].is_unary:
                    continue
                cells, dumps = measure(server, name, Path(scratch))
                print(f"| {name} | {system} | {cells} |", flush=True)
                for number, dump in enumerate(dumps if options.profiles else []):
                    shutil.copy(dump, options.profiles / f"{system}.{name}.{number}")


if __name__ == "__main__":
    main()
