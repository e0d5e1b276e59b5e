"""Lists."""

import random

from compare import Command, Table

ELEMENTS = [b"a", b"b", b"c", b"", b"1", b"y" * 40, b"z" * 3000]
SIDE = "(LEFT|right)"


def skips(command: Command) -> bool:
    """A blocking command is sent only if it names the list `full`, from which no other command pops."""
    blocks = command[0].startswith(b"B")
    source = command[1:2] if command[0] in (b"BLMOVE", b"BRPOPLPUSH") else command
    return blocks and b"full" not in source


def prelude(rng: random.Random) -> list[Command]:
    long = rng.choices(ELEMENTS, [9, 9, 1, 3, 3, 9, 0.2], k=rng.choice([5, 70, 700]))
    return [[b"RPUSH", b"long", *long], [b"RPUSH", b"full", *(b"%d" % number for number in range(100))]]


TABLE = Table(
    lines=[
        "(LPUSH|RPUSH|LPUSHX|RPUSHX) {key} {element}...",
        "(LPOP|RPOP) {key} [{count}]",
        "LLEN {key}",
        "LINDEX {key} {index}",
        "LSET {key} {index} {element}",
        "LRANGE {key} {index} {index}",
        "LTRIM {key} ({index} {index}|(1|70) (-2|-70))",
        "LINSERT {key} (BEFORE|after) {element} {element}",
        "LREM {key} {removed} {element}",
        "LPOS {key} {element} [RANK {removed}] [COUNT {count}] [MAXLEN ({count}|65)]",
        f"LMOVE {{key}} {{key}} {SIDE} {SIDE}",
        "RPOPLPUSH {key} {key}",
        f"LMPOP (1 {{key}}|2 {{key}} {{key}}|{{count}} {{key}}) {SIDE} [COUNT {{count}}] [COUNT 1]",
        "(BLPOP|BRPOP) [{key}]... full {timeout}",
        f"BLMPOP {{timeout}} (1|2 {{key}}|0) full {SIDE} [COUNT (0|1|3|x)]",
        f"BLMOVE full {{key}} {SIDE} {SIDE} {{timeout}}",
        "BRPOPLPUSH full {key} {timeout}",
    ],
    words={
        "key": ["list", "long"] * 5 + ["none", "none", "", "string", "set"],
        "element": ELEMENTS,
        "removed": ["0", "1", "2", "-1", "-2", "50", "-50", "x", "9223372036854775807", "-9223372036854775807"],
        "timeout": ["0", "1", "0.5"] * 2 + ["-1", "x", ""],
    },
    skips=skips,
    prelude=prelude,
)
