"""The conditional string writes of Redis 8: DELEX, DIGEST, and the comparisons of SET."""

import random

from compare import REDIS_8, Command, Table

# The digests of x, of y and of the empty string.
DIGESTS = ["eaf06c6480b2cd11", "EAF06C6480B2CD11", "272b57e6d7c0a9e5", "2d06800538d394c2"]
COMPARISON = "(IFEQ|ifne) {value}|(IFDEQ|IFDNE) {digest}"


def prelude(rng: random.Random) -> list[Command]:
    """XXH3 has a separate method for each of these lengths. The longest string is stored in pages."""
    length = rng.choice([2, 7, 13, 100, 200, 3000, 1_100_000])
    return [[b"SET", b"a", b"x", b"EXAT", b"9000000000"], [b"SET", b"random", rng.randbytes(length)]]


def skips(command: Command) -> bool:
    """Redis 8.8 sends two replies to SET with GET and a digest of the wrong length."""
    digests = [command[at + 1] for at, word in enumerate(command[:-1]) if word in (b"IFDEQ", b"IFDNE")]
    return command[0] == b"SET" and b"GET" in command and any(len(digest) != 16 for digest in digests)


TABLE = Table(
    lines=[
        *[f"SET {{key}} {{value}} [{COMPARISON}] [GET] [EXAT (9000000001|9000000001|0)|KEEPTTL]"] * 2,
        "SET {key} {value} (NX|XX|IFEQ x) IFDNE {digest}",
        f"DELEX {{key}} [{COMPARISON}|NX x]",
        f"DELEX {{key}} ({COMPARISON})",
        "DIGEST ({key}|random)",
        "(APPEND random|SETRANGE random (5|16384|1300000)) x",
        "EXPIRETIME {key}",
    ],
    words={
        "key": ["a", "b"] * 5 + ["string", "list", "none"],
        "value": ["x", "x", "y", "", "10"],
        "digest": DIGESTS * 3 + ["z" * 16, "eaf06c6480b2cd1", ""],
    },
    skips=skips,
    prelude=prelude,
    servers=[REDIS_8],
)
