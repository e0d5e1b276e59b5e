"""Sends the same generated command sequences to a real Redis and to kv, and finds the first reply that differs.

    PYTHONPATH=tests/python python tests/redis/compare.py HOST:PORT [SEQUENCES [TABLE...]]

It flushes database 0 at HOST:PORT. SEED is the seed of the first sequence. SERVER is one of SERVERS; REDIS_8_SERVER and
VALKEY_9_SERVER name the programs of the newer servers.

Each line of a table is a command template: `{name}` is one of the table's words of that name, `[a b]` is optional,
`(a|b c)` is a choice, and `...` after any of these repeats it. Sometimes an argument is dropped, doubled or replaced.
"""

import importlib
import os
import random
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from support.wire import Address, Connection, Reply, Word, redis_server

Command = list[bytes]
LENGTH = 30
REDIS_7, REDIS_8, VALKEY_9 = SERVERS = ("redis-7", "redis-8", "valkey-9")
# Create a key of each type. Every sequence starts with a random subset of these commands.
SEEDS = [
    "SET string 10",
    "RPUSH list a b c",
    "HSET hash a 1 b x",
    "SADD set a b 1",
    "ZADD zset 1 a 2 b",
    "XADD stream 1-1 a b",
]
WORDS: dict[str, Sequence[str | bytes]] = {
    "any": ["string", "list", "hash", "set", "zset", "stream", "none", "", b"\xffk", "{tag}a"],
    "index": ["0", "1", "2", "3", "-1", "-2", "-3", "7", "100", "-100"] * 3
    + ["9223372036854775807", "-9223372036854775808", "9223372036854775808", "", "x", "1.0", "+1", "01"],
    "count": ["0", "1", "2", "3", "10", "1000"] * 3 + ["-1", "-3", "", "x"],
}


@dataclass
class Table:
    """The commands of one type."""

    lines: Sequence[str]
    words: Mapping[str, Sequence[str | bytes]] = field(default_factory=dict)
    # Reduces a command's reply to the part that is compared, for example by sorting where Redis guarantees no order.
    normalize: Callable[[Command, Reply], Reply] = lambda _, reply: reply
    # Commands that are not sent: they block, have random results, or differ as docs/redis/compatibility.md describes.
    skips: Callable[[Command], bool] = lambda _: False
    # Whether kv's reply shows a documented difference that depends on earlier commands. The sequence then ends.
    diverges: Callable[[Command, Reply], bool] = lambda _command, _reply: False
    # Commands that a sequence starts with, for example to create a value of many pages.
    prelude: Callable[[random.Random], list[Command]] = lambda _: []
    # The servers that have these commands. The gate has only Redis 7.0; the long tier has all.
    servers: Sequence[str] = SERVERS

    def comparable(self, command: Command, reply: Reply) -> Reply:
        """The normal form of a reply. kv's errors are UTF-8, even if they quote other bytes."""
        if reply.kind == "-":
            reply = Reply("-", reply.text.decode(errors="replace").encode())
        return self.normalize(command, reply)


def program(server: str) -> str | None:
    """The program of one of SERVERS, if it is installed."""
    variable = {REDIS_8: "REDIS_8_SERVER", VALKEY_9: "VALKEY_9_SERVER"}.get(server)
    return shutil.which(os.environ.get(variable, "") if variable else "redis-server")


def sort(reply: Reply, group_size: int = 1) -> Reply:
    """Sorts a reply's items in groups of `group_size`, such as field-value pairs."""
    groups = sorted(reply.items[at : at + group_size] for at in range(0, len(reply.items), group_size))
    return Reply(reply.kind, reply.text, tuple(item for group in groups for item in group))


def numbers(reply: Reply) -> Reply:
    """Normalizes doubles. Redis 7.0 prints 17 digits; later versions and kv print the shortest exact form."""
    if reply.kind in "$," and re.fullmatch(rb"-?\d+(\.\d+(e[+-]\d+)?|e[+-]\d+)", reply.text):
        return Reply(reply.kind, repr(float(reply.text)).encode())
    return Reply(reply.kind, reply.text, tuple(map(numbers, reply.items)))


def tokens_of(line: str) -> list[str]:
    return re.findall(r"[\[\]()|]|\.\.\.|\{\w+\}|[^\s\[\]()|]+", line)


def expand(tokens: list[str], words: Mapping[str, Sequence[str | bytes]], rng: random.Random) -> Command:
    command: Command = []
    while tokens:
        first, depth, choices = tokens.pop(0), 1, list[list[str]]([[]])
        while first in "[(" and (depth := depth + (tokens[0] in "[(") - (tokens[0] in "])")):
            token = tokens.pop(0)
            choices.append([]) if (token, depth) == ("|", 1) else choices[-1].append(token)
        del tokens[: first in "[("]
        repeats = tokens[:1] == ["..."]
        del tokens[:repeats]
        for _ in range(rng.randint(first != "[", 3 if repeats else 1)):
            if first in "[(":
                command += expand(list(rng.choice(choices)), words, rng)
            else:
                word = rng.choice(words[first[1:-1]]) if first.startswith("{") else first
                command.append(word if isinstance(word, bytes) else word.encode())
    return command


