"""Compares kv's replies with those of Redis 8 and Valkey 9, which often disagree with each other.

Where they agree, kv's reply must be theirs, except in the cases of `follows_redis_7`. Where they disagree, it must
match one of them, or Redis 7.0. compare.py generates the sequences.
"""

import random
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing

from compare import REDIS_7, Command, Table, contents, sequence
from support.wire import Address, Connection, Reply


def follows_redis_7(command: Command, newer: Reply) -> bool:
    """Whether this is a documented case in which both newer servers differ from Redis 7.0, and kv does not."""
    name = command[0].upper()
    if name in (b"BITCOUNT", b"BITPOS"):
        return newer.kind == "-"  # They validate the range before they read the key.
    if name.endswith(b"SCAN"):
        return newer.text == b"ERR invalid cursor" and b"" in command
    if name in (b"SORT", b"SORT_RO"):
        return b"converted into double" in newer.text  # An empty element is no longer the number 0.
    # They truncate an index of 64 bits.
    return name == b"LSET" and bool({b"%d" % (2**63 - 1), b"%d" % -(2**63)} & set(command))


def first_difference(table: Table, servers: dict[str, Connection], ours: Connection, seed: int) -> str | None:
    commands = sequence(table, random.Random(seed))
    before = [("HELLO", 2 + seed % 2), ("FLUSHDB",)]
    all_replies = {name: server.call_all([*before, *commands])[2:] for name, server in servers.items()}
    for at, (command, reply) in enumerate(zip(commands, ours.call_all([*before, *commands])[2:], strict=True)):
        own = table.comparable(command, reply)
        theirs = {name: table.comparable(command, replies[at]) for name, replies in all_replies.items()}
        newer = {one for name, one in theirs.items() if name != REDIS_7}
        may_follow_old = len(newer) > 1 or all(follows_redis_7(command, one) for one in newer)
        if own not in newer and not (may_follow_old and own == theirs.get(REDIS_7)):
            message = "".join(f"\n  {name}: {one!r:.600}" for name, one in (theirs | {"kv": own}).items())
            return None if table.diverges(command, own) else f"seed {seed}: {command!r:.400}{message}"
        if any((one.kind == "-") != (own.kind == "-") for one in theirs.values()) and may_write(ours, command):
            return None  # Only some servers applied this write, so later replies are not comparable.
    expected = [contents(server) for server in servers.values()]
    return None if contents(ours) in expected else f"seed {seed}: the keys differ in the end"


def may_write(server: Connection, command: Command) -> bool:
    description = server.call("COMMAND", "INFO", command[0]).items[0].items
    return not description or all(flag.text != b"readonly" for flag in description[2].items)


def newer_differences(
    table: Table, addresses: Mapping[str, Address], node: Address, seeds: Iterable[int]
) -> Iterator[str]:
    """Describes the first difference of each sequence."""
    with ExitStack() as stack:
        servers = {name: stack.enter_context(closing(Connection(addresses[name]))) for name in table.servers}
        ours = stack.enter_context(closing(Connection(node)))
        yield from filter(None, (first_difference(table, servers, ours, seed) for seed in seeds))
