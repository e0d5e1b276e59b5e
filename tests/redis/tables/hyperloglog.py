"""HyperLogLog, whose strings are compared byte by byte.

Redis caches the count of a single key in its value and kv does not, so a single-key count runs only on a copy.
"""

import random

from compare import Command, Table

HEADER = b"HYLL\1\0\0\0" + b"\0" * 7 + b"\x80"
STRINGS = [
    b"HYLL\1\0\0\0\5" + b"\0" * 7 + b"\x7f\xff",
    HEADER + b"\x7f\xff\x80",
    HEADER + b"\x7f\xfe\x83",
    HEADER + b"\x83" * 4096,
    b"HYLL\0" + HEADER[5:] + b"\1" * 100,
    b"HYLL\2" + HEADER[5:] + b"\x7f\xff",
    b"HYLL",
]


def prelude(rng: random.Random) -> list[Command]:
    commands = [[b"SET", b"odd", rng.choice(STRINGS)]]
    for key in (b"a", b"b"):
        size = rng.choice([0, 5, 100, 100, 900, 1650, 4000])
        commands.append([b"PFADD", key, *(rng.randbytes(rng.randrange(20)) for _ in range(size))])
    for key in (b"a", b"odd", b"string", b"hash"):
        commands += [[b"COPY", key, b"copy"], [b"PFCOUNT", b"copy"], [b"DEL", b"copy"]]
    return commands


TABLE = Table(
    lines=[
        "PFADD {key} [{element}]...",
        "PFADD {key} {element}...",
        "PFCOUNT {key} {key}...",
        "PFCOUNT missing",
        "PFMERGE {key} [{key}]...",
        "GET {key}",
        "EXPIRE {key} 1000",
    ],
    words={
        "key": ["a", "b", "c", "d"] * 4 + ["odd", "odd", "string", "hash"],
        "element": ["", b"\xff" * 8, *(f"e{at}" * (at % 7 + 1) for at in range(60))],
    },
    skips=lambda command: command[0] == b"PFCOUNT" and len(command) == 2 and command[1] != b"missing",
    prelude=prelude,
)