def random_command(table: Table, rng: random.Random) -> Command:
    words = {**WORDS, **table.words}
    command = expand(tokens_of(rng.choice(table.lines)), words, rng)
    if len(command) > 1 and rng.random() < 0.08:
        at = rng.randrange(1, len(command))
        command[at : at + 1] = rng.choice([[], [command[at]] * 2, expand(["{any}"], words, rng)])
    return command


def sequence(table: Table, rng: random.Random) -> list[Command]:
    commands = [line.encode().split() for line in SEEDS if rng.random() < 0.8] + table.prelude(rng)
    return commands + [command for _ in range(LENGTH) if not table.skips(command := random_command(table, rng))]


def contents(server: Connection) -> list[tuple[bytes, Reply, Reply, bool]]:
    """Each key with its type, its value, and whether it expires."""
    keys = sorted(one.text for one in server.call("KEYS", "*").items)
    kinds = server.call_all([("TYPE", key) for key in keys])
    reads = {b"string": "GET", b"list": "LRANGE 0 -1", b"hash": "HGETALL", b"set": "SMEMBERS"}
    reads |= {b"zset": "ZRANGE 0 -1 WITHSCORES", b"stream": "XRANGE - +"}
    requests: list[Sequence[Word]] = []
    for key, kind in zip(keys, kinds, strict=True):
        name, *rest = reads[kind.text].split()
        requests += [(name, key, *rest), ("TTL", key)]
    replies = server.call_all(requests)
    found = []
    for key, kind, value, ttl in zip(keys, kinds, replies[::2], replies[1::2], strict=True):
        group_size = {b"hash": 2, b"set": 1}.get(kind.text)
        found.append((key, kind, sort(value, group_size) if group_size else numbers(value), ttl.text != b"-1"))
    return found


def groups(server: Connection, key: bytes) -> list[object]:
    """A stream's metadata, consumer groups and pending entries, without timestamps."""

    def fields(reply: Reply, *names: str) -> list[Reply]:
        known = {name.text.decode(): value for name, value in zip(reply.items[::2], reply.items[1::2], strict=True)}
        return [known[name] for name in names]

    about = server.call("XINFO", "STREAM", key)
    found: list[object] = [fields(about, "last-generated-id", "entries-added", "max-deleted-entry-id")]
    for group in server.call("XINFO", "GROUPS", key).items:
        name, *rest = fields(group, "name", "consumers", "last-delivered-id")
        pending = server.call("XPENDING", key, name.text, "-", "+", 100_000).items
        found += [name, rest, [(one.items[0], one.items[1], one.items[3]) for one in pending]]
    return found


def differences(
    table: Table,
    addresses: Sequence[Address],
    seeds: Iterable[int],
    connect_to_kv: Callable[[Address], Connection] = Connection,
) -> Iterator[str]:
    """Describes the first difference of each sequence. The first address is Redis, and the second is kv."""
    with closing(Connection(addresses[0])) as redis, closing(connect_to_kv(addresses[1])) as ours:
        for seed in seeds:
            commands = sequence(table, random.Random(seed))
            before = [("HELLO", 2 + seed % 2), ("FLUSHDB",)]
            replies = [server.call_all([*before, *commands])[2:] for server in (redis, ours)]
            for at, (command, *both) in enumerate(zip(commands, *replies, strict=True)):
                theirs, own = (table.comparable(command, reply) for reply in both)
                if theirs != own and table.diverges(command, own):
                    break
                if theirs != own:
                    earlier = "\n".join(f"    {b' '.join(one)[:150]!r}" for one in commands[:at])
                    message = f"  Redis: {theirs!r:.600}\n  kv:    {own!r:.600}"
                    yield f"seed {seed}: {command!r:.400}\n{message}\n  after\n{earlier}"
                    break
            else:
                for left, right in zip([*contents(redis), None], [*contents(ours), None], strict=False):
                    if left != right:
                        yield f"seed {seed}: the final keys differ\n  Redis: {left!r:.600}\n  kv:    {right!r:.600}"
                        break


def tables() -> dict[str, Table]:
    names = sorted(file.stem for file in Path(__file__).with_name("tables").glob("[!_]*.py"))
    return {name: importlib.import_module(f"tables.{name}").TABLE for name in names}


def main() -> None:
    host, port = sys.argv[1].rsplit(":", 1)
    first, count = int(os.environ.get("SEED", "0")), int(sys.argv[2]) if sys.argv[2:] else 200
    server = os.environ.get("SERVER", REDIS_7)
    with redis_server(program=program(server) or sys.exit(f"{server} is not installed")) as redis:
        for name in sys.argv[3:] or [name for name, table in tables().items() if server in table.servers]:
            table = importlib.import_module(f"tables.{name}").TABLE
            found = list(differences(table, [redis, (host, int(port))], range(first, first + count)))
            print(*(one.split("\n  after")[0] for one in found[1:8]), *found[:1], sep="\n")
            print(f"{name}: {len(found)} of {count} sequences differ")


if __name__ == "__main__":
    main()
