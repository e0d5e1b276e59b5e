"""Strings as bits."""

import random

from compare import Command, Table


def prelude(rng: random.Random) -> list[Command]:
    def string() -> bytes:
        length = rng.choice([0, 1, 3, 9, 700])
        return rng.choice([rng.randbytes(length), b"\xff" * length, b"\0" * length + b"\x10"])

    return [[b"SET", b"a", string()], [b"SET", b"b", string(), b"EX", b"1000"]]


def skips(command: Command) -> bool:
    """A value that a mutation has moved to an offset's position may exceed kv's longest string."""
    # Only Valkey accepts a start without an end, which `conditional_strings` compares.
    if command[0] == b"BITCOUNT" and len(command) == 3:
        return True
    offsets = [command[at + 2] for at, word in enumerate(command[:-2]) if word in (b"SET", b"INCRBY", b"SETBIT")]
    return any(word.isdigit() and 1 << 20 < int(word) < 1 << 32 for word in offsets)


TABLE = Table(
    lines=[
        "SETBIT {key} {offset} {bit}",
        "GETBIT {key} ({offset}|4294967295)",
        "BITCOUNT {key} [{index} {index} [BYTE|BIT|bit]]",
        "BITPOS {key} {bit} [{index} [{index} [BYTE|BIT]]]",
        "BITPOS {key} {bit} {index} {index} BIT",
        "BITOP (AND|OR|xor|NOT|NAND) {key} {key}...",
        "BITFIELD {key} ([OVERFLOW {overflow}] (GET {type} {field}|(SET|INCRBY) {type} {field} {value}))...",
        "BITFIELD {key} OVERFLOW {overflow} ((SET|INCRBY) {type} 3 {value})...",
        "(BITFIELD|BITFIELD_RO) {key} [GET {type} {field}]... [OVERFLOW SAT|SET u8 0 1]",
    ],
    words={
        "key": ["a", "b", "c"] * 4 + ["string", "none", "list"],
        "offset": ["0", "1", "7", "8", "23", "100", "9000"] * 3 + ["-1", "4294967296", "x", "#1"],
        "field": ["0", "1", "7", "13", "100", "#0", "#1", "#30"] * 4 + ["-1", "#-1", "#", "4294967296"],
        "bit": ["0", "1"] * 8 + ["2", "-1", "x"],
        "type": ["u1", "u4", "u8", "u31", "u63", "i1", "i5", "i8", "i33", "i63", "i64"] * 4 + ["u64", "i0", "I8", ""],
        "value": ["0", "1", "-1", "15", "127", "-128", "256", "9223372036854775807", "-4611686018427387904"] * 3
        + ["x"],
        "overflow": ["WRAP", "SAT", "fail"] * 5 + ["x"],
    },
    skips=skips,
    prelude=prelude,
)
