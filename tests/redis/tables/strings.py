"""Strings, and strings that hold numbers."""

import random
import re

from compare import Command, Table
from support.wire import Reply

LARGEST, SMALLEST = str(2**63 - 1), str(-(2**63))
TIME = "(EX {seconds}|PX {ms}|EXAT {timestamp}|PXAT {timestamp})"


def normalize(command: Command, reply: Reply) -> Reply:
    if command[0] == b"TTL" and reply.kind == ":" and int(reply.text) > 0:
        return Reply(":", b"%.1e" % int(reply.text))
    return reply


def skips(command: Command) -> bool:
    """Redis's long doubles round numbers of more than 19 digits, but kv's sums are exact."""
    return command[0] == b"INCRBYFLOAT" and b"number" in command


def diverges(command: Command, reply: Reply) -> bool:
    """Redis also rounds a sum at another key, if INCRBY or APPEND has left a number of 19 digits there."""
    return command[0] == b"INCRBYFLOAT" and reply.kind == "$" and re.match(rb"-?\d{19}", reply.text) is not None


def prelude(rng: random.Random) -> list[Command]:
    texts = [bytes(rng.choices(b"abc", k=rng.choice([3, 20, 64, 65, 300]))) for _ in range(2)]
    return [[b"MSET", b"a", texts[0], b"b", texts[1]], [b"SET", b"number", rng.choice([LARGEST, SMALLEST]).encode()]]


TABLE = Table(
    lines=[
        "(GET|GETDEL|STRLEN|TTL|INCR|DECR) {key}",
        "(SET|SETNX|GETSET|APPEND) {key} {value}",
        f"SET {{key}} {{value}} [NX|xx] [GET] [{TIME}|KEEPTTL]",
        f"SET {{key}} {{value}} (NX|XX|get|KEEPTTL|PERSIST|EX|{TIME})...",
        "SETEX {key} {seconds} {value}",
        "PSETEX {key} {ms} {value}",
        f"GETEX {{key}} [PERSIST|{TIME}]",
        f"GETEX {{key}} (PERSIST|KEEPTTL|NX|{TIME})...",
        "MGET {key}...",
        "(MSET|MSETNX) ({key} {value})...",
        "(GETRANGE|SUBSTR) {key} {index} {index}",
        "SETRANGE {key} {offset} {value}",
        "(INCRBY|DECRBY) ({key}|number) {index}",
        "(INCR|DECR) number",
        "INCRBYFLOAT {key} {float}",
        "INCRBYFLOAT tenths (0.1|0.2|-0.1|1e-3|1e-18)",
        "LCS {key} {key} [LEN] [IDX]",
        "LCS a b [LEN|IDX] [MINMATCHLEN {index}] [WITHMATCHLEN]",
    ],
    words={
        "key": ["a", "b", "string"] * 3 + ["list", "hash", "none", "", b"\xffk"],
        "value": ["", "x", "abc", "0", "7", "-3", "007", " 1", "1.5", "inf", b"\xffkv\x01\x02", b"\0\r\n", "y" * 3000],
        # The remaining TTL is compared to two significant digits, which stay the same for 450 s.
        "seconds": ["10400", "50000"] * 4 + ["0", "-1", "x", LARGEST, "9223372036854775"],
        "ms": ["10400000", "50000000"] * 4 + ["0", "-1", "1.5", LARGEST],
        "timestamp": ["1", "0", "-1", "x", "99999999999", "99999999999"],
        "offset": ["0", "1", "2", "5", "100", "5000", "-1", "x", "536870912", LARGEST],
        "float": ["1", "0.5", "-2.25", "+3", "5.0e3", "25E-2", ".5", "2.", "-0", "inf", "-inf", "nan", "", "x", " 1"],
    },
    normalize=normalize,
    skips=skips,
    diverges=diverges,
    prelude=prelude,
)
