"""SORT. The elements of `numbers`, `members` and `ranked` have distinct texts, because equal texts have no order."""

import random

from compare import Command, Table

OPTIONS = " [LIMIT {index} {index}] [GET {get}]... [ASC|DESC] "


def prelude(rng: random.Random) -> list[Command]:
    elements = [str(one) for one in rng.sample(range(-50, 500), rng.choice([1, 6, 6, 300]))]
    lines = [
        "RPUSH numbers " + " ".join(elements),
        "SADD members " + " ".join(elements),
        "ZADD ranked " + " ".join(f"{rng.randrange(9)} {one}" for one in elements),
        "RPUSH mixed 1.5 -0 0 1e2 inf 1.50 -3 1.5",
        "MSET " + " ".join(f"text_{one} {rng.random()}x" for one in elements),
        "MSET " + " ".join(f"weight_{one} {rng.randrange(5)}" for one in elements[:5]),
        *(f"HSET hash_{one} field {rng.randrange(99) / 4}" for one in elements[:4]),
    ]
    return [line.encode().split() for line in lines]


def skips(command: Command) -> bool:
    """Skips results whose order Redis does not guarantee: those of an unsorted set, and those with equal texts."""
    by = [command[at + 1] for at, word in enumerate(command[:-1]) if word == b"BY"]
    is_unsorted = any(b"*" not in one for one in by)
    if is_unsorted:
        return command[1] in (b"members", b"set") and command[-2] != b"STORE"
    return (
        bool(by)
        and b"ALPHA" in command
        and (by != [b"text_*"] or command[1] not in (b"numbers", b"members", b"ranked"))
    )


TABLE = Table(
    lines=[
        "(SORT|SORT_RO) {key} [BY {by}]" + OPTIONS + "[ALPHA]",
        "(SORT|SORT|SORT_RO) {key} [BY {by}]" + OPTIONS + "[ALPHA] STORE (to|to|hash|list)",
        "SORT (numbers|members|ranked) BY text_*" + OPTIONS + "ALPHA",
        "SORT {key} BY {by} BY {by}",
    ],
    words={
        "key": ["numbers", "members", "ranked", "mixed"] * 3 + ["list", "set", "zset", "to", "none", "string", "hash"],
        "by": ["weight_*", "hash_*->field", "nosort", "text_*", "hash_*", "weight_*->field", "#"],
        "get": ["#", "weight_*", "text_*", "hash_*->field", "hash_*->", "hash_*->none", "string", "*"],
    },
    skips=skips,
    prelude=prelude,
)
