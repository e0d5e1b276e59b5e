"""Keys of any type, and their expiry."""

import random

from compare import Command, Table, sort
from support.wire import Reply

LARGEST, SMALLEST = str(2**63 - 1), str(-(2**63))
PATTERNS = ["*", "s*", "*t", "?ist", "[hl]*", "[^s]*", "[a-m]*", "[z-s]et", "*\\**", "\\[*", "*[", "[]", "[^]", "[s"]
PATTERNS += ["", "set", "s?t*", "*e*e*", "{tag}*", "*\\", "[\\]]", "[\\[]*", "SET", "?", "[^a-z]*", "[-a]*"]


def normalize(command: Command, reply: Reply) -> Reply:
    name = command[0]
    if reply.kind == "-":
        # Redis appends an explanation of how it switches its policy.
        return Reply("-", reply.text.split(b" Please note")[0])
    if name == b"KEYS":
        return sort(reply)
    if name == b"SCAN":
        return Reply(reply.kind, reply.text, (reply.items[0], sort(reply.items[1])))
    if name in (b"RANDOMKEY", b"OBJECT", b"MEMORY"):
        return Reply(reply.kind, b"some" if reply.text not in (b"", b"-1") or reply.kind == "$" else b"")
    # Only the fixed timestamps, which start with 4 or 5, are independent of the clock.
    if name.endswith(b"TTL") or (name.endswith(b"TIME") and reply.text[:1] not in b"45"):
        return Reply(":", b"%.1e" % int(reply.text))
    return reply


def skips(command: Command) -> bool:
    """Cursors differ between servers, and the order of two equal relative times depends on the clock."""
    if command[0] == b"SCAN":
        return b"1000" not in command
    if command[0] == b"PEXPIREAT" and LARGEST.encode() in command:
        return True  # kv allows no expiry after the year 9999.
    return command[0] in (b"EXPIRE", b"PEXPIRE") and b"7840000" in command and bool({b"GT", b"LT"} & set(command))


def prelude(rng: random.Random) -> list[Command]:
    many = [b"element %d" % number for number in range(rng.choice([2, 600]))]
    return [[b"RPUSH", b"long", *many], [b"HSET", b"wide", *many], [b"MSET", b"a*b", b"1", b"[x]", b"2", b"]", b"3"]]


TABLE = Table(
    lines=[
        "(DEL|UNLINK) {key} [{key}]",
        "(EXISTS|TOUCH) {key}...",
        "TYPE {key}",
        "(RENAME|RENAMENX) {key} {key}",
        "COPY {key} {key} [DB (0|0|-1|x)] [REPLACE]",
        "(RPUSH|HSET) {key} a b",
        "KEYS {pattern}",
        "SCAN (0|0|0|x|18446744073709551616) [MATCH {pattern}] COUNT 1000 [TYPE {type}] [COUNT (0|-1|x)|MATCH]",
        "RANDOMKEY",
        "OBJECT (ENCODING|REFCOUNT|IDLETIME|FREQ|nothing) {key}",
        "MEMORY USAGE {key} [SAMPLES {count}]",
        "(EXPIRE|PEXPIRE) {key} {span} [NX|XX|GT|LT]",
        "EXPIREAT {key} {seconds} [NX|XX|GT|LT|xx GT]",
        "PEXPIREAT {key} {ms} [NX|XX|GT|LT]...",
        "(TTL|PTTL|EXPIRETIME|PEXPIRETIME) {key}",
        "PERSIST {key}",
    ],
    words={
        "key": ["string", "list", "hash", "set", "zset", "stream", "none", "", b"\xffk", "{tag}a", "long", "wide"],
        "pattern": [*PATTERNS, b"\xff*"],
        "type": ["string", "LIST", "hash", "set", "zset", "stream", "nothing"],
        # The remaining time is compared in two digits, which stay the same for 90 s.
        "span": ["7840000"] * 8 + ["0", "-1", "x", "1.5", LARGEST, SMALLEST],
        "seconds": ["40000000000", "50000000000"] * 4 + ["1", "0", "-1", "x", LARGEST, SMALLEST],
        "ms": ["40000000000000", "40000000000500", "50000000000000"] * 3 + ["1", "-1", "", LARGEST, SMALLEST],
    },
    normalize=normalize,
    skips=skips,
    prelude=prelude,
)
