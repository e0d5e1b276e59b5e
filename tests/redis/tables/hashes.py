"""Hashes. The order of fields is compared as long as a hash is small."""

import random

from compare import Command, Table, sort
from support.wire import Reply

LARGEST, SMALLEST = str(2**63 - 1), str(-(2**63))


def normalize(command: Command, reply: Reply) -> Reply:
    name = command[0]
    if name == b"HRANDFIELD" and reply.kind != "-" and b"1000" not in command:
        return Reply(reply.kind, items=tuple(Reply(item.kind) for item in reply.items))
    if name == b"HRANDFIELD":
        return sort(reply)
    if b"wide" not in command or not reply.items:
        return reply
    if name == b"HSCAN":
        return Reply(reply.kind, reply.text, (reply.items[0], sort(reply.items[1], 2)))
    return sort(reply, 1 + (name == b"HGETALL")) if name in (b"HGETALL", b"HKEYS", b"HVALS") else reply


def skips(command: Command) -> bool:
    """A large hash is only scanned in a single call, because cursors differ between servers."""
    return command[0] == b"HSCAN" and b"wide" in command and b"10000" not in command


def prelude(rng: random.Random) -> list[Command]:
    pairs = [word for number in range(rng.choice([3, 127, 600])) for word in (b"f%d" % number, b"%d" % number)]
    return [[b"HSET", b"wide", *pairs], [b"HSET", b"numbers", b"a", LARGEST.encode(), b"b", SMALLEST.encode()]]


TABLE = Table(
    lines=[
        "(HSET|HMSET) {key} ({field} {value})...",
        "HSET wide ({field}|{long}) {long}",
        "HSETNX {key} {field} {value}",
        "(HGET|HEXISTS|HSTRLEN) {key} {field}",
        "(HMGET|HDEL) {key} {field}...",
        "(HLEN|HGETALL|HKEYS|HVALS) {key}",
        "HINCRBY {key} {field} (1|-7|0|x|1.5)",
        "HINCRBY numbers {field} {index}",
        "HINCRBYFLOAT {key} {field} {float}",
        "HRANDFIELD {key} [{count} [WITHVALUES]]",
        f"HRANDFIELD {{key}} ({LARGEST} [withvalues]|{SMALLEST})",
        "HSCAN {key} (0|0|0|x) [MATCH {pattern}] [COUNT {count}] [TYPE hash]",
        "HSCAN wide 0 COUNT 10000 [MATCH {pattern}]",
    ],
    words={
        "key": ["hash", "wide"] * 4 + ["none", "none", "", "string", "set"],
        "field": ["a", "b", "c", "", "f1", "f2", "1", b"\xff\0"],
        "value": ["", "x", "0", "7", "-3", "007", " 1", "1.5", "inf", "y" * 64],
        "long": ["y" * 65, "z" * 3000],
        "float": ["1", "0.5", "-2.25", "5.0e3", "25E-2", "-0", "inf", "-inf", "nan", "", "x"],
        "pattern": ["*", "f1*", "?", "[ab]", "f?[^1-8]", ""],
    },
    normalize=normalize,
    skips=skips,
    prelude=prelude,
)
