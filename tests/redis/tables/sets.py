"""Sets. The order of members is compared where a set has only ever held a few whole numbers."""

import random

from compare import Command, Table, sort
from support.wire import Reply

LARGEST, SMALLEST = str(2**63 - 1), str(-(2**63))
NUMBERS = ["1", "2", "-5", "10", "0", "70000", LARGEST, SMALLEST]


def normalize(command: Command, reply: Reply) -> Reply:
    name = command[0]
    if reply.kind == "-" or name == b"SMISMEMBER" or (name in (b"SMEMBERS", b"SSCAN") and command[1] == b"numbers"):
        return reply
    if name in (b"SRANDMEMBER", b"SPOP") and b"1000" not in command:
        return Reply(reply.kind, items=tuple(Reply(item.kind) for item in reply.items))
    if name == b"SSCAN":
        return Reply(reply.kind, reply.text, (reply.items[0], sort(reply.items[1])))
    return sort(reply)


def skips(command: Command) -> bool:
    """Skips commands that would leave the servers with different members, or that depend on a server's own cursors."""
    name, *rest = command
    if name == b"SPOP":
        return rest[:1] != [b"one"] and rest[1:] in ([], [b"1"], [b"2"], [b"3"], [b"10"])
    if name == b"SSCAN":
        return rest[0] != b"numbers" and b"10000" not in rest
    return name == b"SADD" and rest[0] == b"numbers" and any(word.decode("latin-1") not in NUMBERS for word in rest[1:])


def prelude(rng: random.Random) -> list[Command]:
    def some(prefix: bytes, *counts: int) -> list[bytes]:
        return [b"%s%d" % (prefix, number) for number in rng.sample(range(-50, 750), rng.choice(counts))]

    return [
        [b"SADD", b"numbers", *some(b"", 3, 127, 400)],
        [b"SADD", b"wide", *some(b"", 3, 300), *some(b"m", 2, 100)],
        [b"SADD", b"other", *some(b"", 2, 200), *some(b"m", 2, 200)],
        [b"SADD", b"one", b"only"],
    ]


TABLE = Table(
    lines=[
        "(SADD|SREM|SMISMEMBER) {key} {member}...",
        "(SADD|SREM) numbers {number}...",
        "SISMEMBER {key} {member}",
        "(SCARD|SMEMBERS) ({key}|numbers)",
        "SMOVE {key} {key} {member}",
        "SPOP ({key}|one) [{count}]",
        f"SRANDMEMBER {{key}} [{{count}}|{{count}}|{LARGEST}|{SMALLEST}]",
        "(SINTER|SUNION|SDIFF) ({key}|numbers)...",
        "(SINTERSTORE|SUNIONSTORE|SDIFFSTORE) {key} ({key}|numbers)...",
        "SINTERCARD (1 {key}|2 {key} {key}|2 wide numbers|{count} {key}) [LIMIT {count}]",
        "SSCAN {key} (0|0|0|x) COUNT 10000 [MATCH {pattern}]",
        "SSCAN numbers 0 [MATCH {pattern}] [COUNT {count}]",
    ],
    words={
        "key": ["set", "wide", "other"] * 4 + ["none", "none", "", "string", "hash"],
        "member": ["a", "b", "1", "2", "01", "", "m1", b"\xff\0", "y" * 65, "z" * 3000],
        "number": NUMBERS,
        "pattern": ["*", "m1*", "?", "-*", "[1-3]?", ""],
    },
    normalize=normalize,
    skips=skips,
    prelude=prelude,
)
